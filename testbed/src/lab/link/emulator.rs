//! The thread that carries diverted frames through their lanes.

use std::{
    io::Read as _,
    os::fd::{AsFd as _, AsRawFd as _},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use nix::{
    ifaddrs::getifaddrs,
    poll::{PollFd, PollFlags, ppoll},
    sys::socket::{self, AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, sockopt},
};
use socket2::Socket;

use super::{Direction, Link, LinkCounters, lane::Lane};
use crate::in_network_namespace;

/// The emulated links of one lab. Dropping this value ends their thread.
#[derive(Debug)]
pub(crate) struct Emulator {
    lanes: Arc<Mutex<Vec<Lane>>>,
    seed: u64,
}

impl Emulator {
    /// The script that creates the emulator's veth.
    pub(crate) const SETUP: &str = "
        ip link add links mtu 65535 type veth peer name emulator mtu 65535
        ethtool -K links tx off tso off tx-udp-segmentation off >/dev/null
        for device in links emulator; do
          ip link set $device addrgenmode none
          ip link set $device arp off up
        done";

    /// Starts the thread for a namespace in which [`SETUP`](Self::SETUP) has run.
    pub(crate) fn start(namespace: &Path, seed: u64) -> anyhow::Result<Self> {
        let socket = in_network_namespace(namespace, open_socket)?;
        let lanes = Arc::default();
        let shared = Arc::downgrade(&lanes);
        thread::Builder::new().name("links".into()).spawn(move || run(&socket, &shared))?;
        Ok(Self { lanes, seed })
    }

    /// Changes one direction. Frames that are already on their way still arrive.
    pub(crate) fn set(&self, direction: Direction, link: Link) {
        let mut lanes = locked(&self.lanes);
        match lanes.iter_mut().find(|lane| lane.direction == direction) {
            Some(lane) => lane.link = link,
            None => lanes.push(Lane::new(direction, link, self.seed, Instant::now())),
        }
    }

    pub(crate) fn directions(&self) -> Vec<Direction> {
        locked(&self.lanes).iter().map(|lane| lane.direction).collect()
    }

    pub(crate) fn counters(&self, direction: Direction) -> Option<LinkCounters> {
        Some(locked(&self.lanes).iter().find(|lane| lane.direction == direction)?.counters)
    }
}

fn open_socket() -> anyhow::Result<Socket> {
    let address = getifaddrs()?
        .filter(|interface| interface.interface_name == "emulator")
        .find_map(|interface| interface.address?.as_link_addr().copied())
        .context("the link emulator's interface is missing")?;

    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket::socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll)?;
    socket::bind(socket.as_raw_fd(), &address)?;
    setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER_BYTES)?;
    setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER_BYTES)?;

    // Discard the frames that the socket copied from other interfaces before it was bound.
    let mut socket = Socket::from(socket);
    while socket.read(&mut [0]).is_ok() {}
    Ok(socket)
}

fn run(socket: &Socket, lanes: &Weak<Mutex<Vec<Lane>>>) {
    // Run ahead of the lab's programs where that is permitted, or their load would add delay.
    let _ = rustix::process::setpriority_process(None, -15);

    let mut buffer = vec![0; 1 << 17];
    while let Some(lanes) = lanes.upgrade() {
        let mut lanes = locked(&lanes);
        read_frames(socket, &mut lanes, &mut buffer);
        let pause = deliver_frames(socket, &mut lanes);
        drop(lanes);

        let mut readable = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
        let _ = ppoll(&mut readable, Some(pause.into()), None);
    }
}

/// Moves a batch of frames from the socket to their lanes.
fn read_frames(mut socket: &Socket, lanes: &mut [Lane], buffer: &mut [u8]) {
    let now = Instant::now();
    for _ in 0..MAX_BATCH {
        let Ok(length) = socket.read(buffer) else { return };

        // The last byte of a host's MAC is its index.
        let direction = Direction { from: buffer[11], to: buffer[5] };
        let Some(lane) = lanes.iter_mut().find(|lane| lane.direction == direction) else {
            continue;
        };
        if let Some(error) = lane.send(&buffer[..length], now) {
            let _ = socket.send(&error);
        }
    }
}

/// Sends the frames that are due, and returns the time until the next one is.
fn deliver_frames(socket: &Socket, lanes: &mut [Lane]) -> Duration {
    let now = Instant::now();
    let mut wake = now + MAX_PAUSE;
    for lane in lanes {
        while let Some(frame) = lane.receive(now) {
            let _ = socket.send(&frame);
        }
        if let Some(due) = lane.next_due() {
            wake = wake.min(due);
        }
    }
    wake.max(now + MIN_PAUSE).saturating_duration_since(Instant::now())
}

fn locked(lanes: &Mutex<Vec<Lane>>) -> MutexGuard<'_, Vec<Lane>> {
    lanes.lock().unwrap_or_else(PoisonError::into_inner)
}

const MAX_BATCH: usize = 64;
/// Lets a busy link deliver several frames each time that the thread wakes.
const MIN_PAUSE: Duration = Duration::from_micros(500);
/// Bounds the time for which the thread outlives its lab.
const MAX_PAUSE: Duration = Duration::from_millis(200);
/// Holds the frames that arrive while the thread waits for a CPU.
const SOCKET_BUFFER_BYTES: usize = 32 << 20;
