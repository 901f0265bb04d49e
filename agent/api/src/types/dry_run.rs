use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_control::{apply::Change, cluster::LabelSetting};
use weft_model::{Label, Network, Publication};

use super::{FlowReport, PolicyFields, PolicyStatus};

/// The body of `POST /v1/dry-run`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct DryRun {
    /// The changes to try, in order. Each sees the result of the earlier ones.
    pub changes: Vec<Change>,
    /// Whether to collect the observed flows that the changes would break, from all hosts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub flows: bool,
}

/// The result that the changes of a dry run would have.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, Serialize)]
pub struct DryRunOutcome {
    /// The first change that the agent would refuse. If present, the other fields are empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<RefusedChange>,
    /// The first new deny that selects no container on a network that has some. The agent accepts
    /// it, but `weft policy deny` needs `--force`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unmatched: Option<RefusedChange>,
    /// All networks after the changes.
    pub networks: Vec<Network>,
    /// All policies after the changes, without packet counts.
    pub policies: Vec<PolicyStatus>,
    /// The observed flows that pass now and that the changed policies would deny, if requested.
    /// Those with an unknown end are included, and have no `current_verdict`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broken: Option<FlowReport>,
    /// The containers to which the changes would make DNS refuse unlisted external names. The other
    /// fields do not include the policies that keep their names resolving.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub name_refusals: Vec<NameRefusal>,
    /// The ports that container labels publish now, and that the changes would close or give to
    /// other containers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed_ports: Vec<ClosedPort>,
    /// The services that the changes would declare without repeating or restricting all settings in
    /// their containers' labels.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced_labels: Vec<ReplacedLabels>,
    /// The networks on which a new deny policy would close containers to their own host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub closed_to_hosts: Vec<ClosedToHosts>,
}

/// The containers of a network that their own host could no longer reach without `weft expose`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct ClosedToHosts {
    pub network: Label,
    /// Empty if the policy selects no container yet.
    pub containers: BTreeSet<Label>,
    /// The names of the containers' hosts.
    pub nodes: BTreeSet<String>,
}

impl ClosedToHosts {
    pub fn new(network: Label) -> Self {
        Self { network, containers: BTreeSet::new(), nodes: BTreeSet::new() }
    }
}

/// A port that a service from labels would lose.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct ClosedPort {
    pub network: Label,
    pub service: Label,
    pub publication: Publication,
}

/// A service whose declaration would override its containers' labels.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct ReplacedLabels {
    pub network: Label,
    pub service: Label,
    /// The labels' settings that the change neither repeats nor restricts.
    pub settings: Vec<LabelSetting>,
}

/// The start of the refusal of unlisted external names, for the containers of one selector.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct NameRefusal {
    pub network: Label,
    pub source: String,
    /// The unlisted names that the containers have resolved.
    pub used: Vec<String>,
    /// The policies that keep those names resolving. A request that adds a policy without an owner
    /// adds them first. Empty for more than 64 names, and while a node does not support them.
    pub policies: Vec<PolicyFields>,
    /// The reasons why `used` may be incomplete.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<String>,
}

impl NameRefusal {
    /// Returns the changes that add `policies` in a dry run.
    pub fn changes(&self) -> impl Iterator<Item = Change> {
        self.policies.iter().map(|policy| Change::AddPolicy {
            network: self.network.clone(),
            owner: Label::standing_for("dry-run"),
            policy: policy.clone(),
        })
    }
}

#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct RefusedChange {
    /// The position in `changes`, from 0.
    pub index: usize,
    pub error: String,
}
