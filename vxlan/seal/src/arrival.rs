//! The core and the time at which a packet was queued for a worker.
//!
//! The kernel reports neither for a TAP or an unconnected UDP socket, so a small eBPF filter writes
//! them to shared memory. The filter accepts every packet and reads none of its bytes.

#![expect(unsafe_code, reason = "libc has no wrapper for bpf(2), and the map is shared memory")]

use std::{
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
    ptr,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use nix::{errno::Errno, setsockopt_impl, sockopt_impl, sys::socket::setsockopt};

use crate::key::QUEUES;

/// One of a tunnel's packet-processing threads, with the number of its queue.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Worker {
    Sealing(usize),
    Opening(usize),
}

/// The first packet that was queued for a worker since the last [`Arrivals::take`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) core: usize,
    /// The time on the clock of [`now`].
    pub(crate) at: Duration,
}

/// The memory in which the filters record an [`Arrival`] for each worker.
#[derive(Debug)]
pub(crate) struct Arrivals {
    slots: *mut Slots,
    tap_filter: OwnedFd,
}

type Slots = [Slot; 2 * QUEUES as usize];

/// The value of the eBPF map. Each has its own cache line.
#[repr(C, align(64))]
struct Slot {
    /// The time of arrival in nanoseconds, or 0 if the slot is free.
    at: AtomicU64,
    core: AtomicU64,
}

// SAFETY: `slots` points to atomics, and stays mapped until the value is dropped.
unsafe impl Send for Arrivals {}
// SAFETY: as for `Send`.
unsafe impl Sync for Arrivals {}

impl Arrivals {
    /// Starts recording arrivals on `sockets`, one for each queue.
    ///
    /// # Errors
    ///
    /// Fails if the process may not load eBPF programs.
    pub(crate) fn record(sockets: &[impl AsFd]) -> io::Result<Self> {
        let map = create_map()?;
        for (queue, socket) in sockets.iter().enumerate() {
            let filter = load_filter(&map, Worker::Opening(queue), 1)?;
            setsockopt(socket, AttachBpf, &(filter.as_raw_fd() as usize))?;
        }
        let tap_filter = load_filter(&map, Worker::Sealing(0), sockets.len())?;
        let (access, fd) = (libc::PROT_READ | libc::PROT_WRITE, map.as_raw_fd());
        // SAFETY: the kernel chooses an unused address. The mapping keeps the map alive.
        let slots = unsafe {
            libc::mmap(ptr::null_mut(), size_of::<Slots>(), access, libc::MAP_SHARED, fd, 0)
        };
        if slots == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { slots: slots.cast(), tap_filter })
    }

    /// Returns the filter that records the arrivals on all queues of a TAP.
    pub(crate) fn tap_filter(&self) -> BorrowedFd<'_> {
        self.tap_filter.as_fd()
    }

    /// Returns the recorded arrival and frees the slot. The filter only reads an occupied slot, so
    /// a worker that stops calling this shares no modified cache line with its senders.
    pub(crate) fn take(&self, worker: Worker) -> Option<Arrival> {
        // SAFETY: the mapping is page-aligned, initialised to zero and as large as `Slots`.
        let slot = &unsafe { &*self.slots }[worker.slot()];
        let at = slot.at.load(Ordering::Acquire);
        if at == 0 {
            return None;
        }
        let core = slot.core.load(Ordering::Relaxed) as usize;
        slot.at.store(0, Ordering::Release);
        Some(Arrival { core, at: Duration::from_nanos(at) })
    }
}

impl Drop for Arrivals {
    fn drop(&mut self) {
        // SAFETY: `record` created this mapping, and no reference to it outlives `self`.
        unsafe { libc::munmap(self.slots.cast(), size_of::<Slots>()) };
    }
}

impl Worker {
    /// Returns a number that is unique among the workers of a tunnel.
    fn slot(self) -> usize {
        match self {
            Self::Sealing(queue) => queue,
            Self::Opening(queue) => usize::from(QUEUES) + queue,
        }
    }
}

/// Reads `CLOCK_MONOTONIC`, the clock of the filters. `Instant` does not reveal its value.
pub(crate) fn now() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes during the call.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &raw mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

sockopt_impl!(AttachBpf, SetOnly, libc::SOL_SOCKET, SO_ATTACH_BPF, usize);

fn create_map() -> io::Result<OwnedFd> {
    let [key_bytes, value_bytes, entries] =
        [size_of::<u32>(), size_of::<Slot>(), size_of::<Slots>() / size_of::<Slot>()]
            .map(|number| number as u32);
    let attributes = [BPF_MAP_TYPE_ARRAY, key_bytes, value_bytes, entries, BPF_F_MMAPABLE];
    // SAFETY: these are the first five fields for this command, and none is a pointer.
    unsafe { bpf(BPF_MAP_CREATE, &attributes) }
}

/// Loads a filter that spreads a device's queues over `workers` consecutive slots from `first`.
fn load_filter(map: &OwnedFd, first: Worker, workers: usize) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Attributes {
        kind: u32,
        count: u32,
        instructions: u64,
        licence: u64,
    }

    let op = Instruction::new;
    let program = [
        op(0x61, 2, 1, 12, 0),                  // r2 = skb->queue_mapping
        op(0x97, 2, 0, 0, workers as i32),      // r2 %= workers
        op(0x07, 2, 0, 0, first.slot() as i32), // r2 += first
        op(0x63, 10, 2, -4, 0),                 // *(u32 *)(r10 - 4) = r2
        op(0xbf, 2, 10, 0, 0),                  // r2 = r10
        op(0x07, 2, 0, 0, -4),                  // r2 += -4
        op(0x18, 1, 1, 0, map.as_raw_fd()),     // r1 = map
        op(0x00, 0, 0, 0, 0),                   // (its second half)
        op(0x85, 0, 0, 0, 1),                   // r0 = bpf_map_lookup_elem(r1, r2)
        op(0x15, 0, 0, 7, 0),                   // if r0 == 0 goto accept
        op(0xbf, 6, 0, 0, 0),                   // r6 = r0
        op(0x79, 1, 6, 0, 0),                   // r1 = r6->at
        op(0x55, 1, 0, 4, 0),                   // if r1 != 0 goto accept
        op(0x85, 0, 0, 0, 8),                   // r0 = bpf_get_smp_processor_id()
        op(0x7b, 6, 0, 8, 0),                   // r6->core = r0
        op(0x85, 0, 0, 0, 5),                   // r0 = bpf_ktime_get_ns()
        op(0x7b, 6, 0, 0, 0),                   // r6->at = r0
        op(0xb7, 0, 0, 0, i32::MAX),            // accept: r0 = the number of bytes to keep
        op(0x95, 0, 0, 0, 0),                   // return r0
    ];
    let attributes = Attributes {
        kind: BPF_PROG_TYPE_SOCKET_FILTER,
        count: program.len() as u32,
        instructions: program.as_ptr() as u64,
        licence: c"".as_ptr() as u64,
    };
    // SAFETY: these are the first four fields for this command. The kernel only reads `program` and
    // the string, which outlive the call.
    unsafe { bpf(BPF_PROG_LOAD, &attributes) }
}

/// `struct bpf_insn`, as encoded on a little-endian machine (RFC 9669 §3).
#[repr(C)]
struct Instruction {
    opcode: u8,
    registers: u8,
    offset: i16,
    immediate: i32,
}

impl Instruction {
    fn new(opcode: u8, destination: u8, source: u8, offset: i16, immediate: i32) -> Self {
        Self { opcode, registers: source << 4 | destination, offset, immediate }
    }
}

/// # Safety
///
/// `command` must return a new descriptor, and `attributes` must be a valid start of its
/// `union bpf_attr`.
unsafe fn bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<OwnedFd> {
    loop {
        // SAFETY: guaranteed by the caller. The kernel takes the remaining fields as zero.
        let fd = unsafe {
            libc::syscall(libc::SYS_bpf, command, ptr::from_ref(attributes), size_of::<T>())
        };
        match Errno::result(fd) {
            // A signal interrupted the verifier.
            Err(Errno::EAGAIN) => {}
            // SAFETY: the descriptor is new, so nothing else owns it.
            fd => return Ok(unsafe { OwnedFd::from_raw_fd(fd? as RawFd) }),
        }
    }
}

// Constants from include/uapi/linux/bpf.h and include/uapi/asm-generic/socket.h.
const BPF_MAP_CREATE: libc::c_int = 0;
const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_MAP_TYPE_ARRAY: u32 = 2;
const BPF_PROG_TYPE_SOCKET_FILTER: u32 = 1;
const BPF_F_MMAPABLE: u32 = 1 << 10;
const SO_ATTACH_BPF: libc::c_int = 50;

#[cfg(test)]
mod tests {
    use std::{fs::File, io::Read as _, net::UdpSocket, process::Command, thread};

    use nix::{
        sched::{CloneFlags, CpuSet, sched_getcpu, sched_setaffinity, unshare},
        unistd::Pid,
    };

    use super::*;
    use crate::{OffloadSwitches, Tap};

    #[test]
    fn frame_is_recorded_for_the_worker_of_its_queue() {
        let test = || {
            unshare(CloneFlags::CLONE_NEWNET).expect("the tests run as root");
            let (core, mut only) = (sched_getcpu().unwrap(), CpuSet::new());
            only.set(core).unwrap();
            sched_setaffinity(Pid::from_raw(0), &only).unwrap();
            let socket = || UdpSocket::bind("0.0.0.0:0").unwrap();
            let arrivals = Arrivals::record(&[socket(), socket()]).unwrap();
            let tap = Tap::ensure("tap0", 4, OffloadSwitches::ALL_ON).unwrap();
            tap.set_filter(arrivals.tap_filter()).unwrap();
            // Without a qdisc and IPv6, the TAP gets only this thread's frames, and at once.
            let up = "ip link set tap0 addrgenmode none; tc qdisc add dev tap0 root noqueue
                      ip address add 192.0.2.1/24 dev tap0; ip link set tap0 up arp off";
            assert!(Command::new("sh").args(["-ec", up]).status().unwrap().success());
            let (_, queues) = tap.into_parts();

            for _ in 0..32 {
                let before = now();
                socket().send_to(&[7; 1000], "192.0.2.2:9").unwrap();
                let has_frame = |mut queue: &File| queue.read(&mut [0; 2000]).unwrap_or(0) > 1000;
                let queue = queues.iter().position(has_frame).unwrap();

                let arrival = arrivals.take(Worker::Sealing(queue % 2)).unwrap();
                assert_eq!(arrival.core, core);
                assert!(arrival.at.abs_diff(before) < Duration::from_secs(60));
                assert!((0..2).all(|queue| arrivals.take(Worker::Sealing(queue)).is_none()));
            }
        };
        thread::spawn(test).join().unwrap();
    }
}
