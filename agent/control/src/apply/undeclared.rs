//! An object on a file's network that the file does not declare.

use std::fmt;

use serde::Serialize;
use weft_model::Label;

/// A service or policy that a file does not declare.
#[derive(Debug, Serialize)]
pub struct Undeclared {
    /// `service` or `policy`.
    pub(super) kind: &'static str,
    pub network: Label,
    pub name: Label,
    /// The keys of a policy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) rule: Option<String>,
    /// The owner of the file that created the object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Whether `--prune` would remove the object.
    #[serde(skip)]
    pub is_owned: bool,
    #[serde(skip)]
    pub is_audit: bool,
    /// Whether the object is a service or an allow policy.
    #[serde(skip)]
    pub(super) grants_access: bool,
}

impl fmt::Display for Undeclared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, network, name, rule, .. } = self;
        write!(f, "{kind} {}", name.as_service())?;
        rule.iter().try_for_each(|rule| write!(f, " {rule}"))?;
        write!(f, " on {network}")
    }
}
