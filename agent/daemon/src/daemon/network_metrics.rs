//! Serves metrics and scrape targets to the containers of each network that has `--metrics`.
//!
//! A network's listener is on its gateway address, inside its namespace. Only the network's own
//! endpoints can reach it, because the namespace accepts no connection to that address from its
//! uplink. The listener needs no firewall rule, so a downgrade leaves nothing open.

use std::{
    collections::BTreeMap,
    net::{self, SocketAddr},
    sync::Arc,
    time::Duration,
};

use axum::{Extension, Router};
use hyper_util::service::TowerToHyperService;
use tokio::{net::TcpListener, time};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};
use weft_api::types::FindingId;
use weft_control::Snapshot;
use weft_model::{Label, NetworkId};
use weft_shell::command;
use weft_vxlan::{DataPlane, Namespace};

use super::Environment;
use crate::{
    findings::{Findings, Found, Subject, found},
    host::http,
    observe::status::Report,
    server::discovery,
    snapshots::{Input, Snapshots},
};

/// The maximum number of connections to each metrics listener. Further clients wait.
pub(super) const MAX_METRICS_CONNECTIONS: usize = 1024;
/// The metrics port on each network's gateway. It is independent of the `metrics` setting, so that
/// one scrape configuration fits every host.
const PORT: u16 = 9480;
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Serves `router` on each network that allows it, until the agent stops.
pub(super) fn start(env: &Environment, report: &Report, router: Router) {
    let listeners = Listeners {
        plane: report.plane.clone(),
        router,
        findings: env.findings.clone(),
        tracker: env.tracker.clone(),
        running: BTreeMap::new(),
    };
    let snapshots = report.control.follow(Input::Workloads);
    env.spawn(|stop| stop.run_until_cancelled_owned(listeners.follow(snapshots)));
}

struct Listeners {
    plane: DataPlane,
    router: Router,
    findings: Findings,
    tracker: TaskTracker,
    running: BTreeMap<NetworkId, Running>,
}

/// A running listener. Dropping it closes the socket and its connections.
struct Running {
    namespace: Namespace,
    _stop: DropGuard,
}

/// A listener that this host should have.
struct Desired {
    network: NetworkId,
    name: Label,
    address: SocketAddr,
}

impl Listeners {
    /// Opens and closes listeners to match each snapshot. Reports and retries those that fail.
    async fn follow(mut self, mut snapshots: Snapshots) {
        let reporter = self.findings.reporter();
        let mut plane_status = self.plane.status();
        loop {
            let snapshot = Arc::clone(&snapshots.borrow_and_update());
            let desired = desired_listeners(&snapshot);
            drop(snapshot);

            let failures = self.reconcile(&desired).await;
            let has_failed = !failures.is_empty();
            reporter.set(failures);

            let changed = tokio::select! {
                changed = snapshots.changed() => changed,
                // Also wake up when the data plane's status changes, because it may have created or
                // replaced a namespace.
                changed = plane_status.changed(), if !desired.is_empty() => changed,
                () = time::sleep(RETRY_DELAY), if has_failed => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Opens and closes listeners to match `desired`. Returns a finding for each failure.
    async fn reconcile(&mut self, desired: &[Desired]) -> Vec<Found> {
        self.running.retain(|id, _| desired.iter().any(|listener| listener.network == *id));

        let mut failures = Vec::new();
        for listener in desired {
            // Skip a network whose namespace is not ready. The data plane reports any setup failure
            // itself.
            let Some(namespace) = self.ready_namespace(listener.network) else { continue };
            let running = self.running.get(&listener.network);
            if running.is_some_and(|running| running.namespace.is(&namespace)) {
                continue;
            }

            if let Err(error) = self.open(listener, namespace).await {
                failures.push(listener.failure(&error));
            }
        }
        failures
    }

    /// Returns the namespace of `network`, once the data plane has given it its gateway address.
    fn ready_namespace(&self, network: NetworkId) -> Option<Namespace> {
        let status = Arc::clone(&self.plane.status().borrow());
        status.networks.get(&network)?.in_force.forwarding.as_ref()?;
        self.plane.namespace(network).ok()
    }

    async fn open(&mut self, listener: &Desired, namespace: Namespace) -> anyhow::Result<()> {
        let &Desired { network, address, .. } = listener;
        let socket =
            namespace.run_async(move || anyhow::Ok(net::TcpListener::bind(address)?)).await?;
        socket.set_nonblocking(true)?;
        let socket = TcpListener::from_std(socket)?;

        let name = format!("the metrics listener of network {}", listener.name);
        let router = self.router.clone().layer(Extension(discovery::Listener::Network(network)));
        let service = TowerToHyperService::new(router);
        let reporter = self.findings.reporter();
        let serve = async move {
            http::serve(&name, MAX_METRICS_CONNECTIONS, socket, service, reporter).await
        };

        let stop = CancellationToken::new();
        self.tracker.spawn(stop.clone().run_until_cancelled_owned(serve));
        self.running.insert(network, Running { namespace, _stop: stop.drop_guard() });
        Ok(())
    }
}

impl Desired {
    fn failure(&self, error: &anyhow::Error) -> Found {
        let Self { network, name, address } = self;
        found(
            FindingId::PortTaken,
            Subject::network(name),
            format!("cannot serve metrics on network {name} at {address}: {error:#}"),
            format!(
                "the agent keeps retrying; run `{}` to see which process uses the port",
                command!("ip netns exec {} ss -ltnp", weft_vxlan::namespace_name(*network))
            ),
        )
    }
}

/// Returns a listener for each network that has metrics enabled and a local endpoint. Without a
/// local endpoint, the socket would keep an unused namespace alive.
fn desired_listeners(snapshot: &Snapshot) -> Vec<Desired> {
    let cluster = &snapshot.cluster;
    let mut desired = Vec::new();
    for network in cluster.networks() {
        if let Some(gateway) = cluster.metrics_address(network.id)
            && snapshot.state.endpoints.of(network.id).next().is_some()
        {
            let address = SocketAddr::new(gateway, PORT);
            desired.push(Desired { network: network.id, name: network.name.clone(), address });
        }
    }
    desired
}
