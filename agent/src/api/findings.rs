//! Findings as the agent's subsystems report them, before the node name and severity are added.

use crate::api::types::FindingId;

/// A problem detected on this host.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Found {
    pub(crate) id: FindingId,
    /// The affected object, such as `network app`.
    pub(crate) subject: String,
    /// A description of the problem that names the object and the offending value.
    pub(crate) problem: String,
    /// The action that the operator should take.
    pub(crate) remedy: String,
}

pub(crate) fn found(
    id: FindingId,
    subject: impl Into<String>,
    problem: impl Into<String>,
    remedy: impl Into<String>,
) -> Found {
    Found { id, subject: subject.into(), problem: problem.into(), remedy: remedy.into() }
}
