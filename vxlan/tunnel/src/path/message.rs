use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use weft_model::NodeId;

use crate::key::{Content, HEADER, META, Meta, OVERHEAD, QUEUES, TAG};

/// The size in bytes of the smallest sealed probe. It equals the size of a reply, which prevents
/// traffic amplification.
pub const SMALL: u16 = (OVERHEAD + REPLY) as u16;

/// Returns the number of bytes that relaying adds to a sealed packet.
pub const fn relay_overhead() -> u16 {
    RELAY_OVERHEAD
}

pub(super) const RELAY_OVERHEAD: u16 = (OVERHEAD + NODE) as u16;

/// A path probe, which the peer answers with a [`Reply`].
///
/// | bytes | 0-3 | 4-5 | 6 | 7 | 8 and on | rest |
/// |---|---|---|---|---|---|---|
/// | | id, LE | size, LE | queues | 0 | epoch of each queue, LE | 0 |
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Probe {
    /// The identifier that matches a reply to its probe.
    pub id: u32,
    /// The size in bytes of the whole sealed packet, at least [`SMALL`].
    pub size: u16,
    /// The current epoch of each of the sender's data queues, starting at queue 0, for
    /// [`Opener::catch_up`](crate::key::Opener::catch_up). At most [`QUEUES`] entries.
    pub epochs: Vec<u16>,
}

impl Probe {
    /// Encodes the probe as a packet ready for sealing, with space for the header and the tag.
    pub fn packet(&self) -> Vec<u8> {
        let body_len = usize::from(self.size.max(SMALL)) - OVERHEAD;
        let (mut packet, body_start) = blank(Content::Probe, 0, body_len);
        let body = &mut packet[body_start..];
        body[0..4].copy_from_slice(&self.id.to_le_bytes());
        body[4..6].copy_from_slice(&self.size.to_le_bytes());
        let queues = self.epochs.len().min(usize::from(QUEUES));
        body[6] = queues as u8;
        let (slots, _) = body[PROBE..].as_chunks_mut();
        for (slot, epoch) in slots.iter_mut().zip(&self.epochs[..queues]) {
            *slot = epoch.to_le_bytes();
        }
        packet
    }

    /// Parses the body of a decrypted [`Content::Probe`] packet.
    ///
    /// # Errors
    ///
    /// Fails if the body is truncated or lists too many queues.
    pub fn decode(body: &[u8]) -> Result<Self, InvalidMessage> {
        let len = body.len();
        let short = InvalidMessage::Short { what: "probe", len };
        let ([i0, i1, i2, i3, s0, s1, queues, _], rest) =
            body.split_first_chunk::<PROBE>().ok_or(short)?;
        if *queues > QUEUES {
            return Err(InvalidMessage::Queues(*queues));
        }
        let epochs = rest.get(..2 * usize::from(*queues)).ok_or(short)?;

        Ok(Self {
            id: u32::from_le_bytes([*i0, *i1, *i2, *i3]),
            size: u16::from_le_bytes([*s0, *s1]),
            epochs: epochs.as_chunks().0.iter().copied().map(u16::from_le_bytes).collect(),
        })
    }
}

/// The reply to a [`Probe`]. It is sealed under the same session root and returns over the same
/// path: from the receiving socket to the probe's source address, or through the same relay.
///
/// | bytes | 0-3 | 4-5 | 6-7 | 8-23 |
/// |---|---|---|---|---|
/// | | id, LE | size, LE | port, LE | address |
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Reply {
    /// The id of the probe being answered.
    pub id: u32,
    /// The size in bytes of the sealed probe as received.
    pub size: u16,
    /// The probe's source address, or `None` if it was relayed. IPv4 is encoded as an IPv4-mapped
    /// address (RFC 4291 section 2.5.5.2).
    pub observed: Option<SocketAddr>,
}

impl Reply {
    /// Encodes the reply as a packet ready for sealing.
    pub fn packet(&self) -> Vec<u8> {
        let (mut packet, body_start) = blank(Content::ProbeReply, 0, REPLY);
        let body = &mut packet[body_start..];
        let (address, port) = match self.observed {
            Some(observed) => (mapped(observed.ip()), observed.port()),
            None => (Ipv6Addr::UNSPECIFIED, 0),
        };
        body[0..4].copy_from_slice(&self.id.to_le_bytes());
        body[4..6].copy_from_slice(&self.size.to_le_bytes());
        body[6..8].copy_from_slice(&port.to_le_bytes());
        body[8..24].copy_from_slice(&address.octets());
        packet
    }

    /// Parses the body of a decrypted [`Content::ProbeReply`] packet.
    ///
    /// # Errors
    ///
    /// Fails if the body is truncated.
    pub fn decode(body: &[u8]) -> Result<Self, InvalidMessage> {
        let len = body.len();
        let ([i0, i1, i2, i3, s0, s1, p0, p1, address @ ..], _) = body
            .split_first_chunk::<REPLY>()
            .ok_or(InvalidMessage::Short { what: "probe reply", len })?;
        let address = IpAddr::from(*address).to_canonical();
        let port = u16::from_le_bytes([*p0, *p1]);

        Ok(Self {
            id: u32::from_le_bytes([*i0, *i1, *i2, *i3]),
            size: u16::from_le_bytes([*s0, *s1]),
            observed: (port != 0).then(|| SocketAddr::new(address, port)),
        })
    }
}

/// A payload that a relay forwards between two other nodes.
///
/// `node` is the destination on the way to the relay ([`Content::RelayThis`]), and the source on
/// the way from the relay ([`Content::Relayed`]). The metadata's index field holds the payload
/// type.
///
/// | bytes | 0-15 | 16 and on |
/// |---|---|---|
/// | | node | payload |
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Relayed<'a> {
    pub node: NodeId,
    pub kind: Payload,
    pub payload: &'a [u8],
}

/// The type of a relayed payload.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub enum Payload {
    /// A tunnel packet that is encrypted end to end, so the relay cannot read it.
    Packet = 0,
    /// A QUIC datagram between two agents, which QUIC itself encrypts.
    Datagram = 1,
}

impl<'a> Relayed<'a> {
    /// Encodes the payload as a packet ready to be sealed for the relay.
    pub fn packet(&self) -> Vec<u8> {
        let (mut packet, body_start) =
            blank(Content::RelayThis, self.kind as u8, NODE + self.payload.len());
        let body = &mut packet[body_start..];
        body[..NODE].copy_from_slice(self.node.as_bytes());
        body[NODE..][..self.payload.len()].copy_from_slice(self.payload);
        packet
    }

    /// Parses a decrypted [`Content::RelayThis`] or [`Content::Relayed`] packet.
    ///
    /// # Errors
    ///
    /// Fails if the body is truncated or the payload type is unknown.
    pub fn decode(meta: &Meta, body: &'a [u8]) -> Result<Self, InvalidMessage> {
        let len = body.len();
        let (node, payload) = body
            .split_first_chunk::<NODE>()
            .ok_or(InvalidMessage::Short { what: "relayed payload", len })?;
        let kind = match meta.index {
            0 => Payload::Packet,
            1 => Payload::Datagram,
            other => return Err(InvalidMessage::Payload(other)),
        };
        Ok(Self { node: NodeId::from(*node), kind, payload })
    }

    /// Rewrites a decrypted relay request in place as a relayed packet from `source`, ready to be
    /// sealed for the destination. `packet` must still include the space for the header and the
    /// tag.
    ///
    /// # Errors
    ///
    /// Fails if `packet` is too short to hold a node id.
    pub fn forward(source: NodeId, packet: &mut [u8]) -> Result<(), InvalidMessage> {
        let len = packet.len();
        let short = InvalidMessage::Short { what: "relayed packet", len };
        let (meta, body) =
            packet.get_mut(HEADER..).and_then(<[u8]>::split_first_chunk_mut).ok_or(short)?;
        let [_, _, kind, ..]: [u8; META] = *meta;
        let node = body.first_chunk_mut::<NODE>().ok_or(short)?;
        *node = *source.as_bytes();
        Meta { index: kind, ..Meta::control(Content::Relayed) }.encode(meta);
        Ok(())
    }
}

/// Builds the packet with which a relay reports that it cannot reach `node`, ready for sealing. The
/// body is the 16-byte node id.
pub fn unrelayable(node: NodeId) -> Vec<u8> {
    let (mut packet, body_start) = blank(Content::CannotRelay, 0, NODE);
    packet[body_start..][..NODE].copy_from_slice(node.as_bytes());
    packet
}

/// The reason why a peer's control message is invalid.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum InvalidMessage {
    #[error("{what} of {len} bytes is too short")]
    Short { what: &'static str, len: usize },
    #[error("probe lists {0} queues, but the maximum is {QUEUES}")]
    Queues(u8),
    #[error("unknown relayed payload type {0}: upgrade this node")]
    Payload(u8),
}

const NODE: usize = 16;
/// The length in bytes of the probe fields that precede the epochs.
const PROBE: usize = 8;
/// The length in bytes of a reply's body, which is also the minimum for a probe's body.
const REPLY: usize = 24;

/// Returns a packet with encoded metadata and a zeroed body of `len` bytes, and the body's offset.
fn blank(content: Content, index: u8, len: usize) -> (Vec<u8>, usize) {
    let mut packet = vec![0; OVERHEAD + len];
    let meta = packet[HEADER..].first_chunk_mut().expect("the packet has space for its metadata");
    Meta { index, ..Meta::control(content) }.encode(meta);
    debug_assert_eq!(packet.len() - TAG, HEADER + META + len);
    (packet, HEADER + META)
}

fn mapped(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(v4) => v4.to_ipv6_mapped(),
        IpAddr::V6(v6) => v6,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn opened(packet: &[u8]) -> (Meta, &[u8]) {
        Meta::decode(&packet[HEADER..packet.len() - TAG]).unwrap()
    }

    #[test]
    fn probe_is_never_smaller_than_reply() {
        let observed = Some("192.0.2.1:6791".parse().unwrap());
        let reply = Reply { id: 7, size: 1400, observed };
        for size in [0, SMALL, 1400, u16::MAX] {
            let probe = Probe { id: 7, size, epochs: (0..8).collect() };
            let packet = probe.packet();
            assert_eq!(packet.len(), usize::from(size.max(SMALL)));
            assert!(reply.packet().len() <= packet.len());
            let (meta, body) = opened(&packet);
            assert_eq!(meta, Meta::control(Content::Probe));
            assert_eq!(Probe::decode(body), Ok(probe));
        }
    }

    #[test]
    fn reply_round_trips_observed_address() {
        for observed in [None, Some("192.0.2.1:6791"), Some("[2001:db8::1]:1")] {
            let observed = observed.map(|address| address.parse().unwrap());
            let reply = Reply { id: 0x0102_0304, size: 0x0506, observed };
            let packet = reply.packet();
            assert_eq!(packet.len(), usize::from(SMALL));
            let (meta, body) = opened(&packet);
            assert_eq!(meta, Meta::control(Content::ProbeReply));
            assert_eq!(Reply::decode(body), Ok(reply));
        }
    }

    #[test]
    fn relay_rewrites_node_and_keeps_payload() {
        let (from, to) = (NodeId::from([1; 16]), NodeId::from([2; 16]));
        for kind in [Payload::Packet, Payload::Datagram] {
            let mut packet = Relayed { node: to, kind, payload: b"sealed" }.packet();
            assert_eq!(packet.len(), 6 + usize::from(relay_overhead()));
            let (meta, body) = opened(&packet);
            assert_eq!(meta.content, Content::RelayThis);
            let sent = Relayed { node: to, kind, payload: b"sealed" };
            assert_eq!(Relayed::decode(&meta, body), Ok(sent));

            Relayed::forward(from, &mut packet).unwrap();
            let (meta, body) = opened(&packet);
            assert_eq!(meta.content, Content::Relayed);
            assert_eq!(Relayed::decode(&meta, body), Ok(Relayed { node: from, ..sent }));
        }
    }

    proptest! {
        #[test]
        fn decoders_never_panic(mut body in prop::collection::vec(any::<u8>(), 0..80), index in 0u8..3) {
            let meta = Meta { index, ..Meta::control(Content::Relayed) };
            let _ = (Probe::decode(&body), Reply::decode(&body), Relayed::decode(&meta, &body));
            let _ = Relayed::forward(NodeId::from([1; 16]), &mut body);
        }
    }
}
