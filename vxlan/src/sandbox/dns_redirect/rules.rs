//! The nftables rules that redirect and hold a sandbox's DNS queries.
//!
//! Every chain on an IP hook costs all of the container's traffic 1 to 2%. The stateless rules
//! therefore sit on the loopback interface wherever they can.

use std::net::Ipv4Addr;

use weft_model::{Family, Protocol};

use crate::sys::nft::{self, Expressions, Register, Request, Table, protocol_number, uapi::*};

/// The table that redirects queries.
pub(super) const QUERIES: Table = Table::ip("weft_dns");
/// The table that restores the source port of replies, without NAT.
pub(super) const REPLIES: Table = Table::netdev("weft_dns");
/// The tables that drop queries while no redirect is active. A sandbox has one of them.
pub(crate) const HELD: Table = Table::ip("weft_dns_pause");
pub(super) const HELD_ON_LOOPBACK: Table = Table::netdev(HELD.name);
pub(super) const DNS_PORT: u16 = 53;

/// The address of a sandbox's DNS server, and the ports on which the agent listens there.
#[derive(Clone, Copy)]
pub(super) struct Target {
    pub(super) resolver: Ipv4Addr,
    pub(super) udp: u16,
    pub(super) tcp: u16,
}

impl Target {
    /// Builds the contents of [`QUERIES`] that use DNAT.
    ///
    /// The first chain on a hook that translates a connection wins, so this one precedes Docker's.
    pub(super) fn nat(self) -> Vec<Request> {
        let rule = |(protocol, port): (Protocol, u16)| {
            let mut rule = query(QUERIES, self.resolver, protocol);
            rule.value(Register::ONE, &self.resolver.octets());
            rule.value(Register::TWO, &port.to_be_bytes());
            rule.destination(Family::V4, Register::ONE, Some(Register::TWO));
            nft::new_rule(QUERIES, "output", &rule.0)
        };
        let chain = nft::new_base_chain(QUERIES, "output", "nat", NF_INET_LOCAL_OUT, BEFORE_DOCKER);
        [chain].into_iter().chain(self.ports().map(rule)).collect()
    }

    /// Builds the contents of [`QUERIES`] and [`REPLIES`] that rewrite ports statelessly.
    ///
    /// A query is rewritten before conntrack sees it, and a reply after. A stateful firewall in the
    /// container therefore recognises replies, and its filter chains see the same ports as with NAT.
    pub(super) fn rewrite(self) -> Vec<Request> {
        let mut rules = vec![
            nft::new_base_chain(QUERIES, "output", "filter", NF_INET_LOCAL_OUT, BEFORE_CONNTRACK),
            nft::new_ingress_chain(REPLIES, "input", LOOPBACK),
        ];
        for (protocol, port) in self.ports() {
            let mut query = query(QUERIES, self.resolver, protocol);
            query.set_port(protocol, DPORT_OFFSET, port);
            rules.push(nft::new_rule(QUERIES, "output", &query.0));
            let mut reply = packet(REPLIES, SADDR_OFFSET, self.resolver, protocol_number(protocol));
            reply.field(NFT_PAYLOAD_TRANSPORT_HEADER, SPORT_OFFSET, &port.to_be_bytes());
            reply.set_port(protocol, SPORT_OFFSET, DNS_PORT);
            rules.push(nft::new_rule(REPLIES, "input", &reply.0));
        }
        rules
    }

    fn ports(self) -> [(Protocol, u16); 2] {
        [(Protocol::Udp, self.udp), (Protocol::Tcp, self.tcp)]
    }
}

/// Builds `table` with rules that drop DNS queries and the ICMP errors that they would cause.
pub(super) fn hold(table: Table, resolver: Ipv4Addr) -> Vec<Request> {
    let chain = match table.family {
        nft::Family::Netdev => nft::new_ingress_chain(table, "input", LOOPBACK),
        _ => nft::new_base_chain(table, "input", "filter", NF_INET_LOCAL_IN, 0),
    };
    let mut unreachable = packet(table, SADDR_OFFSET, resolver, libc::IPPROTO_ICMP as u8);
    unreachable.field(NFT_PAYLOAD_TRANSPORT_HEADER, ICMP_TYPE_OFFSET, &[ICMP_DEST_UNREACH]);
    let [udp, tcp] =
        [Protocol::Udp, Protocol::Tcp].map(|protocol| query(table, resolver, protocol));
    let rules = [udp, tcp, unreachable]
        .map(|mut rule| nft::new_rule(table, "input", &rule.drop_packet().0));
    [nft::new_table(table, 0), chain].into_iter().chain(rules).collect()
}

/// Matches `ip daddr RESOLVER PROTOCOL dport 53` in `table`.
fn query(table: Table, resolver: Ipv4Addr, protocol: Protocol) -> Expressions {
    let mut rule = packet(table, DADDR_OFFSET, resolver, protocol_number(protocol));
    rule.field(NFT_PAYLOAD_TRANSPORT_HEADER, DPORT_OFFSET, &DNS_PORT.to_be_bytes());
    rule
}

/// Matches IPv4 packets of `protocol` that have `address` at `offset` in their header.
fn packet(table: Table, offset: u32, address: Ipv4Addr, protocol: u8) -> Expressions {
    let mut rule = Expressions::default();
    if table.family == nft::Family::Netdev {
        rule.ethertype(libc::ETH_P_IP as u16);
    }
    rule.field(NFT_PAYLOAD_NETWORK_HEADER, offset, &address.octets()).l4proto(protocol);
    rule
}

const LOOPBACK: &str = "lo";
/// Chain priorities. Docker's DNAT chain uses -100 with every firewall backend, and conntrack -200.
const BEFORE_DOCKER: i32 = -110;
const BEFORE_CONNTRACK: i32 = -210;
const SADDR_OFFSET: u32 = 12;
const DADDR_OFFSET: u32 = 16;
const SPORT_OFFSET: u32 = 0;
const DPORT_OFFSET: u32 = 2;
const ICMP_TYPE_OFFSET: u32 = 0;
const ICMP_DEST_UNREACH: u8 = 3;
