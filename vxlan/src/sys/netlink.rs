//! A blocking rtnetlink client for requests and dumps.
//!
//! Async I/O would gain nothing: the kernel executes a request inside `send`, so the response is
//! already queued when `send` returns. Notifications use a separate socket.

use std::{
    io,
    os::fd::{AsFd, AsRawFd},
    time::Duration,
};

use netlink_packet_core::{
    ErrorMessage, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer, NetlinkDeserializable,
    NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};
use nix::{
    errno::Errno,
    sys::{
        socket::{setsockopt, sockopt},
        time::TimeVal,
    },
};

use crate::sys::{
    namespace::{Namespace, NamespaceError},
    receive_buffer::ReceiveBuffer,
};

/// A netlink request that the kernel acknowledges.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) message: RouteNetlinkMessage,
    /// Flags such as `NLM_F_CREATE`. `NLM_F_REQUEST` and `NLM_F_ACK` are added automatically.
    pub(crate) flags: u16,
}

/// A `NETLINK_ROUTE` socket bound to one network namespace.
#[derive(Debug)]
pub(crate) struct Netlink {
    socket: Socket,
    sequence: u32,
}

impl Netlink {
    pub(crate) fn open(namespace: &Namespace) -> Result<Self, NetlinkError> {
        namespace.run(Self::here)
    }

    /// Opens a socket in the calling thread's namespace.
    pub(crate) fn here() -> Result<Self, NetlinkError> {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind_auto()?;
        socket.set_cap_ack(true)?;
        socket.set_ext_ack(true)?;
        enlarge(&socket);
        let timeout = TimeVal::new(TIMEOUT.as_secs().cast_signed(), 0);
        setsockopt(&socket.as_fd(), sockopt::ReceiveTimeout, &timeout).map_err(io::Error::from)?;
        Ok(Self { socket, sequence: 0 })
    }

    /// Sends one request and waits for its acknowledgement.
    pub(crate) fn request(
        &mut self,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<(), NetlinkError> {
        self.batch(&[Request { message, flags }])
            .pop()
            .expect("a batch returns one result per request")
    }

    /// Executes `requests` in order and returns one result for each. A failure does not stop later
    /// requests.
    pub(crate) fn batch(&mut self, requests: &[Request]) -> Vec<Result<(), NetlinkError>> {
        requests.chunks(BATCH).flat_map(|chunk| self.chunk(chunk)).collect()
    }

    /// Dumps a kernel table.
    ///
    /// Messages that the netlink library cannot decode are skipped, because they describe objects
    /// that weft did not create.
    pub(crate) fn dump<T: NetlinkDeserializable>(
        &mut self,
        message: &RouteNetlinkMessage,
    ) -> Result<Vec<T>, NetlinkError> {
        for _ in 0..DUMP_ATTEMPTS {
            match self.dump_once(message.clone()) {
                // The table changed during the dump, so entries may be missing.
                Err(NetlinkError::Interrupted) => {}
                other => return other,
            }
        }
        Err(NetlinkError::Interrupted)
    }

    /// Dumps only the entries that match `message`, filtered by the kernel
    /// (`NETLINK_GET_STRICT_CHK`, Linux 4.20).
    pub(crate) fn dump_matching(
        &mut self,
        message: &RouteNetlinkMessage,
    ) -> Result<Vec<RouteNetlinkMessage>, NetlinkError> {
        self.socket.set_netlink_get_strict_chk(true)?;
        let found = self.dump(message);
        self.socket.set_netlink_get_strict_chk(false)?;
        found
    }

    /// Requests a single object.
    pub(crate) fn get<T: NetlinkDeserializable>(
        &mut self,
        message: RouteNetlinkMessage,
    ) -> Result<T, NetlinkError> {
        let mut bytes = Vec::new();
        self.append(&mut bytes, message, 0);
        self.send(&bytes)?;
        loop {
            for NetlinkMessage { header, payload, .. } in self.receive()? {
                if header.sequence_number != self.sequence {
                    continue;
                }
                match payload {
                    NetlinkPayload::InnerMessage(message) => return Ok(message),
                    NetlinkPayload::Error(error) => ack_result(&header, &error)?,
                    _ => {}
                }
            }
        }
    }

    fn chunk(&mut self, requests: &[Request]) -> Vec<Result<(), NetlinkError>> {
        let first = self.sequence.wrapping_add(1);
        let mut bytes = Vec::new();
        for Request { message, flags } in requests {
            self.append(&mut bytes, message.clone(), NLM_F_ACK | flags);
        }
        let mut results: Vec<_> = requests.iter().map(|_| Err(NetlinkError::Unanswered)).collect();
        if let Err(error) = self.send(&bytes) {
            results[0] = Err(error);
            return results;
        }

        let mut pending = requests.len();
        while pending > 0 {
            let responses = match self.receive::<RouteNetlinkMessage>() {
                Ok(responses) => responses,
                Err(error) => {
                    let unanswered =
                        |r: &&mut Result<_, _>| matches!(r, Err(NetlinkError::Unanswered));
                    if let Some(slot) = results.iter_mut().find(unanswered) {
                        *slot = Err(error);
                    }
                    return results;
                }
            };
            for NetlinkMessage { header, payload, .. } in responses {
                let NetlinkPayload::Error(error) = payload else { continue };
                // Late responses to an earlier, abandoned request fall outside the range.
                let index = header.sequence_number.wrapping_sub(first) as usize;
                if let Some(slot) = results.get_mut(index) {
                    *slot = ack_result(&header, &error);
                    pending -= 1;
                }
            }
        }
        results
    }

    fn dump_once<T: NetlinkDeserializable>(
        &mut self,
        message: RouteNetlinkMessage,
    ) -> Result<Vec<T>, NetlinkError> {
        let mut bytes = Vec::new();
        self.append(&mut bytes, message, NLM_F_DUMP);
        self.send(&bytes)?;

        let (mut found, mut interrupted) = (Vec::new(), false);
        loop {
            for NetlinkMessage { header, payload, .. } in self.receive()? {
                if header.sequence_number != self.sequence {
                    continue;
                }
                interrupted |= header.flags & NLM_F_DUMP_INTR != 0;
                match payload {
                    NetlinkPayload::InnerMessage(message) => found.push(message),
                    NetlinkPayload::Error(error) => {
                        return ack_result(&header, &error).map(|()| found);
                    }
                    NetlinkPayload::Done(_) if interrupted => {
                        return Err(NetlinkError::Interrupted);
                    }
                    NetlinkPayload::Done(_) => return Ok(found),
                    _ => {}
                }
            }
        }
    }

    fn append(&mut self, bytes: &mut Vec<u8>, message: RouteNetlinkMessage, flags: u16) {
        self.sequence = self.sequence.wrapping_add(1);
        let mut header = NetlinkHeader::default();
        header.flags = NLM_F_REQUEST | flags;
        header.sequence_number = self.sequence;
        let mut message = NetlinkMessage::new(header, NetlinkPayload::from(message));
        message.finalize();
        let start = bytes.len();
        // Each message starts at a multiple of `NLMSG_ALIGNTO`.
        bytes.resize(start + message.buffer_len().next_multiple_of(4), 0);
        message.serialize(&mut bytes[start..]);
    }

    fn send(&self, bytes: &[u8]) -> Result<(), NetlinkError> {
        self.socket.send_to(bytes, &SocketAddr::new(0, 0), 0)?;
        Ok(())
    }

    fn receive<T: NetlinkDeserializable>(&self) -> Result<Vec<NetlinkMessage<T>>, NetlinkError> {
        let mut buffer = ReceiveBuffer::take();
        let received = self.socket.recv_from(&mut &mut buffer[..], 0);
        let length = match received {
            Ok((length, _)) => length.min(buffer.len()),
            Err(error) => {
                return Err(match error.raw_os_error() {
                    Some(libc::EAGAIN) => NetlinkError::Unanswered,
                    Some(libc::ENOBUFS) => NetlinkError::Overrun,
                    _ => NetlinkError::Socket(error),
                });
            }
        };
        Ok(split(&buffer[..length]).filter_map(|(_, message)| decode(message)).collect())
    }
}

/// Splits a datagram into netlink messages, each with its type, such as `RTM_NEWLINK`.
pub(crate) fn split(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let message = NetlinkBuffer::new_checked(bytes).ok()?;
        let length = message.length() as usize;
        let found = (message.message_type(), &bytes[..length]);
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(found)
    })
}

/// Decodes one netlink message, or logs the error and returns `None`.
pub(crate) fn decode<T: NetlinkDeserializable>(message: &[u8]) -> Option<NetlinkMessage<T>> {
    NetlinkMessage::deserialize(message)
        .inspect_err(|error| tracing::debug!(%error, "skipped undecodable netlink message"))
        .ok()
}

/// Enlarges the receive buffer so that the kernel does not drop responses during a burst. Exceeding
/// `net.core.rmem_max` requires privileges.
pub(crate) fn enlarge(socket: &Socket) {
    if setsockopt(&socket.as_fd(), sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
        let _ = setsockopt(&socket.as_fd(), sockopt::RcvBuf, &RECEIVE_BUFFER);
    }
    debug_assert!(socket.as_raw_fd() >= 0);
}

/// Converts an `NLMSG_ERROR` message to a result, including any extended error text.
fn ack_result(header: &NetlinkHeader, error: &ErrorMessage) -> Result<(), NetlinkError> {
    match error.code {
        None => Ok(()),
        Some(code) => Err(NetlinkError::Refused {
            errno: Errno::from_raw(code.get().abs()),
            text: extended_ack_text(header.flags, &error.header),
        }),
    }
}

/// Extracts the text of an extended acknowledgement (`NLMSGERR_ATTR_MSG`), which follows the header
/// of the failed request.
fn extended_ack_text(flags: u16, payload: &[u8]) -> Option<String> {
    if flags & NLM_F_ACK_TLVS == 0 {
        return None;
    }
    let mut attributes = payload.get(HEADER_SIZE..)?;
    while let Some([a, b, c, d]) = attributes.first_chunk::<4>() {
        let length = usize::from(u16::from_ne_bytes([*a, *b]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([*c, *d]) == NLMSGERR_ATTR_MSG {
            let text = value.strip_suffix(&[0]).unwrap_or(value);
            return Some(String::from_utf8_lossy(text).into_owned());
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
    None
}

/// An error from an rtnetlink request.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    #[error("the kernel returned {errno}{}", text.as_ref().map(|t| format!(" ({t})")).unwrap_or_default())]
    Refused { errno: Errno, text: Option<String> },
    #[error("netlink request timed out after {} s", TIMEOUT.as_secs())]
    Unanswered,
    #[error("netlink responses overflowed the receive buffer")]
    Overrun,
    #[error("netlink dump was repeatedly interrupted by concurrent changes")]
    Interrupted,
    #[error("netlink socket I/O failed")]
    Socket(#[from] io::Error),
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    #[error("interface {name} does not exist")]
    NoInterface { name: String },
}

impl NetlinkError {
    pub(crate) fn errno(&self) -> Option<Errno> {
        match self {
            Self::Refused { errno, .. } => Some(*errno),
            _ => None,
        }
    }
}

/// Treats "not found" errors as success.
pub(crate) fn ignore_missing(result: Result<(), NetlinkError>) -> Result<(), NetlinkError> {
    let missing = [Errno::ENOENT, Errno::ENODEV, Errno::ESRCH, Errno::EADDRNOTAVAIL].map(Some);
    match result {
        Err(error) if missing.contains(&error.errno()) => Ok(()),
        Err(NetlinkError::NoInterface { .. }) => Ok(()),
        other => other,
    }
}

/// Treats `EEXIST` as success.
pub(crate) fn ignore_existing(result: Result<(), NetlinkError>) -> Result<(), NetlinkError> {
    match result {
        Err(error) if error.errno() == Some(Errno::EEXIST) => Ok(()),
        other => other,
    }
}

/// Requests per `send`. Measured fastest between 64 and 128; larger batches outgrow the CPU caches.
const BATCH: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(10);
const DUMP_ATTEMPTS: usize = 5;
const RECEIVE_BUFFER: usize = 8 << 20;
const HEADER_SIZE: usize = 16;
/// From `include/uapi/linux/netlink.h`.
const NLM_F_DUMP_INTR: u16 = 0x10;
const NLM_F_ACK_TLVS: u16 = 0x200;
const NLMSGERR_ATTR_MSG: u16 = 1;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extended_ack_text_is_parsed() {
        let mut payload = vec![0; HEADER_SIZE];
        payload.extend([8, 0, 2, 0, 1, 2, 3, 4]);
        payload.extend([9, 0, 1, 0]);
        payload.extend(b"oops\0\0\0\0");
        assert_eq!(extended_ack_text(NLM_F_ACK_TLVS, &payload).as_deref(), Some("oops"));
        assert_eq!(extended_ack_text(0, &payload), None);
        assert_eq!(extended_ack_text(NLM_F_ACK_TLVS, &payload[..HEADER_SIZE + 10]), None);
    }
}
