//! The data plane's complete input and output, each of which combines the parts of several tasks.
//!
//! The core derives [`Desired`], while another task of the agent finds the egress sources. The
//! reconcilers report [`Status`], while the path probes and the host's task report the rest.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use ipnet::IpNet;
use weft_model::NetworkId;

use crate::{Desired, FirewallBlocks, HostPort, PathFaults, Status, VxlanPaths};

/// Everything that the data plane applies to the kernel.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct DesiredPlane {
    /// The state that the core has derived. The data plane changes nothing while it is `None`.
    pub core: Option<Arc<Desired>>,
    pub egress_sources: EgressSources,
}

impl From<Option<Arc<Desired>>> for DesiredPlane {
    fn from(core: Option<Arc<Desired>>) -> Self {
        Self { core, ..Self::default() }
    }
}

/// The host addresses that the operator chose as the source of networks' egress traffic, at most one
/// for each network and address family. Other egress traffic is masqueraded.
pub type EgressSources = BTreeSet<(NetworkId, IpAddr)>;

/// Everything that the data plane reports.
#[derive(Clone, Debug, Default)]
pub struct PlaneStatus {
    pub reconcilers: Arc<Status>,
    pub paths: Arc<VxlanPaths>,
    /// The peers that containers cannot connect to over VXLAN, each with details of the fault.
    pub path_faults: Arc<PathFaults>,
    /// The reason why the VXLAN paths cannot be probed.
    pub probe_error: Option<String>,
    /// The egress and published ports that the host's own firewall drops entirely.
    pub firewall_blocks: Arc<FirewallBlocks>,
    /// The forwarding sysctls that another program has turned off recently.
    pub forwarding_resets: Vec<String>,
    pub nat: NatStatus,
    /// The reason why the tunnel shortcut is off. That eBPF shortcut lets VXLAN packets bypass the
    /// host's IP stack. The reason is set only if some network could use the shortcut.
    pub tunnel_shortcut_off: Option<String>,
    /// The peers to which the tunnel shortcut is off, because their path requires a UDP checksum.
    pub checksummed: BTreeSet<weft_model::VtepAddr>,
    /// The proxied ports that cannot accept more connections, because the connection limit is
    /// reached.
    pub full_proxies: BTreeSet<HostPort>,
}

/// The state of the NAT addresses, which stand for containers and services in the
/// host's namespace and its firewall rules.
#[derive(Clone, Debug, Default)]
pub struct NatStatus {
    /// The IPv4 NAT range, if the host has one.
    pub range: Option<IpNet>,
    /// The NAT range of each family.
    pub ranges: Vec<IpNet>,
    /// Whether other machines on the host's network may also use addresses in the IPv4 range,
    /// because weft's rules for that range affect only weft's own connections.
    pub is_shared: bool,
    /// For each network and address family, one example of the source addresses that the host's
    /// firewall sees on the network's egress traffic.
    pub sources: Vec<(NetworkId, IpAddr)>,
    /// The firewall chain with a forward rule that fails to match containers, because they have no
    /// NAT address.
    pub missed_rule: Option<String>,
}
