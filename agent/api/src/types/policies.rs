use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_control::request::PolicyFields;
use weft_model::{Label, NetworkId, Policy};

/// A network policy, as shown by `weft policy ls`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct PolicyStatus {
    pub name: Label,
    pub network: Label,
    pub network_id: NetworkId,
    #[serde(flatten, with = "PolicyFields")]
    pub policy: Policy,
    /// The number of packets that the policy has rejected on this host. For an audit policy, the
    /// number that it would have rejected.
    pub refused: u64,
    /// The number of endpoints on all hosts that `from` matches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sources: Option<usize>,
    /// The number of endpoints on all hosts that `to` matches. Absent for an egress policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destinations: Option<usize>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(transparent)]
#[schemars(inline)]
pub struct CreatePolicy(#[serde(with = "PolicyFields")] pub Policy);
