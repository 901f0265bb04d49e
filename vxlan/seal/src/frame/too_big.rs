use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::{Duration, Instant},
};

use etherparse::{
    Icmpv4Type, Icmpv6Type, IpDscp, IpHeaders, IpNumber, Ipv4Header, PacketBuilder,
    icmpv4::DestUnreachableHeader::FragmentationNeeded,
};
use weft_model::MacAddr;

use super::{
    headers::{DONT_FRAGMENT, Fragment, Headers, ICMP, ICMPV6, IPV4_FRAGMENT_AT, Ip, Network},
    split::word,
};

/// The source addresses for a network's ICMP errors.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Gateway {
    pub mac: MacAddr,
    /// The gateway's IPv4 address. If `None`, oversized IPv4 packets are dropped without an ICMP
    /// error.
    pub v4: Option<Ipv4Addr>,
    pub v6: Option<Ipv6Addr>,
}

/// The action for a packet that exceeds the path MTU.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Remedy {
    /// Drop the packet. If the rate limit allows, write this ICMP error to the TAP with an empty
    /// vnet header.
    Report(Vec<u8>),
    /// The packet is IPv4 with DF clear. Send it, or each of its segments, as
    /// [`Fragments`](super::Fragments).
    Fragment,
    /// Drop the packet without an ICMP error.
    Drop,
    /// Send the packet or its segments, and let the underlay fragment the encrypted packet (RFC
    /// 2473 §7.1). Applies to IPv6 packets of at most 1280 bytes, which every link must carry (RFC
    /// 8200 §5).
    Carry,
}

/// The size of an oversized packet and the MTU that it exceeds.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Excess {
    /// The length in bytes of the frame's longest IP packet, from
    /// [`Splitter::packet_len`](super::Splitter::packet_len).
    pub longest: usize,
    /// The length in bytes of the longest inner IP packet that fits the path.
    pub mtu: usize,
}

/// Selects the action for a `frame` that exceeds the path MTU.
///
/// The ICMP error is "fragmentation needed" (RFC 792, RFC 1191 §4) of up to 576 bytes, or "packet
/// too big" (RFC 4443 §3.2) of up to 1280 bytes. It quotes the start of the packet. No error is
/// generated for an ICMP error, a multicast or broadcast destination, a non-first fragment or a
/// non-unicast source (RFC 1122 §3.2.2, RFC 4443 §2.4 e).
pub fn too_big(
    frame: &[u8],
    headers: &Headers,
    Excess { longest, mtu }: Excess,
    gateway: &Gateway,
) -> Remedy {
    let Network::Ip(ip) = headers.network else { return Remedy::Drop };
    let packet = &frame[ip.offset..ip.end];
    if ip.source.is_ipv4() && word(packet, IPV4_FRAGMENT_AT) & DONT_FRAGMENT == 0 {
        return if headers.tags == 0 { Remedy::Fragment } else { Remedy::Drop };
    }
    // An IPv6 sender never goes below the minimum MTU, so an ICMP error would not help.
    if ip.source.is_ipv6() && longest <= MIN_MTU_V6 {
        return Remedy::Carry;
    }

    // Send an ICMP error only if both MAC addresses are unicast. `headers` has `None` in place of a
    // multicast or broadcast address.
    let (Some(source), Some(_)) = (headers.source, headers.destination) else {
        return Remedy::Drop;
    };
    if headers.tags != 0 || !may_send_icmp_error(&ip, packet, ip.payload - ip.offset) {
        return Remedy::Drop;
    }
    icmp_error(packet, source, ip.source, mtu, gateway).map_or(Remedy::Drop, Remedy::Report)
}

/// Builds the frame that reports `mtu` to the sender of `packet`. Returns `None` if the gateway has
/// no address in the sender's family.
fn icmp_error(
    packet: &[u8],
    sender_mac: MacAddr,
    sender_ip: IpAddr,
    mtu: usize,
    gateway: &Gateway,
) -> Option<Vec<u8>> {
    let ethernet = PacketBuilder::ethernet2(gateway.mac.octets(), sender_mac.octets());
    let mut report = Vec::new();
    let written = match (sender_ip, gateway.v4, gateway.v6) {
        (IpAddr::V4(to), Some(from), _) => {
            let next_hop_mtu = mtu.min(usize::from(u16::MAX)) as u16;
            let header = Ipv4Header {
                // ICMP errors should have the precedence "internetwork control", which is CS6 (RFC
                // 1812 §4.3.2.5).
                dscp: IpDscp::CS6,
                time_to_live: TTL,
                protocol: IpNumber::ICMP,
                source: from.octets(),
                destination: to.octets(),
                ..Ipv4Header::default()
            };
            ethernet
                .ip(IpHeaders::Ipv4(header, Default::default()))
                .icmpv4(Icmpv4Type::DestinationUnreachable(FragmentationNeeded { next_hop_mtu }))
                .write_to_vec(&mut report, &packet[..packet.len().min(MAX_QUOTE_V4)])
        }
        (IpAddr::V6(to), _, Some(from)) => ethernet
            .ipv6(from.octets(), to.octets(), TTL)
            .icmpv6(Icmpv6Type::PacketTooBig { mtu: mtu.max(MIN_MTU_V6) as u32 })
            .write_to_vec(&mut report, &packet[..packet.len().min(MAX_QUOTE_V6)]),
        _ => return None,
    };
    written.ok().map(|()| report)
}

/// A rate limiter for ICMP errors. It allows a burst, then one error per interval.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    burst: u32,
    interval: Duration,
    tokens: u32,
    /// The time at which the last token was added.
    filled: Instant,
}

impl TokenBucket {
    /// Creates a full bucket. Panics if `interval` is zero.
    pub fn new(burst: u32, interval: Duration, now: Instant) -> Self {
        assert!(!interval.is_zero(), "the refill interval must not be zero");
        Self { burst, interval, tokens: burst, filled: now }
    }

    /// Takes a token and returns `true`, or returns `false` if the bucket is empty.
    pub fn take(&mut self, now: Instant) -> bool {
        let elapsed = now.saturating_duration_since(self.filled);
        let added =
            (elapsed.as_nanos() / self.interval.as_nanos()).min(u128::from(u32::MAX)) as u32;
        self.tokens = self.tokens.saturating_add(added).min(self.burst);
        // Keep the progress towards the next token, unless the bucket is full.
        self.filled = if self.tokens == self.burst {
            self.filled.max(now)
        } else {
            self.filled + self.interval * added
        };

        if self.tokens == 0 {
            return false;
        }
        self.tokens -= 1;
        true
    }
}

/// Returns whether an ICMP error may be sent in response to `packet`.
fn may_send_icmp_error(ip: &Ip, packet: &[u8], header_len: usize) -> bool {
    let is_unicast = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => {
            // The test of the first octet excludes multicast (224.0.0.0/4) and the reserved range
            // 240.0.0.0/4, which contains the broadcast address.
            !(ip.is_unspecified() || ip.is_loopback() || ip.octets()[0] >= 224)
        }
        IpAddr::V6(ip) => !(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast()),
    };
    let is_icmp_error = match (ip.protocol, packet.get(header_len)) {
        // Treat every ICMP type except the known queries and replies as an error.
        (ICMP, Some(0 | 8 | 9 | 10 | 13..=18)) => false,
        (ICMP, _) => true,
        (ICMPV6, kind) => kind.is_none_or(|&kind| kind < 128 || kind == REDIRECT),
        _ => false,
    };
    is_unicast(ip.source)
        && is_unicast(ip.destination)
        && !is_icmp_error
        && ip.fragment != Fragment::Later
}

const REDIRECT: u8 = 137;
const TTL: u8 = 64;
/// The number of bytes quoted in a 576-byte ICMP error (RFC 1812 §4.3.2.3).
const MAX_QUOTE_V4: usize = 576 - 20 - 8;
const MAX_QUOTE_V6: usize = MIN_MTU_V6 - 40 - 8;
const MIN_MTU_V6: usize = 1280;

#[cfg(test)]
mod tests {
    use super::{
        super::{
            headers::unicast_mac,
            reference::{Flow, ones},
        },
        *,
    };

    #[test]
    fn oversized_ipv4_gets_fragmentation_needed() {
        let frame = Flow::udp4().packet(&[7; 1500], true);
        let report = report_of(&frame, 1400).unwrap();
        assert_eq!(report.len(), 14 + 576);
        assert_eq!(report[..14], [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0xfe, 8, 0]);
        assert_eq!(report[16..18], 576u16.to_be_bytes());
        assert_eq!(report[23], ICMP);
        assert_eq!(report[26..34], [10, 0, 0, 254, 10, 0, 0, 1]);
        assert_eq!(report[34..36], [3, 4]);
        assert_eq!(report[38..42], [0, 0, 5, 120]);
        assert_eq!(report[42..], frame[14..14 + 548]);
        assert_eq!((ones(&report[14..34]), ones(&report[34..])), (0xffff, 0xffff));
    }

    #[test]
    fn oversized_ipv6_gets_packet_too_big() {
        let frame = Flow { v6: true, ..Flow::tcp4() }.packet(&[7; 1500], true);
        let report = report_of(&frame, 1400).unwrap();
        assert_eq!(report.len(), 14 + 1280);
        assert_eq!(report[12..14], [0x86, 0xdd]);
        assert_eq!(report[18..22], [4, 216, ICMPV6, 64]);
        assert_eq!(report[38..54], frame[22..38]);
        assert_eq!(report[54..56], [2, 0]);
        assert_eq!(report[58..62], 1400u32.to_be_bytes());
        assert_eq!(report[62..], frame[14..14 + 1232]);
        let pseudo = [&report[22..54], &1240u32.to_be_bytes(), &[0, 0, 0, ICMPV6]].concat();
        assert_eq!(ones(&[&pseudo[..], &report[54..]].concat()), 0xffff);
    }

    #[test]
    fn reported_ipv6_mtu_is_at_least_1280() {
        let large = Flow { v6: true, ..Flow::tcp4() }.packet(&[7; 1300], true);
        assert_eq!(report_of(&large, 1178).unwrap()[58..62], 1280u32.to_be_bytes());
        let small = Flow { v6: true, ..Flow::tcp4() }.packet(&[7; 1220], true);
        assert_eq!(report_of(&small, 1178), Err(Remedy::Carry));
        let of_a_super_frame = Excess { longest: 1280, mtu: 1178 };
        assert_eq!(report(&large, of_a_super_frame), Err(Remedy::Carry));
    }

    #[test]
    fn ipv4_without_df_is_fragmented() {
        let frame = Flow { dont_fragment: false, ..Flow::udp4() }.packet(&[7; 1500], true);
        assert_eq!(report_of(&frame, 1400), Err(Remedy::Fragment));
    }

    #[test]
    fn ineligible_packets_get_no_icmp_error() {
        let good = Flow::udp4().packet(&[7; 1500], false);
        let v6 = Flow { v6: true, ..Flow::udp4() }.packet(&[7; 1500], false);
        let change = |frame: &[u8], changes: &[(usize, u8)]| {
            let mut frame = frame.to_vec();
            for &(at, value) in changes {
                frame[at] = value;
            }
            frame
        };
        for (what, frame) in [
            ("a group MAC", change(&good, &[(0, 1)])),
            ("broadcast", change(&good, &[(30, 255), (31, 255), (32, 255), (33, 255)])),
            ("multicast", change(&good, &[(30, 239)])),
            ("no source", change(&good, &[(26, 0), (27, 0), (28, 0), (29, 0)])),
            ("a multicast source", change(&good, &[(26, 224)])),
            ("a loopback source", change(&good, &[(26, 127)])),
            ("a later fragment", change(&good, &[(21, 9)])),
            ("an ICMP error", change(&good, &[(23, ICMP), (34, 3)])),
            ("an ICMP redirect", change(&good, &[(23, ICMP), (34, 5)])),
            ("unknown ICMP", change(&good, &[(23, ICMP), (34, 200)])),
            ("IPv6 multicast", change(&v6, &[(38, 0xff)])),
            ("an ICMPv6 error", change(&v6, &[(20, ICMPV6), (54, 2)])),
            ("an ICMPv6 redirect", change(&v6, &[(20, ICMPV6), (54, 137)])),
        ] {
            assert_eq!(report_of(&frame, 1400), Err(Remedy::Drop), "{what}");
        }
        for echo in [change(&good, &[(23, ICMP), (34, 8)]), change(&v6, &[(20, ICMPV6), (54, 128)])]
        {
            assert!(report_of(&echo, 1400).is_ok(), "an echo request must get an ICMP error");
        }
    }

    #[test]
    fn icmp_error_requires_gateway_address() {
        let no_addresses = Gateway { v4: None, v6: None, ..gateway() };
        for v6 in [false, true] {
            let frame = Flow { v6, ..Flow::udp4() }.packet(&[7; 1500], true);
            let headers = Headers::parse(&frame).unwrap();
            let excess = Excess { longest: frame.len() - 14, mtu: 1400 };
            assert_eq!(too_big(&frame, &headers, excess, &no_addresses), Remedy::Drop);
        }
    }

    #[test]
    fn token_bucket_refills_after_burst() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut bucket = TokenBucket::new(3, Duration::from_millis(10), start);
        let taken = |bucket: &mut TokenBucket, now| (0..100).filter(|_| bucket.take(now)).count();
        assert_eq!(taken(&mut bucket, start), 3);
        assert_eq!(taken(&mut bucket, at(9)), 0);
        assert_eq!(taken(&mut bucket, at(15)), 1);
        assert_eq!(taken(&mut bucket, at(19)), 0, "a partial interval must count exactly once");
        assert_eq!(taken(&mut bucket, at(20)), 1);
        assert_eq!(taken(&mut bucket, at(1_000_000)), 3);
        assert_eq!(taken(&mut bucket, at(5)), 0, "an earlier timestamp must not add tokens");
        assert_eq!(taken(&mut bucket, at(1_000_010)), 1);
    }

    fn gateway() -> Gateway {
        Gateway {
            mac: unicast_mac([2, 0, 0, 0, 0, 0xfe]).unwrap(),
            v4: Some(Ipv4Addr::new(10, 0, 0, 254)),
            v6: Some("fd00::fe".parse().unwrap()),
        }
    }

    fn report_of(frame: &[u8], mtu: usize) -> Result<Vec<u8>, Remedy> {
        let excess = Excess { longest: frame.len() - 14, mtu };
        report(frame, excess)
    }

    fn report(frame: &[u8], excess: Excess) -> Result<Vec<u8>, Remedy> {
        match too_big(frame, &Headers::parse(frame).unwrap(), excess, &gateway()) {
            Remedy::Report(report) => Ok(report),
            other => Err(other),
        }
    }
}
