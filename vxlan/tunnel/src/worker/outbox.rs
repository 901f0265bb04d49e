use std::{ops::Range, sync::Arc};

use nix::errno::Errno;
use socket2::SockAddr;

use crate::{
    Offload,
    counters::WorkerCounter,
    mmsg::{MAX_PAYLOAD, MAX_SEGMENTS, Run, SendBatch},
    routes::Hop,
    shared::Shared,
    socket::QueueSocket,
};

/// The queue of sealed packets to send. Consecutive packets with the same size and destination form
/// a *run*, which one UDP GSO send transmits.
pub(super) struct Outbox {
    shared: Arc<Shared>,
    queue: usize,
    buffer: Box<[u8]>,
    used: usize,
    runs: Vec<Pending>,
    hops: Vec<Hop>,
    sends: SendBatch,
    /// Whether `UDP_SEGMENT` was usable for sending a multi-packet run at the last flush.
    segment: bool,
    lost: Lost,
}

/// The numbers of packets that could not be sent, by cause.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Lost {
    pub(super) queue: u64,
    pub(super) too_big: u64,
    pub(super) no_path: u64,
}

struct Pending {
    run: Run,
    hop: usize,
    /// Whether the run ends with a short packet, after which no packet may be appended.
    closed: bool,
}

impl Outbox {
    pub(super) fn new(shared: Arc<Shared>, queue: usize) -> Self {
        Self {
            segment: shared.offloads.is_on(Offload::UdpSegment),
            shared,
            queue,
            buffer: vec![0; CAPACITY].into(),
            used: 0,
            runs: Vec::with_capacity(MAX_RUNS),
            hops: Vec::with_capacity(MAX_RUNS),
            sends: SendBatch::new(),
            lost: Lost::default(),
        }
    }

    /// Returns buffer space for a packet of `len` bytes, flushing first if the outbox is full.
    pub(super) fn reserve(&mut self, len: usize, syscalls: &WorkerCounter) -> &mut [u8] {
        if self.used + len > self.buffer.len() || self.runs.len() == MAX_RUNS {
            self.flush(syscalls);
        }
        &mut self.buffer[self.used..self.used + len]
    }

    /// Queues the `len` bytes from [`reserve`](Self::reserve) as a packet to `hop`.
    pub(super) fn push(&mut self, len: usize, hop: &Hop) {
        let bytes = self.used..self.used + len;
        self.used += len;
        if self.segment
            && let Some(last) = self.runs.last_mut()
            && same_hop(&self.hops[last.hop], hop)
            && last.take(&bytes)
        {
            return;
        }

        // Start a new run. Consecutive runs to the same hop share one entry in `hops`.
        let is_same_hop = self.hops.last().is_some_and(|last| same_hop(last, hop));
        if !is_same_hop {
            self.hops.push(hop.clone());
        }
        let hop_index = self.hops.len() - 1;
        self.runs.push(Pending { run: Run { bytes, size: len }, hop: hop_index, closed: false });
    }

    /// Returns whether enough data is queued to justify a system call.
    pub(super) fn is_full(&self) -> bool {
        self.used >= FLUSH_THRESHOLD
    }

    /// Returns and resets the counts of unsent packets.
    pub(super) fn take_lost(&mut self) -> Lost {
        std::mem::take(&mut self.lost)
    }

    /// Sends all queued packets.
    pub(super) fn flush(&mut self, syscalls: &WorkerCounter) {
        let mut next = 0;
        while next < self.runs.len() {
            let socket = self.hops[self.runs[next].hop].socket;
            let of_socket = self.runs[next..]
                .iter()
                .take_while(|pending| self.hops[pending.hop].socket == socket)
                .count();
            self.send(next..next + of_socket, socket, syscalls);
            next += of_socket;
        }
        self.runs.clear();
        self.hops.clear();
        self.used = 0;
        self.segment = self.shared.offloads.is_on(Offload::UdpSegment);
    }

    /// Sends `runs`, which must all use the same socket.
    fn send(&mut self, mut runs: Range<usize>, socket: usize, syscalls: &WorkerCounter) {
        let shared = Arc::clone(&self.shared);
        let socket = &shared.sockets[socket];
        let used = &shared.used(Offload::UdpSegment).sealing[self.queue];

        while !runs.is_empty() {
            let waiting = self.runs[runs.clone()]
                .iter()
                .map(|pending| (&pending.run, &self.hops[pending.hop].to));
            syscalls.add(1);
            match self.sends.send(socket, &self.buffer, waiting) {
                Ok(sent) => {
                    // Count the sent runs that used UDP GSO, and continue with the unsent runs.
                    let sent = runs.start..runs.start + sent;
                    let segmented =
                        self.runs[sent.clone()].iter().filter(|pending| pending.run.packets() > 1);
                    used.add(segmented.count() as u64);
                    runs.start = sent.end;
                }
                Err(Errno::EINTR) => {}
                // Any other error applies to the first run only.
                Err(errno) => {
                    self.send_refused(runs.start, errno, socket, syscalls);
                    runs.start += 1;
                }
            }
        }
    }

    /// Recovers from a rejected run by resending its packets individually.
    ///
    /// If they all succeed, UDP GSO does not work on this route and is disabled. That happens on
    /// devices without checksum offload on older kernels. Otherwise the likely cause is a lower
    /// path MTU.
    fn send_refused(
        &mut self,
        index: usize,
        errno: Errno,
        socket: &QueueSocket,
        syscalls: &WorkerCounter,
    ) {
        let run = &self.runs[index].run;
        let may_be_gso_fault = run.packets() > 1
            && matches!(errno, Errno::EIO | Errno::EINVAL | Errno::EMSGSIZE | Errno::EOPNOTSUPP);
        if !may_be_gso_fault {
            return self.record_drop(index, errno, run.packets() as u64);
        }
        let all_sent = self.send_singly(index, socket, syscalls);
        if all_sent {
            self.shared
                .stop_batching(format!("UDP GSO send on {} failed: {errno}", socket.local()));
        }
    }

    /// Sends each packet of a run separately. Returns `true` if all were sent.
    fn send_singly(
        &mut self,
        index: usize,
        socket: &QueueSocket,
        syscalls: &WorkerCounter,
    ) -> bool {
        let Pending { ref run, hop, .. } = self.runs[index];
        let singles: Vec<_> = run.singles().collect();
        let to: SockAddr = self.hops[hop].to.clone();

        let mut next = 0;
        let mut all_sent = true;
        while next < singles.len() {
            syscalls.add(1);
            let waiting = singles[next..].iter().map(|single| (single, &to));
            match self.sends.send(socket, &self.buffer, waiting) {
                Ok(sent) => next += sent,
                Err(Errno::EINTR) => {}
                Err(errno) => {
                    all_sent = false;
                    self.record_drop(index, errno, 1);
                    next += 1;
                }
            }
        }
        all_sent
    }

    fn record_drop(&mut self, index: usize, errno: Errno, packets: u64) {
        match errno {
            Errno::EMSGSIZE => {
                self.lost.too_big += packets;
                let Pending { ref run, hop, .. } = self.runs[index];
                self.shared.report_too_big(&self.hops[hop], run.size);
            }
            Errno::EAGAIN | Errno::ENOBUFS | Errno::ENOMEM => self.lost.queue += packets,
            _ => self.lost.no_path += packets,
        }
    }
}

impl Pending {
    /// Appends the packet at `bytes` to the run if the UDP GSO limits allow it, and returns whether
    /// they did.
    fn take(&mut self, bytes: &Range<usize>) -> bool {
        let Run { bytes: run, size } = &mut self.run;
        let continues_run = !self.closed && run.end == bytes.start && bytes.len() <= *size;
        let has_room = run.len() < *size * MAX_SEGMENTS && run.len() + bytes.len() <= MAX_PAYLOAD;
        if !continues_run || !has_room {
            return false;
        }

        self.closed = bytes.len() < *size;
        run.end = bytes.end;
        true
    }
}

fn same_hop(one: &Hop, other: &Hop) -> bool {
    one.socket == other.socket && one.to == other.to
}

/// The outbox size in bytes, which exceeds the sealed size of the largest GSO frame.
const CAPACITY: usize = 256 << 10;

/// The number of queued bytes above which further batching gains nothing.
const FLUSH_THRESHOLD: usize = 64 << 10;

const MAX_RUNS: usize = 256;

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;
    use crate::{OffloadState, OffloadSwitches, TunnelConfig, socket};

    /// Creates an outbox on loopback and a socket that receives its packets.
    fn outbox(port: u16, offloads: OffloadSwitches) -> (Arc<Shared>, Outbox, UdpSocket, Hop) {
        let config = TunnelConfig { offloads, ..TunnelConfig::on_loopback(port) };
        let (shared, _) = Shared::open(config).unwrap();
        let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
        receiver.set_nonblocking(true).unwrap();
        let hop = Hop { socket: 0, to: receiver.local_addr().unwrap().into() };
        let outbox = Outbox::new(Arc::clone(&shared), 0);
        (shared, outbox, receiver, hop)
    }

    fn push(outbox: &mut Outbox, hop: &Hop, len: usize, byte: u8) {
        outbox.reserve(len, &WorkerCounter::default()).fill(byte);
        outbox.push(len, hop);
    }

    fn received(receiver: &UdpSocket) -> Vec<(usize, u8)> {
        let mut datagram = [0; 2000];
        std::iter::from_fn(|| receiver.recv(&mut datagram).ok().map(|len| (len, datagram[0])))
            .collect()
    }

    #[test]
    fn short_packet_ends_run() {
        let (shared, mut outbox, receiver, hop) = outbox(16_791, OffloadSwitches::ALL_ON);
        for (byte, len) in [100, 100, 60, 100, 200, 200].into_iter().enumerate() {
            push(&mut outbox, &hop, len, byte as u8);
        }
        let runs: Vec<_> = outbox.runs.iter().map(|pending| pending.run.packets()).collect();
        assert_eq!(runs, [3, 1, 2]);

        outbox.flush(&WorkerCounter::default());
        let lens = [(100, 0), (100, 1), (60, 2), (100, 3), (200, 4), (200, 5)];
        assert_eq!(received(&receiver), lens);
        assert_eq!(shared.used(Offload::UdpSegment).read(), 2);
    }

    #[test]
    fn run_respects_gso_limits() {
        let (_, mut outbox, _, hop) = outbox(16_793, OffloadSwitches::ALL_ON);
        for _ in 0..65 {
            push(&mut outbox, &hop, 64, 0);
        }
        for _ in 0..45 {
            push(&mut outbox, &hop, 1482, 0);
        }
        let runs: Vec<_> = outbox.runs.iter().map(|pending| pending.run.packets()).collect();
        assert_eq!(runs, [64, 1, 44, 1]);
    }

    #[test]
    fn rejected_run_falls_back_without_loss() {
        let (shared, mut outbox, receiver, hop) = outbox(16_795, OffloadSwitches::ALL_ON);
        // The kernel rejects UDP GSO on a socket with checksums disabled.
        socket::forbid_checksums(&shared.sockets[0]).unwrap();
        for byte in 0..10 {
            push(&mut outbox, &hop, 100, byte);
        }
        outbox.flush(&WorkerCounter::default());

        assert_eq!(received(&receiver), (0..10).map(|byte| (100, byte)).collect::<Vec<_>>());
        assert_eq!(outbox.take_lost(), Lost::default());
        let state = shared.offloads.state(Offload::UdpSegment);
        assert!(matches!(state, OffloadState::FellBack(_)), "{state}");

        for byte in 0..3 {
            push(&mut outbox, &hop, 100, byte);
        }
        assert_eq!(outbox.runs.len(), 3);
        outbox.flush(&WorkerCounter::default());
        assert_eq!(received(&receiver).len(), 3);
        assert_eq!(shared.offloads.refused(Offload::UdpSegment), 1);
    }

    #[test]
    fn unroutable_packet_keeps_offload_enabled() {
        let (shared, mut outbox, receiver, _) = outbox(16_797, OffloadSwitches::ALL_ON);
        let nowhere = "240.0.0.1:9".parse::<std::net::SocketAddr>().unwrap();
        push(&mut outbox, &Hop { socket: 0, to: nowhere.into() }, 100, 1);
        outbox.flush(&WorkerCounter::default());
        assert_eq!(outbox.take_lost(), Lost { no_path: 1, ..Lost::default() });
        assert!(shared.offloads.is_on(Offload::UdpSegment));
        assert!(received(&receiver).is_empty());
    }
}
