//! Tests for address allocation and its errors.

use std::{assert_matches, collections::BTreeSet, net::IpAddr};

use crate::cluster::{Cluster, TIMING, network, node_id};
use weft_ipam::{Ask, Ipam, Refusal, RestoreError, View};
use weft_model::{AddressGrant, EndpointId, Family, HoldRecord, Unit, WantRecord};

pub(crate) const ANY: Ask = Ask::Any(Family::V4);

#[test]
fn owner_allocates_without_peers() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24", "fd00::/64"], 1), 1);
    let ips: BTreeSet<IpAddr> = (0..253).map(|_| cluster.allocate(0, ANY).unwrap().ip).collect();
    assert_eq!(ips.len(), 253);
    assert!(cluster.allocate(0, Ask::Any(Family::V6)).is_ok());
    assert_matches!(cluster.allocate(0, ANY), Err(Refusal::Exhausted(_)));
}

#[test]
fn repeated_request_returns_same_address() {
    let mut ipam = Ipam::new(network(&["10.0.0.0/24"], 1), node_id(0), TIMING);
    let view = View::default();
    let grant = ipam.allocate(endpoint(1), ANY, &view, 0).unwrap();
    assert_eq!(ipam.allocate(endpoint(1), ANY, &view, 5).unwrap(), grant);
    assert_eq!(ipam.allocate(endpoint(1), Ask::Fixed(grant.ip), &view, 5).unwrap(), grant);
    assert_ne!(ipam.allocate(endpoint(2), ANY, &view, 5).unwrap().ip, grant.ip);

    let other = Ask::Fixed(ip("10.0.0.99"));
    let refusal = ipam.allocate(endpoint(1), other, &view, 5).unwrap_err();
    assert!(matches!(refusal, Refusal::HasOther { ip, .. } if ip == grant.ip), "{refusal}");
}

#[test]
fn released_address_is_quarantined() {
    let mut ipam = Ipam::new(network(&["10.0.0.0/29"], 1), node_id(0), TIMING);
    let view = View::default();
    let all: Vec<IpAddr> =
        (1..=4).map(|n| ipam.allocate(endpoint(n), ANY, &view, 0).unwrap().ip).collect();
    assert_eq!(ipam.release(endpoint(2), 10), [all[1]]);
    assert_eq!(ipam.release(endpoint(1), 20), [all[0]]);
    assert_eq!(ipam.usage(Family::V4, 60).quarantined, 2);

    let fifth = ipam.allocate(endpoint(5), ANY, &view, 60).unwrap().ip;
    assert!(!all.contains(&fifth), "{fifth} should be an address that was never used");
    assert_eq!(ipam.allocate(endpoint(6), Ask::Fixed(all[0]), &view, 60).unwrap().ip, all[0]);
    ipam.release(endpoint(6), 61);
    assert_eq!(ipam.allocate(endpoint(7), ANY, &view, 130).unwrap().ip, all[1]);
    assert_eq!(ipam.allocate(endpoint(8), ANY, &view, 130).unwrap().ip, all[0]);
}

#[test]
fn single_node_reuses_oldest_address() {
    let mut ipam = Ipam::new(network(&["10.0.0.0/28"], 1), node_id(0), TIMING);
    let view = View::default();
    let mut used = Vec::new();
    for n in 0..100 {
        let grant = ipam.allocate(endpoint(n), ANY, &view, 1000 + n).unwrap();
        ipam.release(endpoint(n), 1000 + n);
        used.push(grant.ip);
    }
    for window in used.windows(13) {
        let different: BTreeSet<_> = window.iter().collect();
        assert_eq!(
            different.len(),
            13,
            "the least recently used address should be allocated next: {used:?}"
        );
    }
}

#[test]
fn exhausted_network_skips_quarantine() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/28"], 1), 2);
    for _ in 0..8 {
        for _ in 0..3 {
            cluster.round();
        }
        for at in [0, 1] {
            let _ = cluster.allocate(at, ANY);
        }
    }
    assert_eq!(cluster.hosts.iter().map(|host| host.running.len()).sum::<usize>(), 13);
    for at in [0, 1] {
        let endpoint = *cluster.hosts[at].running.keys().next().unwrap();
        let ip = cluster.hosts[at].running[&endpoint].ip;
        cluster.release(at, endpoint);
        assert_eq!(cluster.allocate(at, ANY).unwrap().ip, ip);
    }
}

/// All unused addresses are quarantined on another node.
#[test]
fn starved_node_gets_peers_quarantined_addresses() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/29"], 1), 2);
    for _ in 0..5 {
        cluster.allocate(0, ANY).unwrap();
    }
    for endpoint in cluster.hosts[0].running.keys().copied().skip(3).collect::<Vec<_>>() {
        cluster.release(0, endpoint);
    }
    let now = cluster.now;
    cluster.allocate(1, ANY).unwrap_err();
    until_served(&mut cluster, 1);
    assert_eq!(cluster.now, now, "the address should arrive before the quarantine ends");
}

/// The reserve fetches the next block before a quarantine has to be cut short.
#[test]
fn churn_respects_quarantine_while_blocks_remain() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 2);
    let mut used = BTreeSet::new();
    cluster.round();
    for _ in 0..60 {
        cluster.round();
        cluster.round();
        let grant = cluster.allocate(1, ANY).unwrap();
        let endpoint = *cluster.hosts[1].running.keys().next().unwrap();
        cluster.release(1, endpoint);
        assert!(used.insert(grant.ip), "{} was reused during its quarantine", grant.ip);
    }
}

#[test]
fn clock_rollback_does_not_extend_quarantine() {
    let mut ipam = Ipam::new(network(&["10.0.0.0/29"], 1), node_id(0), TIMING);
    let view = View::default();
    for n in 1..=5 {
        ipam.allocate(endpoint(n), ANY, &view, 1_000_000).unwrap();
    }
    ipam.release(endpoint(1), 1_000_000);
    let _ = ipam.step(&view, 500);
    assert_eq!(ipam.usage(Family::V4, 559).quarantined, 1);
    assert_eq!(ipam.usage(Family::V4, 560).free, 1);
}

#[test]
fn changes_during_write_reach_next_write() {
    let mut ipam = Ipam::new(network(&["10.0.0.0/24"], 1), node_id(0), TIMING);
    let view = View::default();
    let first = ipam.allocate(endpoint(1), ANY, &view, 0).unwrap();
    let writing = ipam.unsaved().unwrap();
    let second = ipam.allocate(endpoint(2), ANY, &view, 0).unwrap();
    ipam.release(endpoint(1), 0);
    assert_eq!(ipam.records().loans.loans.len(), 0, "unsaved records must not be published");

    ipam.saved(writing);
    assert!(ipam.records().holds.held.contains_key(&first.unit));
    let leased = |ipam: &Ipam| ipam.leases().map(|lease| lease.grant).collect::<Vec<_>>();
    assert_eq!(leased(&ipam), [second]);
    let writing = ipam.unsaved().unwrap();
    ipam.saved(writing);
    assert!(ipam.unsaved().is_none());
    let state = ipam.saved_state().clone();
    let restored = Ipam::restore(ipam.network().clone(), node_id(0), TIMING, state).unwrap();
    assert_eq!(leased(&restored), [second]);
}

#[test]
fn failed_write_reverts_changes() {
    let mut ipam = Ipam::new(network(&["10.0.0.0/24"], 1), node_id(0), TIMING);
    let view = View::default();
    let kept = ipam.allocate(endpoint(1), ANY, &view, 0).unwrap();
    let writing = ipam.unsaved().unwrap();
    ipam.saved(writing);
    let records = ipam.records().holds.clone();

    ipam.release(endpoint(1), 5);
    let void: Vec<_> =
        (2..20).map(|n| ipam.allocate(endpoint(n), ANY, &view, 5).unwrap().ip).collect();
    assert!(ipam.unsaved().is_some());
    ipam.revert();
    assert!(ipam.unsaved().is_none());
    assert_eq!(ipam.leases().map(|lease| lease.grant).collect::<Vec<_>>(), [kept]);
    assert_eq!(*ipam.records().holds, records);
    assert!(void.contains(&ipam.allocate(endpoint(30), ANY, &view, 5).unwrap().ip));
}

#[test]
fn nodes_prefetch_blocks_in_small_cluster() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24", "fd00::/64"], 2), 5);
    for _ in 0..3 {
        cluster.round();
    }
    for at in 0..5 {
        for family in [Family::V4, Family::V6] {
            let usage = cluster.hosts[at].ipam.usage(family, cluster.now);
            assert!(usage.free > 0, "host {at} has no free address: {usage:?}");
            assert!(cluster.allocate(at, Ask::Any(family)).is_ok());
        }
    }
}

#[test]
fn large_cluster_reserves_only_after_use() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 3);
    let rounds = |cluster: &mut Cluster| (0..3).for_each(|_| cluster.round());
    let free = |cluster: &Cluster| {
        [0, 1, 2].map(|at| cluster.hosts[at].ipam.usage(Family::V4, cluster.now).free > 0)
    };
    rounds(&mut cluster);
    assert_eq!(free(&cluster), [true; 3]);

    // Reserves from the time when the cluster was small are returned.
    cluster.others = 100;
    cluster.now += TIMING.idle.as_secs();
    rounds(&mut cluster);
    assert_eq!(free(&cluster), [false; 3]);

    assert!(cluster.allocate(1, ANY).unwrap_err().may_pass());
    let endpoint = *cluster.hosts[1].waiting.keys().next().unwrap();
    rounds(&mut cluster);
    cluster.retry(1, endpoint).unwrap();
    cluster.release(1, endpoint);
    cluster.now += TIMING.quarantine.as_secs() + 2 * TIMING.idle.as_secs();
    rounds(&mut cluster);
    assert_eq!(free(&cluster), [false, true, false]);
}

#[test]
fn next_block_arrives_before_exhaustion() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 2);
    for _ in 0..40 {
        for _ in 0..3 {
            cluster.round();
        }
        cluster.allocate(1, ANY).unwrap();
    }
}

#[test]
fn idle_blocks_beyond_reserve_are_returned() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 1);
    for _ in 0..100 {
        cluster.allocate(0, ANY).unwrap();
    }
    assert!(cluster.hosts[0].ipam.usage(Family::V4, cluster.now).blocks >= 13);
    for endpoint in cluster.hosts[0].running.keys().copied().collect::<Vec<_>>() {
        cluster.release(0, endpoint);
    }
    cluster.now += TIMING.quarantine.as_secs();
    cluster.round();
    assert!(cluster.hosts[0].ipam.usage(Family::V4, cluster.now).blocks >= 13);
    cluster.now += TIMING.idle.as_secs();
    // The reserve shrinks with the popular addresses in the returned blocks.
    (0..2).for_each(|_| cluster.round());
    assert_eq!(cluster.hosts[0].ipam.usage(Family::V4, cluster.now).blocks, 1);
}

#[test]
fn invalid_requests_fail_permanently() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 2);
    for (ask, text) in [
        (Ask::Any(Family::V6), "has no IPv6 subnet"),
        (Ask::Fixed(ip("10.1.0.5")), "is not in network app (10.0.0.0/24)"),
        (Ask::Fixed(ip("10.0.0.1")), "is the gateway"),
        (Ask::Fixed(ip("10.0.0.255")), "is not a host address"),
    ] {
        let refusal = cluster.allocate(0, ask).unwrap_err();
        assert!(!refusal.may_pass() && refusal.to_string().contains(text), "{refusal}");
    }
}

#[test]
fn exhaustion_error_lists_holders() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/29"], 1), 2);
    for _ in 0..5 {
        cluster.allocate(0, ANY).unwrap();
    }
    cluster.round();
    let refusal = cluster.allocate(1, ANY).unwrap_err();
    assert!(refusal.may_pass());
    assert_eq!(
        refusal.to_string(),
        "network app has no free address left for this node: 10.0.0.0/29 has 5 blocks of size 1, \
         0 on this node (0 of 0 addresses leased, 0 quarantined) and 5 on 1 other nodes \
         (010101010101 has 5); detach containers to release addresses, or create a network with \
         a larger subnet"
    );
}

#[test]
fn partition_error_lists_unreachable_owners() {
    let mut ipam = Ipam::new(network(&["10.0.0.0/24"], 2), node_id(4), TIMING);
    let refusal = ipam.allocate(endpoint(1), ANY, &View::default(), 0).unwrap_err();
    let text = refusal.to_string();
    assert!(text.contains("010101010101") && text.contains("020202020202"), "{text}");
}

#[test]
fn last_address_goes_to_starved_node() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/29"], 2), 5);
    for at in 0..4 {
        cluster.allocate(at, ANY).ok();
        cluster.round();
        cluster.round();
    }
    cluster.allocate(4, ANY).ok();
    for _ in 0..6 {
        cluster.round();
        for at in 0..5 {
            for endpoint in cluster.hosts[at].waiting.keys().copied().collect::<Vec<_>>() {
                cluster.retry(at, endpoint).ok();
            }
        }
    }
    assert!((0..5).all(|at| cluster.hosts[at].running.len() == 1));
}

#[test]
fn removed_live_node_loses_addresses() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/29"], 1), 3);
    cluster.allocate(1, ANY).ok();
    let old = until_served(&mut cluster, 1);
    cluster.round();
    assert!(cluster.is_accepted(2, 1, &old));

    // The block owner knows about the removal, but the removed node does not.
    cluster.removed.insert(1);
    cluster.hosts[0].revoked.insert(node_id(1));
    let mut others = (0..5).map_while(|_| cluster.allocate(0, ANY).ok());
    let new = others.find(|grant| grant.ip == old.ip).unwrap();
    assert_eq!(new.seq, old.seq + 1);
    for from in [0, 1] {
        cluster.send(from, 2);
    }
    for message in std::mem::take(&mut cluster.in_flight) {
        cluster.deliver(message);
    }
    assert!(cluster.is_accepted(2, 0, &new) && !cluster.is_accepted(2, 1, &old));

    cluster.send(0, 1);
    for message in std::mem::take(&mut cluster.in_flight) {
        cluster.deliver(message);
    }
    cluster.step(1, &BTreeSet::new());
    assert!(cluster.hosts[1].running.is_empty(), "the fenced endpoint should be detached");
}

#[test]
fn block_of_removed_node_is_delegated_last() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/20"], 1), 2);
    cluster.allocate(1, ANY).ok();
    let old = until_served(&mut cluster, 1);
    cluster.remove(1, 0);
    for _ in 0..100 {
        assert_ne!(cluster.allocate(0, ANY).unwrap().unit, old.unit);
    }
}

/// A cluster with five addresses, whose only block owner has been removed.
///
/// The owner and two holders had one address each. At the removal, the successor knew of the early
/// holder's allocation, but not of the late holder's.
struct Succession {
    cluster: Cluster,
    early_grant: AddressGrant,
    late_grant: AddressGrant,
}

impl Succession {
    const OWNER: usize = 0;
    const EARLY_HOLDER: usize = 1;
    const LATE_HOLDER: usize = 2;
    const SUCCESSOR: usize = 3;

    fn new() -> Self {
        let mut cluster = Cluster::new(network(&["10.0.0.0/29"], 1), 4);
        let early_grant = obtain(&mut cluster, Self::EARLY_HOLDER);
        obtain(&mut cluster, Self::OWNER);
        cluster.round();

        // The late holder uses an address that was delegated to it in advance. Only the owner hears
        // of that before its removal.
        let late_grant = cluster.allocate(Self::LATE_HOLDER, ANY).unwrap();
        tell(&mut cluster, Self::LATE_HOLDER, Self::OWNER);
        tell(&mut cluster, Self::OWNER, Self::LATE_HOLDER);
        tell(&mut cluster, Self::LATE_HOLDER, Self::OWNER);

        cluster.remove(Self::OWNER, Self::SUCCESSOR);
        cluster.round();
        Self { cluster, early_grant, late_grant }
    }

    /// Allocates the three addresses that are free, one of which was the removed owner's. Checks
    /// after each that no address is used twice.
    fn allocate_the_rest(&mut self) {
        for host in [Self::EARLY_HOLDER, Self::SUCCESSOR, Self::SUCCESSOR] {
            obtain(&mut self.cluster, host);
            self.cluster.round();
            self.cluster.check().unwrap();
        }
    }
}

#[test]
fn addresses_stay_accepted_after_their_block_owner_is_removed() {
    let Succession { cluster, early_grant, late_grant } = Succession::new();

    for observer in cluster.present() {
        assert!(
            cluster.is_accepted(observer, Succession::EARLY_HOLDER, &early_grant),
            "{observer}"
        );
        assert!(cluster.is_accepted(observer, Succession::LATE_HOLDER, &late_grant), "{observer}");
    }
}

#[test]
fn successor_delegates_exactly_the_free_addresses() {
    let mut succession = Succession::new();

    succession.allocate_the_rest();

    succession.cluster.allocate(Succession::SUCCESSOR, ANY).unwrap_err();
}

#[test]
fn addresses_of_a_removed_successor_become_free() {
    let mut succession = Succession::new();
    succession.allocate_the_rest();
    let mut cluster = succession.cluster;

    cluster.remove(Succession::SUCCESSOR, Succession::EARLY_HOLDER);

    obtain(&mut cluster, Succession::LATE_HOLDER);
    cluster.round();
    cluster.check().unwrap();
}

#[test]
fn delegation_that_the_successor_missed_attracts_no_further_blocks() {
    for successor in [1, 2] {
        let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 3);
        cluster.allocate(1, ANY).ok();
        until_served(&mut cluster, 1);
        (0..5).for_each(|_| cluster.round());
        let held =
            |cluster: &Cluster| [1, 2].map(|at| cluster.hosts[at].ipam.records().holds.held.len());
        let before = held(&cluster);
        cluster.hosts[successor].received.clear();
        cluster.remove(0, successor);
        (0..10).for_each(|_| cluster.round());
        assert_eq!(held(&cluster), before, "successor {successor}");
        cluster.check().unwrap();
    }
}

/// Without this rule, the owner would delegate the same block in an endless loop and hang its
/// agent.
#[test]
fn bogus_release_grants_block_once() {
    let mut ipam = Ipam::new(network(&["10.0.0.0/29"], 1), node_id(0), TIMING);
    let layout = weft_ipam::Layout::of(ipam.network()).blocks(Family::V4).unwrap().count();
    let blocks = (0..layout).map(|index| Unit::Block(Family::V4, index));
    let holds =
        HoldRecord { released: blocks.map(|b| (b, u64::MAX)).collect(), ..Default::default() };
    let blocks = [((node_id(0), Family::V4), 1)].into();
    let wants = WantRecord { blocks, urgent: [Family::V4].into(), ..Default::default() };
    let view = View {
        holds: [(node_id(1), &holds)].into(),
        wants: [(node_id(1), &wants)].into(),
        live: [node_id(1)].into(),
        ..View::default()
    };
    assert!(ipam.step(&view, 1000).changed);
    let unsaved = ipam.unsaved().unwrap();
    ipam.saved(unsaved);
    let lent = ipam.records().loans.loans.values();
    assert_eq!(lent.filter(|loan| loan.to == node_id(1)).map(|loan| loan.seq).sum::<u64>(), 1);
}

#[test]
fn records_are_published_only_after_save() {
    let mut ipam = Ipam::new(network(&["10.0.0.0/24"], 1), node_id(0), TIMING);
    let grant = ipam.allocate(endpoint(1), ANY, &View::default(), 0).unwrap();
    assert!(ipam.records().loans.loans.is_empty() && ipam.records().holds.held.is_empty());

    let unsaved = ipam.unsaved().unwrap();
    let file = serde_json::to_string(unsaved.state()).unwrap();
    ipam.saved(unsaved);
    assert!(ipam.unsaved().is_none());
    assert!(ipam.records().loans.loans.contains_key(&grant.unit));

    let state = serde_json::from_str(&file).unwrap();
    let back = Ipam::restore(ipam.network().clone(), node_id(0), TIMING, state).unwrap();
    assert_eq!(back.leases().map(|lease| lease.grant).collect::<Vec<_>>(), [grant]);
    let state = serde_json::from_str(&file).unwrap();
    let foreign = Ipam::restore(ipam.network().clone(), node_id(1), TIMING, state);
    assert_matches!(foreign, Err(RestoreError::Node { .. }));
}

#[test]
fn two_hundred_nodes_allocate_in_three_rounds() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/16"], 3), 200);
    for at in 0..200 {
        let _ = cluster.allocate(at, ANY);
    }
    for _ in 0..3 {
        cluster.round();
    }
    for at in 0..200 {
        if let Some(endpoint) = cluster.hosts[at].waiting.keys().next().copied() {
            cluster.retry(at, endpoint).unwrap();
        }
    }
}

/// Runs gossip rounds until the waiting endpoint on host `at` gets its address.
/// Allocates any address on host `at`, and runs the cluster if that needs a delegation.
fn obtain(cluster: &mut Cluster, at: usize) -> AddressGrant {
    cluster.allocate(at, ANY).unwrap_or_else(|_| until_served(cluster, at))
}

/// Delivers the records of host `from` to host `to` alone, which then acts on them.
fn tell(cluster: &mut Cluster, from: usize, to: usize) {
    cluster.send(from, to);
    for message in std::mem::take(&mut cluster.in_flight) {
        cluster.deliver(message);
    }
    cluster.step(to, &BTreeSet::new());
}

pub(crate) fn until_served(cluster: &mut Cluster, at: usize) -> AddressGrant {
    let endpoint = *cluster.hosts[at].waiting.keys().next().unwrap();
    for _ in 0..6 {
        cluster.round();
        if let Ok(grant) = cluster.retry(at, endpoint) {
            return grant;
        }
    }
    panic!("endpoint still has no address: {:?}", cluster.retry(at, endpoint));
}

pub(crate) fn kept(ip: IpAddr, holder: usize) -> Refusal {
    Refusal::Kept { network: "app".parse().unwrap(), ip, node: node_id(holder) }
}

pub(crate) fn endpoint(number: u64) -> EndpointId {
    crate::cluster::endpoint_id(number)
}

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}
