//! How the parts of the agent say what an operator should look at.

use crate::api::types::FindingId;

/// A finding of this host.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Found {
    pub(crate) id: FindingId,
    /// What it is about: `network app`.
    pub(crate) subject: String,
    /// What is wrong, with the object and the value.
    pub(crate) problem: String,
    /// What to do about it.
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
