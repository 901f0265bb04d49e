//! A blocking nfnetlink socket for one namespace.
//!
//! Frequent updates use this socket instead of the `nft` binary, which reads a whole table before
//! adding to it, and waits on exit until the kernel has freed deleted objects.

use std::{
    io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::{
        socket::{
            AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind,
            getsockname, recv, sendto, setsockopt, socket, sockopt,
        },
        time::{TimeVal, TimeValLike as _},
    },
};

use super::attributes::Writer;
use crate::sys::{
    namespace::{Namespace, NamespaceError},
    receive_buffer::ReceiveBuffer,
};

/// An nfnetlink request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Request {
    /// The subsystem in the high byte and the message type in the low byte.
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    /// The address family (`NFPROTO_*`).
    pub(crate) family: u8,
    pub(crate) body: Writer,
}

/// An nfnetlink response.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) family: u8,
    pub(crate) body: Vec<u8>,
}

impl Response {
    fn of(body: &[u8]) -> Self {
        Self {
            family: body.first().copied().unwrap_or_default(),
            body: body.get(FAMILY_HEADER..).unwrap_or_default().to_vec(),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Netfilter {
    socket: OwnedFd,
    sequence: u32,
    send_buffer_size: usize,
}

impl Netfilter {
    pub(crate) fn open(namespace: &Namespace) -> Result<Self, NetfilterError> {
        let socket = open(namespace, SockFlag::SOCK_CLOEXEC, 0)?;
        let timeout = TimeVal::milliseconds(TIMEOUT.as_millis() as i64);
        setsockopt(&socket, sockopt::ReceiveTimeout, &timeout).map_err(io::Error::from)?;
        Ok(Self { socket, sequence: 0, send_buffer_size: 0 })
    }

    /// Returns the socket's netlink port id, which appears in notifications of its changes.
    pub(crate) fn port(&self) -> Result<u32, NetfilterError> {
        let address: NetlinkAddr = getsockname(self.socket.as_raw_fd()).map_err(io::Error::from)?;
        Ok(address.pid())
    }

    /// Applies `requests` as one atomic nftables transaction.
    pub(crate) fn commit(&mut self, requests: &[Request]) -> Result<(), NetfilterError> {
        let mut bytes = Vec::new();
        self.append(&mut bytes, NFNL_MSG_BATCH_BEGIN, NLM_F_REQUEST, 0, NFTABLES, &[]);
        let first = self.sequence.wrapping_add(1);
        for Request { kind, flags, family, body } in requests {
            self.append(&mut bytes, *kind, NLM_F_REQUEST | flags, *family, 0, &body.0);
        }
        self.append(&mut bytes, NFNL_MSG_BATCH_END, NLM_F_REQUEST, 0, NFTABLES, &[]);
        self.grow_send_buffer(bytes.len());
        self.send(&bytes)?;
        // The kernel executes the batch during `send` and responds only with errors.
        let (mut refused, mut buffer) = (None, ReceiveBuffer::take());
        while let Some(length) = self.receive_now(&mut buffer)? {
            for (header, body) in messages(&buffer[..length]) {
                let error = (header.kind == NLMSG_ERROR).then(|| errno(body)).flatten();
                if let (Some(errno), None) = (error, &refused) {
                    let index = header.sequence.wrapping_sub(first) as usize;
                    let kind = requests.get(index).map_or(NFNL_MSG_BATCH_END, |r| r.kind);
                    refused = Some(NetfilterError::Refused { errno, kind: kind & 0xff });
                }
            }
        }
        refused.map_or(Ok(()), Err)
    }

    /// Executes `requests` independently and returns how many succeeded. Failures with errno
    /// `ignore` are skipped.
    pub(crate) fn each(
        &mut self,
        requests: &[Request],
        ignore: Errno,
    ) -> Result<u64, NetfilterError> {
        let (mut done, mut buffer) = (0, ReceiveBuffer::take());
        for chunk in requests.chunks(CHUNK) {
            let mut bytes = Vec::new();
            for Request { kind, flags, family, body } in chunk {
                let flags = NLM_F_REQUEST | NLM_F_ACK | flags;
                self.append(&mut bytes, *kind, flags, *family, 0, &body.0);
            }
            self.send(&bytes)?;
            let (mut pending, mut refused) = (chunk.len(), None);
            while pending > 0 {
                let length = self.receive(&mut buffer)?;
                for (header, body) in messages(&buffer[..length]) {
                    // Skip late responses to earlier, abandoned requests.
                    let age = self.sequence.wrapping_sub(header.sequence) as usize;
                    if header.kind != NLMSG_ERROR || age >= chunk.len() {
                        continue;
                    }
                    pending -= 1;
                    match errno(body) {
                        None => done += 1,
                        Some(errno) if errno == ignore => {}
                        Some(errno) => refused = refused.or(Some(errno)),
                    }
                }
            }
            if let Some(errno) = refused {
                return Err(NetfilterError::Refused { errno, kind: chunk[0].kind & 0xff });
            }
        }
        Ok(done)
    }

    /// Requests a single object.
    pub(crate) fn get(&mut self, request: &Request) -> Result<Response, NetfilterError> {
        let Request { kind, flags, family, body } = request;
        let mut bytes = Vec::new();
        self.append(&mut bytes, *kind, NLM_F_REQUEST | flags, *family, 0, &body.0);
        self.send(&bytes)?;
        let mut buffer = ReceiveBuffer::take();
        loop {
            let length = self.receive(&mut buffer)?;
            for (header, body) in messages(&buffer[..length]) {
                if header.sequence != self.sequence {
                    continue;
                }
                let error = (header.kind == NLMSG_ERROR).then(|| errno(body)).flatten();
                return match error {
                    Some(errno) => Err(NetfilterError::Refused { errno, kind: kind & 0xff }),
                    None => Ok(Response::of(body)),
                };
            }
        }
    }

    /// Dumps all objects that match `request`.
    pub(crate) fn dump(&mut self, request: &Request) -> Result<Vec<Response>, NetfilterError> {
        self.attempt(request, |responses: &mut Vec<_>, body| responses.push(Response::of(body)))
    }

    /// Like [`dump`](Self::dump), but folds each response into an accumulator with `keep`.
    pub(crate) fn gather<T: Default>(
        &mut self,
        request: &Request,
        keep: impl Fn(&mut T, &[u8]),
    ) -> Result<T, NetfilterError> {
        self.attempt(request, |kept: &mut T, body| {
            keep(kept, body.get(FAMILY_HEADER..).unwrap_or_default());
        })
    }

    fn attempt<T: Default>(
        &mut self,
        request: &Request,
        keep: impl Fn(&mut T, &[u8]),
    ) -> Result<T, NetfilterError> {
        for _ in 0..DUMP_ATTEMPTS {
            let mut kept = T::default();
            match self.dump_once(request, |body| keep(&mut kept, body)) {
                Err(NetfilterError::Interrupted) => {}
                other => return other.map(|()| kept),
            }
        }
        Err(NetfilterError::Interrupted)
    }

    fn dump_once(
        &mut self,
        request: &Request,
        mut keep: impl FnMut(&[u8]),
    ) -> Result<(), NetfilterError> {
        let Request { kind, flags, family, body } = request;
        let mut bytes = Vec::new();
        self.append(&mut bytes, *kind, NLM_F_REQUEST | NLM_F_DUMP | flags, *family, 0, &body.0);
        self.send(&bytes)?;
        let (mut interrupted, mut buffer) = (false, ReceiveBuffer::take());
        loop {
            let length = self.receive(&mut buffer)?;
            for (header, body) in messages(&buffer[..length]) {
                if header.sequence != self.sequence {
                    continue;
                }
                interrupted |= header.flags & NLM_F_DUMP_INTR != 0;
                match header.kind {
                    NLMSG_DONE if interrupted => return Err(NetfilterError::Interrupted),
                    NLMSG_DONE => return Ok(()),
                    NLMSG_ERROR => {
                        return match errno(body) {
                            // `ENOENT` means that the table or set does not exist, so the dump is
                            // empty.
                            None | Some(Errno::ENOENT) => Ok(()),
                            Some(Errno::EINTR) => Err(NetfilterError::Interrupted),
                            Some(errno) => {
                                Err(NetfilterError::Refused { errno, kind: kind & 0xff })
                            }
                        };
                    }
                    _ => keep(body),
                }
            }
        }
    }

    fn append(
        &mut self,
        bytes: &mut Vec<u8>,
        kind: u16,
        flags: u16,
        family: u8,
        resource: u16,
        body: &[u8],
    ) {
        self.sequence = self.sequence.wrapping_add(1);
        let length = (HEADER + FAMILY_HEADER + body.len()) as u32;
        bytes.extend(length.to_ne_bytes());
        bytes.extend(kind.to_ne_bytes());
        bytes.extend(flags.to_ne_bytes());
        bytes.extend(self.sequence.to_ne_bytes());
        bytes.extend([0; 4]);
        bytes.extend([family, 0]);
        bytes.extend(resource.to_be_bytes());
        bytes.extend(body);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }

    /// Grows the send buffer to fit `length` bytes, because a transaction must be one datagram.
    fn grow_send_buffer(&mut self, length: usize) {
        if self.send_buffer_size < length {
            self.send_buffer_size = length + SEND_MARGIN;
            let _ = setsockopt(&self.socket, sockopt::SndBufForce, &self.send_buffer_size);
        }
    }

    fn send(&self, bytes: &[u8]) -> Result<(), NetfilterError> {
        let kernel = NetlinkAddr::new(0, 0);
        let send = || sendto(self.socket.as_raw_fd(), bytes, &kernel, MsgFlags::empty());
        retry_on_eintr(send).map_err(io::Error::from)?;
        Ok(())
    }

    fn receive(&self, buffer: &mut [u8]) -> Result<usize, NetfilterError> {
        match retry_on_eintr(|| recv(self.socket.as_raw_fd(), buffer, MsgFlags::empty())) {
            Ok(length) => Ok(length),
            Err(Errno::EAGAIN) => Err(NetfilterError::Unanswered),
            Err(Errno::ENOBUFS) => Err(NetfilterError::Interrupted),
            Err(errno) => Err(io::Error::from(errno).into()),
        }
    }

    fn receive_now(&self, buffer: &mut [u8]) -> Result<Option<usize>, NetfilterError> {
        match retry_on_eintr(|| recv(self.socket.as_raw_fd(), buffer, MsgFlags::MSG_DONTWAIT)) {
            Ok(length) => Ok(Some(length)),
            Err(Errno::EAGAIN) => Ok(None),
            Err(errno) => Err(io::Error::from(errno).into()),
        }
    }
}

/// Retries `call` on `EINTR`.
fn retry_on_eintr<T>(mut call: impl FnMut() -> nix::Result<T>) -> nix::Result<T> {
    loop {
        match call() {
            Err(Errno::EINTR) => {}
            other => return other,
        }
    }
}

/// Opens an nfnetlink socket in `namespace`, with a receive buffer large enough for bursts.
///
/// `groups` is a bit mask of the notification groups to subscribe to.
pub(crate) fn open(
    namespace: &Namespace,
    flags: SockFlag,
    groups: u32,
) -> Result<OwnedFd, NetfilterError> {
    namespace.run(|| {
        let protocol = SockProtocol::NetlinkNetFilter;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)
            .map_err(io::Error::from)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups)).map_err(io::Error::from)?;
        if setsockopt(&socket.as_fd(), sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
            let _ = setsockopt(&socket.as_fd(), sockopt::RcvBuf, &RECEIVE_BUFFER);
        }
        Ok(socket)
    })
}

/// A netlink message header.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    pub(crate) sequence: u32,
}

/// Splits a datagram into the header and payload of each message.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = (Header, &[u8])> {
    std::iter::from_fn(move || {
        let header: &[u8; HEADER] = bytes.first_chunk()?;
        let word = |at: usize| {
            u32::from_ne_bytes(header[at..at + 4].try_into().expect("the slice has four bytes"))
        };
        let half = |at: usize| u16::from_ne_bytes([header[at], header[at + 1]]);
        let parsed = Header { kind: half(4), flags: half(6), sequence: word(8) };
        let length = word(0) as usize;
        let body = bytes.get(HEADER..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((parsed, body))
    })
}

/// Parses the errno of an `NLMSG_ERROR` payload. Returns `None` for an acknowledgement.
fn errno(body: &[u8]) -> Option<Errno> {
    match i32::from_ne_bytes(*body.first_chunk()?) {
        0 => None,
        code => Some(Errno::from_raw(-code)),
    }
}

/// An error reading or updating nftables or conntrack over netlink.
#[derive(Debug, thiserror::Error)]
pub enum NetfilterError {
    #[error("the kernel rejected a netfilter request (message type {kind}): {errno}")]
    Refused { errno: Errno, kind: u16 },
    #[error("netfilter request timed out after {} s", TIMEOUT.as_secs())]
    Unanswered,
    #[error("netfilter dump was repeatedly interrupted by concurrent changes")]
    Interrupted,
    #[error("netfilter socket I/O failed")]
    Socket(#[from] io::Error),
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
}

const TIMEOUT: Duration = Duration::from_secs(10);
const DUMP_ATTEMPTS: usize = 5;
const CHUNK: usize = 64;
const RECEIVE_BUFFER: usize = 16 << 20;
const SEND_MARGIN: usize = 1 << 20;
const HEADER: usize = 16;
pub(crate) const FAMILY_HEADER: usize = 4;
/// From `include/uapi/linux/netlink.h` and `include/uapi/linux/netfilter/nfnetlink.h`.
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const NLM_F_DUMP_INTR: u16 = 0x10;
const NLM_F_DUMP: u16 = 0x300;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;
pub(crate) const NFTABLES: u16 = 10;
