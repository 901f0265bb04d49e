//! Looks up how the host routes a packet, and recognises policy routing (`ip rule`) that diverts
//! it, such as that of a VPN exit node.

use std::{collections::BTreeMap, net::IpAddr};

use netlink_packet_core::IpProtocol;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage};
use weft_desired::{Detour, HostRoute, Prefix};
use weft_model::NetworkId;

use super::nat_addresses::TO_NAT_ADDRESS;
use crate::{
    Namespace, NetlinkError,
    sys::{
        link::{Link, family},
        netlink::{InHost, Netlink},
        route::{Route, towards},
    },
    tables::uplink::{UPLINK_TABLE, host_name},
};

/// A packet whose route to look up. No packet is sent.
#[derive(Clone, Copy, Debug)]
pub enum RouteQuery {
    /// A UDP packet from one of the host's addresses.
    Udp { from: IpAddr, to: IpAddr, port: u16 },
    /// A packet that the host forwards from a network's uplink.
    FromNetwork { network: NetworkId, from: IpAddr, to: IpAddr },
    /// A packet for the network's end of an uplink.
    ToNetwork { to: IpAddr },
}

impl RouteQuery {
    /// Returns the route of each of `queries` in `host`.
    ///
    /// # Errors
    ///
    /// Fails if a netlink request fails.
    pub fn routes(host: &Namespace, queries: &[Self]) -> Result<Vec<HostRoute>, NetlinkError> {
        let mut netlink = Netlink::in_host(host)?;
        let links = netlink.links()?;
        let addresses = netlink.all_addresses()?;

        let mut detours = DetourFinder { links: &links, main_routes: None };
        let mut routes = Vec::new();
        for query in queries {
            let source_link = query.source_link(&addresses);
            // Report no route if the host does not have the source address.
            if matches!(query, Self::Udp { .. }) && source_link.is_none() {
                routes.push(HostRoute::default());
                continue;
            }

            let (mut request, to) = query.request();
            if let Self::FromNetwork { network, .. } = *query {
                let uplink = netlink.index(&host_name(network))?;
                request.attributes.push(RouteAttribute::Iif(uplink));
            }

            let route = netlink.look_up(request)?;
            let link = route.as_ref().and_then(|route| route.link);
            let table = route.map(|route| route.table);

            // Look for a detour only if a custom table routes the packet. Leaving through the
            // interface that has the source address is expected, whichever table selects it.
            let is_standard_table = table.is_some_and(|table| STANDARD_TABLES.contains(&table));
            let is_expected_link = link.is_some() && link == source_link;
            let detour = if is_standard_table || is_expected_link {
                None
            } else {
                detours.find(&mut netlink, to, table, link)?
            };

            let interface = link.and_then(|index| link_name(&links, index));
            routes.push(HostRoute { interface, detour });
        }
        Ok(routes)
    }

    /// Returns the index of the interface that has the source address of a UDP query.
    fn source_link(self, addresses: &[(u32, Prefix)]) -> Option<u32> {
        let Self::Udp { from, .. } = self else { return None };
        addresses.iter().find(|(_, prefix)| prefix.ip == from).map(|(index, _)| *index)
    }

    /// Builds the netlink request for the route lookup, and returns it with the packet's
    /// destination. The caller adds the input interface, if the packet has one.
    fn request(self) -> (RouteMessage, IpAddr) {
        let (from, to) = match self {
            Self::Udp { from, to, .. } | Self::FromNetwork { from, to, .. } => (Some(from), to),
            Self::ToNetwork { to } => (None, to),
        };

        let mut message = towards(RouteMessage::default(), to.into(), None);
        // Request the table that matched. Without this flag, IPv4 lookups always report the main
        // table.
        message.header.flags = RouteFlags::LookupTable;

        if let Some(from) = from {
            message.header.source_prefix_length = message.header.destination_prefix_length;
            message.attributes.push(RouteAttribute::Source(from.into()));
        }
        if let Self::Udp { port, .. } = self {
            let protocol = RouteAttribute::IpProtocol(IpProtocol::Udp);
            message.attributes.extend([protocol, RouteAttribute::Dport(port)]);
        } else if to.is_ipv4() {
            message.attributes.push(RouteAttribute::Mark(TO_NAT_ADDRESS));
        }
        (message, to)
    }
}

/// Compares the routes that custom tables select with those of the main table.
struct DetourFinder<'a> {
    links: &'a BTreeMap<String, Link>,
    /// The main table, which is read at most once for all queries.
    main_routes: Option<Vec<Route>>,
}

impl DetourFinder<'_> {
    /// Checks a packet for `to` that `table` sends through `link`. Returns a detour if another
    /// program has a rule before the main table, and the main table would select another interface.
    fn find(
        &mut self,
        netlink: &mut Netlink<InHost>,
        to: IpAddr,
        table: Option<u32>,
        link: Option<u32>,
    ) -> Result<Option<Detour>, NetlinkError> {
        let Some(priority) = first_rule(netlink, to)? else { return Ok(None) };
        if self.main_routes.is_none() {
            self.main_routes = Some(netlink.routes()?);
        }

        let usual_link = main_link(self.main_routes.as_deref().unwrap_or_default(), to);
        if usual_link == link {
            return Ok(None);
        }
        let usual = usual_link.and_then(|index| link_name(self.links, index));
        Ok(usual.map(|usual| Detour { table, usual, priority }))
    }
}

fn link_name(links: &BTreeMap<String, Link>, index: u32) -> Option<String> {
    links.values().find(|link| link.index == index).map(|link| link.name.clone())
}

/// Returns the interface through which the main table routes `to`.
fn main_link(routes: &[Route], to: IpAddr) -> Option<u32> {
    let covers = |route: &&Route| {
        route.is_main()
            && route.header.address_family == family(to)
            && route.destination.is_none_or(|net| net.contains(&to))
    };
    // Reverse the list, so that a tie goes to the lowest metric, which the kernel lists first.
    let routes = routes.iter().filter(covers).rev();
    routes.max_by_key(|route| route.header.destination_prefix_length)?.link
}

/// Returns the priority of the first routing rule that another program has placed before the main
/// table's rule, in the family of `ip`.
fn first_rule(netlink: &mut Netlink<InHost>, ip: IpAddr) -> Result<Option<u32>, NetlinkError> {
    let others = netlink.rules(family(ip))?.into_iter().filter(|rule| rule.table != UPLINK_TABLE);
    Ok(others
        .map(|rule| rule.priority)
        .filter(|priority| (1..MAIN_PRIORITY).contains(priority))
        .min())
}

/// The main table, the local table and weft's own.
const STANDARD_TABLES: [u32; 3] = [254, 255, UPLINK_TABLE];
/// The priority of the rule that selects the main table.
const MAIN_PRIORITY: u32 = 32766;

#[cfg(test)]
mod tests {
    use std::{process::Command, thread};

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    const NETWORK: NetworkId = NetworkId::new([7; 16]);

    /// Returns the table of each detour of VXLAN, egress and inbound packets on a host with
    /// `rules`. Table 52 routes everything through a VPN, and 0 stands for a rejected packet.
    fn detours(rules: &str) -> [Option<u32>; 3] {
        let uplink = host_name(NETWORK);
        let script = format!(
            "for link in eth0:192.0.2.1/24 vpn0:100.64.0.1/32 {uplink}:169.254.192.0/31; do
               ip link add ${{link%:*}} up type veth; ip address add ${{link#*:}} dev ${{link%:*}}
             done
             for peer in 0 1 2; do ip link set veth$peer up; done
             ip link set lo up
             for link in all {uplink}; do echo 0 >/proc/sys/net/ipv4/conf/$link/rp_filter; done
             echo 1 >/proc/sys/net/ipv4/ip_forward
             ip route add default via 192.0.2.254; ip route add default dev vpn0 table 52; {rules}"
        );
        let ip = |text: &str| text.parse().unwrap();
        let inside = ip("169.254.192.1");
        let queries = [
            RouteQuery::Udp { from: ip("192.0.2.1"), to: ip("192.0.2.2"), port: 4789 },
            RouteQuery::FromNetwork { network: NETWORK, from: inside, to: ip("203.0.113.1") },
            RouteQuery::ToNetwork { to: inside },
        ];
        let look_up = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            assert!(Command::new("sh").args(["-ec", &script]).status().unwrap().success());
            RouteQuery::routes(&Namespace::current().unwrap(), &queries).unwrap()
        };
        let routes = thread::scope(|scope| scope.spawn(look_up).join().unwrap());
        [0, 1, 2].map(|at| routes[at].detour.as_ref().map(|it| it.table.unwrap_or(0)))
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn only_diverted_packets_have_a_detour() {
        let vpn = Some(52);
        for (rules, expected) in [
            ("true", [None; 3]),
            ("ip rule add lookup 52", [vpn; 3]),
            (
                "ip rule add lookup 52; ip rule add lookup main suppress_prefixlength 0",
                [None, vpn, None],
            ),
            ("ip rule add ipproto udp dport 4789 lookup 52", [vpn, None, None]),
            ("ip rule add to 203.0.113.0/24 prohibit", [None, Some(0), None]),
            ("ip route add default dev eth0 table 9; ip rule add lookup 9", [None, None, Some(9)]),
        ] {
            assert_eq!(detours(rules), expected, "{rules}");
        }
    }
}
