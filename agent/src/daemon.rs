//! Puts the agent together and takes it down again.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use anyhow::Context;
use ipnet::Ipv4Net;
use sd_notify::NotifyState;
use time::OffsetDateTime;
use tokio::{
    net::{TcpListener, UnixListener},
    signal::unix::{SignalKind, signal},
    sync::watch,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_control::{
    Controller, Now, Start, Verdicts,
    projection::{HostContext, carried},
};
use weft_dns::{Directory, Server};
use weft_gossip::{Gossip, identity::Identity, quic::QuicCarrier};
use weft_model::{Chain, VtepAddr};
use weft_vxlan::{DataPlane, Namespace, Parents, probe};

use crate::{
    config::{AGENT_PORT, Config},
    control::{self, Control, Inputs, Outputs, StateFile},
    dns::{Listeners, history::NameHistoryTask, sandboxes::SandboxListeners},
    encryption::Encryption,
    engines::{
        docker::{Docker, Places, peer_findings},
        network_cleanup,
    },
    health::{self, drain::Drains},
    host::{
        advertise::Advertise,
        clock, logging, orphans, restart,
        state_dir::StateLock,
        underlay::{self, Watcher},
        underlay_address,
    },
    membership::{
        decisions::{self, Decisions, Follower},
        peer_cache, renewal, seeds, stale_state,
        tokens::Tokens,
        transport,
    },
    observe::{
        diagnosis::Diagnosis,
        events::{self, Events},
        metrics,
        status::Report,
    },
    server::{self, Api},
};

/// Names the time since the host was booted.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// How long a network stays in the kernel after its last container here: longer than a container
/// usually takes to be stopped and started again.
const KEEP_UNUSED: Duration = Duration::from_secs(10);

/// How long the parts of the agent have to end.
const GRACE: Duration = Duration::from_secs(5);

/// Runs the agent until it is told to stop.
///
/// # Errors
///
/// It cannot start, or it cannot go on: then with the reason.
pub fn run(config: Config) -> anyhow::Result<()> {
    logging::start();
    // What carries traffic has threads of its own. With a second one here each packet of gossip would
    // wake both, which costs an idle agent a fifth more.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    match runtime.block_on(serve(config))? {
        End::Stopped => Ok(()),
        End::Moved => Err(restart::start_anew()).context("cannot start the agent anew"),
    }
}

/// Why the agent has ended.
enum End {
    /// It was told to.
    Stopped,
    /// The host has another underlay address, and nearly all that the agent has is bound to the one
    /// before.
    Moved,
}

async fn serve(config: Config) -> anyhow::Result<End> {
    let identity = Identity::load(&config.state_dir)?;
    // Both are taken before anything is touched: a second agent changes nothing.
    let _lock = StateLock::take(&config.state_dir)?;
    let socket = server::bind(&config.socket, config.socket_group.as_deref()).await?;
    let host = Namespace::current()?;
    let missing: Vec<_> = probe().iter().map(ToString::to_string).collect();
    anyhow::ensure!(
        missing.is_empty(),
        "this system lacks what weft needs: {}",
        missing.join("; ")
    );
    let advertise = advertised(&config, &host)?;
    config.refuse_port_clash(advertise.port())?;
    let tracker = TaskTracker::new();
    let stop = CancellationToken::new();
    let agent = Agent::start(&config, host, identity, advertise, &tracker, &stop).await?;

    agent.serve_api(socket, &tracker, &stop);
    if let Some(address) = config.metrics {
        let listener = TcpListener::bind(address)
            .await
            .with_context(|| format!("cannot serve metrics on {address}: change `metrics`"))?;
        agent.serve_metrics(listener, &tracker, &stop);
    }
    notify(&[NotifyState::Ready]);
    tracing::info!(node = %agent.identity.name(), %advertise, socket = %config.socket.display(), "ready");

    let outcome = agent.wait().await;
    if matches!(outcome, Ok(End::Moved)) {
        return outcome;
    }
    notify(&[NotifyState::Stopping]);
    agent.stop(&tracker, &stop).await;
    let _ = std::fs::remove_file(&config.socket);
    outcome
}

/// The underlay address of this host: configured, given to `init` or `join`, or found.
fn advertised(config: &Config, host: &Namespace) -> anyhow::Result<SocketAddr> {
    let told = Advertise::load(&config.state_dir)?;
    let port = config.listen.map(|listen| listen.port()).or_else(|| told?.port);
    let asked = config.advertise.or_else(|| Some(told?.ip));
    let ip = underlay_address::choose(asked, &config.state_dir, host)?;
    Ok(SocketAddr::new(ip, port.unwrap_or(AGENT_PORT)))
}

/// The running parts.
struct Agent {
    identity: Arc<Identity>,
    gossip: Gossip,
    carrier: Arc<QuicCarrier>,
    control: Control,
    report: Report,
    tokens: Arc<Tokens>,
    decisions: Arc<Decisions>,
    listeners: Listeners,
    plane: DataPlane,
    encryption: Encryption,
    /// Absent where it is switched off.
    docker: Option<Docker>,
    drains: Drains,
    diagnosis: Diagnosis,
    events: Events,
    /// Cancelled when the host has another underlay address.
    moved: CancellationToken,
}

impl Agent {
    async fn start(
        config: &Config,
        host: Namespace,
        identity: Identity,
        advertise: SocketAddr,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) -> anyhow::Result<Self> {
        let me = identity.node();
        let watcher =
            Watcher::new(host.clone(), identity.name().clone(), advertise, config.resolvers());
        let seeds = seeds::seeds(&identity, &config.state_dir, advertise);
        let others: Vec<_> = seeds.iter().map(|seed| VtepAddr::from(seed.ip())).collect();
        let mtu = watcher.look(&others)?.node.underlay_mtu;
        let encryption = Encryption::start(config, me, advertise.ip(), mtu, tracker);
        let watcher = watcher.offering(encryption.offer()).measured(config.metrics);
        let seen = watcher.look(&others)?;
        let (node, node_updates) = watch::channel(seen.node);
        let (resolvers, resolver_updates) = watch::channel(seen.resolvers);

        // What is desired stays unknown until the core has understood what there is.
        let (desired, desired_updates) = watch::channel(None);
        let parents = Parents::new(host.clone());
        let plane_config = weft_vxlan::Config {
            runtime_dir: config.runtime_dir.clone(),
            host: Some(host.clone()),
            tunnel: encryption.tunnel().cloned().map_err(Clone::clone),
            ..weft_vxlan::Config::default()
        };
        let plane = DataPlane::start(plane_config, desired_updates, tracker, stop)?;

        let (file, state) = StateFile::open(&config.state_dir)?;
        let orphans = match state.is_new() {
            true => orphans::found(&plane).await?,
            false => BTreeMap::new(),
        };
        let statements = decisions::load(&config.state_dir);
        let removed = decisions::removed(&statements);
        let dismissed = decisions::dismissed(&statements);
        let mut peers = peer_cache::load(&config.state_dir);
        peers.forget_removed(&removed);
        let start = Start {
            state,
            peers: peers.clone(),
            node: node_updates.borrow().clone(),
            ports: plane.present_ports().await?.into_values().flatten().collect(),
            orphans,
            boot: std::fs::read_to_string(BOOT_ID)
                .with_context(|| format!("cannot read {BOOT_ID}: mount /proc"))?
                .trim()
                .to_owned(),
        };
        let core_config = weft_control::Config {
            host: HostContext {
                me,
                local: VtepAddr::from(advertise.ip()),
                vxlan_port: config.vxlan_port,
                sealed: encryption.ports(),
                uplink_pool: Ipv4Net::trunc(&config.uplink_pool),
            },
            timing: weft_ipam::Timing {
                quarantine: config.quarantine(),
                ..weft_ipam::Timing::default()
            },
            keep_unused: KEEP_UNUSED,
            domain: config.domain.clone(),
            encryption_missing: encryption.tunnel().err().map(ToString::to_string),
            seed: rand::random(),
        };
        let now = Now { uptime: Duration::ZERO, unix: clock::unix_seconds() };
        let core = Controller::restore(core_config, start, now)?;
        tracing::info!(endpoints = core.snapshot().state.endpoints.by_id.len(), "read the state");

        let view: transport::ViewCell = Arc::default();
        let (revoking, revoked) = watch::channel(removed);
        let (dismissing, dismissed) = watch::channel(dismissed);
        let options = transport::CarrierOptions {
            advertise,
            revoked: revoked.clone(),
            dismissed: dismissed.clone(),
            relay: encryption.relay_path(),
        };
        let carrier = Arc::new(transport::bind(config, &identity, options, &view)?);
        let previous_generation = identity.last_generation()?;
        let generation = identity.next_generation(OffsetDateTime::now_utc())?;
        let mut gossip_config = weft_gossip::config(carrier.identities(), generation, dismissed);
        gossip_config.seeds = seeds;
        gossip_config.statements = statements;
        gossip_config.previous_generation = previous_generation;
        gossip_config.mark = identity.last_mark()?;
        gossip_config.records = core.records().iter().map(|(k, r)| (*k, r.clone())).collect();
        let gossip =
            Gossip::start(gossip_config, Arc::clone(&carrier), tracker, stop.child_token());
        let _ = view.set(gossip.view());

        tracker.spawn(stale_state::keep_marks(
            identity.clone(),
            gossip.clone(),
            stop.child_token(),
        ));
        let (keeping, decisions_kept) = watch::channel(Arc::default());
        let follower = Follower {
            state_dir: config.state_dir.clone(),
            me,
            carrier: Arc::clone(&carrier),
            statements: gossip.statements(),
            revoked: revoking,
            dismissed: dismissing,
            kept: keeping,
        };
        tracker.spawn(follower.run(stop.child_token()));

        let (addresses, known_addresses) = watch::channel(vec![advertise]);
        let state_dir = config.state_dir.clone();
        let followed =
            seeds::follow(me, state_dir.clone(), gossip.view(), addresses, stop.child_token());
        tracker.spawn(followed);
        let kept = peer_cache::keep(peers, me, state_dir, gossip.view(), stop.child_token());
        tracker.spawn(kept);
        let moved = CancellationToken::new();
        let sources = underlay::Sources { view: gossip.view(), paths: plane.paths() };
        let state_dir = config.state_dir.clone();
        let updates = underlay::Updates { node, resolvers, moved: moved.clone(), state_dir };
        tracker.spawn(watcher.run(sources, updates, stop.child_token()));
        tracker.spawn(renewal::keep_valid(
            Arc::clone(&carrier),
            gossip.clone(),
            stop.child_token(),
        ));

        let unknown = Arc::new(Directory::new(config.domain.clone()));
        let (directory, known) = watch::channel(Arc::clone(&unknown));
        let (served, names) = watch::channel(unknown);
        let history = NameHistoryTask::open(&config.state_dir, advertise.ip());
        tracker.spawn(history.run(known, served, stop.child_token()));
        let dns_config = weft_dns::Config {
            ttl: Duration::from_secs(config.dns_ttl.into()),
            ..weft_dns::Config::default()
        };
        let (tasks, end) = (tracker.clone(), stop.child_token());
        let dns = Server::start(dns_config, names.clone(), resolver_updates, tasks, end)
            .context("cannot start the resolver")?;
        let listeners = Listeners::new(plane.clone(), dns, tracker.clone());
        let (sandbox_listeners, ended) = SandboxListeners::new(listeners.clone(), tracker.clone());

        // Nothing is checked as long as nobody says so.
        let (found, verdicts) = watch::channel(Arc::new(Verdicts::new()));
        let inputs = Inputs { node: node_updates, verdicts, ended };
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
        };
        let (task, control, snapshots) = control::Task::new(core, inputs, outputs, tracker);
        tracker.spawn(sandbox_listeners.keep(snapshots.clone(), stop.child_token()));
        encryption.follow(Arc::clone(&carrier), snapshots.clone(), revoked, stop.child_token());
        tracker.spawn(task.run(plane.lost(), stop.child_token()));

        let identity = Arc::new(identity);
        let decisions = Arc::new(Decisions {
            me,
            carrier: Arc::clone(&carrier),
            gossip: gossip.clone(),
            snapshots: snapshots.clone(),
            kept: decisions_kept,
        });
        tracker.spawn(Arc::clone(&decisions).retire_authorities(stop.child_token()));
        let tokens = Arc::new(Tokens::new(Arc::clone(&carrier), known_addresses));
        let docker = match config.docker {
            true => {
                let (control, snapshots) = (control.clone(), snapshots.clone());
                let (places, listeners) = (Places::of(config), listeners.clone());
                Some(Docker::start(&places, control, snapshots, listeners, tracker, stop).await?)
            }
            false => None,
        };
        let ending = network_cleanup::follow(
            control.clone(),
            snapshots.clone(),
            docker.as_ref().map(Docker::handle),
            stop.child_token(),
        );
        tracker.spawn(ending);
        let containers = match &docker {
            Some(docker) => docker.handle().containers(),
            None => watch::channel(Arc::default()).1,
        };
        let checked = health::Sources {
            snapshots: snapshots.clone(),
            containers: containers.clone(),
            plane: plane.clone(),
            programs: config.check_programs.clone(),
        };
        health::start(checked, found, tracker, stop);
        let drains = Drains {
            control: control.clone(),
            snapshots: snapshots.clone(),
            containers,
            docker: docker.as_ref().map(Docker::handle),
        };
        let report = Report {
            control: control.clone(),
            snapshots,
            gossip: gossip.clone(),
            plane: plane.clone(),
            carrier: Arc::clone(&carrier),
            encryption: encryption.clone(),
            parents,
            listeners: listeners.clone(),
            docker: docker.as_ref().map(Docker::handle),
            names,
            domain: config.domain.clone(),
        };
        let (events, recorder) = events::record(report.clone(), stop.child_token());
        tracker.spawn(recorder);
        let diagnosis = Diagnosis {
            report: report.clone(),
            carrier: Arc::clone(&carrier),
            host,
            config: Arc::new(config.clone()),
        };
        if let Some(docker) = &docker {
            let (handle, diagnosis) = (docker.handle(), diagnosis.clone());
            tracker.spawn(peer_findings::follow(handle, diagnosis, stop.child_token()));
        }
        Ok(Self {
            identity,
            gossip,
            carrier,
            control,
            report,
            tokens,
            decisions,
            listeners,
            plane,
            encryption,
            docker,
            drains,
            diagnosis,
            events,
            moved,
        })
    }

    fn serve_api(&self, socket: UnixListener, tracker: &TaskTracker, stop: &CancellationToken) {
        let api = Api {
            control: self.control.clone(),
            tokens: Arc::clone(&self.tokens),
            decisions: Arc::clone(&self.decisions),
            report: self.report.clone(),
            docker: self.docker.as_ref().map(Docker::handle),
            drains: self.drains.clone(),
            diagnosis: self.diagnosis.clone(),
            events: self.events.clone(),
        };
        let router = server::router(api).merge(metrics::router(self.metrics()));
        let stop = stop.clone();
        tracker.spawn(async move {
            let served = axum::serve(socket, router.into_make_service());
            let served = served.with_graceful_shutdown(stop.cancelled_owned());
            if let Err(error) = served.await {
                tracing::error!(error = %Chain(&error), "the API has ended");
            }
        });
    }

    fn metrics(&self) -> metrics::Sources {
        metrics::Sources {
            report: self.report.clone(),
            control: self.control.clone(),
            gossip: self.gossip.clone(),
            listeners: self.listeners.clone(),
            plane: self.plane.status(),
            encryption: self.encryption.clone(),
        }
    }

    /// For who may not use the API: Prometheus asks over TCP.
    fn serve_metrics(
        &self,
        listener: TcpListener,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) {
        let discovery = server::discovery::routes().with_state(self.report.clone());
        let router = metrics::router(self.metrics()).merge(discovery);
        let stop = stop.clone();
        tracker.spawn(async move {
            let served = axum::serve(listener, router.into_make_service());
            let served = served.with_graceful_shutdown(stop.cancelled_owned());
            if let Err(error) = served.await {
                tracing::error!(error = %Chain(&error), "the metrics have ended");
            }
        });
    }

    /// Waits for a signal, for another underlay address, or until it shows that this host works with a
    /// copy of a state.
    async fn wait(&self) -> anyhow::Result<End> {
        tokio::select! {
            outcome = self.wait_for_signal() => outcome.map(|()| End::Stopped),
            () = self.moved.cancelled() => Ok(End::Moved),
            stale = stale_state::found(&self.carrier, &self.gossip) => Err(stale.into()),
        }
    }

    /// Tells the watchdog meanwhile that the core answers.
    async fn wait_for_signal(&self) -> anyhow::Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let Some(limit) = sd_notify::watchdog_enabled() else {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            return Ok(());
        };
        let mut beats = tokio::time::interval(limit / 3);
        loop {
            // A core that hangs must not keep the agent from ending.
            tokio::select! {
                _ = terminate.recv() => return Ok(()),
                _ = interrupt.recv() => return Ok(()),
                answer = async { beats.tick().await; self.control.usage().await } => {
                    if answer.is_ok() {
                        notify(&[NotifyState::Watchdog]);
                    }
                }
            }
        }
    }

    /// Tells the others that this node stops, if nothing goes on without the agent: no endpoint, and no
    /// port by which clients reach those of other nodes.
    async fn stop(self, tracker: &TaskTracker, stop: &CancellationToken) {
        if let Some(docker) = &self.docker {
            docker.stop(GRACE).await;
        }
        let snapshot = self.report.snapshot();
        let attached = snapshot.state.endpoints.by_id.len();
        if attached == 0 && carried(&snapshot.cluster, &snapshot.state).is_empty() {
            if let Err(error) = self.gossip.leave().await {
                tracing::warn!(error = %Chain(&error), "could not say that this node stops");
            }
        } else {
            tracing::info!(attached, "endpoints and published ports go on without the agent");
        }
        stop.cancel();
        self.carrier.shutdown(GRACE).await;
        self.encryption.stop();
        tracker.close();
        if tokio::time::timeout(GRACE, tracker.wait()).await.is_err() {
            tracing::warn!(tasks = tracker.len(), "some tasks did not end in time");
        }
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot tell the service manager");
    }
}
