mod oversized;

use std::{
    collections::BTreeSet,
    io::{IoSlice, Write},
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use weft_model::NodeId;

use super::{backlog::Backlog, outbox::Outbox, sealers::Sealers};
use crate::{
    DropReason, Forwarding, RemoteEndpoint,
    counters::WorkerTraffic,
    frame::{Answer, Headers, Network, Part, Splitter, VNET_LEN, VnetHeader, answer},
    inbox::Event,
    key::{Content, Flags, HEADER, META, Meta, Sealer, TAG, Unsealed},
    networks::NetworkState,
    routes::{NextHop, Route, Routes},
    shared::Shared,
};

/// The send pipeline, which routes, segments, seals and queues the frames read from a TAP.
pub(super) struct Encap {
    shared: Arc<Shared>,
    queue: usize,
    now: Instant,
    routes: Arc<Routes>,
    sealers: Sealers,
    outbox: Outbox,
    /// The backlog of each socket.
    backlogs: Vec<Backlog>,
    /// The peers that were reported to the control thread as used since `used_since`.
    used: BTreeSet<NodeId>,
    used_since: Instant,
}

/// A frame read from a TAP. Sealing overwrites its contents.
struct Frame<'a> {
    network: &'a NetworkState,
    vnet: VnetHeader,
    headers: Headers,
    /// [`META`] reserved bytes, followed by the frame.
    buffer: &'a mut [u8],
}

/// A frame's destination node and the route to that node.
#[derive(Clone, Copy)]
struct Target<'a> {
    network: &'a NetworkState,
    node: NodeId,
    route: &'a Route,
}

impl Encap {
    pub(super) fn new(shared: Arc<Shared>, queue: usize) -> Self {
        let now = Instant::now();
        Self {
            queue,
            now,
            routes: shared.routes.load_full(),
            sealers: Sealers::new(queue, shared.config.limits),
            outbox: Outbox::new(Arc::clone(&shared), queue),
            backlogs: vec![Backlog::new(now); shared.sockets.len()],
            used: BTreeSet::new(),
            used_since: now,
            shared,
        }
    }

    /// Starts a batch by loading the time and routes that all its frames use.
    pub(super) fn begin(&mut self) {
        self.now = Instant::now();
        if self.now - self.used_since >= USED_REPORT_INTERVAL {
            self.used.clear();
            self.used_since = self.now;
        }
        let newest = self.shared.routes.load();
        if !Arc::ptr_eq(&newest, &self.routes) {
            self.routes = Arc::clone(&newest);
            self.sealers.retain(&self.routes);
        }
    }

    /// Ends a batch by sending all queued packets.
    pub(super) fn finish(&mut self) {
        let shared = Arc::clone(&self.shared);
        self.send(&shared.traffic.sealing[self.queue]);
    }

    pub(super) fn routes(&self) -> &Arc<Routes> {
        &self.routes
    }

    /// Returns whether enough data is queued to justify a system call.
    pub(super) fn should_flush(&self) -> bool {
        self.outbox.is_full()
    }

    /// Sends the queued packets and adds any failures to `counters`.
    pub(super) fn send(&mut self, counters: &WorkerTraffic) {
        self.outbox.flush(&self.shared.syscalls.sealing[self.queue]);
        let lost = self.outbox.take_lost();
        for (reason, packets) in [
            (DropReason::Queue, lost.queue),
            (DropReason::TooBig, lost.too_big),
            (DropReason::NoPath, lost.no_path),
        ] {
            if packets > 0 {
                counters.dropped(reason, packets);
            }
        }
    }

    pub(super) fn syscall(&self) {
        self.shared.syscalls.sealing[self.queue].add(1);
    }

    /// Forwards a frame from the TAP of `network`. `read` holds the vnet header and the frame, and
    /// is overwritten.
    ///
    /// # Errors
    ///
    /// Returns the reason if the frame is dropped.
    pub(super) fn forward(
        &mut self,
        network: &NetworkState,
        routes: &Routes,
        read: &mut [u8],
    ) -> Result<(), DropReason> {
        if network.fault.is_some() {
            return Err(DropReason::UnknownNetwork);
        }
        let vnet = VnetHeader::parse(read).map_err(|_| DropReason::Malformed)?;
        if let Some(gso) = vnet.gso {
            self.shared.used(gso.kind.into()).sealing[self.queue].add(1);
        }
        let bytes = &read[VNET_LEN..];
        let headers = Headers::parse(bytes).map_err(|_| DropReason::Malformed)?;
        let forwarding = &*network.forwarding;

        // Answer ARP and neighbour discovery locally, so that they never cross the underlay.
        match answer(bytes, &headers, |ip| forwarding.neighbours.get(&ip).copied()) {
            Answer::Forward => {}
            Answer::Quiet => return Ok(()),
            Answer::Unknown => return Err(DropReason::Unanswerable),
            Answer::Reply(reply) => {
                self.write_back(network, &reply);
                return Ok(());
            }
        }

        // The vnet header has been parsed, so reuse its bytes for the packet metadata.
        let buffer = &mut read[VNET_LEN - META..];
        let mut frame = Frame { network, vnet, headers, buffer };
        match headers.destination {
            // The destination is a broadcast or multicast address.
            None => self.flood(routes, &frame),
            Some(mac) => {
                let endpoint = forwarding
                    .remotes
                    .get(&mac)
                    .filter(|endpoint| may_receive(&headers, endpoint, forwarding));
                let node = endpoint.ok_or(DropReason::UnknownDestination)?.node;
                // Report the peer's traffic, so that the control thread probes it at the full rate.
                if self.used.insert(node) {
                    self.shared.notify_control(Event::PeerUsed { peer: node });
                }
                self.seal(Target { network, node, route: routes.to(node)? }, &mut frame)
            }
        }
    }

    /// Sends a copy of a broadcast or multicast frame to every node in the network's flood list.
    fn flood(&mut self, routes: &Routes, frame: &Frame<'_>) -> Result<(), DropReason> {
        let network = frame.network;
        if network.forwarding.flood.is_empty() {
            return Err(DropReason::Unanswerable);
        }
        for &node in &network.forwarding.flood {
            let mut buffer = frame.buffer.to_vec();
            let mut copy = Frame { buffer: &mut buffer, ..*frame };
            let sealed = routes
                .to(node)
                .and_then(|route| self.seal(Target { network, node, route }, &mut copy));
            if let Err(reason) = sealed {
                network.traffic.sealing[self.queue].dropped(reason, 1);
            }
        }
        Ok(())
    }

    /// Seals a frame as one packet, or a GSO frame as one packet per segment.
    #[inline]
    fn seal(&mut self, target: Target<'_>, frame: &mut Frame<'_>) -> Result<(), DropReason> {
        self.admit(target.route, frame.buffer.len())?;
        let splitter = frame.splitter()?;
        if exceeds_mtu(&frame.headers, &splitter, target.route.inner_mtu) {
            return self.seal_oversized(target, frame, &splitter);
        }
        self.seal_segments(target, frame, &splitter)
    }

    /// Refuses a frame of `len` bytes if too much of the tunnel's traffic waits for the uplink.
    #[inline]
    fn admit(&mut self, route: &Route, len: usize) -> Result<(), DropReason> {
        let socket = match &route.next_hop {
            NextHop::Direct(hops) => hops[self.queue % hops.len()].socket,
            NextHop::Relay { socket } => *socket,
        };
        let unsent = || {
            self.shared.syscalls.sealing[self.queue].add(1);
            self.shared.sockets[socket].unsent_bytes()
        };
        match self.backlogs[socket].admits(self.now, len, unsent) {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(DropReason::Queue),
        }
    }

    #[inline]
    fn seal_segments(
        &mut self,
        target: Target<'_>,
        frame: &mut Frame<'_>,
        splitter: &Splitter,
    ) -> Result<(), DropReason> {
        let mut packets = self.packets(target)?;
        for index in 0..splitter.segments() {
            let meta = meta_of(target.network, splitter.part(index));
            packets.seal(meta, frame.cut(splitter, index))?;
        }
        Ok(())
    }

    /// Looks up the sealer once for all packets of a frame.
    #[inline]
    fn packets<'a>(&'a mut self, target: Target<'a>) -> Result<Packets<'a>, DropReason> {
        let Self { shared, queue, now, sealers, outbox, .. } = self;
        Ok(Packets {
            shared,
            queue: *queue,
            now: *now,
            sealer: sealers.of(target.route)?,
            outbox,
            target,
        })
    }

    /// Writes a locally generated ARP or NDP response to the network's TAP.
    fn write_back(&self, network: &NetworkState, frame: &[u8]) {
        let tap_queues = &network.tap.queues;
        let mut tap_queue = &tap_queues[self.queue % tap_queues.len()];
        self.syscall();
        let vnet = VnetHeader::default().to_bytes();
        if tap_queue.write_vectored(&[IoSlice::new(&vnet), IoSlice::new(frame)]).is_err() {
            network.traffic.sealing[self.queue].dropped(DropReason::Queue, 1);
        }
    }
}

impl Frame<'_> {
    fn splitter(&self) -> Result<Splitter, DropReason> {
        Splitter::new(&self.buffer[META..], &self.headers, self.vnet)
            .map_err(|_| DropReason::Malformed)
    }

    /// Builds segment `index` in place and returns it, preceded by space for the metadata.
    #[inline]
    fn cut(&mut self, splitter: &Splitter, index: usize) -> &mut [u8] {
        let segment = splitter.cut(index, &mut self.buffer[META..]);
        &mut self.buffer[segment.start..META + segment.end]
    }
}

/// The context for sealing the packets of one frame to one node.
struct Packets<'a> {
    shared: &'a Shared,
    queue: usize,
    now: Instant,
    sealer: &'a mut Sealer,
    outbox: &'a mut Outbox,
    target: Target<'a>,
}

impl Packets<'_> {
    /// Seals one packet into the outbox. `text` has [`META`] reserved bytes before the frame.
    #[inline]
    fn seal(&mut self, meta: Meta, text: &mut [u8]) -> Result<(), DropReason> {
        let Target { network, node, route } = self.target;
        write_meta(meta, text);

        let before = self.sealer.rekeys();
        let len = HEADER + text.len() + TAG;
        let packet = self.outbox.reserve(len, &self.shared.syscalls.sealing[self.queue]);
        self.sealer.seal_from(self.now, text, packet).map_err(unsealed)?;
        if self.sealer.rekeys() > before {
            self.shared.rekeys.sealing[self.queue].add(1);
        }

        match &route.next_hop {
            NextHop::Direct(hops) => self.outbox.push(len, &hops[self.queue % hops.len()]),
            NextHop::Relay { .. } => {
                if !self.shared.relay(node, packet) {
                    return Err(DropReason::Queue);
                }
            }
        }
        network.traffic.sealing[self.queue].carried(1, (text.len() - META) as u64);
        Ok(())
    }
}

/// Returns whether a frame's longest packet exceeds `inner_mtu`. VLAN tags count towards the
/// packet, because that MTU assumes an untagged frame.
#[inline]
fn exceeds_mtu(headers: &Headers, splitter: &Splitter, inner_mtu: usize) -> bool {
    let vlan_len = 4 * usize::from(headers.tags);
    splitter.packet_len() + vlan_len > inner_mtu
}

/// Writes a packet's metadata to the reserved bytes before its frame.
#[inline]
fn write_meta(meta: Meta, text: &mut [u8]) {
    meta.encode(text.first_chunk_mut().expect("the buffer has space for the metadata"));
}

/// Returns the metadata of a whole frame or a segment.
#[inline]
fn meta_of(network: &NetworkState, part: Part) -> Meta {
    let mut flags = Flags::NONE;
    if part.partial {
        flags = flags.with(Flags::PARTIAL_CHECKSUM);
    }
    if part.last {
        flags = flags.with(Flags::LAST);
    }
    let content = if part.segment { Content::Segment } else { Content::Frame };
    Meta { content, flags, index: part.index, network: network.number }
}

fn unsealed(error: Unsealed) -> DropReason {
    match error {
        Unsealed::Exhausted => DropReason::NoKey,
        Unsealed::Expired => DropReason::Expired,
        Unsealed::Size { .. } => DropReason::TooBig,
    }
}

/// Returns whether `endpoint` may receive the packet, based on the destination IP address.
///
/// The cluster allocates IP addresses, but any node can announce any MAC address. This check stops
/// a node from receiving another endpoint's traffic by announcing that endpoint's MAC address. A
/// router may receive any packet that is not addressed to an endpoint on another node.
#[inline]
fn may_receive(headers: &Headers, endpoint: &RemoteEndpoint, forwarding: &Forwarding) -> bool {
    let Network::Ip(ip) = headers.network else { return true };
    let group = match ip.destination {
        IpAddr::V4(to) => to.is_multicast() || to.is_broadcast(),
        IpAddr::V6(to) => to.is_multicast(),
    };
    let forwarded = || endpoint.router && !forwarding.is_elsewhere(ip.destination, endpoint.node);
    group || endpoint.ips.contains(&ip.destination) || forwarded()
}

/// The TAP read buffer size: a vnet header, Ethernet with two VLAN tags and the largest IPv6
/// packet.
pub(super) const READ_BUFFER_LEN: usize = VNET_LEN + 14 + 8 + 40 + 65_535;

/// The interval at which a peer that gets frames is reported to the control thread.
const USED_REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vlan_tags_count_against_the_path_mtu() {
        for tags in 0..=2 {
            let frame = tagged_frame(tags);
            let headers = Headers::parse(&frame).unwrap();
            let splitter = Splitter::new(&frame, &headers, VnetHeader::default()).unwrap();

            let needed = 100 + 4 * tags;
            assert!(!exceeds_mtu(&headers, &splitter, needed), "{tags} tags");
            assert!(exceeds_mtu(&headers, &splitter, needed - 1), "{tags} tags");
        }
    }

    /// Returns a frame with a UDP packet of 100 bytes.
    fn tagged_frame(tags: usize) -> Vec<u8> {
        let macs = [2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1];
        let vlans = [0x81, 0, 0, 7].repeat(tags);
        let ether_type = [0x08, 0];
        let ipv4 = [0x45, 0, 0, 100, 0, 0, 0, 0, 64, 17, 0x66, 0x87, 10, 0, 0, 1, 10, 0, 0, 2];
        let udp = [0, 1, 0, 2, 0, 80, 0, 0];
        [&macs[..], &vlans, &ether_type, &ipv4, &udp, &[0; 72]].concat()
    }
}
