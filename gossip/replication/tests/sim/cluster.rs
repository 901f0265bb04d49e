use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use rand::{SeedableRng, rngs::StdRng};
use weft_model::{
    AddressGrant, ClusterId, Endpoint, EndpointId, Family, MacAddr, NetworkId, Node, NodeId,
    NodeState, Unit,
};
use weft_replication::{
    Alive, Bucket, ClusterView, Config, Effect, EncodeError, Key, Liveness, Member, Record,
    Replicator, Statement,
};
use weft_test_support::network::{Network, Parcel};

/// A simulated cluster of numbered nodes in virtual time. Node `n` has the address 10.0.x.y, where
/// x and y are the bytes of `n`. Nodes 1 to 3 are the seeds.
pub(crate) struct Cluster {
    pub(crate) now: Instant,
    pub(crate) network: Network<Packet>,
    pub(crate) running: BTreeMap<u16, Running>,
    /// Hosts that are powered on and respond to probes, whether or not their agent is running.
    hosts: BTreeSet<u16>,
    /// Stalled agents, which neither tick nor receive messages.
    pub(crate) frozen: BTreeSet<u16>,
    /// Packets that arrived at an address with no running agent.
    pub(crate) undelivered: Vec<Parcel<Packet>>,
    /// Running hash of all delivered packets.
    trace: DefaultHasher,
    generations: BTreeMap<u16, u32>,
    /// If set, nodes start from a stale disk snapshot taken before their previous run.
    pub(crate) stale_disks: bool,
    /// State marker that starting nodes find on disk.
    pub(crate) mark: u64,
    configure: fn(&mut Config),
    seed: u64,
}

/// Initial generation. Real agents use their start time as a Unix timestamp.
pub(crate) const FIRST_GENERATION: u32 = 1_766_000_000;

/// A packet on the simulated network.
#[derive(Clone, Debug, Hash)]
pub(crate) enum Packet {
    Message(Bytes),
    /// A host liveness probe, to which the destination's kernel responds.
    Probe,
    Answer,
}

pub(crate) struct Running {
    pub(crate) replicator: Replicator,
    /// The records that the node has published, which every peer should converge to.
    pub(crate) records: BTreeMap<Key, Record>,
}

impl Cluster {
    pub(crate) fn new(seed: u64) -> Self {
        Self::configured(seed, |_| {})
    }

    pub(crate) fn configured(seed: u64, configure: fn(&mut Config)) -> Self {
        Self {
            now: Instant::now(),
            network: Network::new(seed),
            running: BTreeMap::new(),
            hosts: BTreeSet::new(),
            frozen: BTreeSet::new(),
            undelivered: Vec::new(),
            trace: DefaultHasher::new(),
            generations: BTreeMap::new(),
            stale_disks: false,
            mark: 0,
            configure,
            seed,
        }
    }

    /// Starts nodes 1 to `size` and waits for them to converge.
    pub(crate) fn of(size: u16, seed: u64) -> Self {
        let mut cluster = Self::new(seed);
        cluster.start_all(size);
        cluster
    }

    pub(crate) fn start_all(&mut self, size: u16) {
        for n in 1..=size {
            self.start(n, [(Key::Node, node_record(n))].into());
        }
        self.converge(Duration::from_secs(20));
    }

    /// Starts node `n` with its next generation.
    pub(crate) fn start(&mut self, n: u16, records: BTreeMap<Key, Record>) {
        self.start_with(n, records, Vec::new());
    }

    /// Starts node `n` with its next generation and persisted `statements`.
    pub(crate) fn start_with(
        &mut self,
        n: u16,
        records: BTreeMap<Key, Record>,
        statements: Vec<Statement>,
    ) {
        let next = self.generations.entry(n).or_insert(FIRST_GENERATION);
        let generation = *next;
        *next += 1;
        let last = generation - 1 - u32::from(self.stale_disks);
        let previous = (last >= FIRST_GENERATION).then_some(last);
        self.launch(n, (generation, previous), records, statements);
    }

    /// Returns the generation of the latest run of node `n`.
    pub(crate) fn last_generation(&self, n: u16) -> u32 {
        self.generations[&n] - 1
    }

    /// Starts node `n` with an explicit, possibly reused `generation`. `previous` is the generation
    /// found on disk.
    pub(crate) fn start_as(
        &mut self,
        n: u16,
        generation: u32,
        previous: Option<u32>,
        records: BTreeMap<Key, Record>,
    ) {
        self.launch(n, (generation, previous), records, Vec::new());
    }

    fn launch(
        &mut self,
        n: u16,
        (generation, previous): (u32, Option<u32>),
        records: BTreeMap<Key, Record>,
        statements: Vec<Statement>,
    ) {
        let mut config = Config::new(node(n), ClusterId::from([9; 16]), generation);
        config.statements = statements;
        config.mark = self.mark;
        config.previous_generation = previous;
        config.seeds = (1..=3).map(address).collect();
        config.records = records.clone().into_iter().collect();
        (self.configure)(&mut config);
        let rng =
            StdRng::seed_from_u64(self.seed << 32 | u64::from(n) << 16 | u64::from(generation));
        let replicator = Replicator::new(config, address(n), rng, self.now);
        self.running.insert(n, Running { replicator, records });
        self.hosts.insert(n);
        self.send(n);
    }

    /// Powers off node `n` and returns its records.
    pub(crate) fn crash(&mut self, n: u16) -> BTreeMap<Key, Record> {
        self.hosts.remove(&n);
        self.kill(n)
    }

    /// Kills the agent of node `n` without a leave announcement. The host stays up.
    pub(crate) fn kill(&mut self, n: u16) -> BTreeMap<Key, Record> {
        self.network.crash(address(n));
        self.running.remove(&n).unwrap().records
    }

    /// Powers off a host whose agent is already stopped.
    pub(crate) fn power_off(&mut self, n: u16) {
        self.hosts.remove(&n);
    }

    /// Stops node `n` after a leave announcement. Returns the number of missing acks.
    pub(crate) fn leave(&mut self, n: u16) -> usize {
        self.running.get_mut(&n).unwrap().replicator.leave(self.now);
        self.send(n);
        loop {
            if let Some(unconfirmed) = self.running[&n].replicator.left(self.now) {
                self.crash(n);
                return unconfirmed;
            }
            self.step(self.now + Duration::from_millis(10));
        }
    }

    pub(crate) fn publish(&mut self, n: u16, batch: Vec<(Key, Option<Record>)>) {
        let running = self.running.get_mut(&n).unwrap();
        for (key, record) in &batch {
            match record {
                Some(record) => drop(running.records.insert(*key, record.clone())),
                None => drop(running.records.remove(key)),
            }
        }
        let refused = self.try_publish(n, batch);
        assert!(refused.is_empty(), "{refused:?}");
    }

    /// Publishes `batch` without updating the node's expected records. Returns the encoding errors.
    pub(crate) fn try_publish(
        &mut self,
        n: u16,
        batch: Vec<(Key, Option<Record>)>,
    ) -> Vec<EncodeError> {
        let refused = self.running.get_mut(&n).unwrap().replicator.publish(self.now, batch);
        self.send(n);
        refused
    }

    /// Sends a hand-built message from node `from` to node `to`.
    pub(crate) fn inject(&mut self, from: u16, to: u16, message: Bytes) {
        self.network.send(self.now, address(from), address(to), Packet::Message(message));
    }

    /// Returns the total messages and bytes sent by the running nodes, excluding statements.
    pub(crate) fn sent(&self) -> (u64, u64) {
        let counters = self.running.values().map(|running| running.replicator.counters());
        let flows =
            counters.flat_map(|counters| [counters.gossip, counters.push, counters.receipt]);
        flows.fold((0, 0), |(messages, bytes), flow| {
            (messages + flow.sent_messages, bytes + flow.sent_bytes)
        })
    }

    pub(crate) fn trace_hash(&self) -> u64 {
        self.trace.finish()
    }

    pub(crate) fn forget(&mut self, at: u16, n: u16) -> Result<(), Alive> {
        self.running.get_mut(&at).unwrap().replicator.forget(self.now, node(n))
    }

    /// Submits `statement` on node `n`, which distributes it.
    pub(crate) fn decide(&mut self, n: u16, statement: Statement) {
        assert!(self.running.get_mut(&n).unwrap().replicator.decide(self.now, statement));
        self.send(n);
    }

    pub(crate) fn set_mark(&mut self, n: u16, mark: u64) {
        self.running.get_mut(&n).unwrap().replicator.set_mark(self.now, mark);
        self.send(n);
    }

    pub(crate) fn statements(&self, n: u16) -> Vec<Statement> {
        self.running[&n].replicator.statements().iter().cloned().collect()
    }

    pub(crate) fn view(&self, n: u16) -> Arc<ClusterView> {
        Arc::clone(self.running[&n].replicator.view())
    }

    /// Blocks both directions between `one` and `other`. Both can still reach all other nodes.
    pub(crate) fn cut(&mut self, one: u16, other: u16) {
        self.network.cut(address(one), address(other));
        self.network.cut(address(other), address(one));
    }

    pub(crate) fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while self.now < end {
            self.step(end);
        }
    }

    /// Advances time to the next event, or to `end` if that is earlier.
    pub(crate) fn step(&mut self, end: Instant) {
        let awake = self.running.iter().filter(|(n, _)| !self.frozen.contains(n));
        let deadlines = awake.map(|(_, running)| running.replicator.next_deadline());
        let next = deadlines.chain(self.network.next_arrival()).min();
        self.now = next.map_or(end, |next| next.min(end)).max(self.now);
        while let Some(parcel) = self.network.receive(self.now) {
            (number(parcel.from), number(parcel.to), &parcel.message).hash(&mut self.trace);
            self.deliver(parcel);
        }
        let due = |n: &u16, running: &Running| {
            running.replicator.next_deadline() <= self.now && !self.frozen.contains(n)
        };
        let due: Vec<_> = self.running.iter().filter(|(n, r)| due(n, r)).map(|(&n, _)| n).collect();
        for n in due {
            self.running.get_mut(&n).unwrap().replicator.tick(self.now);
            self.send(n);
        }
    }

    fn deliver(&mut self, parcel: Parcel<Packet>) {
        let (from, to) = (number(parcel.from), number(parcel.to));
        if let Packet::Probe = parcel.message {
            if self.hosts.contains(&to) {
                self.network.send(self.now, parcel.to, parcel.from, Packet::Answer);
            }
            return;
        }
        if self.frozen.contains(&to) {
            return;
        }
        let Some(running) = self.running.get_mut(&to) else {
            self.undelivered.push(parcel);
            return;
        };
        match parcel.message {
            Packet::Message(message) => {
                running.replicator.receive(self.now, node(from), parcel.from, &message);
            }
            Packet::Answer => running.replicator.host_answered(self.now, node(from)),
            Packet::Probe => {}
        }
        self.send(to);
    }

    fn send(&mut self, n: u16) {
        let running = self.running.get_mut(&n).unwrap();
        while let Some(effect) = running.replicator.poll() {
            let (to, packet) = match effect {
                Effect::Send { address, message, .. } => (address, Packet::Message(message)),
                Effect::ProbeHost { address, .. } => (address, Packet::Probe),
                Effect::Introduce { .. } => continue,
            };
            self.network.send(self.now, address(n), to, packet);
        }
    }

    /// Runs until every running node sees exactly the running nodes as alive, each with the records
    /// it published. Returns the elapsed time.
    pub(crate) fn converge(&mut self, within: Duration) -> Duration {
        self.until(within, Self::difference)
    }

    /// Runs until every running node has records from the current incarnation of every other.
    pub(crate) fn confirm_incarnations(&mut self, within: Duration) {
        self.until(within, Self::unconfirmed_incarnation);
    }

    /// Runs until `difference` returns `None`, and returns the elapsed time. Panics with the last
    /// difference after `within`.
    pub(crate) fn until(
        &mut self,
        within: Duration,
        difference: impl Fn(&Self) -> Option<String>,
    ) -> Duration {
        let start = self.now;
        while let Some(found) = difference(self) {
            assert!(self.now - start < within, "timed out after {within:?}: {found}");
            self.run(Duration::from_millis(5));
        }
        self.now - start
    }

    fn unconfirmed_incarnation(&self) -> Option<String> {
        for &n in self.running.keys() {
            let view = self.view(n);
            for &peer in self.running.keys() {
                if view.members.get(&node(peer)).is_none_or(|member| member.may_predate_restart) {
                    return Some(format!("node {n} has not confirmed the incarnation of {peer}"));
                }
            }
        }
        None
    }

    fn difference(&self) -> Option<String> {
        let expected: BTreeMap<_, _> = self
            .running
            .iter()
            .map(|(&n, running)| (node(n), Arc::new(expected_member(n, &running.records))))
            .collect();
        self.running.keys().find_map(|&n| {
            let view = self.view(n);
            let alive: BTreeMap<_, _> = view
                .members
                .iter()
                .filter(|(_, member)| member.liveness == Liveness::Alive)
                .map(|(id, member)| (*id, with_confirmed_incarnation(member)))
                .collect();
            if alive == expected {
                return None;
            }
            let wrong = expected.iter().find(|(id, member)| alive.get(id) != Some(member));
            let extra = alive.keys().find(|id| !expected.contains_key(id));
            let seen = wrong.map(|(id, _)| view.members.get(id));
            Some(format!(
                "node {n}: expected {wrong:?}, found {seen:?}, unexpected live member {extra:?}"
            ))
        })
    }
}

/// Leaves a member's incarnation out of a comparison, because relayed heartbeats confirm it later
/// than its records arrive. [`Cluster::confirm_incarnations`] waits for that.
fn with_confirmed_incarnation(member: &Arc<Member>) -> Arc<Member> {
    if !member.may_predate_restart {
        return Arc::clone(member);
    }
    Arc::new(Member { may_predate_restart: false, ..Member::clone(member) })
}

fn expected_member(n: u16, records: &BTreeMap<Key, Record>) -> Member {
    let mut member = Member {
        id: node(n),
        liveness: Liveness::Alive,
        node: None,
        networks: BTreeMap::new(),
        endpoints: BTreeMap::new(),
        loans: BTreeMap::new(),
        holds: BTreeMap::new(),
        wants: BTreeMap::new(),
        services: BTreeMap::new(),
        conditions: BTreeMap::new(),
        listings: BTreeMap::new(),
        drained: BTreeMap::new(),
        policies: BTreeMap::new(),
        is_missing_writes: false,
        may_predate_restart: false,
        unknown_keys: 0,
        undecodable: 0,
    };
    for (key, record) in records {
        match (key.network(), record.clone()) {
            (None, Record::Node(node)) => member.node = Some(*node),
            (Some(id), Record::Network(network)) => drop(member.networks.insert(id, network)),
            (Some(id), Record::Endpoints(endpoints)) => {
                for endpoint in endpoints {
                    member.endpoints.entry(id).or_default().insert(endpoint.id, endpoint);
                }
            }
            (Some(id), Record::Loan(loans)) => drop(member.loans.insert(id, loans)),
            (Some(id), Record::Hold(holds)) => drop(member.holds.insert(id, holds)),
            (Some(id), Record::Want(wants)) => drop(member.wants.insert(id, wants)),
            (Some(id), Record::Services(services)) => {
                for service in services {
                    member.services.entry(id).or_default().insert(service.name.clone(), service);
                }
            }
            (Some(id), Record::Conditions(conditions)) => {
                for condition in conditions {
                    let known = member.conditions.entry(id).or_default();
                    known.insert(condition.endpoint, condition);
                }
            }
            (Some(_), Record::Listings(_)) => member.add(*key, record),
            (Some(id), Record::Drained(endpoints)) => {
                drop(member.drained.insert(id, endpoints));
            }
            (Some(network), Record::Policies(all)) => {
                let all = all.into_iter().map(|policy| (policy.name.clone(), policy));
                member.policies.entry(network).or_default().extend(all);
            }
            (None, _) | (Some(_), Record::Node(_)) => {
                panic!("key {key} does not match record {record:?}")
            }
        }
    }
    member
}

fn number(address: SocketAddr) -> u16 {
    let SocketAddr::V4(address) = address else { panic!("{address}") };
    let [_, _, high, low] = address.ip().octets();
    u16::from_be_bytes([high, low])
}

/// Returns the ID of node `n`. IDs sort by `n` but are otherwise pseudo-random, so that they
/// compress as poorly as real IDs.
pub(crate) fn node(n: u16) -> NodeId {
    let mut bytes =
        u128::from(n).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835).to_be_bytes();
    bytes[..2].copy_from_slice(&n.to_be_bytes());
    NodeId::from(bytes)
}

pub(crate) fn address(n: u16) -> SocketAddr {
    let [high, low] = n.to_be_bytes();
    ([10, 0, high, low], 4790).into()
}

pub(crate) fn network(n: u8) -> NetworkId {
    NetworkId::from([n; 16])
}

pub(crate) fn node_record(n: u16) -> Record {
    Record::Node(Box::new(Node {
        name: format!("host{n}").parse().unwrap(),
        vtep: address(n).ip().into(),
        address: address(n),
        version: "0.1.0".into(),
        state: NodeState::Up,
        underlay_mtu: 1500,
        routes: weft_model::Routes::default(),
        addresses: vec![],
        resolvers: vec![],
        sealing: None,
        interface_mtu: None,
        metrics: None,
        draining: false,
        protocol: None,
        issuer: None,
        public_addresses: vec![],
        has_public_peer: false,
        pinned_interface: None,
        settings: None,
    }))
}

/// Returns the bucket key of an endpoint and a record that contains only that endpoint.
pub(crate) fn endpoint(net: u8, number: u8, seq: u64) -> (Key, Record) {
    let id = EndpointId::from([number; 16]);
    let ip = [10, 32, net, number].into();
    let endpoint = Endpoint {
        id,
        network: network(net),
        name: format!("web{number}").parse().unwrap(),
        aliases: vec![],
        mac: MacAddr::for_address(network(net), ip),
        addresses: vec![AddressGrant { ip, unit: Unit::Block(Family::V4, 0), seq: 1 }],
        sandbox: format!("sandbox-{number}"),
        seq,
        service: None,
        labels: [].into(),
        default_route: false,
        floating: [].into(),
        must_pass_check: false,
    };
    (endpoint_key(net, number), Record::Endpoints(vec![endpoint.into()]))
}

pub(crate) fn endpoint_key(net: u8, number: u8) -> Key {
    Key::Endpoints(network(net), Bucket::of(EndpointId::from([number; 16])))
}

pub(crate) fn has_endpoint(view: &ClusterView, owner: u16, net: u8, number: u8) -> bool {
    let id = EndpointId::from([number; 16]);
    view.members
        .get(&node(owner))
        .and_then(|member| member.endpoints.get(&network(net)))
        .is_some_and(|endpoints| endpoints.contains_key(&id))
}

pub(crate) fn liveness(view: &ClusterView, of: u16) -> Option<Liveness> {
    view.members.get(&node(of)).map(|member| member.liveness)
}
