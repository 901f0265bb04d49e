//! The IDs, severities and fields of findings, in a crate of their own so that pure code can report
//! them.

pub mod lists;

use std::{collections::BTreeSet, fmt::Display};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{Label, PortRange};

/// A problem detected on this host.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Found {
    pub id: FindingId,
    /// The affected object, such as `network app`.
    pub subject: String,
    /// A description of the problem that names the object and the offending value.
    pub problem: String,
    /// The action that the operator should take.
    pub remedy: String,
    pub about: About,
}

/// The objects that a finding is about, and its possible causes. Programs read these fields, because
/// any text may be reworded. All are empty in a finding from a 0.9.0 node.
#[derive(
    Clone, Debug, Default, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(default)]
pub struct About {
    /// The nodes that have the problem, if it is not the reporting node's own.
    pub nodes: BTreeSet<Label>,
    pub networks: BTreeSet<Label>,
    /// The service's name, as commands accept it.
    pub service: Option<String>,
    /// The published host ports.
    pub ports: BTreeSet<PortRange>,
    /// The findings that explain this one, if they are reported too.
    pub causes: BTreeSet<FindingCause>,
}

/// A finding about a node, as the cause of another finding.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub struct FindingCause {
    pub id: String,
    pub node: Label,
}

/// The affected object of a finding, as text and as fields. Plain text converts to a subject
/// without fields.
#[derive(Clone, Debug)]
pub struct Subject {
    text: String,
    about: About,
}

impl Subject {
    pub fn node(name: &Label) -> Self {
        let about = About { nodes: [name.clone()].into(), ..About::default() };
        Self { text: format!("node {name}"), about }
    }

    pub fn network(name: &Label) -> Self {
        let about = About { networks: [name.clone()].into(), ..About::default() };
        Self { text: format!("network {name}"), about }
    }

    /// Names an object such as `container web` in a network.
    pub fn in_network(object: impl Display, network: &Label) -> Self {
        Self { text: format!("{object} in network {network}"), ..Self::network(network) }
    }
}

impl<T: Into<String>> From<T> for Subject {
    fn from(text: T) -> Self {
        Self { text: text.into(), about: About::default() }
    }
}

pub fn found(
    id: FindingId,
    subject: impl Into<Subject>,
    problem: impl Into<String>,
    remedy: impl Into<String>,
) -> Found {
    let Subject { text, about } = subject.into();
    Found { id, subject: text, problem: problem.into(), remedy: remedy.into(), about }
}

impl Found {
    pub fn about_node(mut self, node: &Label) -> Self {
        self.about.nodes.insert(node.clone());
        self
    }

    /// Adds a network, if there is one.
    pub fn about_network<'a>(mut self, network: impl Into<Option<&'a Label>>) -> Self {
        self.about.networks.extend(network.into().cloned());
        self
    }

    /// Names a service, given the name of its record.
    pub fn about_service(mut self, service: &Label) -> Self {
        self.about.service = Some(service.as_service());
        self
    }

    pub fn about_ports(mut self, ports: impl IntoIterator<Item = PortRange>) -> Self {
        self.about.ports.extend(ports);
        self
    }

    /// Declares that a finding `id` about `node` would explain this one.
    pub fn caused_by(mut self, id: FindingId, node: &Label) -> Self {
        self.about.causes.insert(FindingCause { id: id.as_str().to_owned(), node: node.clone() });
        self
    }

    /// Declares that the loss of `node`, or only of its agent, would explain this finding.
    pub fn caused_by_loss_of(self, node: &Label) -> Self {
        self.caused_by(FindingId::NodeSilent, node).caused_by(FindingId::AgentUnreachable, node)
    }
}

/// The severity of a finding.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something is broken now.
    Error,
    /// Something is degraded, or will break soon.
    Warning,
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

/// Defines [`FindingId`] from a list of variant names, stable string IDs and severities.
macro_rules! findings {
    ($($name:ident = $id:literal, $severity:ident;)*) => {
        /// The type of a finding. IDs are stable across releases, so scripts and alerts can match
        /// on them.
        #[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
        pub enum FindingId {
            $(#[serde(rename = $id)] $name,)*
        }

        impl FindingId {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $id,)*
                }
            }

            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$name => Severity::$severity,)*
                }
            }
        }
    };
}

findings! {
    // Findings about this host.
    StateUnwritable = "state-unwritable", Error;
    RecordUnpublished = "record-unpublished", Error;
    NodeRemoved = "node-removed", Error;
    IdentityCopied = "identity-copied", Error;
    ClockDiffers = "clock-differs", Error;
    CertificateNotRenewed = "certificate-not-renewed", Warning;
    CertificateExpired = "certificate-expired", Error;
    NoIssuer = "no-issuer", Warning;
    CaKeyRemoved = "ca-key-removed", Warning;
    NodeIsolated = "node-isolated", Error;
    UnderlayMissing = "underlay-missing", Error;
    NodeBlocked = "node-blocked", Warning;
    KernelTable = "kernel-table", Error;
    LimitNear = "limit-near", Warning;
    LimitReached = "limit-reached", Error;
    ConnectionLimit = "connection-limit", Warning;
    HostFirewall = "host-firewall", Error;
    ForwardingReset = "forwarding-reset", Warning;
    UplinkUnfiltered = "uplink-unfiltered", Warning;
    UplinkOverlap = "uplink-overlap", Warning;
    HostDrained = "host-drained", Warning;
    // Findings about other hosts.
    NodeSilent = "node-silent", Error;
    AgentUnreachable = "agent-unreachable", Error;
    NodeMtu = "node-mtu", Warning;
    SettingDiffers = "setting-differs", Warning;
    NodeNewer = "node-newer", Warning;
    NodeOutdated = "node-outdated", Error;
    NodeOverBudget = "node-over-budget", Warning;
    RemovalUndone = "removal-undone", Error;
    NodeNameConflict = "node-name-conflict", Warning;
    // Findings about networks.
    NetworkDisabled = "network-disabled", Error;
    AddressesLow = "addresses-low", Warning;
    SubnetOverlap = "subnet-overlap", Warning;
    NetworkParent = "network-parent", Error;
    ClearText = "clear-text", Warning;
    VxlanUnreachable = "vxlan-unreachable", Error;
    VxlanOffload = "vxlan-offload", Error;
    VxlanNat = "vxlan-nat", Error;
    VxlanNarrow = "vxlan-narrow", Warning;
    QuicMtu = "quic-mtu", Warning;
    EncryptedNetworkClosed = "encrypted-network-closed", Error;
    EncryptedNodeUnreachable = "encrypted-node-unreachable", Error;
    EncryptionSlow = "encryption-slow", Warning;
    DockerNetwork = "docker-network", Error;
    DockerApi = "docker-api", Error;
    // Findings about containers.
    ContainerEngine = "container-engine", Warning;
    DnsUpstream = "dns-upstream", Error;
    ContainerUnknown = "container-unknown", Error;
    ContainerDisconnected = "container-disconnected", Error;
    ContainerStranded = "container-stranded", Warning;
    NomadRestartPolicy = "nomad-restart-policy", Warning;
    LabelInvalid = "label-invalid", Warning;
    OptionIgnored = "option-ignored", Warning;
    PortsUnlisted = "ports-unlisted", Warning;
    IdentityUnknown = "identity-unknown", Error;
    EgressBypass = "egress-bypass", Error;
    DomainUnadmitted = "domain-unadmitted", Error;
    PolicyDenied = "policy-denied", Warning;
    PolicyLearning = "policy-learning", Warning;
    NameRefused = "name-refused", Warning;
    NamesUnanswered = "names-unanswered", Error;
    NameAmbiguous = "name-ambiguous", Warning;
    NameWithheld = "name-withheld", Warning;
    NameNeverAsked = "name-never-asked", Warning;
    SourceRefused = "source-refused", Warning;
    // Findings about services and published ports.
    ServiceDown = "service-down", Error;
    ReplicaFailing = "replica-failing", Warning;
    ServiceAddress = "service-address", Error;
    LabelIgnored = "label-ignored", Warning;
    LabelConflict = "label-conflict", Warning;
    PortTaken = "port-taken", Error;
    PortConflict = "port-conflict", Error;
    ChangeLost = "change-lost", Warning;
    DataSplit = "data-split", Warning;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_finding_is_documented() {
        let text = include_str!("../../../docs/reference/findings.md");
        let missing =
            FindingId::ALL.iter().filter(|id| !text.contains(&format!("`{}`", id.as_str())));
        assert_eq!(missing.collect::<Vec<_>>(), Vec::<&FindingId>::new());
    }
}
