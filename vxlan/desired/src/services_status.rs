//! The status and traffic counters of services and published ports, which the data plane reports
//! to the agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use weft_model::NetworkId;

use crate::{HostPort, HostPublish, NetworkBalance};

/// The applied state of services and published ports, as last observed by the reconcilers.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ServicesStatus {
    pub networks: BTreeMap<NetworkId, NetworkServicesStatus>,
    pub host: HostServicesStatus,
}

/// The status of one network's services. Counters start at zero when the agent starts.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct NetworkServicesStatus {
    /// The last desired state that was fully applied to the kernel. Only its backends receive new
    /// connections.
    pub applied: Option<Arc<NetworkBalance>>,
    /// The number of nftables transactions caused by changes to the desired state.
    pub changes: u64,
    /// The number of nftables transactions that reverted external changes.
    pub repairs: u64,
    /// The number of failed reconciliation passes.
    pub failures: u64,
    /// The number of UDP conntrack entries deleted because their backend was removed.
    pub forgotten: u64,
    /// The time taken to apply the last change to the desired state.
    pub lag: Option<Duration>,
    /// The error of the last reconciliation pass, if it failed.
    pub error: Option<String>,
}

/// The status of the host's published ports. Counters start at zero when the agent starts.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct HostServicesStatus {
    /// The last desired state that was fully applied to the kernel, apart from ports that other
    /// processes use.
    pub applied: Option<Arc<HostPublish>>,
    /// The ports that are currently published.
    pub open: BTreeSet<HostPort>,
    /// The ports that other processes use, each with a description of its owner.
    pub taken: BTreeMap<HostPort, String>,
    /// The number of nftables transactions that reverted external changes.
    pub repairs: u64,
    /// The number of failed reconciliation passes.
    pub failures: u64,
    /// The error of the last reconciliation pass, if it failed.
    pub error: Option<String>,
}

/// The traffic counters of a frontend since its creation.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Counters {
    /// The number of new TCP connections or UDP flows.
    pub connections: u64,
    /// The traffic from clients to backends.
    pub requests: Traffic,
    /// The traffic from backends to clients.
    pub answers: Traffic,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Traffic {
    pub packets: u64,
    pub bytes: u64,
}

/// The traffic counters of a port since its creation, from the container's point of view.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct PortTraffic {
    pub received: Traffic,
    pub sent: Traffic,
}

impl std::ops::AddAssign for Traffic {
    fn add_assign(&mut self, more: Self) {
        self.packets += more.packets;
        self.bytes += more.bytes;
    }
}
