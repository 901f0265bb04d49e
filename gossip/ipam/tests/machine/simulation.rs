//! Property tests that run the IPAM state machine through random interleavings of allocations,
//! gossip, crashes and removals.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use crate::cluster::{Cluster, network, node_id};
use proptest::{
    collection::vec,
    prelude::*,
    sample::Index,
    test_runner::{FileFailurePersistence, RngAlgorithm, TestError, TestRng, TestRunner},
};
use weft_ipam::{Ask, Layout};
use weft_model::{EndpointId, Family, Network};

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 200,
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn addresses_stay_unique_and_requests_converge(
        network in networks(),
        hosts in 2_usize..=5,
        acts in vec(act(), 1..120),
    ) {
        let mut cluster = Cluster::new(network, hosts);
        let played = play_all(&mut cluster, &acts);
        prop_assert!(played.is_ok(), "{played:?}");
        let healed = heal_and_serve(&mut cluster);
        prop_assert!(healed.is_ok(), "{healed:?}");
    }

    /// The subnet has room for all names, and no container requests a fixed address.
    #[test]
    fn container_gets_its_address_back(
        lenders in 1_usize..=2,
        hosts in 2_usize..=5,
        acts in vec(act(), 1..200),
    ) {
        let mut cluster = Cluster::new(network(&["10.0.0.0/22"], lenders), hosts);
        (0..3).for_each(|_| cluster.round());
        let mut stopped = BTreeMap::new();
        for act in &acts {
            match *act {
                Action::Start(at, name) => {
                    let at = at.index(hosts);
                    let ip = cluster.start(at, NAMES[name]).ok().map(|grant| grant.ip);
                    let before = stopped.remove(&(at, name));
                    prop_assert!(before.is_none() || ip == before, "{ip:?} after {before:?}");
                }
                Action::Stop(at, which, name) => {
                    let at = at.index(hosts);
                    let running = &cluster.hosts[at].running;
                    let Some(endpoint) = pick(running.keys(), &which) else { continue };
                    let ip = running[&endpoint].ip;
                    cluster.stop(at, ip, NAMES[name]);
                    stopped.insert((at, name), ip);
                }
                Action::AllocateFixed(..) | Action::Remove(_) | Action::RemoveWrongly(_) => {}
                // A burst of new containers may use up a reserve before the next block arrives.
                Action::Allocate(..) | Action::Retry(..) => {}
                _ => drop(play(&mut cluster, act)),
            }
            prop_assert_eq!(cluster.check(), Ok(()));
            if matches!(act, Action::Start(..)) {
                (0..2).for_each(|_| cluster.round());
            }
        }
    }
}

#[test]
fn simulation_detects_lost_releases() {
    assert!(finds_a_fault("/holds/released"));
}

#[test]
fn simulation_detects_lost_delegations() {
    assert!(finds_a_fault("/loans/loans"));
}

/// Returns whether the invariant checks fail when restarts lose the given part of the state.
fn finds_a_fault(forgotten: &'static str) -> bool {
    let config = ProptestConfig { cases: 3000, failure_persistence: None, ..Default::default() };
    let config = ProptestConfig { max_shrink_iters: 0, ..config };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RNG));
    let input = (networks(), 2_usize..=5, vec(act(), 1..120));
    let outcome = runner.run(&input, |(network, hosts, acts)| {
        let mut cluster = Cluster::new(network, hosts);
        cluster.forgotten = Some(forgotten);
        play_all(&mut cluster, &acts).map_err(TestCaseError::fail)
    });
    matches!(outcome, Err(TestError::Fail(..)))
}

const NAMES: [&str; 4] = ["web", "db", "cache", "worker"];
const RNG: RngAlgorithm = RngAlgorithm::ChaCha;

fn play_all(cluster: &mut Cluster, acts: &[Action]) -> Result<(), String> {
    for (turn, act) in acts.iter().enumerate() {
        let at = play(cluster, act);
        let checked = cluster.check().and_then(|()| match at {
            Some(at) => cluster.check_alone(at),
            None => Ok(()),
        });
        checked.map_err(|fault| format!("after action {turn} ({act:?}): {fault}"))?;
    }
    Ok(())
}

#[derive(Clone, Debug)]
enum Action {
    Allocate(Index, Family),
    AllocateFixed(Index, u128, Family),
    AllocateAndCrash(Index, Family),
    Retry(Index, Index),
    Release(Index, Index),
    /// Starts the container with one of [`NAMES`].
    Start(Index, usize),
    /// Releases an endpoint, and remembers its address under one of [`NAMES`].
    Stop(Index, Index, usize),
    Step(Index, BTreeSet<usize>),
    /// Delivers one node's current records to another and leaves copies in flight.
    Sync(Index, Index),
    Send(Index, Index),
    /// Delivers a message in flight. If the flag is set, a copy stays in flight.
    Deliver(Index, bool),
    Lose(Index),
    Crash(Index),
    Pass(u64),
    SetClockBack(u64),
    /// An operator removes a node that has stopped.
    Remove(Index),
    /// An operator removes a node that is still running.
    RemoveWrongly(Index),
    LearnRemovals(Index),
}

fn act() -> impl Strategy<Value = Action> {
    let family = prop_oneof![3 => Just(Family::V4), 1 => Just(Family::V6)];
    let any = any::<Index>;
    prop_oneof![
        6 => (any(), family.clone()).prop_map(|(at, family)| Action::Allocate(at, family)),
        6 => (any(), 2_u128..9, family.clone())
            .prop_map(|(at, offset, family)| Action::AllocateFixed(at, offset, family)),
        1 => (any(), family).prop_map(|(at, family)| Action::AllocateAndCrash(at, family)),
        6 => (any(), any()).prop_map(|(at, which)| Action::Retry(at, which)),
        6 => (any(), any()).prop_map(|(at, which)| Action::Release(at, which)),
        5 => (any(), 0..NAMES.len()).prop_map(|(at, name)| Action::Start(at, name)),
        4 => (any(), any(), 0..NAMES.len()).prop_map(|(at, which, name)| Action::Stop(at, which, name)),
        12 => (any(), proptest::collection::btree_set(0_usize..5, 0..2))
            .prop_map(|(at, unreachable)| Action::Step(at, unreachable)),
        16 => (any(), any()).prop_map(|(from, to)| Action::Sync(from, to)),
        4 => (any(), any()).prop_map(|(from, to)| Action::Send(from, to)),
        16 => (any(), proptest::bool::weighted(0.2)).prop_map(|(m, keep)| Action::Deliver(m, keep)),
        3 => any().prop_map(Action::Lose),
        3 => any().prop_map(Action::Crash),
        4 => (1_u64..700).prop_map(Action::Pass),
        1 => (1_u64..500).prop_map(Action::SetClockBack),
        1 => any().prop_map(Action::Remove),
        1 => any().prop_map(Action::RemoveWrongly),
        3 => any().prop_map(Action::LearnRemovals),
    ]
}

fn networks() -> impl Strategy<Value = Arc<Network>> {
    let subnets = prop_oneof![
        4 => Just(vec!["10.0.0.0/29"]),
        1 => Just(vec!["10.0.0.0/26"]),
        1 => Just(vec!["10.0.0.0/24"]),
        1 => Just(vec!["10.0.0.0/29", "fd00::/120"]),
        1 => Just(vec!["10.0.0.0/27", "fd00::/64"]),
    ];
    (subnets, 1_usize..=2).prop_map(|(subnets, lenders)| network(&subnets, lenders))
}

/// Applies `act` and returns the affected host, if any.
fn play(cluster: &mut Cluster, act: &Action) -> Option<usize> {
    let present = cluster.present();
    let place = |index: &Index| present[index.index(present.len())];
    match act {
        Action::Allocate(at, family) => {
            let _ = cluster.allocate(place(at), Ask::Any(*family));
            Some(place(at))
        }
        Action::AllocateFixed(at, offset, family) => {
            let ip = cluster.network.pool(*family)?.subnet.nth(*offset)?;
            let _ = cluster.allocate(place(at), Ask::Fixed(ip));
            Some(place(at))
        }
        Action::AllocateAndCrash(at, family) => {
            cluster.allocate_and_crash(place(at), Ask::Any(*family));
            Some(place(at))
        }
        Action::Retry(at, which) => {
            let endpoint = pick(cluster.hosts[place(at)].waiting.keys(), which)?;
            let _ = cluster.retry(place(at), endpoint);
            Some(place(at))
        }
        Action::Release(at, which) => {
            let endpoint = pick(cluster.hosts[place(at)].running.keys(), which)?;
            cluster.release(place(at), endpoint);
            Some(place(at))
        }
        Action::Start(at, name) => {
            let _ = cluster.start(place(at), NAMES[*name]);
            Some(place(at))
        }
        Action::Stop(at, which, name) => {
            let running = &cluster.hosts[place(at)].running;
            let ip = running[&pick(running.keys(), which)?].ip;
            cluster.stop(place(at), ip, NAMES[*name]);
            Some(place(at))
        }
        Action::Step(at, unreachable) => {
            cluster.step(place(at), unreachable);
            Some(place(at))
        }
        Action::Crash(at) => {
            cluster.crash(place(at));
            Some(place(at))
        }
        Action::Sync(from, to) => {
            if place(from) != place(to) {
                let before = cluster.in_flight.len();
                cluster.send(place(from), place(to));
                let fresh = cluster.in_flight[before..].to_vec();
                for message in fresh {
                    cluster.deliver(message);
                }
                cluster.step(place(to), &BTreeSet::new());
            }
            Some(place(to))
        }
        Action::Send(from, to) => {
            if place(from) != place(to) {
                cluster.send(place(from), place(to));
            }
            None
        }
        Action::Deliver(which, keep) if !cluster.in_flight.is_empty() => {
            let which = which.index(cluster.in_flight.len());
            let message = if *keep {
                cluster.in_flight[which].clone()
            } else {
                cluster.in_flight.swap_remove(which)
            };
            cluster.deliver(message);
            None
        }
        Action::Lose(which) if !cluster.in_flight.is_empty() => {
            cluster.in_flight.swap_remove(which.index(cluster.in_flight.len()));
            None
        }
        Action::Deliver(..) | Action::Lose(_) => None,
        Action::Pass(seconds) => {
            cluster.now += seconds;
            None
        }
        Action::SetClockBack(seconds) => {
            cluster.now = cluster.now.saturating_sub(*seconds);
            None
        }
        Action::Remove(at) => {
            if present.len() > 2 && cluster.removed.insert(place(at)) {
                cluster.hosts[place(at)].stopped = true;
                cluster.hosts[place(at)].running.clear();
            }
            None
        }
        Action::RemoveWrongly(at) => {
            cluster.removed.insert(place(at));
            None
        }
        Action::LearnRemovals(at) => {
            let removed: Vec<_> = cluster.removed.iter().copied().map(node_id).collect();
            cluster.hosts[place(at)].revoked.extend(removed);
            None
        }
    }
}

fn pick<'a>(
    mut of: impl ExactSizeIterator<Item = &'a EndpointId>,
    which: &Index,
) -> Option<EndpointId> {
    let len = of.len();
    if len == 0 { None } else { of.nth(which.index(len)).copied() }
}

/// Checks liveness once all links are up. Every node must get a dynamic address, and an unused
/// address must be available as a fixed address.
fn heal_and_serve(cluster: &mut Cluster) -> Result<(), String> {
    const ROUNDS: usize = 8;
    for at in cluster.removed.clone() {
        cluster.hosts[at].stopped = true;
        cluster.hosts[at].running.clear();
    }
    let members = cluster.present();
    let lenders = &cluster.network.lenders;
    if lenders.iter().any(|lender| !members.iter().any(|&at| node_id(at) == *lender)) {
        return Ok(());
    }
    for &at in &members {
        let known = [
            cluster.hosts[at].running.keys().copied().collect::<Vec<_>>(),
            cluster.hosts[at].waiting.keys().copied().collect(),
        ];
        for endpoint in known.into_iter().flatten() {
            cluster.release(at, endpoint);
        }
    }
    for &at in &members {
        let _ = cluster.allocate(at, Ask::Any(Family::V4));
    }
    serve(cluster, &members, ROUNDS)?;

    let used: BTreeSet<IpAddr> =
        cluster.hosts.iter().flat_map(|host| host.running.values().map(|grant| grant.ip)).collect();
    let layout = Layout::of(&cluster.network);
    let blocks = layout.blocks(Family::V4).ok_or("no IPv4 pool")?.count();
    let free = (0..blocks)
        .flat_map(|index| layout.usable_in(Family::V4, index))
        .find(|ip| !used.contains(ip));
    let Some(ip) = free else { return Ok(()) };
    let _ = cluster.allocate(*members.last().ok_or("the cluster has no members")?, Ask::Fixed(ip));
    serve(cluster, &members, ROUNDS)
}

fn serve(cluster: &mut Cluster, members: &[usize], rounds: usize) -> Result<(), String> {
    for _ in 0..rounds {
        cluster.now += 70;
        cluster.round();
        for &at in members {
            for endpoint in cluster.hosts[at].waiting.keys().copied().collect::<Vec<_>>() {
                let _ = cluster.retry(at, endpoint);
            }
        }
        cluster.check()?;
        if members.iter().all(|&at| cluster.hosts[at].waiting.is_empty()) {
            return Ok(());
        }
    }
    let waiting: Vec<_> = members.iter().map(|&at| (at, &cluster.hosts[at].waiting)).collect();
    let states: Vec<_> = members.iter().map(|&at| &cluster.hosts[at].disk).collect();
    Err(format!("endpoints still have no address after {rounds} rounds: {waiting:?}\n{states:#?}"))
}
