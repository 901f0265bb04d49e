//! The steps that `weft check`, `weft ping` and `weft trace` report.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::Label;

/// One diagnostic check of a host or a network path, with its result.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct Step {
    /// The component that was checked, such as `agent`, `underlay` or `container`.
    pub part: String,
    /// The node that ran the check.
    pub node: Label,
    pub outcome: Outcome,
    /// The observation, including the objects and values involved.
    pub evidence: String,
    /// The action that the operator should take if the check failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    Passed,
    Failed,
    /// The check was inconclusive or does not apply.
    Unknown,
}

impl Outcome {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Passed => "ok",
            Self::Failed => "FAILED",
            Self::Unknown => "-",
        }
    }
}
