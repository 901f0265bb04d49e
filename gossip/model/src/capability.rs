//! Features that every node must implement before a cluster can use them.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::CollectTree as _;

/// Declares each capability with its wire name and a description for error messages.
macro_rules! capabilities {
    ($($(#[$doc:meta])* $variant:ident = $name:literal, $description:literal;)*) => {
        /// A feature that an older agent would ignore or misread.
        #[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
        #[non_exhaustive]
        pub enum Capability {
            $($(#[$doc])* $variant,)*
        }

        impl Capability {
            /// Every capability of this build.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the name used in node records and in the API.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns the feature as a noun phrase for messages.
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => $description,)*
                }
            }
        }
    };
}

capabilities! {
    /// Enforces policies, including `icc=false` on overlay networks.
    Policies = "policies", "network policies";
    /// Enforces policies with `to_cidr`.
    EgressPolicies = "egress-policies", "egress policies";
    /// Records the connections that audit policies match.
    AuditPolicies = "audit-policies", "audit policies";
    /// Serves published ports that have `allow_from`.
    AllowFrom = "allow-from", "--allow-from on published ports";
    /// Applies signed statements about removed nodes, issuers and the cluster CA.
    Membership = "membership", "node removal, issuers and CA replacement";
    /// Reads the service fields `tls`, `headers`, `slow_start` and `reset_after`.
    ServiceOptions = "service-options", "HTTPS checks, check headers, slow start and --reset-after";
    /// Applies a service's `prefer`.
    BackendPreference = "backend-preference", "--prefer on services";
    /// Derives services from the labels `weft.publish`, `weft.check` and `weft.prefer`.
    LabelServices = "label-services", "services from labels";
    /// Publishes its containers for the read-only Docker API.
    DockerApi = "docker-api", "the read-only Docker API";
    /// Accepts traffic from endpoints labelled `weft.forward` or `weft.floating`.
    Forwarding = "forwarding", "the labels weft.forward and weft.floating";
    /// Treats the identity of an endpoint labelled `weft.pending` or `weft.omitted` as incomplete.
    PartialIdentity = "partial-identity", "policies for containers with late or oversized labels";
    /// Stores the definition, services and policies of each network for which it is a keeper (one
    /// of the nodes that persist them), and reads tables that are split over several records.
    DurableRecords = "durable-records", "tables split over several records";
    /// Sets `weft.gateway` on the Docker networks that it creates.
    DockerGateway = "docker-gateway", "`weft docker network create NAME -o weft.gateway=true`";
    /// Derives a network's MTU from its participants instead of from all nodes.
    ParticipantMtu = "participant-mtu", "an MTU that ignores hosts outside the network";
    /// Reassembles relayed QUIC datagrams that arrive in two halves.
    SplitDatagrams = "split-datagrams", "relaying on an underlay with an MTU of 1280";
    /// Decodes names that end in `-` or `_`.
    RelaxedNames = "relaxed-names", "names that end in - or _";
    /// Decodes the record that removes an unused transient network.
    TransientNetworks = "transient-networks", "automatic removal of unused networks";
    /// Sets the default address for published ports on the Docker networks that it creates.
    DockerBinding = "docker-binding", "a default binding address in `weft docker network create`";
    /// Serves the port ranges of services, from their definitions and from `weft.publish`.
    PortRanges = "port-ranges", "published port ranges";
    /// Applies deny policies to the containers that share another container's network namespace.
    SharedIdentity = "shared-identity", "deny policies for containers that share a network namespace";
    /// Chooses a /20 for a new network, provided that every node has this capability.
    LargeSubnets = "large-subnets", "automatic /20 subnets";
    /// Derives the subnet of a new network from its name, provided that every node has this
    /// capability.
    SpreadSubnets = "spread-subnets", "automatic subnets that follow from the name";
    /// Creates an existing network in Docker when the network's settings request that.
    DockerSetting = "docker-setting", "adding an existing network to Docker";
    /// Serves its metrics to other agents.
    PeerMetrics = "peer-metrics", "scraping through another agent";
    /// Allows egress to the addresses that DNS returns for a policy's domains.
    DomainPolicies = "domain-policies", "policies with --to-domain";
    /// Answers the DNS queries that a policy with `--resolve` allows, and accepts policy domains
    /// whose labels start with `_`.
    LookupPolicies = "lookup-policies", "policies with --resolve or with names such as _sip._tcp";
    /// Resolves a project's short names only within that project, and serves services that are
    /// declared for one project.
    Projects = "projects", "services of one project";
    /// Applies the port ranges of allow policies, which are stored separately from their port
    /// lists.
    PolicyRanges = "policy-ranges", "policies that allow more than 64 ports";
    /// Allows egress to the source's own host.
    HostPolicies = "host-policies", "policies with --to-host";
    /// Lifts a default deny until a learning policy expires.
    Learning = "learning", "`weft policy learn`";
    /// Hands a host port published with `weft.publish` over to another network once all containers
    /// behind that port are drained.
    PortHandover = "port-handover", "moving a label's port by draining";
    /// Drains itself and its containers at the request of another member.
    RemoteDrain = "remote-drain", "a drain from another host";
    /// Keeps using the backends on drained hosts while their service has no other.
    DrainFallback = "drain-fallback", "serving from a drained host";
    /// Matches the selector `weft.project=`, which selects the containers outside any project, and
    /// reads the policy files that release 0.5.0 suggests.
    ExactSelectors = "exact-selectors", "the selector weft.project=";
    /// Stores network settings so that release 0.3.0 does not open the `weft.publish` ports that a
    /// declared service overrides.
    OverriddenPorts = "overridden-ports", "keeping a label's port closed after a rollback";
    /// Writes the file from which Compose reads this node's ID, and lists this host's part of a
    /// project.
    ComposePlacement = "compose-placement", "`weft compose check --place`";
    /// Keeps a backend on a drained host out of its service once another backend has replaced it.
    /// Also sends traffic to a stopping backend if its service has no other backend.
    LastingDrain = "lasting-drain", "lasting drains, and serving from a stopping container";
    /// Reassembles an encrypted frame that arrives in several tunnel packets.
    FramePieces = "frame-pieces", "large datagrams on a narrow encrypted path";
    /// Treats a stopped agent as an outage of its backends on encrypted networks.
    EncryptedFailover = "encrypted-failover", "failover from a stopped agent on an encrypted network";
    /// Serves metrics and scrape targets to the containers of a network that allows it.
    NetworkMetrics = "network-metrics", "--metrics on networks";
    /// Does not fail over from a stopped agent's container that also backs an active/standby
    /// service on a plain network.
    JointFailover = "joint-failover", "one active backend across plain and encrypted networks";
    /// Derives the subnet of a Docker pool from the IPAM option `weft.network`, provided that every
    /// node has this capability.
    NamedPools = "named-pools", "Docker subnets that follow from the network's name";
}

/// The capabilities that are assumed for a node that runs the later of the two builds of version
/// 0.1.0. That build implements them but advertises no capabilities. Never extend this list.
pub(crate) const IMPLIED: [Capability; 6] = [
    Capability::Policies,
    Capability::Membership,
    Capability::ServiceOptions,
    Capability::Forwarding,
    Capability::RelaxedNames,
    Capability::TransientNetworks,
];

impl fmt::Display for Capability {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The capabilities that a node advertises. Decoding skips names added by newer releases.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Capabilities(pub(crate) BTreeSet<Capability>);

impl Capabilities {
    /// Returns every capability of this build.
    pub fn all() -> Self {
        Capability::ALL.iter().copied().collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<Capability> for Capabilities {
    fn from_iter<I: IntoIterator<Item = Capability>>(capabilities: I) -> Self {
        Self(capabilities.into_iter().collect_tree())
    }
}

impl Serialize for Capabilities {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|capability| capability.as_str()))
    }
}

impl<'de> Deserialize<'de> for Capabilities {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let names = BTreeSet::<String>::deserialize(deserializer)?;
        Ok(Capability::ALL.iter().copied().filter(|known| names.contains(known.as_str())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;

    #[test]
    fn first_build_supports_nothing() {
        assert_eq!(supported(""), []);
    }

    #[test]
    fn release_0_1_0_has_implied_capabilities() {
        assert_eq!(supported(r#","interface_mtu":1500"#), IMPLIED);
    }

    #[test]
    fn advertised_list_overrides_implied_one() {
        let fields = r#","interface_mtu":1500,"capabilities":["policies","from-the-future"]"#;
        assert_eq!(supported(fields), [Capability::Policies]);
    }

    #[test]
    fn capabilities_round_trip() {
        let text = serde_json::to_string(&Capabilities::all()).unwrap();
        assert_eq!(supported(&format!(r#","capabilities":{text}"#)), Capability::ALL);
    }

    fn supported(extra_fields: &str) -> Vec<Capability> {
        let record = format!(
            r#"{{"name":"h1","vtep":"192.0.2.1","address":"192.0.2.1:6790","version":"0.1.0",
                "state":"up","underlay_mtu":1500{extra_fields}}}"#
        );
        let node: Node = serde_json::from_str(&record).unwrap();
        Capability::ALL.iter().copied().filter(|capability| node.supports(*capability)).collect()
    }
}
