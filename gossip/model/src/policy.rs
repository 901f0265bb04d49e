//! Network policy definitions. Gossip replicates them, and each host's controller compiles them
//! into filter rules.

use std::num::NonZeroU16;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Endpoint, Label, Labels, Protocol, Revised};

/// A rule that allows or denies connections between endpoints of one network.
///
/// Allow policies override deny policies. Connections that match no policy are allowed.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct Policy {
    pub action: PolicyAction,
    /// The source endpoints. Defaults to all endpoints.
    #[serde(default, skip_serializing_if = "Selector::is_any")]
    pub from: Selector,
    /// The destination endpoints. Defaults to all endpoints.
    #[serde(default, skip_serializing_if = "Selector::is_any")]
    pub to: Selector,
    /// The destination ports. If empty, the policy matches all protocols and ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PolicyPort>,
}

#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum PolicyAction {
    Allow,
    Deny,
}

/// A destination port in a policy.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
pub struct PolicyPort {
    pub protocol: Protocol,
    pub port: NonZeroU16,
}

/// Selects the endpoints that match all of the given conditions. An empty selector matches every
/// endpoint.
#[derive(Clone, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct Selector {
    /// Matches an endpoint's name or the name of its service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Label>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

/// The gossip record of a policy: a revision or a tombstone.
pub type PolicyRecord = Revised<Policy>;

impl Selector {
    /// Returns whether the selector is empty and so matches every endpoint.
    pub fn is_any(&self) -> bool {
        self.name.is_none() && self.labels.is_empty()
    }

    pub fn selects(&self, endpoint: &Endpoint) -> bool {
        let is_called =
            |name: &Label| endpoint.name == *name || endpoint.service.as_ref() == Some(name);
        self.name.as_ref().is_none_or(is_called)
            && self.labels.iter().all(|(key, value)| endpoint.labels.get(key) == Some(value))
    }
}

impl PolicyAction {
    /// Returns the name of the action in commands and policy names.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
        }
    }
}
