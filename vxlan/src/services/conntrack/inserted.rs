//! Creates conntrack entries for TCP connections whose handshake conntrack has not seen.

use std::net::SocketAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use nix::errno::Errno;

use super::{family_of, request, tuple};
use crate::sys::nft::{Netfilter, NetfilterError, Request, Writer, octets, uapi::*};

/// A TCP connection from `client` to `to`, which is translated to one from `via` to `from`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Translation {
    pub(crate) client: SocketAddr,
    pub(crate) to: SocketAddr,
    pub(crate) via: SocketAddr,
    pub(crate) from: SocketAddr,
    pub(crate) phase: Phase,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Phase {
    Unanswered,
    Established,
    /// Both ends have sent a FIN.
    Closing,
}

/// Creates an entry for each connection, in place of those of closed connections with the same ports.
///
/// An unanswered connection also counts as established, as one does that conntrack picks up by
/// itself. Conntrack then lets the rest of its handshake pass.
pub(crate) fn insert(netfilter: &mut Netfilter, all: &[Translation]) -> Result<(), NetfilterError> {
    remove(netfilter, all)?;
    let create = |&Translation { client, to, via, from, .. }: &Translation| {
        let mut request = of_tuple(IPCTNL_MSG_CT_NEW, client, to);
        request.flags = NLM_F_CREATE | NLM_F_EXCL;
        let body = &mut request.body;
        body.nest(CTA_TUPLE_REPLY, |reply| tuple(reply, TCP, to, client));
        body.number(CTA_TIMEOUT, SHORT_SECONDS);
        tcp_state(body, TCP_CONNTRACK_ESTABLISHED);
        for (kind, before, after) in [(CTA_NAT_DST, to, from), (CTA_NAT_SRC, client, via)] {
            if before != after {
                body.nest(kind, |nat| range(nat, after));
            }
        }
        request
    };
    // A packet that has just taken the slow path may have created the entry.
    netfilter.each(&all.iter().map(create).collect::<Vec<_>>(), Errno::EEXIST)?;
    update(netfilter, all)
}

/// Updates the entries of the connections that have been answered. Kernels differ in the status that
/// they accept for a new entry, so this is a separate request.
pub(crate) fn update(netfilter: &mut Netfilter, all: &[Translation]) -> Result<(), NetfilterError> {
    let update = |connection: &Translation| {
        let mut request = of_tuple(IPCTNL_MSG_CT_NEW, connection.client, connection.to);
        request.body.number(CTA_STATUS, IPS_SEEN_REPLY | IPS_ASSURED | IPS_CONFIRMED);
        let is_closing = connection.phase == Phase::Closing;
        request
            .body
            .number(CTA_TIMEOUT, if is_closing { SHORT_SECONDS } else { ESTABLISHED_SECONDS });
        if is_closing {
            tcp_state(&mut request.body, TCP_CONNTRACK_LAST_ACK);
        }
        request
    };
    let requests: Vec<_> =
        all.iter().filter(|it| it.phase != Phase::Unanswered).map(update).collect();
    netfilter.each(&requests, Errno::ENOENT).map(drop)
}

/// Deletes the entries that match the requests or the replies of the connections.
pub(crate) fn remove(netfilter: &mut Netfilter, all: &[Translation]) -> Result<(), NetfilterError> {
    let tuples = all.iter().flat_map(|it| [(it.client, it.to), (it.from, it.via)]);
    let requests: Vec<_> =
        tuples.map(|(from, to)| of_tuple(IPCTNL_MSG_CT_DELETE, from, to)).collect();
    netfilter.each(&requests, Errno::ENOENT).map(drop)
}

/// Builds a request about the entry that matches packets with these ends.
fn of_tuple(kind: u16, source: SocketAddr, destination: SocketAddr) -> Request {
    let mut body = Writer::default();
    body.nest(CTA_TUPLE_ORIG, |original| tuple(original, TCP, source, destination));
    request(kind, family_of(source.ip()), body)
}

fn tcp_state(body: &mut Writer, state: u8) {
    body.nest(CTA_PROTOINFO, |info| {
        info.nest(CTA_PROTOINFO_TCP, |tcp| tcp.bytes(CTA_PROTOINFO_TCP_STATE, &[state]));
    });
}

/// Encodes a NAT range with one address and port. The kernel defaults each maximum to the minimum.
fn range(nat: &mut Writer, only: SocketAddr) {
    nat.bytes(if only.is_ipv6() { CTA_NAT_V6_MINIP } else { CTA_NAT_V4_MINIP }, &octets(only.ip()));
    nat.nest(CTA_NAT_PROTO, |ports| ports.bytes(CTA_PROTONAT_PORT_MIN, &only.port().to_be_bytes()));
}

const TCP: u8 = libc::IPPROTO_TCP as u8;

/// Conntrack's default timeouts.
const SHORT_SECONDS: u32 = 120;
const ESTABLISHED_SECONDS: u32 = 432_000;

const CTA_NAT_SRC: u16 = 6;
const CTA_TIMEOUT: u16 = 7;
const CTA_NAT_DST: u16 = 13;
const CTA_NAT_V4_MINIP: u16 = 1;
const CTA_NAT_PROTO: u16 = 3;
const CTA_NAT_V6_MINIP: u16 = 4;
const CTA_PROTONAT_PORT_MIN: u16 = 1;
const TCP_CONNTRACK_LAST_ACK: u8 = 6;
const IPS_ASSURED: u32 = 4;
const IPS_CONFIRMED: u32 = 8;
