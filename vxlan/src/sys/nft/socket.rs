//! The nfnetlink client for nftables and conntrack.
//!
//! Frequent changes use this client instead of the `nft` binary, which reads a whole table before
//! adding to it and waits on exit until the kernel has freed everything it deleted.

use libc::NETLINK_NETFILTER;
use netlink_packet_core::{EmitWriter, Emitable, EncodeError, NetlinkMessagePayload};
use nix::errno::Errno;

use super::{
    attributes::Writer,
    uapi::{NFNL_MSG_BATCH_BEGIN, NFNL_MSG_BATCH_END, NFNL_SUBSYS_NFTABLES, NFPROTO_UNSPEC},
};
use crate::sys::{
    namespace::Namespace,
    netlink::{BATCH, Message, NetfilterError, Socket},
};

/// An nfnetlink request.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Request {
    /// The subsystem in the high byte and its message type in the low byte.
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    /// An `NFPROTO_*` value.
    pub(crate) family: u8,
    pub(crate) body: Writer,
}

impl NetlinkMessagePayload for Request {
    fn message_type(&self) -> u16 {
        self.kind
    }
}

impl Emitable for Request {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        let res_id = match self.kind {
            NFNL_MSG_BATCH_BEGIN | NFNL_MSG_BATCH_END => NFNL_SUBSYS_NFTABLES,
            _ => 0,
        };
        let [high, low] = res_id.to_be_bytes();
        out.append(&[self.family, libc::NFNETLINK_V0 as u8, high, low]);
        out.append(&self.body.0);
        Ok(())
    }
}

/// An nfnetlink response.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) family: u8,
    pub(crate) body: Vec<u8>,
}

impl Response {
    fn of(message: Message<'_>) -> Self {
        let family = message.payload().first().copied().unwrap_or_default();
        Self { family, body: body(&message).to_vec() }
    }
}

/// A blocking nfnetlink client for one network namespace.
#[derive(Debug)]
pub(crate) struct Netfilter(Socket);

impl Netfilter {
    pub(crate) fn open(namespace: &Namespace) -> Result<Self, NetfilterError> {
        let socket = namespace.run(|| Socket::open(NETLINK_NETFILTER));
        socket.map(Self).map_err(|error| NetfilterError::new(error, 0))
    }

    /// Returns the port id that identifies this client in notifications.
    pub(crate) fn port(&self) -> u32 {
        self.0.port()
    }

    /// Applies nftables `requests` as one atomic transaction.
    pub(crate) fn commit(&mut self, requests: &[Request]) -> Result<(), NetfilterError> {
        self.0.execute_unacknowledged(transaction(requests)).map_err(|(index, error)| {
            let failed = transaction(requests).nth(index);
            NetfilterError::new(error, failed.map_or(0, |(request, _)| request.kind))
        })
    }

    /// Sends independent `requests` and returns the number that succeeded. Requests that fail with
    /// `ignore` are skipped.
    pub(crate) fn each(
        &mut self,
        requests: &[Request],
        ignore: Errno,
    ) -> Result<u64, NetfilterError> {
        let mut succeeded = 0;
        for chunk in requests.chunks(BATCH) {
            let results = self.0.execute(chunk.iter().map(|request| (request, request.flags)));
            for (request, result) in chunk.iter().zip(results) {
                match result {
                    Ok(()) => succeeded += 1,
                    Err(error) if error.errno() == Some(ignore) => {}
                    Err(error) => return Err(NetfilterError::new(error, request.kind)),
                }
            }
        }
        Ok(succeeded)
    }

    /// Requests one object.
    pub(crate) fn get(&mut self, request: &Request) -> Result<Response, NetfilterError> {
        let response = self.0.get(request, |message| Some(Response::of(message)));
        response.map_err(|error| NetfilterError::new(error, request.kind))
    }

    /// Dumps all objects that match `request`.
    pub(crate) fn dump(&mut self, request: &Request) -> Result<Vec<Response>, NetfilterError> {
        self.dump_messages(request, |all: &mut Vec<_>, message| all.push(Response::of(message)))
    }

    /// Like [`dump`](Self::dump), but passes each message's attributes to `collect` without copying.
    pub(crate) fn gather<T: Default>(
        &mut self,
        request: &Request,
        collect: impl Fn(&mut T, &[u8]),
    ) -> Result<T, NetfilterError> {
        self.dump_messages(request, |collected, message| collect(collected, body(&message)))
    }

    fn dump_messages<T: Default>(
        &mut self,
        request: &Request,
        collect: impl Fn(&mut T, Message<'_>),
    ) -> Result<T, NetfilterError> {
        match self.0.dump(request, collect) {
            // A table or set that does not exist has no contents.
            Err(error) if error.errno() == Some(Errno::ENOENT) => Ok(T::default()),
            other => other.map_err(|error| NetfilterError::new(error, request.kind)),
        }
    }
}

/// Wraps `requests` in the batch markers of an nftables transaction, which must be sent as one
/// datagram.
pub(crate) fn transaction(requests: &[Request]) -> impl Iterator<Item = (&Request, u16)> {
    const fn marker(kind: u16) -> Request {
        Request { kind, flags: 0, family: NFPROTO_UNSPEC, body: Writer(Vec::new()) }
    }
    static BEGIN: Request = marker(NFNL_MSG_BATCH_BEGIN);
    static END: Request = marker(NFNL_MSG_BATCH_END);
    [&BEGIN].into_iter().chain(requests).chain([&END]).map(|request| (request, request.flags))
}

/// Returns the attributes of an nfnetlink message.
pub(crate) fn body<'a>(message: &'a Message<'_>) -> &'a [u8] {
    message.payload().get(NFGENMSG_LEN..).unwrap_or_default()
}

/// The size of `struct nfgenmsg`, which precedes the attributes.
const NFGENMSG_LEN: usize = 4;
