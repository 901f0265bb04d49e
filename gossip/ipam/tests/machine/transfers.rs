//! Tests for fixed addresses that move between nodes.

use std::{
    assert_matches,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use crate::{
    allocation::{ANY, ip, kept, until_served},
    cluster::{Cluster, TIMING, endpoint_id, network, node_id},
};
use weft_ipam::{Ask, Ipam, Refusal, View, refused};
use weft_model::{Family, Unit, WantRecord};

#[test]
fn fixed_address_transfers_from_peer_block() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 3);
    for _ in 0..3 {
        cluster.round();
    }
    let taken = cluster.allocate(1, ANY).unwrap();
    let layout_end = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => IpAddr::V4((u32::from(ip) | 7).into()),
        IpAddr::V6(ip) => IpAddr::V6(ip),
    };
    let wanted = layout_end(taken.ip);

    let refusal = cluster.allocate(2, Ask::Fixed(wanted)).unwrap_err();
    assert_eq!(refusal, kept(wanted, 1));
    let grant = until_served(&mut cluster, 2);
    assert_eq!((grant.ip, grant.unit), (wanted, Unit::Address(wanted)));
    cluster.round();
    assert!((0..3).all(|observer| cluster.is_accepted(observer, 2, &grant)));

    for _ in 0..6 {
        assert_ne!(cluster.allocate(1, ANY).unwrap().ip, wanted);
    }
    let refusal = cluster.allocate(1, Ask::Fixed(wanted)).unwrap_err();
    assert!(matches!(refusal, Refusal::InUse { node, .. } if node == node_id(2)), "{refusal}");
}

/// Covers the cases in which the block owner is the holder, the requester or a third node.
#[test]
fn used_address_transfers_after_release() {
    for (holder, asker) in [(0, 1), (1, 0), (1, 2)] {
        let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 3);
        for _ in 0..3 {
            cluster.round();
        }
        let used = cluster.allocate(holder, ANY).unwrap();
        // The address is leased but peers have not seen the endpoint, as with a reservation.
        let refusal = cluster.allocate(asker, Ask::Fixed(used.ip)).unwrap_err();
        assert_eq!((refusal.may_pass(), &refusal), (true, &kept(used.ip, holder)));
        let endpoint = *cluster.hosts[holder].running.keys().next().unwrap();
        cluster.send(asker, holder);
        for message in std::mem::take(&mut cluster.in_flight) {
            cluster.deliver(message);
        }
        cluster.step(holder, &BTreeSet::new());
        let holds = |cluster: &Cluster| cluster.hosts[holder].ipam.records().holds.held.clone();
        assert!(
            holds(&cluster).values().all(|hold| hold.transferred.is_empty()),
            "the address was transferred while in use"
        );

        cluster.release(holder, endpoint);
        assert_eq!(until_served(&mut cluster, asker).ip, used.ip);
        assert!(holds(&cluster)[&used.unit].transferred.contains(&used.ip));
        // Move the address back, although it is quarantined on the node that used it last.
        let endpoint = *cluster.hosts[asker].running.keys().next().unwrap();
        cluster.release(asker, endpoint);
        cluster.round();
        let again = cluster.allocate(holder, Ask::Fixed(used.ip));
        let again = again.unwrap_or_else(|_| until_served(&mut cluster, holder));
        assert_eq!((again.ip, again.unit), (used.ip, Unit::Address(used.ip)));
    }
}

/// After a restart, the owner may first receive a stale hold record that shows the address as
/// transferred under an earlier delegation of the block.
#[test]
fn stale_transfer_record_is_ignored() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 3);
    for _ in 0..3 {
        cluster.round();
    }
    let first = cluster.allocate(1, ANY).unwrap();
    let endpoint = *cluster.hosts[1].running.keys().next().unwrap();
    cluster.release(1, endpoint);
    cluster.allocate(2, Ask::Fixed(first.ip)).unwrap_err();
    until_served(&mut cluster, 2);
    cluster.send(1, 0);
    let old = std::mem::take(&mut cluster.in_flight);

    // All units return to the owner, which then delegates the block to the same node again.
    let endpoint = *cluster.hosts[2].running.keys().next().unwrap();
    cluster.release(2, endpoint);
    let more: Vec<IpAddr> =
        (0..10).filter_map(|_| cluster.allocate(1, ANY).ok()).map(|g| g.ip).collect();
    assert!(more.len() > 6, "{more:?}");
    for endpoint in cluster.hosts[1].running.keys().copied().collect::<Vec<_>>() {
        cluster.release(1, endpoint);
    }
    for pause in [TIMING.quarantine, TIMING.idle] {
        cluster.now += pause.as_secs();
        cluster.round();
        cluster.round();
    }
    let held = |cluster: &Cluster| cluster.hosts[1].ipam.records().holds.held.clone();
    assert!(!held(&cluster).contains_key(&first.unit), "{:?}", held(&cluster));
    for _ in 0..24 {
        cluster.round();
        if held(&cluster).contains_key(&first.unit) {
            break;
        }
        let _ = cluster.allocate(1, ANY);
    }
    let again = cluster.allocate(1, Ask::Fixed(first.ip)).unwrap();
    assert_eq!((again.unit, again.seq), (first.unit, 2));

    cluster.crash(0);
    for message in old {
        cluster.deliver(message);
    }
    let _ = cluster.allocate(2, Ask::Fixed(first.ip));
    cluster.send(2, 0);
    for message in std::mem::take(&mut cluster.in_flight) {
        cluster.deliver(message);
    }
    cluster.step(0, &BTreeSet::new());
    let loans = &cluster.hosts[0].ipam.records().loans.loans;
    assert_eq!(loans[&Unit::Address(first.ip)].seq, 1, "{loans:?}");
    assert_eq!(cluster.check(), Ok(()));
}

#[test]
fn fixed_address_error_names_unreachable_node() {
    let away = |gone: usize| {
        let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 3);
        for _ in 0..3 {
            cluster.round();
        }
        let used = cluster.allocate(1, ANY).unwrap();
        let endpoint = *cluster.hosts[1].running.keys().next().unwrap();
        cluster.release(1, endpoint);
        cluster.hosts[gone].stopped = true;
        let refusal = cluster.allocate(2, Ask::Fixed(used.ip)).unwrap_err();
        for _ in 0..3 {
            cluster.round();
        }
        let waiting = *cluster.hosts[2].waiting.keys().next().unwrap();
        assert_eq!(
            cluster.retry(2, waiting).unwrap_err(),
            refusal,
            "the request should keep failing while the node is unreachable"
        );
        cluster.hosts[gone].stopped = false;
        assert_eq!(until_served(&mut cluster, 2).ip, used.ip);
        refusal
    };
    let lender = away(0);
    assert_matches!(lender, Refusal::LenderUnreachable { node, .. } if node == node_id(0));
    let holder = away(1);
    assert_matches!(holder, Refusal::HolderUnreachable { node, .. } if node == node_id(1));
    for refusal in [lender, holder] {
        assert!(
            refusal.may_pass() && refusal.to_string().contains("choose another address"),
            "{refusal}"
        );
    }
}

#[test]
fn moved_address_invalidates_old_claim() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 3);
    for _ in 0..3 {
        cluster.round();
    }
    let old = cluster.allocate(1, ANY).unwrap();
    cluster.round();
    assert!(cluster.is_accepted(0, 1, &old));

    let first = *cluster.hosts[1].running.keys().next().unwrap();
    cluster.release(1, first);
    cluster.round();
    cluster.allocate(2, Ask::Fixed(old.ip)).ok();
    let new = until_served(&mut cluster, 2);
    cluster.round();
    assert!(cluster.is_accepted(0, 2, &new));
    assert!(
        !cluster.is_accepted(0, 1, &old),
        "a stale record of the old endpoint should be rejected"
    );
}

#[test]
fn fixed_address_outside_range_is_reusable() {
    let mut cluster = Cluster::new(network(&["fd00::/64"], 2), 3);
    let wanted = ip("fd00::beef:0:0:1");
    assert!(cluster.allocate(2, Ask::Fixed(wanted)).is_err());
    let grant = until_served(&mut cluster, 2);
    assert_eq!(grant.ip, wanted);

    let first = *cluster.hosts[2].running.keys().next().unwrap();
    cluster.release(2, first);
    cluster.now += TIMING.quarantine.as_secs();
    cluster.round();
    cluster.round();
    let again = cluster.allocate(0, Ask::Fixed(wanted));
    assert_eq!(again.unwrap_or_else(|_| until_served(&mut cluster, 0)).seq, 2);
}

#[test]
fn fixed_address_is_kept_until_its_owner_is_back() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 2);
    let fixed = ip("10.0.0.200");
    use_briefly(&mut cluster, 1, fixed);

    cluster.hosts[0].stopped = true;
    cluster.now += 10 * TIMING.idle.as_secs();
    cluster.round();
    cluster.allocate(1, Ask::Fixed(fixed)).unwrap();
    cluster.stop(1, fixed, "web");

    cluster.hosts[0].stopped = false;
    cluster.now += TIMING.quarantine.as_secs();
    cluster.round();
    assert!(!cluster.hosts[1].ipam.records().holds.held.contains_key(&Unit::Address(fixed)));
}

/// The node may hold 8 unused addresses of this subnet, and no quarantine ends during the test.
#[test]
fn released_fixed_addresses_do_not_delay_new_ones() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/26"], 1), 2);
    for last in 40..60 {
        use_briefly(&mut cluster, 1, IpAddr::from([10, 0, 0, last]));
    }

    let held = cluster.hosts[1].ipam.records().holds.held.keys();
    assert_eq!(held.filter(|unit| matches!(unit, Unit::Address(_))).count(), 8);
}

/// Starts a container with the address `fixed` on host `at`, and stops it again.
fn use_briefly(cluster: &mut Cluster, at: usize, fixed: IpAddr) {
    cluster.allocate(at, Ask::Fixed(fixed)).unwrap_err();
    assert_eq!(until_served(cluster, at).ip, fixed);
    cluster.stop(at, fixed, "web");
}

/// One member urgently requests every block and every address.
#[test]
fn greedy_member_cannot_exhaust_network() {
    let lender = node_id(0);
    let greedy = node_id(1);
    let mut ipam = Ipam::new(network(&["10.0.0.0/24"], 1), lender, TIMING);
    let wants = WantRecord {
        blocks: [((lender, Family::V4), u32::MAX)].into(),
        urgent: [Family::V4].into(),
        addresses: (2..=254).map(|last| IpAddr::from([10, 0, 0, last])).collect(),
    };
    let mut view =
        View { wants: [(greedy, &wants)].into(), live: [greedy].into(), ..View::default() };
    let lent = |ipam: &mut Ipam, view: &View<'_>| {
        let _ = ipam.step(view, 0);
        if let Some(unsaved) = ipam.unsaved() {
            ipam.saved(unsaved);
        }
        let loans = ipam.records().loans.loans.iter();
        let units: Vec<Unit> =
            loans.filter(|(_, loan)| loan.to == greedy).map(|(unit, _)| *unit).collect();
        units
    };

    assert_eq!(
        refused(ipam.network(), &view),
        BTreeMap::new(),
        "a node that holds nothing is within its allowance"
    );
    let units = lent(&mut ipam, &view);
    assert_eq!(units.len(), 8 + 32, "{units:?}");
    let published = View { loans: [(lender, ipam.records().loans)].into(), ..view.clone() };
    // The 62 assignable addresses in the 8 delegated blocks count as granted.
    let (blocks, addresses) = (u64::from(u32::MAX) - 8, 253 - 32 - 62);
    assert_eq!(refused(ipam.network(), &published), [(greedy, blocks + addresses)].into());

    // A request for a reserve is denied too, but is not reported.
    let reserve = WantRecord { blocks: wants.blocks.clone(), ..WantRecord::default() };
    let modest = View { wants: [(greedy, &reserve)].into(), ..published };
    assert_eq!(refused(ipam.network(), &modest), BTreeMap::new());

    // Using one address and its block raises each allowance by at most one.
    let address = units.iter().find_map(|unit| match unit {
        Unit::Address(ip) => Some(*ip),
        Unit::Block(..) => None,
    });
    view.endpoints.insert(address.unwrap(), (greedy, endpoint_id(1000)));
    let more = lent(&mut ipam, &view);
    assert!(more.len() > units.len() && more.len() <= units.len() + 2, "{more:?}");

    let left = (0..).take_while(|&n| ipam.allocate(endpoint_id(n), ANY, &view, 0).is_ok()).count();
    assert!(left > 140, "only {left} addresses are left for the owner's endpoints");
}
