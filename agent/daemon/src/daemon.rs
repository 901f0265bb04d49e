//! Starts the agent's subsystems, connects them with channels, and shuts them down.
//!
//! The subsystems start in dependency order:
//!
//! 1. `data_plane`: the encrypted tunnel and the kernel reconcilers.
//! 2. `controller`: the pure core, restored from the state directory.
//! 3. `cluster`: the QUIC transport and gossip, which publish the core's records.
//! 4. `resolver`: the DNS server, with the stored names.
//! 5. `workloads`: the Docker plugin, health checks and draining.
//! 6. The [`control`] task, which connects the core to the other subsystems. It starts only once
//!    the containers' DNS listeners are open, because it triggers the reconcilers' first passes,
//!    which would take CPU time away from opening the listeners.
//! 7. `http`: the API and the metrics listener.

mod controller;
mod cluster;
mod data_plane;
mod dead_hosts;
mod forwarding;
mod http;
mod network_metrics;
mod panics;
mod resolver;
mod shutdown;
mod workloads;

use std::{net::SocketAddr, pin::Pin, sync::Arc};

use sd_notify::NotifyState;
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_control::CheckResults;
use weft_dns::Resolvers;
use weft_gossip::{Gossip, identity::Identity, quic::QuicCarrier};
use weft_host::{
    config::Config,
    logging, socket,
    underlay_address::{self, Fallbacks, Selection},
};
use weft_model::{EndpointId, Node};
use weft_tunnel::{Tunnel, TunnelStatus};
use weft_vxlan::{DataPlane, Namespace, probe_unless_restarted};

use self::{
    cluster::{Cluster, StoredCluster},
    controller::Restored,
    data_plane::LocalHost,
    resolver::Resolver,
    shutdown::{Exit, Signals, notify},
    workloads::Workloads,
};
use crate::{
    control::{self, Control, Inputs, Outputs},
    dns::Listeners,
    engines::docker::{self, Docker},
    findings::Findings,
    host::{disk_space, firewall, restart, state_dir::StateLock, underlay},
    observe::{
        denied_requests,
        diagnosis::Diagnosis,
        events,
        exits::{Exits, PreviousRun},
        flows::Recorder,
        limits,
        status::Report,
    },
    server::Api,
    snapshots::{Input, Snapshots},
};

/// Runs the agent until it receives SIGTERM or SIGINT.
///
/// # Errors
///
/// Fails if a subsystem cannot start, or if the state directory turns out to be a stale copy.
pub fn run(config: Config) -> anyhow::Result<()> {
    logging::start();
    panics::exit_on_panic();
    weft_vxlan::limits::raise();

    // Declare the state directory's lock before the runtime, so that it is released only after the
    // runtime has finished the writes in progress.
    let mut lock = None;
    // Use one worker thread, which is enough because container traffic is handled by dedicated
    // threads. With two workers, each gossip packet would wake both of them, which raises the idle
    // CPU use by a fifth.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let error = match runtime.block_on(serve(config, &mut lock)) {
        Ok(Exit::Stopped) => return Ok(()),
        Ok(Exit::AddressChanged) => {
            panics::block_on_panic();
            anyhow::Error::from(restart::start_anew()).context("cannot restart the agent")
        }
        Err(error) => error,
    };

    // Leak the runtime, because tasks are still running. Shutting it down would cancel their blocking
    // work, which they would report as a panic instead of this error.
    std::mem::forget((runtime, lock));
    Err(error)
}

/// Starts the agent and runs it until it has a reason to exit. Stores the state directory's lock in
/// `lock`, so that the caller decides when to release it.
async fn serve(config: Config, lock: &mut Option<StateLock>) -> anyhow::Result<Exit> {
    let signals = Signals::register()?;
    let identity = Identity::load(&config.state_dir)?;
    // Take the lock and the socket first, so that a second agent fails before it changes anything.
    *lock = Some(StateLock::wait(&config.state_dir).await?);
    let socket = socket::bind(&config.socket, config.socket_group.as_deref()).await?;

    let host = Namespace::current()?;
    let missing: Vec<_> = probe_unless_restarted(&host).iter().map(ToString::to_string).collect();
    anyhow::ensure!(
        missing.is_empty(),
        "this host does not meet weft's requirements: {}",
        missing.join("; ")
    );
    let (advertise, selection, fallbacks) = underlay_address::configured(&config, &host)?;
    config.refuse_port_clash(advertise.port())?;

    let env = Environment {
        config,
        identity,
        host,
        advertise,
        selection,
        fallbacks,
        findings: Findings::default(),
        tracker: TaskTracker::new(),
        stop: CancellationToken::new(),
    };
    let agent = Agent::start(&env).await?;

    http::start(&env, &agent.api, socket).await?;
    resolver::send_keepalives(&agent.api.report.listeners).await;
    notify(&[NotifyState::Ready]);
    let socket = &env.config.socket;
    tracing::info!(node = %env.identity.name(), %advertise, socket = %socket.display(), "ready");

    let outcome = agent.wait(signals).await;
    if matches!(outcome, Ok(Exit::AddressChanged)) {
        return outcome;
    }
    notify(&[NotifyState::Stopping]);
    agent.stop(&env).await;
    let _ = std::fs::remove_file(socket);
    outcome
}

/// The inputs that all subsystems share at startup.
struct Environment {
    config: Config,
    identity: Identity,
    /// The host's network namespace.
    host: Namespace,
    advertise: SocketAddr,
    selection: Selection,
    fallbacks: Fallbacks,
    findings: Findings,
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Environment {
    /// Spawns a tracked task. Its token is cancelled at shutdown.
    fn spawn<F>(&self, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let task = task(self.stop.child_token());
        // Box the future, so that tokio's task code is compiled once instead of once per future
        // type.
        let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(async { drop(task.await) });
        self.tracker.spawn(task);
    }
}

/// Handles to the running subsystems.
struct Agent {
    api: Api,
    gossip: Gossip,
    carrier: Arc<QuicCarrier>,
    /// The Docker plugin server. `None` if the plugin is disabled.
    docker: Option<Docker>,
    /// Cancelled when the host's underlay address changes.
    address_changed: CancellationToken,
    /// The endpoints from the state file whose bridge port was missing from the kernel at startup.
    /// The core attaches them again.
    reconnected: Vec<EndpointId>,
}

impl Agent {
    /// Starts all subsystems except HTTP, in the order that the module documentation gives.
    async fn start(env: &Environment) -> anyhow::Result<Self> {
        let stored = StoredCluster::load(env)?;
        reopen_firewall(env, &stored.seeds);
        let LocalHost { watcher, mut observed, encryption, plane, parents, desired } =
            LocalHost::start(env, &stored.seeds)?;
        let Restored { core, file, reconnected, previous, reserved } =
            controller::restore(env, &plane, &encryption, &mut observed.node, &stored).await?;
        let watcher = watcher.reserving(reserved);
        let Cluster { gossip, carrier, revoked, tokens, peer_names, decisions_kept, local } =
            Cluster::start(env, stored, &core, &encryption)?;
        let Underlay { node_updates, resolver_updates, address_changed, refresh } =
            Underlay::watch(env, watcher, observed, &plane, &gossip, &carrier);
        let Resolver { directory, names, listeners, sandbox_listeners, ended } =
            Resolver::start(env, &plane, resolver_updates)?;

        // Connect the core to its inputs and outputs. Its task runs only once containers have DNS.
        let (results, result_updates) = watch::channel(Arc::new(CheckResults::new()));
        let inputs = Inputs { node: node_updates, verdicts: result_updates, ended };
        let outputs = Outputs {
            gossip: gossip.clone(),
            plane: plane.clone(),
            listeners: listeners.clone(),
            sandbox_listeners: sandbox_listeners.clone(),
            host_ports: plane.host_ports(),
            parents: parents.clone(),
            file,
            desired,
            directory,
            served: names.clone(),
        };
        let (mut task, control, snapshots) =
            control::Task::new(core, inputs, outputs, &env.tracker, env.findings.clone());
        task.set_underlay(refresh);

        // Answer DNS queries from the stored state, so that running containers need not wait for
        // the rest of the startup. The egress policies must be in place before a listener opens.
        resolver::apply_policies(env, &listeners, control.follow(Input::Workloads)).await;
        let opening = listeners.opening();
        let endpoints = control.follow(Input::Endpoints);
        task.resolve_first().await;
        env.spawn(|stop| sandbox_listeners.keep(opening, endpoints, stop));

        // Connect the tunnel and the path probes to the cluster.
        let cluster = control.follow(Input::Cluster);
        encryption.follow(Arc::clone(&carrier), cluster, revoked, env.stop.child_token());
        let tunnel = encryption.tunnel().ok().map(Tunnel::status);
        task.set_tunnel(tunnel.clone());
        start_failure_detection(env, &plane, &snapshots, &gossip, tunnel);

        // Start the issuer's tasks and the container watchers. Then wait for the DNS listeners, and
        // let the core program the kernel.
        let decisions =
            cluster::start_decisions(env, &carrier, &gossip, &snapshots, decisions_kept, &local);
        let Workloads { docker, drains } =
            Workloads::start(env, &control, &snapshots, &listeners, results).await?;
        resolver::wait_until_open(&listeners).await;
        env.spawn(|stop| task.run(plane.lost(), stop));

        // Start the tasks that only observe.
        let handle = docker.as_ref().map(Docker::handle);
        let Monitors { exits, limits, recorder } = Monitors::start(
            env,
            &control,
            &snapshots,
            &plane,
            &listeners,
            handle.as_ref(),
            previous,
        );

        let report = Report {
            control: control.clone(),
            snapshots,
            gossip: gossip.clone(),
            plane,
            carrier: Arc::clone(&carrier),
            local,
            limits,
            recorder,
            exits,
            encryption,
            parents,
            listeners,
            names,
            domain: env.config.domain.clone(),
        };
        let (events, diagnosis) = start_observers(env, &report);
        let api = Api {
            control,
            tokens,
            decisions,
            peer_names,
            report,
            docker: handle,
            drains,
            diagnosis,
            events,
        };
        Ok(Self { api, gossip, carrier, docker, address_changed, reconnected })
    }
}

/// The channels of the task that watches the host's addresses, routes and DNS servers.
struct Underlay {
    /// This node's own record, which changes with the host's network configuration.
    node_updates: watch::Receiver<Node>,
    /// The host's upstream DNS servers.
    resolver_updates: watch::Receiver<Resolvers>,
    /// Cancelled when the host's underlay address changes.
    address_changed: CancellationToken,
    /// Asks the task to read the host's routes and addresses at once.
    refresh: mpsc::Sender<underlay::Refresh>,
}

impl Underlay {
    /// Spawns `watcher`. The channels start with the values in `observed`.
    fn watch(
        env: &Environment,
        watcher: underlay::Watcher,
        observed: underlay::Host,
        plane: &DataPlane,
        gossip: &Gossip,
        carrier: &QuicCarrier,
    ) -> Self {
        let (node, node_updates) = watch::channel(observed.node);
        let node_updates = cluster::complete_node_records(env, carrier, gossip, node_updates);
        let (resolvers, resolver_updates) = watch::channel(observed.resolvers);
        let address_changed = CancellationToken::new();

        let sources = underlay::Sources { view: gossip.view(), paths: plane.paths() };
        let state_dir = env.config.state_dir.clone();
        let updates =
            underlay::Updates { node, resolvers, moved: address_changed.clone(), state_dir };
        let (refresh, refreshes) = mpsc::channel(1);
        let findings = env.findings.reporter();
        env.spawn(|stop| watcher.run(sources, refreshes, updates, findings, stop));

        Self { node_updates, resolver_updates, address_changed, refresh }
    }
}

/// Starts the task that repeats `--open-firewall` for the members at `seeds`.
fn reopen_firewall(env: &Environment, seeds: &[SocketAddr]) {
    let seeds = seeds.iter().filter(|seed| seed.is_ipv4() == env.advertise.is_ipv4());
    let members = seeds.map(SocketAddr::ip).collect();
    let reopening = firewall::reopen(env.config.clone(), members, env.findings.reporter());
    env.spawn(|stop| stop.run_until_cancelled_owned(reopening));
}

/// Starts the tasks that combine gossip with the data plane's probes to detect failed hosts, and
/// that refuse connections to those hosts.
fn start_failure_detection(
    env: &Environment,
    plane: &DataPlane,
    snapshots: &Snapshots,
    gossip: &Gossip,
    tunnel: Option<watch::Receiver<Arc<TunnelStatus>>>,
) {
    env.spawn(|stop| {
        forwarding::check_hosts(plane.clone(), snapshots.clone(), gossip.clone(), stop)
    });
    env.spawn(|stop| forwarding::report(plane.clone(), snapshots.clone(), gossip.clone(), stop));
    env.spawn(|stop| dead_hosts::refuse(plane.clone(), gossip.view(), tunnel, stop));
}

/// Handles to the tasks that record container crashes, resource usage and network flows.
struct Monitors {
    exits: Exits,
    limits: limits::Limits,
    recorder: Recorder,
}

impl Monitors {
    /// Starts the three monitors, and the tasks that report denied requests for address space and a
    /// full disk.
    fn start(
        env: &Environment,
        control: &Control,
        snapshots: &Snapshots,
        plane: &DataPlane,
        listeners: &Listeners,
        docker: Option<&docker::Handle>,
        previous: PreviousRun,
    ) -> Self {
        let state_dir = &env.config.state_dir;
        let exits = Exits::open(state_dir, previous, control.follow(Input::Workloads));
        env.spawn(|stop| exits.clone().run(docker.cloned(), stop));

        let limits = limits::Limits::new(snapshots.clone(), &env.config, &env.findings);
        env.spawn(|stop| limits.clone().run(stop));

        let denials = denied_requests::report(snapshots.clone(), env.findings.reporter());
        env.spawn(|stop| stop.run_until_cancelled_owned(denials));

        let disk = disk_space::report(state_dir.clone(), env.findings.reporter());
        env.spawn(|stop| stop.run_until_cancelled_owned(disk));

        let recorder =
            Recorder::open(state_dir, snapshots.clone(), plane.clone(), listeners.clone());
        env.spawn(|stop| recorder.clone().run(stop));

        Self { exits, limits, recorder }
    }
}

/// Starts the event log, and creates the handle for diagnostic requests.
fn start_observers(env: &Environment, report: &Report) -> (events::Events, Diagnosis) {
    let (events, recorder) = events::record(report.clone(), env.stop.child_token());
    env.tracker.spawn(recorder);
    let diagnosis = Diagnosis {
        report: report.clone(),
        carrier: Arc::clone(&report.carrier),
        host: env.host.clone(),
        config: Arc::new(env.config.clone()),
    };
    (events, diagnosis)
}
