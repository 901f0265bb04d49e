//! The response of `weft policy suggest`.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use weft_control::request::PolicyFields;
use weft_model::{Label, PolicyRule};

use super::FlowGap;

/// The policies that admit a network's observed flows and deny all others.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub(crate) struct Suggestion {
    pub(crate) network: Label,
    /// The owner under which `weft apply` should create the policies.
    pub(crate) owner: Label,
    /// The time for which all responding hosts have observed the network.
    pub(crate) observed_seconds: u64,
    /// The hosts whose flows are missing.
    pub(crate) gaps: Vec<FlowGap>,
    /// The allow policies, and then the deny policies.
    pub(crate) policies: Vec<SuggestedPolicy>,
    /// The observed flows that the policies do not admit.
    pub(crate) omitted: Vec<OmittedFlows>,
    /// The containers whose egress is neither observed nor filtered, as selectors.
    pub(crate) other_gateway: Vec<String>,
    /// The containers in the policies that have no service, and whose names look generated.
    #[serde(default)]
    pub(crate) generated_names: Vec<Label>,
    /// The audit and learning policies, which are not needed beside the suggested ones.
    pub(crate) audits: Vec<Label>,
    /// Policies for the port ranges that clients seem to use. The operator must check their ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ranges: Vec<SuggestedPolicy>,
    /// Further problems that need the operator's attention.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
    /// The parts of the same file for the other requested networks, and for those through which their
    /// containers could bypass an egress policy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) other_networks: Vec<Self>,
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub(crate) struct SuggestedPolicy {
    #[serde(flatten, serialize_with = "write_rule", deserialize_with = "read_rule")]
    #[schemars(with = "PolicyFields")]
    pub(crate) policy: PolicyRule,
    /// The policy's name, if it exists already.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) existing: Option<Label>,
    /// The observed flows that the policy admits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) evidence: Option<Evidence>,
    /// Comments for the operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) notes: Vec<String>,
}

impl From<PolicyRule> for SuggestedPolicy {
    fn from(policy: PolicyRule) -> Self {
        Self { policy, existing: None, evidence: None, notes: Vec::new() }
    }
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub(crate) struct OmittedFlows {
    pub(crate) source: String,
    pub(crate) destination: String,
    /// The ports with their protocols, and the protocols that have no ports.
    pub(crate) ports: Vec<String>,
    pub(crate) reason: String,
    /// Whether the flows pass now, so that the suggested policies would break them.
    pub(crate) breaks: bool,
    pub(crate) evidence: Evidence,
}

/// The totals of some flows.
#[derive(Clone, Copy, Debug, Deserialize, JsonSchema, Serialize)]
pub(crate) struct Evidence {
    /// The number of attempts.
    pub(crate) count: u64,
    /// The number of established connections.
    pub(crate) open: u64,
    /// The time since the last attempt or established connection.
    pub(crate) idle_seconds: u64,
}

fn write_rule<S: Serializer>(rule: &PolicyRule, serializer: S) -> Result<S::Ok, S::Error> {
    PolicyFields::serialize(&rule.clone().into(), serializer)
}

fn read_rule<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PolicyRule, D::Error> {
    Ok(PolicyFields::deserialize(deserializer)?.rule())
}
