//! Sends the frames that fit the network's MTU but exceed the path's.
//!
//! TCP is cut into smaller segments, which every weft version accepts. Any other frame is cut into
//! pieces that the receiving tunnel reassembles. Versions before 0.7.0 cannot reassemble pieces.
//! Towards such a peer, the tunnel acts like a router: it fragments the IP packet or returns an
//! ICMP error.

use std::net::IpAddr;

use weft_model::MacAddr;

use super::{Encap, Frame, Target, meta_of, unsealed, write_meta};
use crate::{
    DropReason, Forwarding,
    frame::{
        Excess, Fragments, Gateway, Headers, Part, Remedy, Splitter, pieces, resegment, too_big,
    },
    key::{Content, HEADER, META, Meta, TAG},
    routes::NextHop,
};

impl Encap {
    /// Seals a frame whose packets, as `splitter` would cut them, exceed the path MTU.
    #[cold]
    pub(super) fn seal_oversized(
        &mut self,
        target: Target<'_>,
        frame: &mut Frame<'_>,
        splitter: &Splitter,
    ) -> Result<(), DropReason> {
        let mtu = target.route.inner_mtu;
        if let Some(smaller) = resegment(&frame.buffer[META..], &frame.headers, frame.vnet, mtu) {
            return self.seal_segments(target, frame, &smaller);
        }

        if self.shared.piece_receivers.load().contains(&target.node) {
            self.seal_pieces(target, frame, splitter)
        } else {
            self.seal_for_older_peer(target, frame, splitter)
        }
    }

    /// Seals each of the frame's packets as several pieces.
    fn seal_pieces(
        &mut self,
        target: Target<'_>,
        frame: &mut Frame<'_>,
        splitter: &Splitter,
    ) -> Result<(), DropReason> {
        let max_len = target.route.max_frame_len();
        let mut packets = self.packets(target)?;
        let mut buffer = vec![0; META + max_len];

        for index in 0..splitter.segments() {
            let partial = splitter.part(index).partial;
            let segment = &frame.cut(splitter, index)[META..];

            for piece in pieces::cut(segment, max_len).ok_or(DropReason::TooBig)? {
                let part =
                    Part { segment: false, partial, last: piece.is_last, index: piece.index };
                let meta = Meta { content: Content::Piece, ..meta_of(target.network, part) };

                let text = &mut buffer[..META + piece.bytes.len()];
                text[META..].copy_from_slice(piece.bytes);
                packets.seal(meta, text)?;
            }
        }
        Ok(())
    }

    /// Handles an oversized frame for a peer that cannot reassemble pieces. Like a router, it
    /// fragments the packet, returns an ICMP error or drops it.
    fn seal_for_older_peer(
        &mut self,
        target: Target<'_>,
        frame: &mut Frame<'_>,
        splitter: &Splitter,
    ) -> Result<(), DropReason> {
        // Use the estimated MTU rather than the safe minimum, because the sender caches the MTU
        // from an ICMP error for ten minutes.
        let excess = Excess { longest: splitter.packet_len(), mtu: target.route.estimated_mtu };
        if excess.longest <= excess.mtu {
            return self.seal_segments(target, frame, splitter);
        }

        let gateway = gateway(&target.network.forwarding);
        match too_big(&frame.buffer[META..], &frame.headers, excess, &gateway) {
            Remedy::Fragment => self.seal_fragments(target, frame, splitter),
            Remedy::Carry => self.seal_fragmentable(target, frame, splitter),
            Remedy::Drop => Err(DropReason::TooBig),
            Remedy::Report(error) => {
                self.return_error(frame, &error);
                Err(DropReason::TooBig)
            }
        }
    }

    /// Sends an ICMP error to the source of `frame`, within the rate limit.
    fn return_error(&mut self, frame: &Frame<'_>, error: &[u8]) {
        // Send no error for the traffic of published ports, whose source MAC address is that of
        // this node's router. No bridge port has that address, so the bridge would flood the error,
        // with the packet that it quotes, to all containers.
        let router = MacAddr::for_router(frame.network.forwarding.network, self.shared.config.own);
        if frame.headers.source.is_some_and(|mac| mac == router || mac == router.masking()) {
            return;
        }

        if self.reports.take(self.now) {
            self.write_back(frame.network, error);
        }
    }

    /// Fragments each IPv4 segment and seals the fragments.
    fn seal_fragments(
        &mut self,
        target: Target<'_>,
        frame: &mut Frame<'_>,
        splitter: &Splitter,
    ) -> Result<(), DropReason> {
        let mut packets = self.packets(target)?;
        for index in 0..splitter.segments() {
            let segment = &mut frame.cut(splitter, index)[META..];
            let headers = Headers::parse(segment).map_err(|_| DropReason::Malformed)?;
            let partial = splitter.part(index).partial;
            let fragments = Fragments::new(segment, &headers, partial, target.route.inner_mtu)
                .map_err(|_| DropReason::TooBig)?;

            let mut text = vec![0; META + fragments.len(0)];
            for fragment in 0..fragments.count() {
                let len = fragments.write(fragment, &mut text[META..]);
                packets.seal(meta_of(target.network, Part::default()), &mut text[..META + len])?;
            }
        }
        Ok(())
    }

    /// Seals and sends IPv6 packets within the minimum MTU, letting the underlay fragment them.
    fn seal_fragmentable(
        &mut self,
        target: Target<'_>,
        frame: &mut Frame<'_>,
        splitter: &Splitter,
    ) -> Result<(), DropReason> {
        let NextHop::Direct(hops) = &target.route.next_hop else { return Err(DropReason::TooBig) };
        let hop = &hops[self.queue % hops.len()];
        for index in 0..splitter.segments() {
            let text = frame.cut(splitter, index);
            write_meta(meta_of(target.network, splitter.part(index)), text);

            let mut packet = vec![0; HEADER + text.len() + TAG];
            let sealer = self.sealers.of(target.route)?;
            sealer.seal_from(self.now, text, &mut packet).map_err(unsealed)?;

            let sent = self.shared.sockets[hop.socket].send_fragmentable(&packet, &hop.to);
            sent.map_err(|_| DropReason::TooBig)?;
            target.network.traffic.sealing[self.queue].carried(1, (text.len() - META) as u64);
        }
        Ok(())
    }
}

fn gateway(forwarding: &Forwarding) -> Gateway {
    let mut gateway = Gateway { mac: forwarding.gateway_mac, v4: None, v6: None };
    for ip in &forwarding.gateways {
        match ip {
            IpAddr::V4(ip) => gateway.v4 = gateway.v4.or(Some(*ip)),
            IpAddr::V6(ip) => gateway.v6 = gateway.v6.or(Some(*ip)),
        }
    }
    gateway
}
