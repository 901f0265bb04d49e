//! Findings: problems that `weft status` reports to the operator.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use weft_findings::{About, FindingId, Severity};
use weft_model::Label;

/// A problem that needs an operator's attention.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Finding {
    pub severity: Severity,
    pub id: FindingId,
    /// The node that reported the finding.
    pub node: Label,
    /// The affected object, such as `network app` or `node h2`. Together, `id` and `subject`
    /// identify a finding.
    pub subject: String,
    /// A description of the problem that names the object and the offending value.
    pub problem: String,
    /// The action that the operator should take.
    pub remedy: String,
    #[serde(default)]
    pub about: About,
}
