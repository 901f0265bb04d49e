//! Deletes the conntrack entries of local endpoints, whatever their protocol.

use std::net::IpAddr;

use nix::errno::Errno;

use super::{DESTINATION, SOURCE, address, dump, end, family_of, identity, request, tuple};
use crate::{
    sys::{
        namespace::Namespace,
        nft::{self, Netfilter, NetfilterError, Request, Writer, attribute, nested, uapi::*},
    },
    tables::ingress::ROUTER_BIT,
};

/// Deletes the entries of the addresses that `has_left` selects from a network's namespace. For
/// egress connections, also deletes the entries that continue them in the namespace `host`.
///
/// The entries of service connections whose backend has left are kept, so that those connections
/// can later be [reset](super::reset).
pub(crate) fn delete_departed(
    network: &mut Netfilter,
    host: &Namespace,
    has_left: impl Fn(IpAddr) -> bool,
) -> Result<(), NetfilterError> {
    let found = dump(network, |body| deletions(body, &has_left))?;
    let (inside, outside): (Vec<_>, Vec<_>) = found.into_iter().unzip();
    let outside: Vec<_> = outside.into_iter().flatten().collect();
    // Delete the host's entries first. If that fails, a retry needs the network's entries to find
    // them again.
    if !outside.is_empty() {
        Netfilter::open(host)?.each(&outside, Errno::ENOENT)?;
    }
    network.each(&inside, Errno::ENOENT).map(drop)
}

/// Returns the requests that delete the entry in `body` and its continuation on the host, if the
/// entry's endpoint has left.
fn deletions(body: &[u8], has_left: impl Fn(IpAddr) -> bool) -> Option<(Request, Option<Request>)> {
    let original = attribute(body, CTA_TUPLE_ORIG)?;
    let reply = attribute(body, CTA_TUPLE_REPLY)?;
    let client = address(original, SOURCE)?;
    let server = address(original, DESTINATION)?;
    let mark = attribute(body, CTA_MARK).and_then(nft::number).unwrap_or_default();
    // An ingress connection comes from an external client, through another host.
    let is_ingress = mark & ROUTER_BIT != 0;
    // An entry is masqueraded if only its source was translated.
    let is_masqueraded =
        !is_ingress && address(reply, SOURCE)? == server && address(reply, DESTINATION)? != client;

    // The local endpoint is the server of an ingress connection, and the client of most others. It
    // is also the server when the host connects to it directly. Such an entry looks masqueraded,
    // because its source is translated to the gateway, so check both ends of those entries.
    let endpoint = if is_ingress { server } else { client };
    let is_departed = has_left(endpoint) || (is_masqueraded && has_left(server));
    if !is_departed {
        return None;
    }

    let delete = |identity| request(IPCTNL_MSG_CT_DELETE, family_of(client), identity);
    // The host tracks egress as it left the network, after SNAT. That is the reply tuple, reversed.
    let outside = if is_masqueraded { inverse(reply) } else { None };
    Some((delete(identity(body, original)), outside.map(delete)))
}

/// Encodes the original tuple of the packets that `reply` answers. Returns `None` for a protocol
/// without ports, whose entries expire within minutes.
fn inverse(reply: &[u8]) -> Option<Writer> {
    let from = end(reply, DESTINATION, CTA_PROTO_DST_PORT)?;
    let to = end(reply, SOURCE, CTA_PROTO_SRC_PORT)?;
    let protocol = *nested(reply, &[CTA_TUPLE_PROTO, CTA_PROTO_NUM])?.first()?;
    let mut identity = Writer::default();
    identity.nest(CTA_TUPLE_ORIG, |original| tuple(original, protocol, from, to));
    Some(identity)
}
