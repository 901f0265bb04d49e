//! One run of the agent: the driver, and a controller whose disk and kernel respond at once.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use weft_control::{
    Config, Controller, Effect, Event, KernelResult, KernelWork, Now, Snapshot, Start,
    fixture::{Builder, host_context, node_id},
    projection::NatSettings,
    refusal::Refusal,
    request::{Answer, RequestId},
    state::LocalState,
};
use weft_desired::{Attached, Status};
use weft_findings::Found;
use weft_model::{ClusterView, EndpointId, Member, Network, NetworkId};

use super::{
    daemon::Daemon,
    running::{EPOCH, EventSender, RunningDriver},
};
use crate::{
    effect::{ExpectedNames, Topic},
    health::EngineContainers,
    registry::RegistryState,
};

/// The disk and the kernel, which outlive the agent.
#[derive(Default)]
pub(super) struct Host {
    pub(super) state: Arc<LocalState>,
    pub(super) registry: Arc<RegistryState>,
    pub(super) ports: BTreeSet<EndpointId>,
}

pub(super) struct Agent {
    pub(super) started: Duration,
    pub(super) driver: RunningDriver,
    controller: Controller,
    /// The records of the other hosts. Random runs have none.
    pub(super) peers: Arc<ClusterView>,
    /// The snapshot that the driver has not received yet.
    pub(super) snapshot: Option<Arc<Snapshot>>,
    /// The sending end of the event stream, while that is open.
    pub(super) events: Option<EventSender>,
    pub(super) containers: Arc<EngineContainers>,
    pub(super) expected: ExpectedNames,
    pub(super) findings: BTreeMap<Topic, Vec<Found>>,
}

impl Agent {
    pub(super) fn start(host: &Host, started: Duration, seed: [u8; 32]) -> Self {
        let config = Config {
            host: host_context(),
            timing: Default::default(),
            keep_unused: Duration::from_secs(30),
            domain: "weft.internal".parse().unwrap(),
            encryption_missing: None,
            seed,
        };
        let start = Start {
            state: LocalState::clone(&host.state),
            peers: Default::default(),
            node: Builder::default().node(1).view().members[&node_id(1)].node.clone().unwrap(),
            ports: host.ports.clone(),
            orphans: BTreeMap::new(),
            boot: "boot".into(),
        };

        let now = Now { uptime: Duration::ZERO, unix: EPOCH + started.as_secs() };
        let controller = Controller::restore(config, NatSettings::default(), start, now).unwrap();
        let seed = u64::from_le_bytes(*seed.first_chunk().unwrap());
        let driver =
            RunningDriver::start(Arc::clone(&host.registry), controller.snapshot(), started, seed);

        Self {
            started,
            driver,
            controller,
            peers: Arc::default(),
            snapshot: None,
            events: None,
            containers: Arc::default(),
            expected: ExpectedNames::new(),
            findings: BTreeMap::new(),
        }
    }

    fn clock(&self, now: Duration) -> Now {
        Now { uptime: now - self.started, unix: EPOCH + now.as_secs() }
    }

    /// Returns the definition of the weft network `name`.
    pub(super) fn definition(&self, name: &str) -> Option<Network> {
        self.controller.snapshot().cluster.find_network(name).map(|network| Network::clone(network))
    }

    /// Returns the ID of the weft network `name`.
    pub(super) fn network(&self, name: &str) -> Option<NetworkId> {
        self.definition(name).map(|network| network.id)
    }

    /// Returns the event that delivers the node's own records and those of its peers to its
    /// controller, as gossip would.
    pub(super) fn view(&self) -> Event {
        let records = self.controller.records().iter().map(|(key, record)| (*key, record));
        let member = Arc::new(Member::with_records(node_id(1), true, records));
        let mut view = ClusterView::clone(&self.peers);
        view.members.insert(node_id(1), member);
        Event::View(Arc::new(view))
    }

    /// Applies an event and its consequences to the controller, and returns its answers.
    pub(super) fn control(
        &mut self,
        now: Duration,
        event: Event,
        host: &mut Host,
        daemon: &Daemon,
    ) -> Vec<(RequestId, Result<Answer, Refusal>)> {
        let mut events = VecDeque::from([event]);
        let mut answers = Vec::new();

        while let Some(event) = events.pop_front() {
            for effect in self.controller.step(self.clock(now), event) {
                match effect {
                    Effect::Persist(state) => {
                        host.state = state;
                        events.push_back(Event::Disk(Ok(())));
                    }
                    Effect::Publish(_) => events.push_back(self.view()),
                    Effect::Show(snapshot) => self.snapshot = Some(snapshot),
                    Effect::Kernel(work) => {
                        events.extend(host.perform(work, daemon).map(Event::Kernel))
                    }
                    Effect::Answer(id, answer) => answers.push((id, answer)),
                    Effect::Program(desired) => {
                        // Report that the data plane has applied everything.
                        let mut status = Status::default();
                        status.services.host.applied = Some(Arc::clone(&desired.services.host));
                        status.services.host.open =
                            desired.services.host.ports.keys().copied().collect();
                        for (id, balance) in &desired.services.networks {
                            status.services.networks.entry(*id).or_default().applied =
                                Some(Arc::clone(balance));
                        }
                        events.push_back(Event::DataPlane(status.into()));
                    }
                    Effect::Resolve(_) => {}
                }
            }
        }
        answers
    }
}

impl Host {
    fn perform(&mut self, work: KernelWork, daemon: &Daemon) -> Option<KernelResult> {
        Some(match work {
            KernelWork::Attach(work) => {
                self.ports.insert(work.spec.endpoint);
                let outcome = Ok(Attached { ifname: "veth".into(), host_ifname: "port".into() });
                KernelResult::Attached { endpoint: work.spec.endpoint, outcome }
            }
            KernelWork::Detach { endpoint, .. } => {
                self.ports.remove(&endpoint);
                KernelResult::Detached { endpoint, outcome: Ok(()) }
            }
            KernelWork::CheckSandbox { endpoint, id, .. } => {
                KernelResult::Sandbox { endpoint, exists: daemon.has_sandbox(&id) }
            }
            KernelWork::ScanPorts { request, ports } => {
                KernelResult::PortsScanned { request, ports, taken: BTreeMap::new() }
            }
            _ => return None,
        })
    }
}
