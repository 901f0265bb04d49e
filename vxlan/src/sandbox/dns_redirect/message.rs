//! Encodes the nftables netlink messages for the DNS redirect, as shown by `nft --debug=netlink`.

use std::net::Ipv4Addr;

use nix::errno::Errno;

use crate::sys::netlink::NetlinkError;

/// A netfilter hook (`enum nf_inet_hooks`).
#[derive(Clone, Copy, Debug)]
pub(super) enum Hook {
    Input = 1,
    Output = 3,
}

/// Creates a table. The kernel returns `EEXIST` if the table exists.
pub(super) fn add_table(table: &str) -> Vec<u8> {
    message(NEW_TABLE, NLM_F_CREATE | NLM_F_EXCL, &[text(1, table)])
}

/// Creates a table that the kernel deletes when the sending socket closes.
pub(super) fn add_owned_table(table: &str) -> Vec<u8> {
    message(NEW_TABLE, NLM_F_CREATE | NLM_F_EXCL, &[text(1, table), number(2, NFT_TABLE_F_OWNER)])
}

pub(super) fn delete_table(table: &str) -> Vec<u8> {
    message(DELETE_TABLE, 0, &[text(1, table)])
}

pub(super) fn add_chain(table: &str, chain: &str, kind: &str, hook: Hook, order: i32) -> Vec<u8> {
    let hook = nest(4, &[number(1, hook as u32), number(2, order.cast_unsigned())]);
    message(NEW_CHAIN, NLM_F_CREATE, &[text(1, table), text(3, chain), hook, text(7, kind)])
}

/// Appends a rule to a chain.
pub(super) fn add_rule(table: &str, chain: &str, expressions: &[Vec<u8>]) -> Vec<u8> {
    let rule = [text(1, table), text(2, chain), nest(4, expressions)];
    message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND, &rule)
}

/// Matches `ip saddr IP`.
pub(super) fn source(ip: Ipv4Addr) -> Vec<u8> {
    header(NETWORK_HEADER, 12, &ip.octets())
}

/// Matches `ip daddr IP`.
pub(super) fn destination(ip: Ipv4Addr) -> Vec<u8> {
    header(NETWORK_HEADER, 16, &ip.octets())
}

/// Matches `meta l4proto PROTOCOL`.
pub(super) fn of_protocol(protocol: u8) -> Vec<u8> {
    let load = expression("meta", &[number(2, NFT_META_L4PROTO), number(1, REGISTER)]);
    [load, equals(&[protocol])].concat()
}

/// Matches `value` at byte `offset` of the transport header.
pub(super) fn transport(offset: u32, value: &[u8]) -> Vec<u8> {
    header(TRANSPORT_HEADER, offset, value)
}

/// Encodes `dnat to IP:PORT`.
pub(super) fn translate(ip: Ipv4Addr, port: u16) -> Vec<u8> {
    let set = |register, value: &[u8]| {
        let value = nest(2, &[attribute(1, value)]);
        expression("immediate", &[number(1, register), value])
    };
    let translate = [
        number(1, NFT_NAT_DNAT),
        number(2, NFPROTO_IPV4.into()),
        number(3, REGISTER),
        number(5, NEXT_REGISTER),
    ];
    let ip = set(REGISTER, &ip.octets());
    [ip, set(NEXT_REGISTER, &port.to_be_bytes()), expression("nat", &translate)].concat()
}

/// Encodes the `drop` verdict.
pub(super) fn drop_packet() -> Vec<u8> {
    let verdict = nest(2, &[nest(2, &[number(1, NF_DROP)])]);
    expression("immediate", &[number(1, NFT_REG_VERDICT), verdict])
}

fn header(base: u32, offset: u32, value: &[u8]) -> Vec<u8> {
    let length = u32::try_from(value.len()).expect("matched values are no longer than an address");
    let parts = [number(1, REGISTER), number(2, base), number(3, offset), number(4, length)];
    [expression("payload", &parts), equals(value)].concat()
}

fn equals(value: &[u8]) -> Vec<u8> {
    let value = nest(3, &[attribute(1, value)]);
    expression("cmp", &[number(1, REGISTER), number(2, NFT_CMP_EQ), value])
}

fn expression(name: &str, parts: &[Vec<u8>]) -> Vec<u8> {
    nest(1, &[text(1, name), nest(2, parts)])
}

/// Wraps `changes` in one nftables transaction.
pub(super) fn batch(changes: &[Vec<u8>]) -> Vec<u8> {
    let edge = |kind| framed(kind, 0, 0, NFNL_SUBSYS_NFTABLES, &[]);
    [edge(BATCH_BEGIN), changes.concat(), edge(BATCH_END)].concat()
}

/// Sets `NLM_F_ACK` on `message`.
pub(super) fn acknowledged(mut message: Vec<u8>) -> Vec<u8> {
    let flags = u16::from_ne_bytes([message[6], message[7]]) | NLM_F_ACK;
    message[6..8].copy_from_slice(&flags.to_ne_bytes());
    message
}

fn message(kind: u16, flags: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let kind = NFNL_SUBSYS_NFTABLES << 8 | kind;
    framed(kind, flags, NFPROTO_IPV4, 0, attributes)
}

/// Encodes a netlink header, an `nfgenmsg` and `attributes`.
fn framed(kind: u16, flags: u16, family: u8, resource: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    let attributes = attributes.concat();
    let length = u32::try_from(HEADER + FAMILY_HEADER + attributes.len())
        .expect("redirect messages fit a netlink length field");
    let mut bytes = Vec::from(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend((NLM_F_REQUEST | flags).to_ne_bytes());
    // The sequence number and port id stay zero, because only one response is expected.
    bytes.extend([0; 8]);
    bytes.extend([family, 0]);
    bytes.extend(resource.to_be_bytes());
    bytes.extend(attributes);
    bytes
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length =
        u16::try_from(4 + value.len()).expect("redirect attributes fit a netlink length field");
    let mut bytes = Vec::from(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn nest(kind: u16, parts: &[Vec<u8>]) -> Vec<u8> {
    attribute(NLA_F_NESTED | kind, &parts.concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, &[value.as_bytes(), &[0]].concat())
}

/// Parses the kernel's first response, which is an error if any message in the batch failed.
pub(super) fn accepted(response: &[u8]) -> Result<(), NetlinkError> {
    let kind = response.get(4..).and_then(|rest| rest.first_chunk());
    let code = response.get(HEADER..).and_then(|rest| rest.first_chunk());
    match (kind.map(|kind| u16::from_ne_bytes(*kind)), code.map(|code| i32::from_ne_bytes(*code))) {
        (Some(NLMSG_ERROR), Some(0)) => Ok(()),
        (Some(NLMSG_ERROR), Some(code)) => {
            Err(NetlinkError::Refused { errno: Errno::from_raw(code.saturating_abs()), text: None })
        }
        _ => Err(NetlinkError::Unanswered),
    }
}

const HEADER: usize = 16;
const FAMILY_HEADER: usize = 4;
/// From `include/uapi/linux/netlink.h`.
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_EXCL: u16 = 0x200;
const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;
const NLMSG_ERROR: u16 = 2;
const NLA_F_NESTED: u16 = 0x8000;
/// From `include/uapi/linux/netfilter.h` and `netfilter/nfnetlink.h`.
const NFPROTO_IPV4: u8 = 2;
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
/// From `include/uapi/linux/netfilter/nf_tables.h`.
const NEW_TABLE: u16 = 0;
const DELETE_TABLE: u16 = 2;
const NEW_CHAIN: u16 = 3;
const NEW_RULE: u16 = 6;
const NFT_TABLE_F_OWNER: u32 = 2;
const REGISTER: u32 = 1;
const NEXT_REGISTER: u32 = 2;
const NETWORK_HEADER: u32 = 1;
const TRANSPORT_HEADER: u32 = 2;
const NFT_CMP_EQ: u32 = 0;
const NFT_META_L4PROTO: u32 = 16;
const NFT_NAT_DNAT: u32 = 1;
const NFT_REG_VERDICT: u32 = 0;
/// From `include/uapi/linux/netfilter.h`.
const NF_DROP: u32 = 0;
