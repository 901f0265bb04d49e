//! The blocking request socket shared by rtnetlink, nftables and conntrack.
//!
//! The kernel processes a request inside `send`, so the response is already queued when `send`
//! returns and an asynchronous socket would gain nothing. Responses are passed to the caller
//! undecoded, which lets it skip the attributes that it does not need.

use std::{collections::BTreeSet, time::Duration};

use libc::NETLINK_NETFILTER;
use netlink_packet_core::{
    Emitable as _, NLM_F_ACK, NLM_F_ACK_TLVS, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST,
    NetlinkBuffer, NetlinkHeader, NetlinkMessagePayload, NlasIterator,
};
use netlink_sys::SocketAddr;
use nix::{
    errno::Errno,
    sys::socket::{setsockopt, sockopt},
};
use socket2::SockRef;

use super::NetlinkError;
use crate::sys::receive_buffer::ReceiveBuffer;

/// A netlink socket in one network namespace.
///
/// Requests are pairs of a message and its `NLM_F_*` flags. The socket adds `NLM_F_REQUEST` and a
/// sequence number, and discards late responses to earlier requests.
#[derive(Debug)]
pub(crate) struct Socket {
    pub(super) inner: netlink_sys::Socket,
    port: u32,
    sequence: u32,
    send_buffer_bytes: usize,
}

/// A received message, borrowed from the receive buffer.
pub(crate) type Message<'a> = NetlinkBuffer<&'a [u8]>;

/// The outcome of one dump attempt.
enum Dump<T> {
    Consistent(T),
    /// The table changed during the dump, so entries may be missing or repeated.
    Interrupted(T),
    /// The dump ended early.
    Aborted,
}

impl Socket {
    /// Opens a socket in the calling thread's network namespace.
    pub(crate) fn open(protocol: i32) -> Result<Self, NetlinkError> {
        let inner = netlink_sys::Socket::new(protocol)?;
        let port = inner.bind_auto()?.port_number();
        inner.set_cap_ack(true)?;
        inner.set_ext_ack(true)?;
        enlarge_receive_buffer(&inner, protocol);
        SockRef::from(&inner).set_read_timeout(Some(TIMEOUT))?;
        Ok(Self { inner, port, sequence: 0, send_buffer_bytes: 0 })
    }

    /// Returns the port id, which the kernel copies into the notifications this socket causes.
    pub(crate) fn port(&self) -> u32 {
        self.port
    }

    /// Sends up to [`BATCH`] requests in one datagram and returns one result for each.
    pub(crate) fn execute<'a, M: NetlinkMessagePayload + 'a>(
        &mut self,
        requests: impl ExactSizeIterator<Item = (&'a M, u16)>,
    ) -> Vec<Result<(), NetlinkError>> {
        // Each request's result is `None` until its acknowledgement arrives.
        let mut results: Vec<_> = (0..requests.len()).map(|_| None).collect();
        let first = self.next_sequence();
        let encoded = self.encode(requests.map(|(message, flags)| (message, flags | NLM_F_ACK)));
        let mut failure = encoded.and_then(|bytes| self.send(&bytes)).err();

        // An acknowledgement is an `NLMSG_ERROR` message, even after success. The requests have
        // consecutive sequence numbers from `first`, so the number identifies the request.
        while failure.is_none() && results.iter().any(Option::is_none) {
            let received = self.receive(0, |message| {
                let index = message.sequence_number().wrapping_sub(first) as usize;
                if let (NLMSG_ERROR, Some(slot)) = (message.message_type(), results.get_mut(index))
                {
                    *slot = Some(status(&message));
                }
            });
            failure = received.err();
        }

        // A socket error is reported for the first request that has no acknowledgement.
        let mut unanswered = || Err(failure.take().unwrap_or(NetlinkError::Unanswered));
        results.into_iter().map(|result| result.unwrap_or_else(&mut unanswered)).collect()
    }

    /// Sends any number of requests in one datagram, without asking for acknowledgements.
    ///
    /// Returns the first error with the index of the request that caused it, or 0 for an error of
    /// the socket itself.
    pub(crate) fn execute_unacknowledged<'a, M: NetlinkMessagePayload + 'a>(
        &mut self,
        requests: impl Iterator<Item = (&'a M, u16)>,
    ) -> Result<(), (usize, NetlinkError)> {
        let first = self.next_sequence();
        let bytes = self.encode(requests).map_err(|error| (0, error))?;
        let last = self.sequence.wrapping_sub(first);
        // The whole datagram must fit into the socket's send buffer.
        if self.send_buffer_bytes < bytes.len() {
            self.send_buffer_bytes = bytes.len() + SEND_MARGIN_BYTES;
            let _ = setsockopt(&self.inner, sockopt::SndBufForce, &self.send_buffer_bytes);
        }
        self.send(&bytes).map_err(|error| (0, error))?;

        // The kernel has now processed every request, and has queued a response for each failure.
        // Keep the first error, and skip late responses to earlier calls.
        let mut result = Ok(());
        loop {
            let received = self.receive(libc::MSG_DONTWAIT, |message| {
                let index = message.sequence_number().wrapping_sub(first);
                if result.is_ok() && index <= last {
                    result = status(&message).map_err(|error| (index as usize, error));
                }
            });
            match received {
                Ok(()) => {}
                // The queue is empty, so all errors have been read.
                Err(NetlinkError::Unanswered) => return result,
                Err(error) => return Err((0, error)),
            }
        }
    }

    /// Requests one object and returns the first response that `decode` accepts.
    pub(crate) fn get<T>(
        &mut self,
        request: &impl NetlinkMessagePayload,
        decode: impl Fn(Message<'_>) -> Option<T>,
    ) -> Result<T, NetlinkError> {
        self.exchange(request, 0, |message| match message.message_type() {
            NLMSG_ERROR | NLMSG_DONE => status(&message).err().map(Err),
            _ => decode(message).map(Ok),
        })
    }

    /// Dumps a table, passing each entry to `collect`.
    ///
    /// Starts again from an empty `T` if the table changes during the dump, because entries may
    /// then be missing.
    pub(crate) fn dump<T: Default>(
        &mut self,
        request: &impl NetlinkMessagePayload,
        collect: impl Fn(&mut T, Message<'_>),
    ) -> Result<T, NetlinkError> {
        for _ in 0..DUMP_ATTEMPTS {
            if let Dump::Consistent(entries) = self.dump_once(request, &collect)? {
                return Ok(entries);
            }
        }
        Err(NetlinkError::Interrupted)
    }

    /// Dumps a table that may change continuously, such as the links of a busy container host.
    /// `entry` returns the identity and the decoded value of an entry.
    ///
    /// If every attempt is interrupted, returns their union. A change makes the kernel skip only
    /// entries at its current position, so an entry that exists throughout is practically never
    /// missed by all attempts. The result may include entries that were deleted meanwhile.
    pub(crate) fn dump_merged<T>(
        &mut self,
        request: &impl NetlinkMessagePayload,
        entry: impl Fn(Message<'_>) -> Option<(u64, T)>,
    ) -> Result<Vec<T>, NetlinkError> {
        let collect =
            |entries: &mut Vec<(u64, T)>, message: Message<'_>| entries.extend(entry(message));
        let mut merged = None;
        for _ in 0..DUMP_ATTEMPTS {
            match self.dump_once(request, &collect)? {
                Dump::Consistent(entries) => {
                    merged = Some(entries);
                    break;
                }
                Dump::Interrupted(entries) => {
                    merged = Some(union(entries, merged.unwrap_or_default()));
                }
                Dump::Aborted => {}
            }
        }

        let entries = merged.ok_or(NetlinkError::Interrupted)?;
        Ok(entries.into_iter().map(|(_, value)| value).collect())
    }

    fn dump_once<T: Default>(
        &mut self,
        request: &impl NetlinkMessagePayload,
        collect: &impl Fn(&mut T, Message<'_>),
    ) -> Result<Dump<T>, NetlinkError> {
        let mut entries = T::default();
        let mut interrupted = false;
        let result = self.exchange(request, NLM_F_DUMP, |message| {
            interrupted |= message.flags() & NLM_F_DUMP_INTR != 0;
            if let NLMSG_ERROR | NLMSG_DONE = message.message_type() {
                return Some(status(&message));
            }
            collect(&mut entries, message);
            None
        });

        match result {
            Ok(()) if interrupted => Ok(Dump::Interrupted(entries)),
            Ok(()) => Ok(Dump::Consistent(entries)),
            Err(NetlinkError::Overrun | NetlinkError::Refused { errno: Errno::EINTR, .. }) => {
                Ok(Dump::Aborted)
            }
            Err(error) => Err(error),
        }
    }

    /// Sends one request and passes its responses to `on_response` until that returns a result.
    fn exchange<T>(
        &mut self,
        request: &impl NetlinkMessagePayload,
        flags: u16,
        mut on_response: impl FnMut(Message<'_>) -> Option<Result<T, NetlinkError>>,
    ) -> Result<T, NetlinkError> {
        let sequence = self.next_sequence();
        let bytes = self.encode([(request, flags)].into_iter())?;
        self.send(&bytes)?;

        let mut result = None;
        loop {
            self.receive(0, |message| {
                if result.is_none() && message.sequence_number() == sequence {
                    result = on_response(message);
                }
            })?;
            if let Some(result) = result {
                return result;
            }
        }
    }

    fn next_sequence(&self) -> u32 {
        self.sequence.wrapping_add(1)
    }

    /// Encodes `requests` into one datagram, with consecutive sequence numbers.
    fn encode<'a, M: NetlinkMessagePayload + 'a>(
        &mut self,
        requests: impl Iterator<Item = (&'a M, u16)>,
    ) -> Result<Vec<u8>, NetlinkError> {
        let mut datagram = Vec::new();
        let mut payload = Vec::new();
        for (message, flags) in requests {
            self.sequence = self.next_sequence();
            payload.clear();
            message.emit(&mut payload)?;

            let mut header = NetlinkHeader::new(NLM_F_REQUEST | flags, self.sequence, 0);
            header.length = (NetlinkHeader::LEN + payload.len()) as u32;
            header.message_type = message.message_type();
            header.emit(&mut datagram)?;
            datagram.extend_from_slice(&payload);
            datagram.resize(datagram.len().next_multiple_of(NLMSG_ALIGNTO), 0);
        }
        Ok(datagram)
    }

    fn send(&self, bytes: &[u8]) -> Result<(), NetlinkError> {
        self.inner.send_to(bytes, &SocketAddr::new(0, 0), 0)?;
        Ok(())
    }

    /// Reads one datagram and passes each message in it to `on_message`.
    fn receive(&self, flags: i32, on_message: impl FnMut(Message<'_>)) -> Result<(), NetlinkError> {
        let mut buffer = ReceiveBuffer::take();
        let received = self.inner.recv(&mut buffer, flags);
        let length = received.map_err(|error| match error.raw_os_error() {
            Some(libc::EAGAIN) => NetlinkError::Unanswered,
            Some(libc::ENOBUFS) => NetlinkError::Overrun,
            _ => NetlinkError::Socket(error),
        })?;
        messages(&buffer[..length]).for_each(on_message);
        Ok(())
    }
}

/// Returns one entry for each identity, preferring those of `newer`.
fn union<T>(newer: Vec<(u64, T)>, older: Vec<(u64, T)>) -> Vec<(u64, T)> {
    let mut seen = BTreeSet::new();
    newer.into_iter().chain(older).filter(|(identity, _)| seen.insert(*identity)).collect()
}

/// Splits a datagram into messages, stopping at the first truncated one.
pub(crate) fn messages(mut datagram: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let message = NetlinkBuffer::new(datagram).ok()?;
        let length = (message.length() as usize).next_multiple_of(NLMSG_ALIGNTO);
        datagram = datagram.get(length..).unwrap_or_default();
        Some(message)
    })
}

/// Sizes the receive buffer for a burst, because the kernel drops messages that do not fit.
/// Exceeding `net.core.rmem_max` requires `CAP_NET_ADMIN`.
pub(super) fn enlarge_receive_buffer(socket: &netlink_sys::Socket, protocol: i32) {
    let bytes = if protocol == NETLINK_NETFILTER { 16 << 20 } else { 8 << 20 };
    if setsockopt(socket, sockopt::RcvBufForce, &bytes).is_err() {
        let _ = setsockopt(socket, sockopt::RcvBuf, &bytes);
    }
}

/// Returns the error that a message carries, if any, with the kernel's extended ack text.
///
/// A dump that fails after it has started reports its errno in `NLMSG_DONE`, not in `NLMSG_ERROR`.
fn status(message: &Message<'_>) -> Result<(), NetlinkError> {
    let attributes_offset = match message.message_type() {
        // `NETLINK_CAP_ACK` limits the echoed request to its header.
        NLMSG_ERROR => NetlinkHeader::LEN,
        NLMSG_DONE => 0,
        _ => return Ok(()),
    };
    let Some((code, rest)) = message.payload().split_first_chunk() else { return Ok(()) };
    let code = i32::from_ne_bytes(*code);
    if code >= 0 {
        return Ok(());
    }

    let has_attributes = message.flags() & NLM_F_ACK_TLVS != 0;
    let attributes = if has_attributes { rest.get(attributes_offset..) } else { None };
    let text = NlasIterator::new(attributes.unwrap_or_default())
        .into_iter()
        .flatten()
        .find(|attribute| attribute.kind_bare() == NLMSGERR_ATTR_MSG)
        .map(|text| String::from_utf8_lossy(text.value()).trim_end_matches('\0').to_owned());
    Err(NetlinkError::Refused { errno: Errno::from_raw(code.saturating_neg()), text })
}

/// The maximum number of acknowledged requests per datagram. Sizes from 64 to 128 were the fastest
/// in measurements, because larger batches outgrow the CPU caches.
pub(crate) const BATCH: usize = 64;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
const DUMP_ATTEMPTS: usize = 5;
const SEND_MARGIN_BYTES: usize = 1 << 20;
// From `include/uapi/linux/netlink.h`.
const NLMSG_ALIGNTO: usize = 4;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLMSGERR_ATTR_MSG: u16 = 1;

#[cfg(test)]
mod tests {
    use libc::NETLINK_ROUTE;
    use netlink_packet_route::{RouteNetlinkMessage, address::AddressMessage};

    use super::*;

    #[test]
    fn dump_reports_error_inside_nlmsg_done() {
        let mut socket = Socket::open(NETLINK_ROUTE).unwrap();
        socket.inner.set_netlink_strict_chk(true).unwrap();
        let mut filter = AddressMessage::default();
        filter.header.family = netlink_packet_route::AddressFamily::Inet;
        filter.header.index = i32::MAX.cast_unsigned();
        let request = RouteNetlinkMessage::GetAddress(filter);

        let first = socket.exchange(&request, NLM_F_DUMP, |first| Some(Ok(first.message_type())));
        let dumped = socket.dump(&request, |(): &mut (), _| {});

        assert_eq!(first.unwrap(), NLMSG_DONE);
        assert_eq!(dumped.unwrap_err().errno(), Some(Errno::ENODEV));
    }

    #[test]
    fn union_keeps_skipped_entries_and_newest_values() {
        let merged = union(vec![(1, "new"), (3, "c"), (3, "c")], vec![(1, "old"), (2, "b")]);
        assert_eq!(merged, [(1, "new"), (3, "c"), (2, "b")]);
    }

    #[test]
    fn status_includes_extended_ack_text() {
        let attribute = |kind: u16, value: &[u8]| {
            [&(4 + value.len() as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat()
        };
        let attributes = [attribute(2, &[0; 4]), attribute(NLMSGERR_ATTR_MSG, b"bad\0")].concat();
        let echoed = [&[0; NetlinkHeader::LEN], &attributes[..]].concat();

        assert_eq!(text(NLMSG_ERROR, NLM_F_ACK_TLVS, &echoed).as_deref(), Some("bad"));
        assert_eq!(text(NLMSG_DONE, NLM_F_ACK_TLVS, &attributes).as_deref(), Some("bad"));
        assert_eq!(text(NLMSG_ERROR, 0, &echoed), None);
        assert_eq!(text(NLMSG_ERROR, NLM_F_ACK_TLVS, &echoed[..NetlinkHeader::LEN + 10]), None);
    }

    /// Returns the text of an `EINVAL` message whose error code is followed by `rest`.
    fn text(kind: u16, flags: u16, rest: &[u8]) -> Option<String> {
        let payload = [&(-libc::EINVAL).to_ne_bytes(), rest].concat();
        let length = (NetlinkHeader::LEN + payload.len()) as u32;
        let mut bytes = Vec::new();
        NetlinkHeader::from_wire(length, kind, flags, 0, 0).emit(&mut bytes).unwrap();
        bytes.extend(payload);
        match status(&messages(&bytes).next().unwrap()) {
            Err(NetlinkError::Refused { errno: Errno::EINVAL, text }) => text,
            other => panic!("{other:?}"),
        }
    }
}
