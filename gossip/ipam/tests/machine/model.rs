//! Model checks of the IPAM state machine. They explore every bounded interleaving of two or three
//! nodes with one block owner, under delayed, lost and reordered gossip.

use std::{
    collections::BTreeMap,
    hash::Hash,
    net::{IpAddr, Ipv4Addr},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use stateright::{Checker, HasDiscoveries, Model, Property};
use weft_ipam::{Ask, Ipam, State, Timing, View, accepts};
use weft_model::{
    AddressGrant, EndpointId, Family, HoldRecord, LoanRecord, Network, NodeId, WantRecord,
};

#[test]
fn no_reachable_state_duplicates_address() {
    for asks in [[ANY, FIXED], [FIXED, ANY], [FIXED, FIXED]] {
        let checker = check(IpamModel { asks: asks.map(Some).to_vec(), ..IpamModel::new() });
        assert!(
            checker.state_count() < MAX_STATES,
            "the search hit the state limit before finishing"
        );
        checker.assert_properties();
    }
}

#[test]
fn crashes_never_duplicate_address() {
    for crashes in [[1, 0, 0], [0, 1, 0]] {
        let checker = check(IpamModel { crashes, ..IpamModel::new() });
        checker.assert_properties();
    }
}

/// Uses a block of two addresses, held either by the owner or by another node.
#[test]
fn transfer_from_block_never_duplicates_address() {
    for asks in [[ANY, FIRST], [FIRST, ANY]] {
        let asks = asks.map(Some).to_vec();
        let model = IpamModel { asks, idle: LONG, versions: 5, ..IpamModel::with_two() };
        let checker = check(model);
        assert!(
            checker.state_count() < MAX_STATES,
            "the search hit the state limit before finishing"
        );
        checker.assert_no_discovery(DUPLICATE);
        checker.assert_no_discovery(TWO_OWNERS);
        checker.assert_any_discovery(TRANSFERRED);
    }
}

#[test]
fn transfer_to_third_node_never_duplicates_address() {
    let checker = check(IpamModel {
        initial_actions: node_1_is_done(),
        versions: 5,
        ..IpamModel::to_a_third()
    });
    assert!(checker.state_count() < MAX_STATES, "the search hit the state limit before finishing");
    checker.assert_no_discovery(DUPLICATE);
    checker.assert_no_discovery(TWO_OWNERS);
    checker.assert_any_discovery(TRANSFERRED);
}

#[test]
fn checker_detects_lost_transfers() {
    let mut initial_actions = node_1_is_done();
    initial_actions.push(Action::Ask(2));
    for (from, to) in [(2, 1), (2, 0), (1, 0), (0, 2)] {
        initial_actions.extend([Action::Send { from, to }, Action::Receive { from, to }]);
    }
    initial_actions.push(Action::Ask(2));
    let lost_state = Some(LostState::Transferred);
    let checker = check(IpamModel {
        crashes: [0, 1, 0],
        lost_state,
        initial_actions,
        ..IpamModel::to_a_third()
    });
    checker.assert_any_discovery(DUPLICATE);
}

#[test]
fn checker_detects_lost_delegations() {
    let lost_state = Some(LostState::Loans);
    let checker = check(IpamModel { crashes: [1, 0, 0], lost_state, ..IpamModel::new() });
    checker.assert_any_discovery(DUPLICATE);
}

/// Starts from a state in which node 1 has an address and a copy of its delegation is still in
/// flight.
#[test]
fn checker_detects_lost_releases() {
    let initial_actions = vec![
        Action::Ask(1),
        Action::Send { from: 1, to: 0 },
        Action::Receive { from: 1, to: 0 },
        Action::Send { from: 0, to: 1 },
        Action::Receive { from: 0, to: 1 },
        Action::Ask(1),
        Action::Ask(0),
        Action::Send { from: 0, to: 1 },
    ];
    let lost_state = Some(LostState::Released);
    let checker = check(IpamModel {
        crashes: [0, 1, 0],
        versions: 9,
        lost_state,
        initial_actions,
        ..IpamModel::new()
    });
    checker.assert_any_discovery(DUPLICATE);
}

#[test]
fn removing_live_node_keeps_observers_consistent() {
    let checker = check(IpamModel {
        removal: true,
        max_delegations: 2,
        versions: 5,
        initial_actions: node_1_runs(),
        ..IpamModel::new()
    });
    assert!(checker.state_count() < MAX_STATES, "the search hit the state limit before finishing");
    checker.assert_no_discovery(TWO_OWNERS);
    checker.assert_any_discovery(REUSED);
}

#[test]
fn checker_detects_unvalidated_claims() {
    let initial_actions = node_1_runs();
    let checker = check(IpamModel {
        removal: true,
        skips_validation: true,
        initial_actions,
        ..IpamModel::new()
    });
    checker.assert_any_discovery(TWO_OWNERS);
}

/// Returns the actions after which node 1 has an address and both nodes know about it.
fn node_1_runs() -> Vec<Action> {
    vec![
        Action::Ask(1),
        Action::Send { from: 1, to: 0 },
        Action::Receive { from: 1, to: 0 },
        Action::Send { from: 0, to: 1 },
        Action::Receive { from: 0, to: 1 },
        Action::Ask(1),
        Action::Send { from: 1, to: 0 },
        Action::Receive { from: 1, to: 0 },
    ]
}

/// Returns the actions after which node 1 has released the only address but still holds its block,
/// and all nodes know about it.
fn node_1_is_done() -> Vec<Action> {
    let mut initial_actions = node_1_runs();
    initial_actions.push(Action::Stop(1));
    for (from, to) in [(1, 0), (1, 2), (0, 2)] {
        initial_actions.extend([Action::Send { from, to }, Action::Receive { from, to }]);
    }
    initial_actions
}

fn check(model: IpamModel) -> impl Checker<IpamModel> {
    model
        .checker()
        .target_state_count(MAX_STATES)
        .finish_when(HasDiscoveries::AnyFailures)
        .spawn_bfs()
        .join()
}

const MAX_STATES: usize = 45_000;
const ANY: Ask = Ask::Any(Family::V4);
const FIXED: Ask = Ask::Fixed(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 6)));
const FIRST: Ask = Ask::Fixed(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 2)));
const LONG: Duration = Duration::from_secs(1);
const TWO_OWNERS: &str = "an observer accepts an address for at most one node";
const REUSED: &str = "a removed node and another node both use the address";
const TRANSFERRED: &str = "an address is transferred and used by another node";
const DUPLICATE: &str = "an address is in use on at most one node";

/// The part of its state that a faulty node loses on restart.
#[derive(Clone, Copy)]
enum LostState {
    Released,
    Loans,
    Transferred,
}

struct IpamModel {
    network: Arc<Network>,
    /// Each node's address request, or `None` for a node that only delegates.
    asks: Vec<Option<Ask>>,
    /// Maximum number of crashes per node.
    crashes: [u8; 3],
    /// Maximum number of delegations per unit.
    max_delegations: u64,
    /// Maximum number of record versions that a node publishes.
    versions: u64,
    lost_state: Option<LostState>,
    /// Whether an operator may remove node 1 while it is still running.
    removal: bool,
    /// Whether observers accept every claim without validation.
    skips_validation: bool,
    /// Idle timeout of an empty block. The clock never advances, so only zero expires.
    idle: Duration,
    /// Actions applied before the search starts.
    initial_actions: Vec<Action>,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Cluster {
    hosts: Vec<Host>,
    /// Whether node 1 was removed while still running, and the block owner knows about the removal.
    removed: bool,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Host {
    ipam: Ipam,
    running: Option<AddressGrant>,
    crashes: u8,
    published: Arc<Published>,
    /// The latest records received from each peer.
    received: BTreeMap<usize, Arc<Published>>,
    in_flight: BTreeMap<usize, Arc<Published>>,
}

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
struct Published {
    version: u64,
    loans: LoanRecord,
    holds: HoldRecord,
    wants: WantRecord,
    running: Option<AddressGrant>,
}

#[derive(Clone, Debug, PartialEq)]
enum Action {
    Ask(usize),
    Stop(usize),
    Step(usize),
    Crash(usize),
    /// Puts a node's current records in flight, replacing any undelivered copy.
    Send {
        from: usize,
        to: usize,
    },
    Receive {
        from: usize,
        to: usize,
    },
    Remove,
}

impl Model for IpamModel {
    type State = Cluster;
    type Action = Action;

    fn init_states(&self) -> Vec<Cluster> {
        let host = |place| Host {
            ipam: Ipam::new(self.network.clone(), node_id(place), self.timing()),
            running: None,
            crashes: 0,
            published: Arc::default(),
            received: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        };
        let start = Cluster { hosts: (0..self.asks.len()).map(host).collect(), removed: false };
        let act = |cluster, act: &Action| self.next_state(&cluster, act.clone()).unwrap();
        vec![self.initial_actions.iter().fold(start, act)]
    }

    fn actions(&self, cluster: &Cluster, acts: &mut Vec<Action>) {
        if self.removal && !cluster.removed {
            acts.push(Action::Remove);
        }
        for (at, host) in cluster.hosts.iter().enumerate() {
            match host.running {
                None => acts.extend(self.asks[at].map(|_| Action::Ask(at))),
                Some(_) => acts.push(Action::Stop(at)),
            }
            acts.push(Action::Step(at));
            if host.crashes < self.crashes[at] {
                acts.push(Action::Crash(at));
            }
            for (from, other) in cluster.hosts.iter().enumerate().filter(|&(from, _)| from != at) {
                let received = host.received.get(&from).map_or(0, |received| received.version);
                let in_flight = host.in_flight.get(&from);
                if in_flight.is_none() && other.published.version > received {
                    acts.push(Action::Send { from, to: at });
                }
                if in_flight.is_some() {
                    acts.push(Action::Receive { from, to: at });
                }
            }
        }
    }

    fn next_state(&self, before: &Cluster, act: Action) -> Option<Cluster> {
        let mut cluster = before.clone();
        match act {
            Action::Ask(at) => {
                let endpoint = endpoint_id(at);
                let ask = self.asks[at]?;
                let grant =
                    cluster.with_view(at, |ipam, view| ipam.allocate(endpoint, ask, view, 0));
                cluster.hosts[at].running = grant.ok();
                cluster.publish(at);
            }
            Action::Stop(at) => {
                cluster.hosts[at].running = None;
                cluster.hosts[at].ipam.release(endpoint_id(at), 0);
                cluster.publish(at);
            }
            Action::Step(at) => cluster.step(at),
            Action::Remove => cluster.removed = true,
            Action::Crash(at) => {
                let state = self.damaged(cluster.hosts[at].ipam.saved_state());
                let host = &mut cluster.hosts[at];
                host.crashes += 1;
                host.received.clear();
                host.ipam =
                    Ipam::restore(self.network.clone(), node_id(at), self.timing(), state).unwrap();
                cluster.publish(at);
            }
            Action::Send { from, to } => {
                let record = cluster.hosts[from].published.clone();
                cluster.hosts[to].in_flight.insert(from, record);
            }
            Action::Receive { from, to } => {
                let host = &mut cluster.hosts[to];
                let record = host.in_flight.remove(&from)?;
                let received = host.received.get(&from).map_or(0, |received| received.version);
                if record.version > received {
                    host.received.insert(from, record);
                    cluster.step(to);
                }
            }
        }
        (cluster != *before).then_some(cluster)
    }

    fn within_boundary(&self, cluster: &Cluster) -> bool {
        let lent = cluster.hosts[0].published.loans.loans.values();
        let few_turns = lent.map(|loan| loan.seq).all(|seq| seq <= self.max_delegations);
        few_turns && cluster.hosts.iter().all(|host| host.published.version <= self.versions)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(DUPLICATE, |_, cluster| {
                // A duplicate is expected if the operator removed a node that is still running.
                if cluster.removed {
                    return true;
                }
                let in_use = cluster.hosts.iter().filter_map(|host| Some(host.running?.ip));
                let mut in_use: Vec<IpAddr> = in_use.collect();
                in_use.sort();
                in_use.windows(2).all(|pair| pair[0] != pair[1])
            }),
            Property::<Self>::always(TWO_OWNERS, |model, cluster| {
                let differ = |at| cluster.accepted(model, at).windows(2).all(|p| p[0] != p[1]);
                (0..cluster.hosts.len()).all(differ)
            }),
            Property::<Self>::sometimes(REUSED, |model, cluster| {
                let running = |host: &Host| host.running.is_some();
                !model.removal || cluster.hosts.iter().all(running)
            }),
            Property::<Self>::sometimes("an address moves to another node", |_, cluster| {
                let [first, second, ..] = &cluster.hosts[..] else { return false };
                let had = !first.published.holds.released.is_empty();
                had && first.running.is_none() && second.running.is_some()
            }),
            Property::<Self>::sometimes(TRANSFERRED, |model, cluster| {
                let transferred_by = |host: &Host, ip| {
                    host.published.holds.held.values().any(|hold| hold.transferred.contains(&ip))
                };
                let mut in_use = cluster.hosts.iter().filter_map(|host| Some(host.running?.ip));
                model.idle.is_zero()
                    || in_use.any(|ip| cluster.hosts.iter().any(|host| transferred_by(host, ip)))
            }),
        ]
    }
}

impl IpamModel {
    /// Creates a model in which only the address .6 is assignable.
    fn new() -> Self {
        Self::within("10.0.0.0/29", 2..6)
    }

    /// Creates a model in which only the block of .2 and .3 is assignable.
    fn with_two() -> Self {
        Self::within("10.0.0.0/26", 4..63)
    }

    /// Creates a model in which node 0 only delegates, node 1 takes the only address, and node 2
    /// requests the same address.
    fn to_a_third() -> Self {
        Self { asks: vec![None, Some(ANY), Some(FIXED)], idle: LONG, ..Self::new() }
    }

    fn within(subnet: &str, taken: Range<u128>) -> Self {
        let subnet: weft_model::Subnet = subnet.parse().unwrap();
        let taken = taken.map(|offset| subnet.nth(offset).unwrap());
        let aux: BTreeMap<_, _> = taken.map(|ip| (ip.to_string(), ip)).collect();
        let network = serde_json::json!({
            "id": "0a".repeat(16), "name": "app", "vni": 5000,
            "pools": [{"subnet": subnet, "gateway": subnet.first_host(), "aux": aux}],
            "creator": node_id(0), "lenders": [node_id(0)],
        });
        Self {
            network: Arc::new(serde_json::from_value(network).unwrap()),
            asks: vec![Some(ANY); 2],
            crashes: [0; 3],
            max_delegations: 3,
            versions: 7,
            lost_state: None,
            removal: false,
            skips_validation: false,
            idle: Duration::ZERO,
            initial_actions: Vec::new(),
        }
    }

    fn timing(&self) -> Timing {
        Timing {
            quarantine: Duration::ZERO,
            idle: self.idle,
            request_timeout: Duration::from_secs(1),
        }
    }

    fn damaged(&self, state: &State) -> State {
        let mut file = serde_json::to_value(state).unwrap();
        match self.lost_state {
            Some(LostState::Released) => file["holds"]["released"] = serde_json::json!([]),
            Some(LostState::Loans) => file["loans"]["loans"] = serde_json::json!([]),
            Some(LostState::Transferred) => {
                for pair in file["holds"]["held"].as_array_mut().unwrap() {
                    pair[1]["ceded"] = serde_json::json!([]);
                }
            }
            None => {}
        }
        serde_json::from_value(file).unwrap()
    }
}

impl Cluster {
    fn with_view<T>(&mut self, at: usize, act: impl FnOnce(&mut Ipam, &View<'_>) -> T) -> T {
        let removed = self.removed && at == 0;
        let host = &mut self.hosts[at];
        act(&mut host.ipam, &view(&host.received, removed))
    }

    fn step(&mut self, at: usize) {
        let step = self.with_view(at, |ipam, view| ipam.step(view, 0));
        if !step.fenced.is_empty() {
            self.hosts[at].running = None;
            self.hosts[at].ipam.release(endpoint_id(at), 0);
        }
        self.publish(at);
    }

    fn publish(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        if let Some(unsaved) = host.ipam.unsaved() {
            host.ipam.saved(unsaved);
        }
        let records = host.ipam.records();
        let old = &host.published;
        let same = old.loans == *records.loans
            && old.holds == *records.holds
            && old.wants == *records.wants
            && old.running == host.running;
        if !same {
            host.published = Arc::new(Published {
                version: old.version + 1,
                loans: records.loans.clone(),
                holds: records.holds.clone(),
                wants: records.wants.clone(),
                running: host.running,
            });
        }
    }

    /// Returns the addresses that host `at` accepts for any node, sorted.
    fn accepted(&self, model: &IpamModel, at: usize) -> Vec<IpAddr> {
        let mut known = self.hosts[at].received.clone();
        known.insert(at, self.hosts[at].published.clone());
        let view = view(&known, self.removed && at == 0);
        let mut accepted: Vec<IpAddr> = known
            .iter()
            .filter_map(|(&from, record)| Some((from, record.running?)))
            .filter(|(from, grant)| {
                model.skips_validation || accepts(&model.network, node_id(*from), grant, &view)
            })
            .map(|(_, grant)| grant.ip)
            .collect();
        accepted.sort();
        accepted
    }
}

fn view(known: &BTreeMap<usize, Arc<Published>>, removed: bool) -> View<'_> {
    let by_node = || known.iter().map(|(&from, record)| (node_id(from), record));
    View {
        loans: by_node().map(|(node, record)| (node, &record.loans)).collect(),
        holds: by_node().map(|(node, record)| (node, &record.holds)).collect(),
        wants: by_node().map(|(node, record)| (node, &record.wants)).collect(),
        live: (0..3).map(node_id).collect(),
        revoked: removed.then(|| node_id(1)).into_iter().collect(),
        ..View::default()
    }
}

fn node_id(place: usize) -> NodeId {
    NodeId::from([place as u8 + 1; 16])
}

fn endpoint_id(place: usize) -> EndpointId {
    EndpointId::from([place as u8 + 1; 16])
}
