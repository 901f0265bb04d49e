use weft_model::Family;

use super::*;
use crate::fixture::{Builder, network, node_id};

/// Builds two nodes. The second has `ranges`: main routes, or with the prefix `vpn ` or `engine `.
fn site(ranges: &[&str]) -> Builder {
    let mut routes = Routes::default();
    for text in ranges {
        match text.split_once(' ') {
            Some(("vpn", net)) => routes.policy.push(net.parse().unwrap()),
            Some((_, net)) => routes.engines.push(net.parse().unwrap()),
            None => routes.main.push(text.parse().unwrap()),
        }
    }
    Builder::default().node(1).node(2).change_node(2, |node| node.routes = routes)
}

fn with_subnet(n: u8, subnet: Subnet) -> Network {
    let mut network = network(n, &format!("n{n}"));
    (network.pools[0].subnet, network.pools[0].gateway) = (subnet, subnet.first_host());
    network
}

#[test]
fn choices_prefer_free_then_summarised_then_pooled_ranges() {
    let all = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"];
    for (ranges, expected) in [
        (&["0.0.0.0/1"][..], "10.32.0.0/20 10.48.0.0/24 10.119.0.0/16"),
        (&["10.119.7.0/24", "vpn 10.32.0.0/16"], "10.33.0.0/20 10.48.0.0/24 10.117.0.0/16"),
        (&["10.0.0.0/8"], "172.16.0.0/20 172.16.128.0/24 10.119.0.0/16"),
        (&["vpn 10.0.0.0/8", "172.16.0.0/16"], "10.32.0.0/20 10.48.0.0/24 10.119.0.0/16"),
        (&all, "10.32.0.0/20 10.48.0.0/24 10.119.0.0/16"),
        (&["engine 10.0.0.0/9"], "172.16.0.0/20 172.16.128.0/24 10.231.0.0/16"),
    ] {
        let cluster = site(ranges).build();
        let [all, own] = [Carriers::All, Carriers::Only(node_id(2))];
        let subnet = |of| AddressPlan::of(&cluster, of).subnet(of, 0).unwrap();
        let nat_range = AddressPlan::of(&cluster, own).nat_range().unwrap();
        assert_eq!(format!("{} {} {nat_range}", subnet(all), subnet(own)), expected, "{ranges:?}");
    }
}

#[test]
fn wide_lan_is_taken() {
    for (routes, is_lan) in [(&["10.0.0.0/8"][..], true), (&["10.0.0.0/8", "10.1.2.0/24"], false)] {
        let addresses = vec![[10, 1, 2, 3].into()];
        let cluster = site(routes).change_node(2, |node| node.addresses = addresses).build();
        let range = AddressPlan::of(&cluster, Carriers::Only(node_id(2))).nat_range().unwrap();
        assert_eq!(range.to_string(), if is_lan { "172.29.0.0/16" } else { "10.119.0.0/16" });
        let refusal = check_explicit("10.32.0.0/20".parse().unwrap(), Carriers::All, &cluster);
        assert_eq!(refusal.is_err(), is_lan);
    }
}

#[test]
fn nat_range_avoids_peers_behind_the_default_route() {
    let address = "10.119.0.5:6790".parse().unwrap();
    let cluster = site(&[]).change_node(2, |node| node.address = address).build();
    let range = AddressPlan::of(&cluster, Carriers::Only(node_id(1))).nat_range();
    assert_eq!(range, "10.117.0.0/16".parse().ok());
}

#[test]
fn subnet_follows_the_name_among_several_nodes() {
    let of = |cluster: &Cluster, name: &str| subnet_by_name(cluster, &name.parse().unwrap());
    let cluster = site(&[]).build();
    // Hosts that create one name at once must agree, so these are wire format.
    let subnets = ["front", "back"].map(|name| of(&cluster, name).unwrap().to_string());
    assert_eq!(subnets, ["10.36.160.0/20", "10.38.176.0/20"]);
    assert_eq!(of(&Builder::default().node(1).build(), "front"), None);
}

#[test]
fn search_finds_every_overlap_with_nested_and_adjacent_subnets() {
    let subnets = ["10.0.9.0/24", "10.0.0.0/22", "10.0.1.0/24", "10.0.8.0/24", "10.0.5.16/28"];
    let subnets = subnets.map(|text| text.parse::<Subnet>().unwrap());
    let plan = AddressPlan::of(&Cluster::default(), Carriers::All).besides(&subnets);

    for len in 19..=29 {
        for range in net_v4([10, 0, 0], 19).subnets(len).unwrap() {
            let expected = subnets.iter().any(|subnet| overlaps(range.into(), subnet.net()));
            assert_eq!(plan.has_network_in(range), expected, "{range}");
        }
    }
}

#[test]
fn hundred_networks_get_large_subnets() {
    for ranges in [&[][..], &["10.0.0.0/8"]] {
        let mut networks: Vec<Network> = Vec::new();
        for n in 1..=100 {
            let cluster = networks.iter().fold(site(ranges), |all, it| all.network(1, it)).build();
            let subnet = subnet_by_name(&cluster, &format!("n{n}").parse().unwrap()).unwrap();
            assert_eq!(subnet.prefix_len(), LARGE_PREFIX);
            assert!(networks.iter().all(|it| it.pool(Family::V4).unwrap().subnet != subnet));
            networks.push(with_subnet(n, subnet));
        }
    }
}

#[test]
fn only_known_addresses_conflict_with_a_subnet() {
    let subnet: Subnet = "10.32.0.0/20".parse().unwrap();
    for (ranges, is_refused, is_reported) in [
        (&["10.0.0.0/8"][..], false, false),
        (&["vpn 10.0.0.0/8"], false, false),
        (&["engine 10.32.0.0/16"], false, false),
        (&["vpn 10.32.0.0/16"], false, true),
        (&["10.32.3.0/24"], true, true),
        (&["10.32.0.0/20"], true, false),
        (&["10.32.3.0/24", "engine 10.32.3.0/24"], true, false),
    ] {
        let cluster = site(ranges).build();
        let conflict = subnet_conflict(&cluster, cluster.node(node_id(2)).unwrap(), subnet, &[]);
        let refusal = check_explicit(subnet, Carriers::All, &cluster);
        assert_eq!((refusal.is_err(), conflict.is_some()), (is_refused, is_reported), "{ranges:?}");
    }
    let lan =
        site(&["10.0.0.0/8"]).change_node(2, |node| node.addresses = vec![subnet.first_host()]);
    assert!(check_explicit(subnet, Carriers::All, &lan.build()).is_err());
}

#[test]
fn vpn_conflicts_only_with_unshared_nat_addresses() {
    let range = "10.119.0.0/16";
    for (other, expected) in [
        ("10.0.0.0/8", [false, false]),
        ("vpn 10.119.0.0/16", [true, false]),
        ("10.119.0.0/16", [true, true]),
    ] {
        let cluster = site(&[range, other]).build();
        let node = cluster.node(node_id(2)).unwrap();
        let conflict = |is_shared| nat_conflict(&cluster, node, range.parse().unwrap(), is_shared);
        assert_eq!([false, true].map(|it| conflict(it).is_some()), expected, "{other}");
    }
}

#[test]
fn only_concurrent_networks_are_twins() {
    let one = with_subnet(1, "10.32.0.0/20".parse().unwrap());
    for (creator, delay, expected) in [(2, 1, true), (2, 60, false), (1, 0, false)] {
        let (creator, created) = (node_id(creator), one.created + delay);
        let other = Network { creator, created, ..with_subnet(2, one.pools[0].subnet) };
        let cluster = site(&[]).network(1, &one).network(2, &other).build();
        assert_eq!(twin(&cluster, &one).is_some(), expected);
    }
}
