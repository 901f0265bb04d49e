//! Compares the manual's list of address ranges with the ranges that the agent uses.

use std::{iter, net::IpAddr};

use ipnet::{IpNet, Ipv4Net};
use weft_control::{
    addresses::plan::{AddressPlan, Carriers},
    fixture::{host_context, node_id},
    networks::definition::unique_local,
    projection::{HostContext, NatSettings},
};
use weft_desired::probe_address;
use weft_host::config::Config;
use weft_model::NetworkId;

const PAGE: &str = include_str!("../../../../docs/guides/networks.md");

#[test]
fn manual_lists_every_range_in_order() {
    let uplink_pool = Config::default().uplink_pool();
    let nat = NatSettings { range: nat_ranges().next(), ..NatSettings::default() };
    let uplinks = nat.pools(HostContext { uplink_pool, ..host_context() });
    let ipv6_nat = uplinks.nat_ranges.into_iter().filter(|range| range.addr().is_ipv6());

    let ipv6_subnet = unique_local(NetworkId::from([1; 16])).net();
    let used: [(&str, Vec<IpNet>); 7] = [
        ("Overlay networks", Carriers::All.pools().map(IpNet::from).into()),
        ("Bridge networks", Carriers::Only(node_id(1)).pools().map(IpNet::from).into()),
        ("IPv6 subnets", vec![prefix_of(ipv6_subnet.addr(), 8)]),
        ("NAT", nat_ranges().map(IpNet::from).chain(ipv6_nat).collect()),
        ("Links", uplinks.links),
        ("Probes", vec![prefix_of(probe_address(node_id(1)).into(), 64)]),
        ("DNS server", vec![prefix_of(weft_inspect::RESOLVER.into(), 32)]),
    ];

    let table = PAGE.lines().skip_while(|line| !line.starts_with("| Use | Ranges |")).skip(2);
    let rows: Vec<_> = table.take_while(|line| !line.is_empty()).collect();
    assert_eq!(rows.len(), used.len(), "{rows:#?}");
    for (row, (title, ranges)) in rows.into_iter().zip(used) {
        let listed: Vec<IpNet> = row.split('`').filter_map(|text| text.parse().ok()).collect();
        assert!(row.contains(title), "this row is not about {title}: {row}");
        assert_eq!(listed, ranges, "{title}");
    }
}

/// Returns the NAT ranges that the agent chooses, as the site takes one after the other.
fn nat_ranges() -> impl Iterator<Item = Ipv4Net> {
    let mut plan = AddressPlan::new(iter::empty(), iter::empty());
    iter::from_fn(move || {
        let range = plan.nat_range()?;
        plan.avoid(iter::once(range.into()));
        Some(range)
    })
}

fn prefix_of(address: IpAddr, length: u8) -> IpNet {
    IpNet::new(address, length).unwrap().trunc()
}
