//! Several controllers connected by ideal gossip, which forgets a host as soon as it stops.

use std::{collections::VecDeque, net::IpAddr};

use serde_json::{Value, from_value, json};
use weft_model::Node;

use super::*;
use crate::{
    cluster::Cluster,
    limits::{MAX_RECORD_BYTES, json_bytes},
    request::{ServiceName, ServiceOrder},
};

pub(super) const DAY: u64 = 86_400;

pub(super) struct Hosts {
    /// The Unix time.
    pub(super) now: u64,
    running: BTreeMap<u8, Running>,
    disks: BTreeMap<u8, LocalState>,
    removed: BTreeSet<NodeId>,
    /// The last records of the hosts that are up without an agent.
    stopped: BTreeMap<NodeId, Arc<Member>>,
    /// The hosts that publish the node record of a release before the previous one.
    pub(super) outdated: BTreeSet<u8>,
    /// Changes the node record of each host that starts. Without a change, the hosts are private.
    pub(super) change_node: fn(u8, &mut Node),
    /// Selects writes to refuse, in addition to those that exceed the size limit.
    pub(super) refuses: fn(Key) -> bool,
    answer: Option<Result<Answer, Refusal>>,
}

struct Running {
    core: Controller,
    started: u64,
    records: BTreeMap<Key, Record>,
    member: Arc<Member>,
}

impl Hosts {
    pub(super) fn new(count: u8) -> Self {
        let mut hosts = Self {
            now: 1_800_000_000,
            running: BTreeMap::new(),
            disks: BTreeMap::new(),
            removed: BTreeSet::new(),
            stopped: BTreeMap::new(),
            outdated: BTreeSet::new(),
            change_node: |_, _| {},
            refuses: |_| false,
            answer: None,
        };
        (1..=count).for_each(|n| hosts.start(n));
        hosts.idle(70);
        hosts
    }

    /// Starts host `n` from its stored state, without a peer cache.
    pub(super) fn start(&mut self, n: u8) {
        let me = node_id(n);
        self.stopped.remove(&me);
        let config = Config {
            host: HostContext { me, ..host_context() },
            timing: Timing::default(),
            keep_unused: Duration::ZERO,
            domain: "weft.internal".parse().unwrap(),
            encryption_missing: None,
            seed: [n ^ self.now as u8; 32],
        };
        let builder = if self.outdated.contains(&n) {
            Builder::default().outdated_node(n)
        } else {
            Builder::default().node(n)
        };
        let mut node = builder.view().members[&me].node.clone().unwrap();
        node.vtep = IpAddr::from([198, 18, 0, n]).into();
        (self.change_node)(n, &mut node);
        let stored = serde_json::to_value(self.disks.entry(n).or_default()).unwrap();
        let start = Start {
            state: from_value(stored).unwrap(),
            peers: PeerCache::default(),
            node,
            ports: BTreeSet::new(),
            orphans: BTreeMap::new(),
            boot: "first".into(),
        };
        let now = Now { uptime: Duration::ZERO, unix: self.now };
        let core = Controller::restore(config, NatSettings::default(), start, now).unwrap();
        let member = Arc::new(Member::with_records(me, true, []));
        let records = BTreeMap::new();
        self.running.insert(n, Running { core, started: self.now, records, member });
        self.step(n, Event::Tick);
        self.gossip();
    }

    pub(super) fn stop(&mut self, n: u8) {
        self.running.remove(&n);
        self.stopped.remove(&node_id(n));
        self.gossip();
    }

    /// Stops the agent of host `n`. The host stays alive until [`Self::stop`].
    pub(super) fn stop_agent(&mut self, n: u8) {
        self.stopped.insert(node_id(n), self.running.remove(&n).unwrap().member);
        self.gossip();
    }

    /// Stops all hosts at once.
    pub(super) fn stop_all(&mut self) {
        self.running.clear();
    }

    pub(super) fn remove(&mut self, n: u8) {
        self.removed.insert(node_id(n));
        self.stop(n);
    }

    /// Advances the time. Expiry is lazy, so the hosts then derive the cluster again.
    pub(super) fn idle(&mut self, seconds: u64) {
        self.now += seconds;
        for n in self.numbers() {
            self.running.get_mut(&n).unwrap().core.cache.invalidate();
            self.step(n, Event::Tick);
        }
        self.gossip();
    }

    pub(super) fn numbers(&self) -> Vec<u8> {
        self.running.keys().copied().collect()
    }

    pub(super) fn disk(&mut self, n: u8) -> &mut LocalState {
        self.disks.get_mut(&n).unwrap()
    }

    pub(super) fn snapshot(&self, n: u8) -> Snapshot {
        self.running[&n].core.snapshot()
    }

    pub(super) fn fork(&mut self, n: u8) -> Fork {
        self.running.get_mut(&n).unwrap().core.fork()
    }

    pub(super) fn cluster(&self, n: u8) -> Arc<Cluster> {
        self.snapshot(n).cluster
    }

    /// Returns the published records of all hosts, merged by host.
    pub(super) fn members(&self) -> impl Iterator<Item = &Member> {
        self.running.values().map(|host| host.member.as_ref())
    }

    /// Sends a request without letting the peers learn of its result.
    pub(super) fn ask_quietly(&mut self, n: u8, request: Request) {
        self.step(n, Event::Request(RequestId(1), request));
    }

    /// Cancels the request that host `n` has not answered yet.
    pub(super) fn cancel(&mut self, n: u8) {
        assert!(self.running[&n].core.requests.is_waiting(), "no request is waiting");
        self.step(n, Event::Cancelled(RequestId(1)));
        self.gossip();
    }

    pub(super) fn ask(&mut self, n: u8, request: Request) -> Result<Answer, Refusal> {
        self.answer = None;
        self.ask_quietly(n, request);
        self.gossip();
        self.answer.take().expect("the request gets a response")
    }

    pub(super) fn create_network(&mut self, n: u8, definition: Value) -> NetworkId {
        match self.ask(n, Request::CreateNetwork(from_value(definition).unwrap())) {
            Ok(Answer::Network(id)) => id,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the names of all networks, services and policies that host `n` knows.
    pub(super) fn declarations(&self, n: u8) -> BTreeSet<String> {
        let cluster = self.cluster(n);
        let names = cluster.networks().flat_map(|network| {
            cluster.declarations(network.id).chain([&network.name]).map(ToString::to_string)
        });
        names.collect()
    }

    fn step(&mut self, n: u8, event: Event) {
        let host = self.running.get_mut(&n).unwrap();
        let now = Now { uptime: Duration::from_secs(self.now - host.started), unix: self.now };
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            for effect in host.core.step(now, event) {
                match effect {
                    Effect::Persist(state) => {
                        self.disks.insert(n, LocalState::clone(&state));
                        events.push_back(Event::Disk(Ok(())));
                    }
                    Effect::Publish(changes) => {
                        events.push_back(host.publish(changes, self.refuses));
                    }
                    Effect::Answer(_, answer) => self.answer = Some(answer),
                    Effect::Kernel(KernelWork::ScanPorts { request, ports }) => {
                        let taken = BTreeMap::new();
                        let scanned = KernelResult::PortsScanned { request, ports, taken };
                        events.push_back(Event::Kernel(scanned));
                    }
                    _ => {}
                }
            }
        }
    }

    /// Delivers the view to every host until no host changes its records.
    pub(super) fn gossip(&mut self) {
        let mut delivered = None;
        for _ in 0..50 {
            let members = self.running.iter().map(|(n, host)| (node_id(*n), host.member.clone()));
            let view = Arc::new(ClusterView {
                members: members.chain(self.stopped.clone()).collect(),
                stopped: Arc::new(self.stopped.keys().copied().collect()),
                removed: Arc::new(self.removed.clone()),
                ..ClusterView::default()
            });
            if delivered.replace(Arc::clone(&view)).as_ref() == Some(&view) {
                return;
            }
            for n in self.numbers() {
                self.step(n, Event::View(Arc::clone(&view)));
            }
        }
        panic!("the records never settle");
    }
}

impl Running {
    fn publish(&mut self, changes: Vec<(Key, Option<Record>)>, refuses: fn(Key) -> bool) -> Event {
        let write = |(key, record): (Key, Option<Record>)| {
            if refuses(key) || json_bytes(&record) > MAX_RECORD_BYTES {
                return (key, Err("refused".to_owned()));
            }
            match record {
                Some(record) => drop(self.records.insert(key, record)),
                None => drop(self.records.remove(&key)),
            }
            (key, Ok(()))
        };
        let outcomes = changes.into_iter().map(write).collect();
        let records = self.records.iter().map(|(key, record)| (*key, record));
        self.member = Arc::new(Member::with_records(self.member.id, true, records));
        Event::Published(outcomes)
    }
}

pub(super) fn create_service(network: &str, name: &str, vip: &str) -> Request {
    let service = json!({"name": name, "network": network, "vip": vip});
    Request::Service(ServiceOrder::Create(from_value(service).unwrap()))
}

pub(super) fn remove_service(name: &str) -> Request {
    let name = ServiceName { service: name.parse().unwrap(), network: None };
    Request::Service(ServiceOrder::Remove(name))
}

pub(super) fn add_policy(network: &str, policy: Value) -> Request {
    Request::AddPolicy { network: network.into(), policy: from_value(policy).unwrap(), owner: None }
}

pub(super) fn remove_network(network: &str) -> Request {
    Request::RemoveNetwork { network: network.into(), force: false }
}
