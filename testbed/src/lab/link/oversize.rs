//! Builds the frames that a router sends when a packet exceeds the MTU of its next hop.

use std::net::IpAddr;

use etherparse::{
    EtherType, Ethernet2Header, Icmpv4Type, Icmpv6Type, IpFragOffset, Ipv4Header, Ipv6Header,
    PacketBuilder, icmpv4::DestUnreachableHeader,
};

use super::ETHERNET_HEADER_BYTES;
use crate::Family;

/// Fragments an IPv4 packet, which may itself be a fragment. Returns `None` for DF and for IPv6.
pub(super) fn fragments(frame: &[u8], mtu_bytes: u16) -> Option<Vec<Vec<u8>>> {
    let (ethernet, packet) = frame.split_at(ETHERNET_HEADER_BYTES);
    let (original, payload) = Ipv4Header::from_slice(packet).ok()?;
    if original.dont_fragment {
        return None;
    }

    // Offsets count units of eight bytes.
    let step = (usize::from(mtu_bytes) - original.header_len()) / 8 * 8;
    let mut fragments = Vec::new();
    for (index, piece) in payload.chunks(step).enumerate() {
        let start = index * step;
        let offset = original.fragment_offset.value() + u16::try_from(start / 8).ok()?;

        let mut header = original.clone();
        header.fragment_offset = IpFragOffset::try_new(offset).ok()?;
        header.more_fragments |= start + piece.len() < payload.len();
        header.set_payload_len(piece.len()).ok()?;
        header.header_checksum = header.calc_header_checksum();
        fragments.push([ethernet, &header.to_bytes(), piece].concat());
    }
    Some(fragments)
}

/// Builds "fragmentation needed" or "packet too big", from the lab's router to the frame's sender.
pub(super) fn icmp_error(frame: &[u8], mtu_bytes: u16) -> Option<Vec<u8>> {
    let (ethernet, packet) = Ethernet2Header::from_slice(frame).ok()?;
    let family = if ethernet.ether_type == EtherType::IPV4 { Family::V4 } else { Family::V6 };
    let reply = PacketBuilder::ethernet2(ethernet.destination, ethernet.source);
    let quote = &packet[..packet.len().min(MAX_QUOTE_BYTES)];

    let mut error = Vec::new();
    match family.address(0) {
        IpAddr::V4(router) => {
            let (header, _) = Ipv4Header::from_slice(packet).ok()?;
            let reason = DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: mtu_bytes };
            let reply = reply.ipv4(router.octets(), header.source, HOP_LIMIT);
            reply
                .icmpv4(Icmpv4Type::DestinationUnreachable(reason))
                .write(&mut error, quote)
                .ok()?;
        }
        IpAddr::V6(router) => {
            let (header, _) = Ipv6Header::from_slice(packet).ok()?;
            let too_big = Icmpv6Type::PacketTooBig { mtu: mtu_bytes.into() };
            let reply = reply.ipv6(router.octets(), header.source, HOP_LIMIT);
            reply.icmpv6(too_big).write(&mut error, quote).ok()?;
        }
    }
    Some(error)
}

/// Keeps an IPv4 error within 576 bytes (RFC 1812 §4.3.2.3).
const MAX_QUOTE_BYTES: usize = 548;
const HOP_LIMIT: u8 = 64;
