//! Tests for remembered addresses, and for those that dynamic allocation avoids.

use std::{collections::BTreeSet, net::IpAddr};

use weft_ipam::Ask;
use weft_model::Family;

use crate::{
    allocation::{ANY, ip, until_served},
    cluster::{Cluster, network},
};

const DAY: u64 = 86_400;

#[test]
fn remembered_address_outlasts_idle_time_and_other_containers() {
    let mut cluster = settled("10.0.0.0/24", 3);
    let web = cluster.start(1, "web").unwrap().ip;
    cluster.stop(1, web, "web");
    for _ in 0..30 {
        pass(&mut cluster, DAY);
        assert_ne!(cluster.allocate(1, ANY).unwrap().ip, web);
    }
    for endpoint in cluster.hosts[1].running.keys().copied().collect::<Vec<_>>() {
        cluster.release(1, endpoint);
    }
    cluster.crash(1);
    (0..3).for_each(|_| pass(&mut cluster, DAY));
    assert_eq!(cluster.start(1, "web").unwrap().ip, web);
}

#[test]
fn remembered_addresses_never_exhaust_a_subnet() {
    for taker in [0, 1] {
        let mut cluster = Cluster::new(network(&["10.0.0.0/27"], 1), 2);
        let all: Vec<_> = (0..29).map(|_| cluster.allocate(0, ANY).unwrap().ip).collect();
        all.iter().for_each(|ip| cluster.stop(0, *ip, &format!("c-{ip}")));
        for _ in 0..29 {
            if cluster.allocate(taker, ANY).is_err() {
                until_served(&mut cluster, taker);
            }
        }
        assert!(!cluster.hosts[0].ipam.state().has_predecessors());
    }
}

#[test]
fn remembered_blocks_return_when_peers_run_short() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/24"], 1), 3);
    let all: Vec<_> = (0..253).map(|_| cluster.allocate(0, ANY).unwrap().ip).collect();
    all.iter().for_each(|ip| cluster.stop(0, *ip, &format!("c-{ip}")));
    (0..3).for_each(|_| pass(&mut cluster, DAY));
    let blocks = [0, 1, 2].map(|at| cluster.hosts[at].ipam.usage(Family::V4, cluster.now).blocks);
    assert!(blocks[0] >= 20 && blocks[1] > 0 && blocks[2] > 0, "{blocks:?}");
}

#[test]
fn jobs_with_unique_names_hold_a_bounded_share() {
    let mut cluster = settled("10.0.0.0/24", 2);
    for job in 0..300 {
        let name = format!("job-{job}");
        let ip = cluster.start(1, &name).unwrap().ip;
        assert!(!is_popular(ip), "{name} has {ip}");
        cluster.stop(1, ip, &name);
        pass(&mut cluster, 100);
    }
    let usage = cluster.hosts[1].ipam.usage(Family::V4, cluster.now);
    assert!(usage.blocks <= 6, "{usage:?}");
}

#[test]
fn fixed_address_is_allocated_last_and_never_reclaimed() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/28"], 1), 1);
    let first = cluster.start(0, "first").unwrap().ip;
    let fixed = ip("10.0.0.3");
    cluster.allocate(0, Ask::Fixed(fixed)).unwrap();
    cluster.stop(0, fixed, "web");
    cluster.stop(0, first, "first");
    pass(&mut cluster, 100);
    let all: Vec<_> = (0..13).map(|_| cluster.start(0, "web").unwrap().ip).collect();
    assert_eq!(all[10..], [ip("10.0.0.10"), first, fixed], "{all:?}");
}

#[test]
fn quarantine_of_a_fixed_address_ends_last() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/28"], 1), 1);
    let first = cluster.allocate(0, ANY).unwrap().ip;
    let fixed = cluster.allocate(0, Ask::Fixed(ip("10.0.0.3"))).unwrap().ip;
    for _ in 0..11 {
        cluster.allocate(0, ANY).unwrap();
    }
    cluster.stop(0, fixed, "db");
    cluster.now += 1;
    cluster.stop(0, first, "job");
    assert_eq!(cluster.allocate(0, ANY).unwrap().ip, first);
    assert_eq!(cluster.allocate(0, ANY).unwrap().ip, fixed);
}

#[test]
fn fixed_addresses_do_not_make_a_predecessor_surplus() {
    let mut cluster = Cluster::new(network(&["10.0.0.0/28"], 1), 1);
    let all: Vec<_> = (0..13).map(|_| cluster.allocate(0, ANY).unwrap().ip).collect();
    let (web, popular) = (all[0], ip("10.0.0.10"));
    for &fixed in all[1..].iter().filter(|it| **it != popular) {
        cluster.stop(0, fixed, "job");
        cluster.allocate(0, Ask::Fixed(fixed)).unwrap();
        cluster.stop(0, fixed, "job");
    }
    // The second stop replaces the address that is remembered for the name.
    cluster.stop(0, popular, "web");
    cluster.stop(0, web, "web");
    pass(&mut cluster, 100);
    assert_eq!(cluster.allocate(0, ANY).unwrap().ip, popular);
}

#[test]
fn popular_addresses_are_allocated_last() {
    let mut cluster = settled("10.0.0.0/24", 3);
    for turn in 0..150 {
        let ip = cluster.allocate(turn % 3, ANY).unwrap().ip;
        assert!(!is_popular(ip), "{ip}");
        (0..2).for_each(|_| cluster.round());
    }

    let mut cluster = Cluster::new(network(&["10.0.0.0/24", "fd00::/64"], 1), 1);
    let all: Vec<_> = (0..253).map(|_| cluster.allocate(0, ANY).unwrap().ip).collect();
    assert!(all.is_sorted_by_key(|ip| is_popular(*ip)), "{all:?}");
    let v6: BTreeSet<_> =
        (0..20).map(|_| cluster.allocate(0, Ask::Any(Family::V6)).unwrap().ip).collect();
    assert!(v6.first() == Some(&ip("fd00::11")) && !v6.contains(&ip("fd00::20")), "{v6:?}");
}

fn settled(subnet: &str, hosts: usize) -> Cluster {
    let mut cluster = Cluster::new(network(&[subnet], 2), hosts);
    pass(&mut cluster, 0);
    cluster
}

fn pass(cluster: &mut Cluster, seconds: u64) {
    cluster.now += seconds;
    (0..3).for_each(|_| cluster.round());
}

fn is_popular(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V4(ip) if ip.octets()[3] < 16 || ip.octets()[3] % 10 == 0)
}
