use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    ops::Range,
    os::fd::AsFd,
    sync::{Arc, PoisonError},
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};
use weft_model::{CollectTree as _, NodeId};

use super::{
    priority::Priority,
    remotes::PeerEndpoints,
    writer::{Key, Writer},
};
use crate::{
    DropReason, Offload,
    counters::WorkerTraffic,
    frame::{
        Arrival, Coalescer, Headers, Part, check_source,
        pieces::{FrameId, Piece, Reassembler},
    },
    inbox::{Event, SteeredPackets},
    key::{Content, Flags, HEADER, Header, META, Meta, Opener, QueueId, Refused, RootId, TAG},
    mmsg::{BufferLayout, ReceiveBatch, Received},
    routes::{Session, Sessions},
    shared::Shared,
};

/// The worker that decrypts packets from one queue's socket and writes the frames to the TAPs.
///
/// Each of a peer's sending queues is decrypted by exactly one worker. With two workers, each would
/// have its own replay window, and a replayed packet could be accepted twice. The peer's queue N
/// belongs to worker N modulo the local queue count. A packet that arrives on another worker's
/// socket is *steered*, that is, passed to its worker through a channel.
pub(super) struct OpenWorker {
    shared: Arc<Shared>,
    queue: usize,
    steered: Arc<SteeredPackets>,
    receives: ReceiveBatch,
    sessions: Arc<Sessions>,
    openers: Openers,
    writer: Writer,
    coalescer: Coalescer<Key>,
    reassembler: Reassembler,
    priority: Priority,
}

impl OpenWorker {
    pub(super) fn new(shared: Arc<Shared>, queue: usize, steered: Arc<SteeredPackets>) -> Self {
        let layout = if shared.offloads.is_on(Offload::UdpGro) {
            BufferLayout::AGGREGATES
        } else {
            BufferLayout::PACKETS
        };
        let sessions = shared.sessions.load_full();
        let writer = Writer::new(Arc::clone(&shared), queue);
        let coalescer = Coalescer::new(writer.accepts());
        let openers = Openers::default();
        let receives = ReceiveBatch::new(layout);
        Self {
            shared,
            queue,
            steered,
            receives,
            sessions,
            openers,
            writer,
            coalescer,
            reassembler: Reassembler::default(),
            priority: Priority::new(),
        }
    }

    pub(super) fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        while !shared.stop.is_set() {
            let steered = self.take_steered();
            if steered > 0 {
                self.open_batch(steered);
            }
            shared.syscalls.opening[self.queue].add(1);
            match self.receives.receive(&shared.sockets[self.queue]) {
                Ok(count) => self.open_batch(count),
                // Sleep only if no packets from other workers were found. Otherwise more may be
                // queued, and they would not wake this worker again.
                Err(Errno::EAGAIN) if steered == 0 => self.wait(),
                Err(Errno::EAGAIN) => {}
                // Ignore pending socket errors, which come from ICMP responses to earlier sends.
                Err(_) => {}
            }
        }
    }

    /// Blocks until the socket is readable or the worker is woken.
    fn wait(&mut self) {
        let socket = &self.shared.sockets[self.queue];
        let waker = &self.shared.stop.opening[self.queue];
        let mut fds = [
            PollFd::new(socket.as_fd(), PollFlags::POLLIN),
            PollFd::new(waker.as_fd(), PollFlags::POLLIN),
        ];
        self.shared.syscalls.opening[self.queue].add(1);
        // `poll` can fail only with `EINTR`, after which the main loop retries.
        let _ = poll(&mut fds, PollTimeout::NONE);
        if fds[1].any().unwrap_or_default() {
            waker.clear();
            // Wipe revoked keys now instead of when the next packet arrives.
            self.refresh();
        }
    }

    /// Copies steered packets into the receive buffer.
    fn take_steered(&mut self) -> usize {
        let steered = self.steered.lock().unwrap_or_else(PoisonError::into_inner);
        let mut count = 0;
        while count < self.receives.slots()
            && let Ok(packet) = steered.try_recv()
        {
            self.receives.place(count, &packet);
            count += 1;
        }
        count
    }

    /// Decrypts and delivers the packets in the first `count` receive slots.
    fn open_batch(&mut self, count: usize) {
        let now = Instant::now();
        self.refresh();
        self.reassembler.expire(now);

        let mut packets = 0;
        for slot in 0..count {
            let received = self.receives.received(slot);
            if received.truncated || received.run.bytes.is_empty() {
                self.counters().dropped(DropReason::Malformed, 1);
                continue;
            }
            let Received { run, .. } = received;
            packets += run.packets();
            if run.packets() > 1 {
                self.shared.used(Offload::UdpGro).opening[self.queue].add(1);
            }
            for packet in run.singles() {
                if let Err(reason) = self.open(now, slot, packet.bytes) {
                    self.counters().dropped(reason, 1);
                }
            }
        }

        // Flush the coalescer, because the next receive overwrites the arena that it refers to.
        let Self { writer, coalescer, receives, .. } = self;
        coalescer.flush(receives.arena(), |built| writer.write(&built));
        coalescer.accept(writer.accepts());
        self.priority.carried(packets);
    }

    /// Loads the latest snapshots of networks and sessions.
    fn refresh(&mut self) {
        self.writer.refresh();
        self.coalescer.accept(self.writer.accepts());
        let sessions = self.shared.sessions.load();
        if !Arc::ptr_eq(&sessions, &self.sessions) {
            self.sessions = Arc::clone(&sessions);
            self.openers.retain(&self.sessions);
        }
    }

    /// Decrypts one packet in the arena and passes its frame to the coalescer.
    #[inline]
    fn open(&mut self, now: Instant, slot: usize, packet: Range<usize>) -> Result<(), DropReason> {
        let bytes = &self.receives.arena()[packet.clone()];
        let header = Header::decode(bytes).map_err(|_| DropReason::Malformed)?;
        let owner = usize::from(header.queue.number()) % self.shared.sockets.len();
        if header.queue == QueueId::CONTROL || owner != self.queue {
            return self.steer(&header, owner, slot, bytes);
        }

        let bytes = &mut self.receives.arena_mut()[packet.clone()];
        let Opened { session, peer, report_seen } =
            self.openers.open(&self.sessions, &self.shared, header, now, bytes)?;
        let opened = &bytes[HEADER..bytes.len() - TAG];
        let (meta, _) = Meta::decode(opened).map_err(|_| DropReason::Malformed)?;
        if report_seen && let Some(from) = self.receives.from(slot) {
            self.shared.notify_control(Event::PeerSeen { peer, socket: self.queue, from });
        }

        let body = packet.start + HEADER + META..packet.end - TAG;
        let key = (meta.network, session);
        let arrival = Arrival { key, counter: header.counter, part: part(meta)?, frame: body };
        if meta.content == Content::Piece {
            return self.reassemble(now, peer, header.queue, arrival);
        }

        let Self { writer, coalescer, receives, queue, .. } = self;
        let delivery = Delivery::new(writer, *queue, peer, meta.network)?;
        delivery.counters.carried(1, arrival.frame.len() as u64);
        delivery.push(coalescer, receives.arena(), arrival);
        Ok(())
    }

    /// Adds a piece to its frame, and delivers the frame if it is complete.
    #[cold]
    fn reassemble(
        &mut self,
        now: Instant,
        peer: NodeId,
        peer_queue: QueueId,
        arrival: Arrival<Key>,
    ) -> Result<(), DropReason> {
        let Self { writer, coalescer, receives, reassembler, queue, .. } = self;
        let Arrival { key, counter, part, frame: body } = arrival;
        let (network, session) = key;
        let delivery = Delivery::new(writer, *queue, peer, network)?;
        delivery.counters.carried(1, body.len() as u64);

        // The pieces of a frame have consecutive counters, so the first piece's counter identifies
        // the frame.
        let first_counter = counter.wrapping_sub(part.index.into());
        let id = FrameId { session, queue: peer_queue.number(), network, first_counter };
        let piece = Piece { index: part.index, is_last: part.last, bytes: &receives.arena()[body] };
        let joined = reassembler.push(now, peer, id, piece).map_err(|_| DropReason::Malformed)?;
        let Some(frame) = joined else { return Ok(()) };

        // The reassembled frame is outside the receive buffer, and the coalescer can hold offsets
        // into only one buffer at a time. Flush it before and after this frame.
        coalescer.flush(receives.arena(), |built| writer.write(&built));
        let part = Part { partial: part.partial, ..Part::default() };
        let whole = Arrival { key, counter, part, frame: 0..frame.len() };
        delivery.push(coalescer, &frame, whole);
        coalescer.flush(&frame, |built| writer.write(&built));
        Ok(())
    }

    /// Hands a packet to the thread that owns its queue.
    #[cold]
    fn steer(
        &self,
        header: &Header,
        owner: usize,
        slot: usize,
        packet: &[u8],
    ) -> Result<(), DropReason> {
        // Require a known session tag, so that outsiders cannot fill other threads' channels.
        if !self.sessions.by_tag.contains_key(&header.tag) {
            return Err(DropReason::UnknownPeer);
        }
        let packet = packet.to_vec();
        let steered = if header.queue == QueueId::CONTROL {
            let from = self.receives.from(slot).ok_or(DropReason::Malformed)?;
            self.shared.notify_control(Event::Received { socket: self.queue, from, packet })
        } else {
            self.shared.steer(owner, packet)
        };
        if steered { Ok(()) } else { Err(DropReason::Queue) }
    }

    /// Returns this worker's counters for packets that are not attributed to a network.
    fn counters(&self) -> &WorkerTraffic {
        &self.shared.traffic.opening[self.queue]
    }
}

/// The context for delivering a peer's frames to one network.
struct Delivery<'a> {
    writer: &'a Writer,
    senders: PeerEndpoints<'a>,
    counters: &'a WorkerTraffic,
}

impl<'a> Delivery<'a> {
    #[inline]
    fn new(
        writer: &'a Writer,
        queue: usize,
        peer: NodeId,
        network: u32,
    ) -> Result<Self, DropReason> {
        let network = writer.networks.by_number.get(&network).ok_or(DropReason::UnknownNetwork)?;
        let senders = PeerEndpoints { peer, forwarding: &network.forwarding };
        Ok(Self { writer, senders, counters: &network.traffic.opening[queue] })
    }

    /// Validates a frame in `arena` and passes it to the coalescer, or counts it as dropped.
    #[inline]
    fn push(&self, coalescer: &mut Coalescer<Key>, arena: &[u8], arrival: Arrival<Key>) {
        let accepted = accept(&arena[arrival.frame.clone()], &self.senders).and_then(|headers| {
            let pushed =
                coalescer.push(arena, arrival, &headers, |built| self.writer.write(&built));
            pushed.map_err(|_| DropReason::Malformed)
        });
        if let Err(reason) = accepted {
            self.counters.dropped(reason, 1);
        }
    }
}

/// Parses a decrypted frame and validates its source addresses.
#[inline]
fn accept(frame: &[u8], senders: &PeerEndpoints<'_>) -> Result<Headers, DropReason> {
    let headers = Headers::parse(frame).map_err(|_| DropReason::Malformed)?;
    check_source(frame, &headers, senders).map_err(|_| DropReason::Spoofed)?;
    Ok(headers)
}

/// Extracts the segmentation and checksum flags from a packet's metadata.
fn part(meta: Meta) -> Result<Part, DropReason> {
    let segment = match meta.content {
        Content::Frame | Content::Piece => false,
        Content::Segment => true,
        _ => return Err(DropReason::Malformed),
    };
    Ok(Part {
        segment,
        partial: meta.flags.has(Flags::PARTIAL_CHECKSUM),
        last: meta.flags.has(Flags::LAST),
        index: meta.index,
    })
}

/// One worker's openers. An opener decrypts one of a peer's queues in one session. The session's
/// `Root` lends it to only one thread at a time.
#[derive(Default)]
struct Openers {
    by_root: BTreeMap<(RootId, QueueId), OpenerEntry>,
}

struct OpenerEntry {
    opener: Opener,
    /// The time at which the peer was last reported to the control thread as seen.
    last_reported: Option<Instant>,
}

impl OpenerEntry {
    /// Returns whether the peer is due to be reported as seen, and if so restarts the interval.
    #[inline]
    fn take_report(&mut self, now: Instant) -> bool {
        let is_due =
            self.last_reported.is_none_or(|at| now.duration_since(at) >= SEEN_REPORT_INTERVAL);
        if is_due {
            self.last_reported = Some(now);
        }
        is_due
    }
}

/// The origin of a decrypted packet.
struct Opened {
    /// An identifier for the session, valid until the session snapshot changes.
    session: u32,
    peer: NodeId,
    /// Whether to report the peer to the control thread as seen.
    report_seen: bool,
}

impl Openers {
    /// Decrypts `packet` with the session that matches its tag, and returns that session and its
    /// peer.
    fn open(
        &mut self,
        sessions: &Sessions,
        shared: &Shared,
        header: Header,
        now: Instant,
        packet: &mut [u8],
    ) -> Result<Opened, DropReason> {
        let candidates = sessions.by_tag.get(&header.tag).map_or_default(Vec::as_slice);
        // Decrypting with the wrong key overwrites the packet, so keep a copy if several sessions
        // match.
        let copy = (candidates.len() > 1).then(|| packet.to_vec());

        let mut refused = DropReason::UnknownPeer;
        for (index, session) in candidates.iter().enumerate() {
            if let Some(copy) = &copy {
                packet.copy_from_slice(copy);
            }
            let Some(entry) = self.entry(session, header.queue, shared) else {
                refused = DropReason::NoKey;
                continue;
            };

            match open_or_catch_up(&mut entry.opener, session, header.queue, now, packet) {
                Ok(()) => {
                    let report_seen = entry.take_report(now);
                    // The tag serves as the session's identifier. Add the index, so that sessions
                    // with the same tag get different identifiers.
                    let number = header.tag.wrapping_add(index as u32);
                    return Ok(Opened { session: number, peer: session.peer, report_seen });
                }
                Err(error) => refused = reason(error),
            }
        }
        Err(refused)
    }

    /// Returns the opener for one queue of a session, and checks it out on first use. Returns
    /// `None` if it is checked out elsewhere.
    #[inline]
    fn entry(
        &mut self,
        session: &Session,
        queue: QueueId,
        shared: &Shared,
    ) -> Option<&mut OpenerEntry> {
        match self.by_root.entry((session.root.id(), queue)) {
            Entry::Occupied(entry) => Some(entry.into_mut()),
            Entry::Vacant(entry) => {
                let opener = session.root.opener(queue, &shared.config.suites).ok()?;
                Some(entry.insert(OpenerEntry { opener, last_reported: None }))
            }
        }
    }

    /// Releases the openers of session roots that have been removed.
    fn retain(&mut self, sessions: &Sessions) {
        let valid: BTreeSet<_> =
            sessions.by_tag.values().flatten().map(|session| session.root.id()).collect_tree();
        self.by_root.retain(|(root, _), _| valid.contains(root));
    }
}

/// Decrypts `packet` in place. If its key epoch is out of range, all packets of the epochs in
/// between may have been lost, so skips to the epoch from the peer's latest probe and retries.
#[inline]
fn open_or_catch_up(
    opener: &mut Opener,
    session: &Session,
    queue: QueueId,
    now: Instant,
    packet: &mut [u8],
) -> Result<(), Refused> {
    let result = opener.open(now, packet).map(drop);
    if result != Err(Refused::Epoch) {
        return result;
    }
    opener.catch_up(session.epoch(queue));
    opener.open(now, packet).map(drop)
}

pub(crate) fn reason(refused: Refused) -> DropReason {
    match refused {
        Refused::Malformed(_) => DropReason::Malformed,
        Refused::Foreign => DropReason::UnknownPeer,
        Refused::Suite | Refused::Exhausted => DropReason::NoKey,
        Refused::Expired => DropReason::Expired,
        Refused::Replay => DropReason::Replay,
        Refused::Epoch => DropReason::Epoch,
        Refused::Auth => DropReason::Auth,
    }
}

/// The interval at which an active peer is reported to the control thread as seen.
const SEEN_REPORT_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::{TunnelConfig, key::OVERHEAD};

    #[test]
    fn steered_burst_needs_one_wakeup() {
        let (shared, ends) = Shared::open(TunnelConfig::on_loopback(16_811)).unwrap();
        let steered = Arc::new(ends.steered.into_iter().next().unwrap());
        let count = 4 * BufferLayout::PACKETS.count as u64 + 1;
        // A packet for queue 0 with an unknown session tag, which the worker counts as a drop.
        let packet = [&[0x11][..], &[0; OVERHEAD - 1]].concat();
        for _ in 0..count {
            assert!(shared.steer(0, packet.clone()));
        }

        let opened = counted(&shared, steered, DropReason::UnknownPeer, count);
        assert_eq!(opened, count, "steered packets are left in the channel");
    }

    #[test]
    fn empty_datagram_counts_as_malformed() {
        let (shared, ends) = Shared::open(TunnelConfig::on_loopback(16_815)).unwrap();
        let sender = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        for _ in 0..3 {
            sender.send_to(&[], shared.sockets[0].local()).unwrap();
        }
        let steered = Arc::new(ends.steered.into_iter().next().unwrap());
        assert_eq!(counted(&shared, steered, DropReason::Malformed, 3), 3);
    }

    /// Runs the worker for queue 0 until it has dropped `count` packets for `reason` or times out.
    /// Returns the number of drops.
    fn counted(
        shared: &Arc<Shared>,
        steered: Arc<SteeredPackets>,
        reason: DropReason,
        count: u64,
    ) -> u64 {
        let own = Arc::clone(shared);
        let thread = thread::spawn(move || OpenWorker::new(own, 0, steered).run());
        let dropped = || shared.traffic.read().dropped(reason);
        let deadline = Instant::now() + Duration::from_secs(10);
        while dropped() < count && Instant::now() < deadline {
            thread::yield_now();
        }
        shared.stop.set();
        thread.join().unwrap();
        dropped()
    }
}
