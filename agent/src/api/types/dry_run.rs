use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_control::apply::Change;
use weft_model::Network;

use super::PolicyStatus;

/// The body of `POST /v1/dry-run`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DryRun {
    /// The changes to try, in order. Each sees the result of the earlier ones.
    pub(crate) changes: Vec<Change>,
}

/// The result that the changes of a dry run would have.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, Serialize)]
pub(crate) struct DryRunOutcome {
    /// The first change that the agent would refuse. If present, the other fields are empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) refused: Option<RefusedChange>,
    /// All networks after the changes.
    pub(crate) networks: Vec<Network>,
    /// All policies after the changes, without packet counts.
    pub(crate) policies: Vec<PolicyStatus>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub(crate) struct RefusedChange {
    /// The position in `changes`, from 0.
    pub(crate) index: usize,
    pub(crate) error: String,
}
