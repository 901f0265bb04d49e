//! Public functions that are kept only for compatibility with earlier releases. Each is a wrapper
//! around its replacement.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use tokio::sync::mpsc;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_api::types::{Event, FlowReport, ServiceStatus};
use weft_control::{Controller, refusal::Refusal, request::Request};
use weft_dns::Server;
use weft_gossip::identity::Identity;
use weft_host::config::Config;
use weft_model::{EndpointId, Label, NetworkId, NodeId};
use weft_vxlan::DataPlane;

use crate::{
    control::{Control, Inputs, Outputs, Snapshots, Task},
    dns::{Listeners, sandboxes::SandboxListeners},
    encryption::Encryption,
    findings::Findings,
    host::underlay::{Sources, Updates, Watcher},
    membership::{decisions::Follower, local_rules::LocalRules},
    observe::{diagnosis::Diagnosis, events::Events, flows::FlowFilter, status::Report},
};

impl Control {
    /// Records that the container's default route no longer uses `endpoint`, and unpublishes the
    /// endpoint's host ports. On return, the ports are free for reuse.
    pub async fn close_ports(&self, endpoint: EndpointId) -> Result<(), Refusal> {
        self.send(Request::Ports(endpoint, None)).await.map(drop)
    }
}

impl Task {
    /// Creates the task, its request handle and its snapshot channel. Call [`run`](Self::run) to
    /// start it.
    pub fn new(
        core: Controller,
        inputs: Inputs,
        outputs: Outputs,
        tracker: &TaskTracker,
    ) -> (Self, Control, Snapshots) {
        Self::reporting_to(core, inputs, outputs, tracker, Findings::of_process())
    }
}

impl Listeners {
    pub fn new(plane: DataPlane, server: Server, tracker: TaskTracker) -> Self {
        Self::reporting_to(plane, server, tracker, Findings::of_process())
    }

    /// Calls [`listen`](Self::listen) and records a failure. A repeated error is logged only once.
    pub async fn keep_listening(&self, network: NetworkId, gateways: &[IpAddr]) {
        self.keep_listening_named(network, &network.short(), gateways).await;
    }
}

impl SandboxListeners {
    /// Keeps a DNS listener in each sandbox of the latest snapshot until `stop` is cancelled.
    pub async fn keep(self, snapshots: Snapshots, stop: CancellationToken) {
        let opening = self.listeners.opening();
        self.open_and_keep(opening, snapshots, stop).await;
    }
}

impl Encryption {
    /// Starts the tunnel on `address`. It runs until [`stop`](Self::stop) is called.
    ///
    /// If the tunnel cannot start, the agent runs without it. Unencrypted networks are unaffected.
    pub fn start(
        config: &Config,
        me: NodeId,
        address: IpAddr,
        underlay_mtu: u16,
        tracker: &TaskTracker,
    ) -> Self {
        Self::start_configured(&config.into(), me, address, underlay_mtu, tracker)
    }
}

impl Watcher {
    /// Publishes changes to the host's network configuration until `stop` is cancelled.
    pub async fn run(self, sources: Sources, updates: Updates, stop: CancellationToken) {
        let (_, refreshes) = mpsc::channel(1);
        let findings = Findings::of_process().reporter();
        self.run_reporting(sources, refreshes, updates, findings, stop).await;
    }
}

impl Follower {
    /// Applies each change to the statements until `stop` is cancelled: disconnects removed nodes,
    /// updates this node's issuer role, and persists the statements.
    pub async fn run(self, stop: CancellationToken) {
        self.run_reporting(Findings::of_process().reporter(), stop).await;
    }
}

impl LocalRules {
    /// Creates the rules with the nodes that `load_blocked` returned.
    pub fn new(config: &Config, identity: &Identity, blocked: BTreeMap<NodeId, Label>) -> Self {
        Self::configured(&config.into(), identity, blocked)
    }
}

impl Diagnosis {
    /// Returns the flows of all hosts.
    ///
    /// # Errors
    ///
    /// Fails if the filter names an unknown network. A host that does not respond is not an error,
    /// and is listed in the report as missing.
    pub async fn flows(&self, filter: &FlowFilter) -> Result<FlowReport, Refusal> {
        self.observations(&filter.into()).await.map(FlowReport::from)
    }
}

impl Report {
    /// Returns the flows that this host has recorded.
    ///
    /// # Errors
    ///
    /// Fails if the filter names an unknown network.
    pub async fn flows(&self, filter: &FlowFilter) -> Result<FlowReport, Refusal> {
        self.observations(&filter.into()).await.map(FlowReport::from)
    }

    /// Returns the services of all networks, sorted by network and name.
    pub fn services(&self) -> Vec<ServiceStatus> {
        self.list_services(false)
    }
}

impl Events {
    /// Returns the events with a number greater than `after`. If there are none, waits up to
    /// `max_wait` for one.
    pub async fn since(&self, after: u64, max_wait: Duration) -> Vec<Event> {
        self.logged_since(after, max_wait).await.into_iter().map(|logged| logged.event).collect()
    }
}

pub(crate) mod daemon {
    use weft_host::config::{AgentConfig, Config};

    use crate::{daemon::run_with, findings::Findings};

    /// Runs the agent until it receives SIGTERM or SIGINT.
    ///
    /// # Errors
    ///
    /// Fails if a subsystem cannot start, or if the state directory turns out to be a stale copy.
    pub fn run(config: Config) -> anyhow::Result<()> {
        run_with(AgentConfig::from(&config), Findings::of_process())
    }
}

pub(crate) mod decisions {
    use std::path::Path;

    use weft_gossip::Statement;
    use weft_host::state_files;

    /// Loads the persisted decisions, or none if their file is corrupt. The agent does not use this
    /// function, because the result may lack removals.
    pub fn load(state_dir: &Path) -> Vec<Statement> {
        state_files::decisions(state_dir).load_or_relearn().unwrap_or_default()
    }
}

pub(crate) mod peer_cache {
    use std::{path::PathBuf, sync::Arc};

    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;
    use weft_control::records::peer_cache::PeerCache;
    use weft_gossip::ClusterView;
    use weft_model::NodeId;

    use crate::{findings::Findings, membership::peer_cache::keep_reporting};

    /// Writes changes in the cluster view to the peer cache until `stop` is cancelled.
    pub async fn keep(
        cache: PeerCache,
        me: NodeId,
        state_dir: PathBuf,
        view: watch::Receiver<Arc<ClusterView>>,
        stop: CancellationToken,
    ) {
        keep_reporting(cache, me, state_dir, view, Findings::of_process().reporter(), stop).await;
    }
}

pub(crate) mod scrape {
    use weft_control::cluster::Cluster;

    use crate::observe::scrape::{Scraper, Selection, TargetGroup, targets_for};

    /// Returns the scrape targets: agents sorted by name, then opted-in containers sorted by
    /// network and name. Targets on unreachable nodes stay in the list until the node leaves.
    pub fn targets(cluster: &Cluster, selection: Selection) -> Vec<TargetGroup> {
        targets_for(cluster, selection, &Scraper::default())
    }
}

pub(crate) mod stale_state {
    use tokio_util::sync::CancellationToken;
    use weft_gossip::{Gossip, identity::Identity};

    use crate::{findings::Findings, membership::stale_state::keep_marks_reporting};

    /// Persists this node's gossip generation and a periodic timestamp (the mark), and publishes
    /// the mark. Peers use the generation and the mark to detect that the node runs from an old
    /// copy of its state directory. Runs until `stop` is cancelled.
    pub async fn keep_marks(identity: Identity, gossip: Gossip, stop: CancellationToken) {
        keep_marks_reporting(identity, gossip, Findings::of_process().reporter(), stop).await;
    }
}

pub(crate) mod transport {
    use std::{
        io,
        net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    };

    use weft_gossip::{
        identity::Identity,
        quic::{self, QuicCarrier, QuicConfig},
    };
    use weft_host::config::Config;

    use crate::membership::transport::{CarrierOptions, ViewCell, configured};

    /// Binds the agent's QUIC port for peers with a valid certificate only.
    ///
    /// # Errors
    ///
    /// Fails if the address is in use or does not belong to this host.
    pub fn bind(
        config: &Config,
        identity: &Identity,
        options: CarrierOptions,
        view: &ViewCell,
    ) -> Result<QuicCarrier, quic::BindError> {
        let bind = config.listen.unwrap_or_else(|| own_address(options.advertise));
        QuicCarrier::bind(QuicConfig { bind, ..quic_config(config, identity, options, view) })
    }

    /// Returns the configuration of the agent's QUIC transport.
    pub fn quic_config(
        config: &Config,
        identity: &Identity,
        options: CarrierOptions,
        view: &ViewCell,
    ) -> QuicConfig {
        configured(&config.into(), identity, options, view)
    }

    /// Returns the address to bind: the advertised address, or the wildcard address if the advertised
    /// one is not local, as behind a NAT.
    fn own_address(advertise: SocketAddr) -> SocketAddr {
        let tried = UdpSocket::bind(SocketAddr::new(advertise.ip(), 0));
        match tried {
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                tracing::warn!(%advertise, "advertised address is not on this host; listening on all addresses");
                let wildcard: IpAddr = match advertise {
                    SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                    SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
                };
                SocketAddr::new(wildcard, advertise.port())
            }
            _ => advertise,
        }
    }
}
