use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use proptest::prelude::*;

use super::super::{Action, Config, Kind, PathTable, PeerRecord, Route, SMALL, UdpPath, Via};
use super::world::{DELAY, World, node};
use crate::key::{Role, Root, RootId};

const SECOND: Duration = Duration::from_secs(1);

fn pair(queues: (u8, u8)) -> World {
    let mut world = World::new();
    world.add(1, queues.0, 1500, false);
    world.add(2, queues.1, 1500, false);
    world.exchange_records(true);
    world
}

#[test]
fn route_is_up_after_first_reply() {
    let mut world = pair((2, 2));
    assert_eq!(world.route(1, 2), None);
    let whole = |route: Option<Route>| route.is_some_and(|r| r.up && r.paths.len() == 2);
    world.wait(2 * DELAY, |world| whole(world.route(1, 2)) && whole(world.route(2, 1)));
    let route = world.route(1, 2).unwrap();
    assert_eq!((route.kind, route.up, route.packet), (Kind::Direct, true, 1472));
    assert_eq!(route.rtt, Some(2 * DELAY));
    assert_eq!(route.path_mtu("10.0.0.1".parse().unwrap()), 1500);
}

#[test]
fn each_queue_uses_own_socket() {
    for (queues, paths) in [
        ((4, 1), ["0>10.0.0.2:6791", "1>10.0.0.2:6791", "2>10.0.0.2:6791", "3>10.0.0.2:6791"]),
        ((4, 2), ["0>10.0.0.2:6791", "1>10.0.0.2:6792", "2>10.0.0.2:6791", "3>10.0.0.2:6792"]),
        ((4, 8), ["0>10.0.0.2:6791", "1>10.0.0.2:6792", "2>10.0.0.2:6793", "3>10.0.0.2:6794"]),
    ] {
        let mut world = pair(queues);
        world.run(SECOND);
        assert_eq!(world.paths(1, 2), paths);
        assert_eq!(world.route(1, 2).unwrap().kind, Kind::Direct);
    }
}

#[test]
fn live_path_follows_probe_interval() {
    for (busy, expected) in [(true, 60..=75), (false, 3..=6)] {
        let mut world = World::new();
        world.add(1, 1, 1500, false);
        world.add(2, 1, 1500, false);
        world.exchange_records(busy);
        world.run(10 * SECOND);
        world.sent.clear();
        world.run(60 * SECOND);
        let sent = world.sent.iter().filter(|(from, _)| *from == node(1)).count();
        assert!(expected.contains(&sent), "busy {busy}: {sent}");
    }
}

#[test]
fn unreachable_peer_backs_off_probes() {
    let mut world = pair((1, 1));
    world.cut(1, 2);
    world.run(SECOND);
    assert!((5..=8).contains(&(world.sent.len() / 2)), "{}", world.sent.len());
    world.run(120 * SECOND);
    assert!(world.sent.len() / 2 < 45, "{}", world.sent.len());
    assert_eq!(world.route(1, 2), None);
}

#[test]
fn dead_path_is_detected_then_expires() {
    let mut world = pair((2, 2));
    world.run(10 * SECOND);
    world.cut(1, 2);
    let took = world.wait(6 * SECOND, |world| !world.route(1, 2).unwrap().up);
    assert!(took >= 2 * SECOND, "{took:?}");
    world.run(20 * SECOND);
    assert!(world.route(1, 2).is_some(), "the stale route must be kept for a while");
    world.run(20 * SECOND);
    assert_eq!(world.route(1, 2), None);

    world.reconnect(1, 2);
    world.wait(6 * SECOND, |world| world.route(1, 2).is_some_and(|route| route.up));
}

#[test]
fn route_survives_quick_peer_restart() {
    let mut world = pair((2, 2));
    world.run(10 * SECOND);
    world.routes.clear();
    for _ in 0..20 {
        world.cut(1, 2);
        world.run(2 * SECOND);
        world.reconnect(1, 2);
        world.run(7 * SECOND);
    }
    let lost = world.routes.iter().skip(4).filter(|(.., route)| {
        route.as_ref().is_none_or(|route| !route.up || route.paths.len() < 2)
    });
    assert_eq!(lost.count(), 0);
}

#[test]
fn route_survives_50_percent_loss() {
    let mut world = pair((1, 1));
    world.run(10 * SECOND);
    world.loss = 50;
    world.routes.clear();
    for _ in 0..600 {
        world.send_frame(1, 2, 0);
        world.send_frame(2, 1, 0);
        world.run(SECOND / 10);
    }
    let down = world.routes.iter().filter(|(.., route)| route.as_ref().is_none_or(|r| !r.up));
    assert_eq!(down.count(), 0, "{:#?}", world.routes);
    assert_eq!(world.route(1, 2).unwrap().packet, 1472);
}

#[test]
fn loss_is_measured_but_an_outage_is_not() {
    let mut world = pair((2, 2));
    let loss = |world: &World| world.table(1).loss().get(&node(2)).copied();
    world.run(60 * SECOND);

    world.cut(1, 2);
    world.run(20 * SECOND);
    assert_eq!(loss(&world), None);
    world.reconnect(1, 2);
    world.run(10 * SECOND);
    assert_eq!(loss(&world).unwrap().percent, 0);

    world.loss = 20;
    world.wait(60 * SECOND, |world| loss(world).is_some_and(|loss| loss.is_lasting));
    let mut samples = Vec::new();
    for _ in 0..100 {
        world.run(30 * SECOND);
        samples.extend(loss(&world).map(|loss| usize::from(loss.percent)));
    }
    // A probe and its reply both arrive with a probability of 0.8 × 0.8.
    let mean = samples.iter().sum::<usize>() / samples.len();
    assert!((30..=42).contains(&mean), "{mean}");

    world.loss = 0;
    world.run(60 * SECOND);
    assert!(!loss(&world).unwrap().is_lasting);
}

#[test]
fn new_address_is_unused_until_validated() {
    let mut world = pair((1, 1));
    world.run(10 * SECOND);
    let moved = PeerRecord { address: "10.0.0.9:6791".parse().unwrap(), ..world.record(2) };
    world.with_table(1, |table, now| table.set_peers(now, &BTreeMap::from([(node(2), moved)])));
    world.run(10 * SECOND);
    assert_eq!(world.paths(1, 2), ["0>10.0.0.2:6791"]);
    assert!(world.route(1, 2).unwrap().up);

    let back = world.record(2);
    world.with_table(1, |table, now| table.set_peers(now, &BTreeMap::from([(node(2), back)])));
    world.run(10 * SECOND);
    assert_eq!(world.paths(1, 2), ["0>10.0.0.2:6791"]);
    assert_eq!(world.route(1, 2).unwrap().kind, Kind::Direct);
}

#[test]
fn removed_peer_has_no_route() {
    let mut world = pair((1, 1));
    world.run(SECOND);
    world.routes.clear();
    world.with_table(1, |table, now| table.set_peers(now, &BTreeMap::new()));
    assert_eq!(world.routes.len(), 1);
    assert_eq!(world.routes[0].3, None);
    world.run(SECOND);
    assert_eq!(world.route(1, 2), None);
}

#[test]
fn root_is_probed_until_confirmed() {
    let mut world = pair((1, 1));
    world.run(10 * SECOND);
    let root = Root::new(&[1; 32], Role::Dialler, world.now + SECOND).id();
    let start = world.now;
    let under = |world: &World| -> usize {
        let of_root = |action: &Action| matches!(action, Action::Probe { root: Some(under), .. } if *under == root);
        world.sent.iter().filter(|(_, action)| of_root(action)).count()
    };
    world.with_table(1, |table, now| table.unconfirmed(now, node(2), &BTreeSet::from([root])));
    assert_eq!(under(&world), 1);
    for (ms, probes) in [(20, 2), (60, 3), (140, 4)] {
        let passed = world.now - start;
        world.run(Duration::from_millis(ms) - passed);
        assert_eq!(under(&world), probes, "after {ms} ms");
    }
    world.with_table(1, |table, now| table.unconfirmed(now, node(2), &BTreeSet::new()));
    world.run(60 * SECOND);
    assert_eq!(under(&world), 4);
}

#[test]
fn new_root_reprobes_dead_paths() {
    let mut world = pair((1, 1));
    world.cut(1, 2);
    world.run(60 * SECOND);
    world.reconnect(1, 2);
    let root = Root::new(&[1; 32], Role::Dialler, world.now + SECOND).id();
    world.with_table(1, |table, now| table.unconfirmed(now, node(2), &BTreeSet::from([root])));
    world.wait(2 * DELAY, |world| world.route(1, 2).is_some_and(|route| route.up));
}

#[test]
fn new_root_is_probed_without_a_route() {
    // The route is stale after 10 s, and gone after 60 s.
    for outage in [10 * SECOND, 60 * SECOND] {
        let mut world = pair((2, 2));
        world.run(10 * SECOND);
        world.cut(1, 2);
        world.run(outage);
        world.sent.clear();

        let root = Root::new(&[1; 32], Role::Dialler, world.now + SECOND).id();
        world.with_table(1, |table, now| table.unconfirmed(now, node(2), &BTreeSet::from([root])));

        let probed = world.sent.iter().filter_map(|(_, action)| match action {
            Action::Probe { via: Via::Udp(path), root: Some(_), .. } => Some(path.remote.port()),
            _ => None,
        });
        assert_eq!(probed.collect::<Vec<_>>(), [6791, 6792], "after {outage:?}");
    }
}

/// An event injected into the simulated network.
#[derive(Clone, Debug)]
enum Fault {
    Pass { seconds: u8 },
    Cut(u8, u8),
    Mend(u8, u8),
    Rebind,
    Loss(u64),
    Mtu(u16),
    Frame(u8, u8),
}

fn fault() -> impl Strategy<Value = Fault> {
    let pair = || (1u8..5, 1u8..4).prop_map(|(one, step)| (one, (one + step - 1) % 4 + 1));
    prop_oneof![
        3 => (0u8..40).prop_map(|seconds| Fault::Pass { seconds }),
        2 => pair().prop_map(|(one, other)| Fault::Cut(one, other)),
        1 => pair().prop_map(|(one, other)| Fault::Mend(one, other)),
        1 => Just(Fault::Rebind),
        1 => (0u64..60).prop_map(Fault::Loss),
        1 => (1280u16..=1500).prop_map(Fault::Mtu),
        2 => pair().prop_map(|(one, other)| Fault::Frame(one, other)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn direct_routes_recover_after_faults(
        faults in prop::collection::vec(fault(), 1..40),
    ) {
        let mut world = World::new();
        for number in 1..=4 {
            world.add(number, number.min(2), 1500, number > 2);
        }
        world.put_behind_nat(2);
        world.exchange_records(true);
        for fault in faults {
            match fault {
                Fault::Pass { seconds } => world.run(u32::from(seconds) * SECOND),
                Fault::Cut(one, other) => world.cut(one, other),
                Fault::Mend(one, other) => world.reconnect(one, other),
                Fault::Rebind => world.rebind(2),
                Fault::Loss(percent) => world.loss = percent,
                Fault::Mtu(mtu) => world.mtu = mtu,
                Fault::Frame(from, to) => if world.route(from, to).is_some() {
                    world.send_frame(from, to, 0);
                },
            }
        }
        world.cut.clear();
        (world.loss, world.mtu) = (0, 1500);
        world.run(90 * SECOND);
        for (from, to) in [(1, 2), (1, 3), (2, 1), (2, 4), (3, 1), (3, 2), (4, 3)] {
            let route = world.route(from, to);
            let direct = |route: &Route| route.up && route.relay.is_none();
            prop_assert!(route.as_ref().is_some_and(direct), "{from} to {to}: {route:?}");
        }
        world.run(700 * SECOND);
        prop_assert_eq!(world.route(1, 3).map(|route| route.packet), Some(1472));
    }
}

/// An arbitrary input to a path table.
#[derive(Clone, Debug)]
enum Input {
    Pass(u16),
    Peers { number: u8, queues: u8, relay: bool, busy: bool },
    Seen { number: u8, via: Via },
    Replied { number: u8, id: u32 },
    Latest { number: u8 },
    Unreachable { number: u8, via: Via },
    TooBig { number: u8, size: u16 },
    CannotRelay { number: u8, relay: u8 },
    Unconfirmed { number: u8, root: bool },
}

fn via() -> impl Strategy<Value = Via> {
    prop_oneof![
        3 => (0u8..4, 0u8..4, 6790u16..6796).prop_map(|(socket, host, port)| Via::Udp(UdpPath {
            socket,
            remote: ([10, 0, 0, host], port).into(),
        })),
        1 => (0u8..5).prop_map(|relay| Via::Relay(node(relay))),
    ]
}

fn input() -> impl Strategy<Value = Input> {
    let number = 0u8..4;
    prop_oneof![
        (0u16..8000).prop_map(Input::Pass),
        (number.clone(), 1u8..9, any::<bool>(), any::<bool>())
            .prop_map(|(number, queues, relay, busy)| Input::Peers { number, queues, relay, busy }),
        (number.clone(), via()).prop_map(|(number, via)| Input::Seen { number, via }),
        (number.clone(), 0u32..300).prop_map(|(number, id)| Input::Replied { number, id }),
        number.clone().prop_map(|number| Input::Latest { number }),
        (number.clone(), via()).prop_map(|(number, via)| Input::Unreachable { number, via }),
        (number.clone(), any::<u16>()).prop_map(|(number, size)| Input::TooBig { number, size }),
        (number.clone(), 0u8..5).prop_map(|(number, relay)| Input::CannotRelay { number, relay }),
        (number, any::<bool>()).prop_map(|(number, root)| Input::Unconfirmed { number, root }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn random_inputs_yield_consistent_routes(
        script in prop::collection::vec(input(), 1..200),
        underlay_mtu in prop_oneof![Just(1500u16), any::<u16>()],
    ) {
        let mut now = Instant::now();
        let root: RootId = Root::new(&[1; 32], Role::Dialler, now).id();
        let mut table = PathTable::new(Config {
            own: node(0), underlay: "10.0.0.9".parse().unwrap(), underlay_mtu, sockets: 4, relay: true,
        });
        let mut peers = BTreeMap::new();
        let mut latest = BTreeMap::new();
        for event in script {
            match event {
                Input::Pass(ms) => now += Duration::from_millis(ms.into()),
                Input::Peers { number, queues, relay, busy } => {
                    let address = ([10, 0, 0, number], 6791).into();
                    let record = PeerRecord { address, public: [None; 2], queues, relay, busy };
                    if peers.insert(node(number), record).is_some_and(|before| before == record) {
                        peers.remove(&node(number));
                    }
                    table.set_peers(now, &peers);
                }
                Input::Seen { number, via } => table.heard(now, node(number), via),
                Input::Replied { number, id } => { table.replied(now, node(number), id); }
                Input::Latest { number } => if let Some(&id) = latest.get(&node(number)) {
                    table.replied(now, node(number), id);
                },
                Input::Unreachable { number, via } => table.unreachable(now, node(number), via),
                Input::TooBig { number, size } => table.too_big(now, node(number), size),
                Input::CannotRelay { number, relay } => table.cannot_relay(now, node(number), node(relay)),
                Input::Unconfirmed { number, root: some } => {
                    let roots = some.then_some(root).into_iter().collect();
                    table.unconfirmed(now, node(number), &roots);
                }
            }
            table.tick(now);
            prop_assert!(table.deadline().is_none_or(|deadline| deadline > now));
            for action in table.actions() {
                match action {
                    Action::Probe { peer, id, size, .. } => {
                        latest.insert(peer, id);
                        prop_assert!(size >= SMALL || underlay_mtu < 200);
                    }
                    Action::Route { peer, route: Some(route) } => {
                        prop_assert_ne!(peer, node(0));
                        prop_assert_eq!(route.paths.is_empty(), route.relay.is_some());
                        prop_assert_eq!(route.kind == Kind::Relay, route.relay.is_some());
                        prop_assert!(route.relay != Some(peer));
                    }
                    Action::Route { route: None, .. }
                    | Action::ProbeBatch { .. }
                    | Action::StopBatching { .. } => {}
                }
            }
            for number in 1..4 {
                let listed = peers.contains_key(&node(number));
                prop_assert!(listed || table.route(node(number)).is_none());
            }
        }
    }
}
