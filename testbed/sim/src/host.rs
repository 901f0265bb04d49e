//! A simulated host. Its disk and kernel outlive its agent, which may crash at any time.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_control::{
    Config, Controller, Effect, Event, KernelResult, KernelWork, Now, Start,
    cluster::Cluster,
    projection::{HostContext, NatSettings},
    refusal::{Refusal, RefusalKind},
    request::{Attach, AttachRequest, Request, RequestId},
};
use weft_desired::{Attached, Desired};
use weft_ipam::Timing;
use weft_model::{ClusterId, ClusterView, EndpointId, Label, Node, NodeId, NodeState};
use weft_replication::{Effect as Sending, Replicator, Statements};
use weft_zone::Directory;

use crate::{
    disk::{Condition, Disk},
    faults::INITIAL_UNIX_TIME,
    identity::{Identity, NodeSigner},
    kernel::Kernel,
    log::note,
    mutant::Mutant,
    probes::Probe,
    publication::Outcomes,
    resolver::check_answer,
    transport::{Link, Packet},
    world::{Wake, WakeReason, World},
};

#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) index: usize,
    pub(crate) id: NodeId,
    pub(crate) role: Role,
    /// Whether the host is switched off, so that its agent cannot start.
    pub(crate) is_off: bool,
    /// Whether the agent stays stopped, while the host and its containers keep running.
    pub(crate) is_stopped: bool,
    pub(crate) disk: Disk,
    pub(crate) kernel: Kernel,
    pub(crate) agent: Option<Agent>,
    /// The agent while it gets no CPU time. Its timers wait, and its packets are lost.
    stalled: Option<Agent>,
    /// This host's wall-clock time at the start of the simulation, in Unix seconds.
    pub(crate) clock: u64,
    /// An earlier copy of the host's disk.
    pub(crate) copy: Option<Disk>,
    /// Whether the host currently uses the old copy of its disk.
    pub(crate) is_restored: bool,
    /// Whether kernel reconciliation takes up to seconds instead of milliseconds.
    pub(crate) is_slow: bool,
    /// Whether half of the agent's writes to gossip fail.
    pub(crate) refuses_records: bool,
    pub(crate) starts: u32,
}

/// The standing of a host, as the operator intends it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Role {
    Member,
    Removed,
    /// A host that never joined, but has the key of a retired CA.
    Intruder,
}

/// A simulated agent process.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) core: Controller,
    pub(crate) replicator: Replicator,
    pub(crate) signer: Arc<NodeSigner>,
    /// The statements that were last written to disk.
    pub(crate) persisted: Arc<Statements>,
    /// The connections to peers, by host index.
    pub(crate) links: BTreeMap<usize, Link>,
    /// The time of the last reply on each working path, by host index.
    pub(crate) path_replies: BTreeMap<usize, Duration>,
    started: Duration,
    requests: u64,
    /// The last cluster view passed to the controller.
    view: Arc<ClusterView>,
    /// Whether a view update is already scheduled.
    view_update_scheduled: bool,
    /// The time of the replicator's next tick.
    replicates_at: Duration,
    /// The cluster state from the controller's last snapshot.
    pub(crate) cluster: Arc<Cluster>,
    /// The members that have been unreachable for a long time, from the same snapshot.
    pub(crate) absent: BTreeSet<NodeId>,
    pub(crate) desired: Option<Arc<Desired>>,
    pub(crate) pass_scheduled: bool,
    /// Whether the data plane has reported its status since the agent started.
    pub(crate) has_reported: bool,
    pub(crate) directory: Option<Arc<Directory>>,
    /// Number of effects to execute before an injected crash.
    pub(crate) effects_left: Option<u32>,
}

impl Host {
    pub(crate) fn new(index: usize, role: Role) -> Self {
        Self {
            index,
            id: node_id(index),
            role,
            is_off: role != Role::Member,
            is_stopped: false,
            disk: Disk::new(Identity::joined(node_id(index), None, INITIAL_UNIX_TIME)),
            kernel: Kernel::default(),
            agent: None,
            stalled: None,
            clock: INITIAL_UNIX_TIME,
            copy: None,
            is_restored: false,
            is_slow: false,
            refuses_records: false,
            starts: 0,
        }
    }

    /// Returns whether the host is a member whose agent is meant to run.
    pub(crate) fn is_present(&self) -> bool {
        self.role == Role::Member && !self.is_off && !self.is_stopped
    }

    /// Starts the agent if it is stopped, and returns whether it is running. The start fails if the
    /// host is off, the agent must stay stopped, or its disk cannot store the generation.
    pub(crate) fn start(&mut self, world: &mut World) -> bool {
        if self.agent.is_some() || self.is_off || self.is_stopped {
            return self.agent.is_some();
        }
        let Some(mut found) = self.disk.start(self.id, self.unix(world)) else {
            note!(world, self.index, "agent failed to start: disk is not writable");
            return false;
        };
        if world.is(Mutant::SkipsGeneration) && !self.disk.is_writable() {
            self.disk.generation = found.previous;
        }
        Mutant::forget(world.mutant, &mut found.state);
        if world.is(Mutant::ForgetsEncryption) {
            found.peers = <_>::default();
        }
        self.starts += 1;
        note!(world, self.index, "agent started (start {})", self.starts);
        let quarantine =
            if world.is(Mutant::SkipsQuarantine) { Duration::ZERO } else { Duration::from_mins(1) };
        let address = address(self.index);
        let config = Config {
            host: HostContext {
                me: self.id,
                local: address.ip().into(),
                vxlan_port: 4789,
                sealed: None,
                uplink_pool: "169.254.192.0/18".parse().expect("the uplink pool is a valid prefix"),
            },
            timing: Timing { quarantine, idle: IDLE, ..Timing::default() },
            keep_unused: Duration::from_secs(2),
            domain: "weft.internal".parse().expect("the cluster domain is a valid name"),
            encryption_missing: None,
            seed: world.random.random(),
        };
        let start = Start {
            state: found.state,
            peers: found.peers,
            node: node_record(self.index, world),
            ports: self.kernel.ports.keys().copied().collect(),
            orphans: Default::default(),
            boot: self.kernel.boot.to_string(),
        };
        let now = Now { uptime: Duration::ZERO, unix: self.unix(world) };
        let mut core = Controller::restore(config, NatSettings::default(), start, now)
            .expect("the saved state belongs to this node");
        // The comparison is slow, and cannot detect a mutant, which changes nothing in the controller.
        if world.mutant.is_none() {
            core.compare_outputs();
        }
        let mut settings =
            weft_replication::Config::new(self.id, ClusterId::from([9; 16]), found.generation);
        settings.previous_generation = found.previous;
        settings.mark = found.mark;
        settings.seeds = (0..SEEDS).map(crate::host::address).collect();
        settings.statements.clone_from(&self.disk.identity.statements);
        settings.timing.forget_after = world.forget_after;
        let signer = Arc::new(NodeSigner::new(&self.disk.identity));
        settings.signer = signer.clone();
        settings.records = core.records().iter().map(|(key, own)| (*key, own.clone())).collect();
        let random = StdRng::from_seed(world.random.random());
        let replicator = Replicator::new(settings, address, random, world.instant());
        self.agent = Some(Agent {
            cluster: core.snapshot().cluster,
            absent: BTreeSet::new(),
            core,
            replicator,
            signer,
            persisted: Arc::default(),
            links: BTreeMap::new(),
            path_replies: BTreeMap::new(),
            started: world.elapsed(),
            requests: 0,
            view: Arc::default(),
            view_update_scheduled: false,
            replicates_at: Duration::MAX,
            desired: None,
            pass_scheduled: false,
            has_reported: false,
            directory: None,
            effects_left: None,
        });
        self.after_replication(world);
        self.wake(world, Duration::ZERO, WakeReason::Tick);
        self.wake(world, Duration::ZERO, WakeReason::Membership);
        true
    }

    /// Kills the agent without a graceful shutdown.
    pub(crate) fn kill(&mut self, world: &mut World) {
        if self.agent.take().is_some() {
            note!(world, self.index, "agent killed");
            world.network.crash(address(self.index));
            self.disk.crash(&mut world.random);
        }
    }

    pub(crate) fn stall(&mut self) {
        self.stalled = self.agent.take();
    }

    pub(crate) fn resume(&mut self) {
        if self.stalled.is_some() {
            self.agent = self.stalled.take();
        }
    }

    /// Simulates a power failure and reboot, which destroys all containers and kernel state.
    pub(crate) fn reboot(&mut self, world: &mut World) {
        self.kill(world);
        note!(world, self.index, "host rebooted");
        for (endpoint, port) in std::mem::take(&mut self.kernel.ports) {
            world.audit.port_gone(world.now, endpoint, &port);
        }
        self.kernel.reboot();
    }

    /// Removes a container's sandbox and its ports.
    pub(crate) fn end_sandbox(&mut self, world: &mut World, sandbox: &String) {
        let ports: Vec<_> =
            self.kernel.ports.iter().filter(|(_, port)| port.sandbox == *sandbox).collect();
        for (endpoint, port) in ports {
            world.audit.port_gone(world.now, *endpoint, port);
        }
        for endpoint in self.kernel.end_sandbox(sandbox) {
            self.report_port_gone(world, endpoint);
        }
    }

    /// Deletes the interface of a running container without involving the agent.
    pub(crate) fn delete_port(&mut self, world: &mut World, endpoint: EndpointId) {
        if let Some(port) = self.kernel.ports.remove(&endpoint) {
            note!(world, self.index, "port of endpoint {} deleted", endpoint.short());
            world.audit.port_gone(world.now, endpoint, &port);
            self.report_port_gone(world, endpoint);
        }
    }

    fn report_port_gone(&mut self, world: &mut World, endpoint: EndpointId) {
        if !world.is(Mutant::IgnoresPorts) {
            let delay = world.millis(0, 5);
            self.wake(world, delay, WakeReason::PortGone(endpoint));
        }
    }

    /// Sends a request to the agent. Returns `None` if the agent is not running.
    pub(crate) fn ask(&mut self, world: &mut World, request: Request) -> Option<RequestId> {
        let agent = self.agent.as_mut()?;
        agent.requests += 1;
        let id = RequestId(agent.requests);
        note!(world, self.index, "request {}: {}", id.0, summarise(&request));
        self.step(world, Event::Request(id, request));
        Some(id)
    }

    pub(crate) fn cancel(&mut self, world: &mut World, request: RequestId) {
        note!(world, self.index, "request {} cancelled", request.0);
        self.step(world, Event::Cancelled(request));
    }

    /// Processes an event that was scheduled for this host.
    pub(crate) fn on_wake(&mut self, world: &mut World, start: u32, why: WakeReason) {
        let hangs = matches!(why, WakeReason::Disk) && self.disk.condition == Condition::Hanging;
        if start == self.starts && (hangs || self.stalled.is_some()) {
            return self.wake(world, TICK, why);
        }

        let Some(agent) = self.agent.as_mut().filter(|_| start == self.starts) else { return };
        match why {
            WakeReason::Tick => {
                let view = Arc::clone(agent.replicator.view());
                self.disk.keep_peers(&view, self.unix(world));
                self.step(world, Event::Tick);
                self.probe_paths(world);
                self.wake(world, TICK, WakeReason::Tick);
            }
            WakeReason::Membership => {
                self.maintain_membership(world);
                self.wake(world, MEMBERSHIP_INTERVAL, WakeReason::Membership);
            }
            // Ignore a stale timer that an earlier tick has superseded.
            WakeReason::Replicate if world.now < agent.replicates_at => {}
            WakeReason::Replicate => {
                agent.replicates_at = Duration::MAX;
                agent.replicator.tick(world.instant());
                self.after_replication(world);
            }
            WakeReason::View => {
                agent.view_update_scheduled = false;
                let before = Arc::clone(&agent.view);
                agent.view = Arc::clone(agent.replicator.view());
                let now = self.clock + world.elapsed().as_secs();
                let view = Mutant::distort(world, &before, &agent.view, now);
                self.step(world, Event::View(view));
            }
            WakeReason::Disk => {
                let outcome = self.disk.finish();
                if let Err(refusal) = &outcome {
                    note!(world, self.index, "disk write failed: {refusal}");
                }
                if !self.is_restored {
                    world.audit.written(self.index, self.disk.state());
                    if outcome.is_ok() {
                        world.audit.committed(self.index, self.disk.state());
                    }
                }
                if !world.is(Mutant::AnswersBeforeDisk) {
                    self.step(world, Event::Disk(outcome));
                }
            }
            WakeReason::Publish(changes) => {
                let outcomes = self.publish(world, changes);
                self.finish_publication(world, outcomes);
            }
            WakeReason::Report => self.report(world),
            WakeReason::Pass => self.pass(world),
            WakeReason::Kernel(work) => {
                if let Some(result) = self.work(world, work) {
                    self.step(world, Event::Kernel(result));
                }
            }
            WakeReason::PortGone(endpoint) => self.step(world, Event::PortGone(endpoint)),
        }
    }

    /// Delivers a replication message from a peer.
    pub(crate) fn receive(&mut self, world: &mut World, from: SocketAddr, message: &bytes::Bytes) {
        let Some(agent) = &mut self.agent else { return };
        agent.replicator.receive(world.instant(), node_id(index(from)), from, message);
        self.after_replication(world);
    }

    /// Passes an event to the controller and executes the resulting effects.
    pub(crate) fn step(&mut self, world: &mut World, event: Event) {
        let effects = self.apply(world, event);
        self.execute_all(world, effects);
    }

    /// Passes an event to the controller and returns the effects.
    pub(crate) fn apply(&mut self, world: &World, event: Event) -> Vec<Effect> {
        let unix = self.unix(world);
        let Some(agent) = &mut self.agent else { return Vec::new() };
        agent.core.step(Now { uptime: world.elapsed() - agent.started, unix }, event)
    }

    pub(crate) fn execute_all(&mut self, world: &mut World, effects: Vec<Effect>) {
        let mut outcomes = Vec::new();
        for effect in effects {
            let Some(agent) = &mut self.agent else { return };
            match &mut agent.effects_left {
                Some(0) => {
                    note!(world, self.index, "injected crash before effect: {}", name_of(&effect));
                    return self.kill(world);
                }
                Some(left) => *left -= 1,
                None => {}
            }
            self.execute(world, effect, &mut outcomes);
        }
        if !outcomes.is_empty() {
            self.finish_publication(world, outcomes);
        }
    }

    fn execute(&mut self, world: &mut World, effect: Effect, outcomes: &mut Outcomes) {
        let Some(agent) = &mut self.agent else { return };
        match effect {
            Effect::Persist(state) => {
                let takes = self.disk.begin(state, &mut world.random);
                self.wake(world, takes, WakeReason::Disk);
                if world.is(Mutant::AnswersBeforeDisk) {
                    self.step(world, Event::Disk(Ok(())));
                }
            }
            Effect::Publish(changes) if world.is(Mutant::AnswersBeforePublish) => {
                self.wake(world, Duration::from_millis(100), WakeReason::Publish(changes));
            }
            Effect::Publish(changes) => outcomes.extend(self.publish(world, changes)),
            Effect::Program(mut desired) => {
                if world.is(Mutant::DropsPrograms) && agent.pass_scheduled {
                    return;
                }
                if world.is(Mutant::BelievesClaims) {
                    Mutant::route_claims(Arc::make_mut(&mut desired), self.id, &agent.view);
                }
                if world.is(Mutant::DropsLastBackend) {
                    Mutant::drop_suspects(Arc::make_mut(&mut desired), &agent.view);
                }
                if !self.is_restored {
                    world.audit.programmed(self.index, &desired);
                }
                agent.desired = Some(desired);
                self.schedule_pass(world);
                if world.is(Mutant::AcknowledgesEarly) {
                    self.wake(world, Duration::ZERO, WakeReason::Report);
                }
                if world.is(Mutant::ReportsEarly) {
                    self.report(world);
                }
            }
            Effect::Resolve(directory) => {
                agent.directory = Some(directory);
                self.look_up_latest(world);
            }
            Effect::Show(snapshot) => {
                if !self.is_restored && !Arc::ptr_eq(&agent.cluster, &snapshot.cluster) {
                    world.audit.observed(self.index, &snapshot.cluster);
                    agent.cluster = Arc::clone(&snapshot.cluster);
                }
                agent.absent.clone_from(&snapshot.state.absent);
            }
            Effect::Kernel(work) => {
                let takes = world.millis(1, 15);
                self.wake(world, takes, WakeReason::Kernel(work));
            }
            Effect::Answer(id, answer) => {
                match &answer {
                    Ok(answer) => note!(world, self.index, "request {}: {answer:?}", id.0),
                    Err(refusal) => {
                        note!(world, self.index, "request {}: refused: {refusal}", id.0)
                    }
                }
                world.answers.push((self.index, id, answer));
            }
        }
    }

    /// Resolves the most recently attached container from a local container, as clients often
    /// connect right after a start.
    fn look_up_latest(&self, world: &mut World) {
        let running = &world.audit.running;
        let Some(latest) = world.audit.latest.and_then(|id| running.get(&id)) else { return };
        let (network, name) = (latest.network, latest.name.clone());
        let asker =
            running.iter().find(|(_, own)| own.host == self.index && own.network == network);
        if let Some((&asker, _)) = asker {
            check_answer(self, world, asker, &name);
        }
    }

    fn schedule_pass(&mut self, world: &mut World) {
        let Some(agent) = &mut self.agent else { return };
        if !std::mem::replace(&mut agent.pass_scheduled, true) {
            let slowest = if self.is_slow { 2000 } else { 20 };
            let takes = world.millis(1, slowest);
            self.wake(world, takes, WakeReason::Pass);
        }
    }

    fn pass(&mut self, world: &mut World) {
        let Some(agent) = &mut self.agent else { return };
        agent.pass_scheduled = false;
        if let Some(desired) = &agent.desired {
            self.kernel.apply(desired);
        }
        self.report(world);
    }

    fn report(&mut self, world: &mut World) {
        let Some(agent) = &mut self.agent else { return };
        agent.has_reported = true;
        let mut status = self.kernel.status(agent.desired.as_deref());
        if world.is(Mutant::AcknowledgesEarly)
            && let Some(desired) = &agent.desired
        {
            self.kernel.apply_networks(desired);
            for (id, network) in &mut status.services.networks {
                network.applied = desired.services.networks.get(id).cloned();
            }
        }
        self.step(world, Event::DataPlane(Arc::new(status)));
    }

    fn work(&mut self, world: &mut World, work: KernelWork) -> Option<KernelResult> {
        Some(match work {
            KernelWork::Attach(work) => {
                let endpoint = work.spec.endpoint;
                // A real attach waits for the network's namespace, so apply the desired state
                // first.
                if let Some(desired) = self.agent.as_ref().and_then(|agent| agent.desired.as_ref())
                {
                    self.kernel.apply(desired);
                }
                let outcome = self.kernel.attach(&work);
                if let Ok(port) = &outcome {
                    note!(
                        world,
                        self.index,
                        "endpoint {} attached with addresses {:?}",
                        endpoint.short(),
                        port.ips
                    );
                    world.audit.port_created(
                        self.index,
                        endpoint,
                        port,
                        &work.endpoint.endpoint.name,
                    );
                }
                let attached = Attached { ifname: "eth0".into(), host_ifname: "veth0".into() };
                let outcome =
                    outcome.map(|_| attached).map_err(|why| Refusal::new(RefusalKind::Failed, why));
                KernelResult::Attached { endpoint, outcome }
            }
            KernelWork::Detach { endpoint, .. } => {
                if !world.is(Mutant::LeavesPorts)
                    && let Some(port) = self.kernel.ports.remove(&endpoint)
                {
                    world.audit.port_gone(world.now, endpoint, &port);
                }
                // A network that is no longer desired goes with its last port, without a new pass.
                if let Some(desired) = self.agent.as_ref().and_then(|agent| agent.desired.as_ref())
                {
                    self.kernel.delete_unused_networks(desired);
                }
                KernelResult::Detached { endpoint, outcome: Ok(()) }
            }
            KernelWork::ListPorts => KernelResult::Ports(self.kernel.present_ports()),
            KernelWork::CheckSandbox { endpoint, id, .. } => {
                KernelResult::Sandbox { endpoint, exists: self.kernel.sandboxes.contains(&id) }
            }
            KernelWork::ScanPorts { request, ports } => {
                KernelResult::PortsScanned { request, ports, taken: [].into() }
            }
            KernelWork::CheckParent { request, .. } => {
                let none = Refusal::new(RefusalKind::Failed, "parent interface does not exist");
                KernelResult::Parent { request, outcome: Err(none) }
            }
            KernelWork::SetDefaultRoute(route) => KernelResult::Routed { route, outcome: Ok(()) },
            KernelWork::ReleaseParents(_) => return None,
        })
    }

    /// Sends the replicator's queued messages, and schedules its next tick and any view update.
    pub(crate) fn after_replication(&mut self, world: &mut World) {
        self.follow_statements(world);
        let Some(agent) = &mut self.agent else { return };
        while let Some(sending) = agent.replicator.poll() {
            let (to, packet) = match sending {
                Sending::Send { address, message, .. } => (address, Packet::Gossip(message)),
                Sending::ProbeHost { address, .. } => (address, Packet::Probe(Probe::Host)),
                Sending::Introduce { .. } => continue,
            };
            world.send(address(self.index), to, packet);
        }
        if agent.replicator.counters().forgotten_lives > 0 {
            note!(world, self.index, "agent exited: its state is an old copy");
            return self.kill(world);
        }
        let next = world.since_start(agent.replicator.next_deadline()).max(world.now);
        let is_earlier = next < agent.replicates_at;
        agent.replicates_at = next.min(agent.replicates_at);
        // Coalesce view changes that arrive close together.
        let needs_update =
            !agent.view_update_scheduled && !Arc::ptr_eq(agent.replicator.view(), &agent.view);
        agent.view_update_scheduled |= needs_update;
        if is_earlier {
            self.wake(world, next - world.now, WakeReason::Replicate);
        }
        if needs_update {
            let delay = world.millis(0, world.view_delay_millis);
            self.wake(world, delay, WakeReason::View);
        }
    }

    fn wake(&self, world: &mut World, delay: Duration, why: WakeReason) {
        world.schedule.at(world.now + delay, Wake { host: self.index, start: self.starts, why });
    }

    pub(crate) fn unix(&self, world: &World) -> u64 {
        self.clock + world.elapsed().as_secs()
    }
}

const TICK: Duration = Duration::from_millis(500);
/// The interval of the membership tasks. It is shorter than the agent's, so that a CA replacement
/// completes within the convergence timeout.
const MEMBERSHIP_INTERVAL: Duration = Duration::from_secs(1);
/// The number of hosts whose addresses every agent has. An episode leaves at least one of them on.
const SEEDS: usize = 6;
/// Idle timeout of address blocks. It is short so that blocks often move between nodes.
const IDLE: Duration = Duration::from_secs(3);

fn name_of(effect: &Effect) -> &'static str {
    match effect {
        Effect::Persist(_) => "persist",
        Effect::Publish(_) => "publish",
        Effect::Program(_) => "program",
        Effect::Resolve(_) => "resolve",
        Effect::Show(_) => "show",
        Effect::Kernel(_) => "kernel work",
        Effect::Answer(..) => "answer",
    }
}

/// Formats a request as one line for the event log.
fn summarise(request: &Request) -> String {
    match request {
        Request::CreateNetwork(create) => {
            let subnets: Vec<_> = create.subnets.iter().map(ToString::to_string).collect();
            format!("create network {} {}", create.name, subnets.join(" "))
        }
        Request::RemoveNetwork { network, force } => {
            format!("remove network {network:.12}{}", if *force { " (forced)" } else { "" })
        }
        Request::Attach(AttachRequest {
            attach: Attach { name, network, addresses, .. }, ..
        }) => {
            format!("attach {name} to {network} {addresses:?}")
        }
        Request::Detach { endpoint, .. } => format!("detach {endpoint:.12}"),
        other => format!("{other:?}"),
    }
}

/// Returns the index of a random member whose agent is meant to run.
pub(crate) fn pick_present(hosts: &[Host], world: &mut World) -> usize {
    let present: Vec<_> = hosts.iter().filter(|host| host.is_present()).collect();
    present[world.below(present.len())].index
}

pub(crate) fn node_name(index: usize) -> Label {
    format!("n{index}").parse().expect("the node name is a valid label")
}

pub(crate) fn node_id(index: usize) -> NodeId {
    let [high, low] = number(index).to_be_bytes();
    let mut bytes = [0xa0; 16];
    (bytes[0], bytes[1]) = (low, 0xa0 + high);
    NodeId::from(bytes)
}

/// Returns the address of a host. It is in a private range, so new networks are plain by default.
pub(crate) fn address(index: usize) -> SocketAddr {
    let [high, low] = number(index).to_be_bytes();
    ([198, 18, high, low], 6790).into()
}

pub(crate) fn index(address: SocketAddr) -> usize {
    let IpAddr::V4(ip) = address.ip() else { panic!("{address} is not a simulated host") };
    let [.., third, low] = ip.octets();
    usize::from(u16::from_be_bytes([third, low])) - 1
}

fn number(index: usize) -> u16 {
    u16::try_from(index + 1).expect("the host index fits in two bytes")
}

fn node_record(index: usize, world: &World) -> Node {
    let mut public_addresses = Vec::new();
    if world.public_host == Some(index) {
        public_addresses.push([203, 0, 113, 1].into());
    }

    Node {
        name: node_name(index),
        vtep: address(index).ip().into(),
        address: address(index),
        version: "0.1.0".into(),
        state: NodeState::Up,
        underlay_mtu: 1500,
        routes: weft_model::Routes::default(),
        addresses: Vec::new(),
        resolvers: Vec::new(),
        sealing: None,
        interface_mtu: Some(1500),
        metrics: None,
        draining: false,
        protocol: Some(Node::PROTOCOL),
        issuer: None,
        public_addresses,
        has_public_peer: false,
        pinned_interface: None,
        settings: None,
    }
}
