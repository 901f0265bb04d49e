use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{Cidr, Label, NetworkId, Policy, PolicyAction, PolicyPort, Selector};

/// A network policy, as shown by `weft policy ls`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct PolicyStatus {
    pub name: Label,
    pub network: Label,
    pub network_id: NetworkId,
    #[serde(flatten, with = "Fields")]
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
pub struct CreatePolicy(#[serde(with = "Fields")] pub Policy);

/// A rule that allows or denies connections from the endpoints of a network, either to its other
/// endpoints or to addresses outside it.
///
/// Allow policies override deny policies. Connections that match no policy are allowed.
#[derive(Deserialize, JsonSchema, Serialize)]
#[serde(remote = "Policy")]
#[schemars(rename = "Policy")]
struct Fields {
    action: PolicyAction,
    /// The source endpoints. Defaults to all endpoints.
    #[serde(default, skip_serializing_if = "Selector::is_any")]
    from: Selector,
    /// The destination endpoints. Defaults to all endpoints.
    #[serde(default, skip_serializing_if = "Selector::is_any")]
    to: Selector,
    /// The destination ports. If empty, the policy matches all protocols and ports.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ports: Vec<PolicyPort>,
    /// The destinations outside the network, in place of `to`. Only a policy with these ranges
    /// affects egress.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    to_cidr: Vec<Cidr>,
    /// Whether a deny policy only records the connections that it would deny.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    audit: bool,
}
