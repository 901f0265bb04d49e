//! Netlink: the request socket, multicast subscriptions and the rtnetlink client built on them.

mod subscription;
mod socket;

use std::{
    hash::{DefaultHasher, Hasher as _},
    io,
    marker::PhantomData,
    ops::{Deref, DerefMut},
};

use libc::NETLINK_ROUTE;
use netlink_packet_core::{EncodeError, NetlinkDeserializable, NetlinkHeader, Parseable as _};
use netlink_packet_route::RouteNetlinkMessage;
use nix::errno::Errno;
pub(crate) use socket::{BATCH, Message, Socket, TIMEOUT};
pub(crate) use subscription::{Subscription, drain, ignore_ports, subscribe};

use crate::sys::namespace::{Namespace, NamespaceError};

/// An rtnetlink request that the kernel acknowledges.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) message: RouteNetlinkMessage,
    /// Flags such as `NLM_F_CREATE`. The socket adds `NLM_F_REQUEST` and `NLM_F_ACK`.
    pub(crate) flags: u16,
}

/// An rtnetlink client whose type names its namespace: [`InHost`], [`InNetwork`] or [`InSandbox`].
///
/// Passing the host's client in place of a network's would reconfigure the host, so the two have
/// different types. The requests are the methods of [`AnyNetlink`].
#[derive(Debug)]
pub(crate) struct Netlink<N>(AnyNetlink, PhantomData<N>);

/// Marks a client in the host's namespace.
#[derive(Debug)]
pub(crate) enum InHost {}

/// Marks a client in a network's namespace.
#[derive(Debug)]
pub(crate) enum InNetwork {}

/// Marks a client in a container's namespace.
#[derive(Debug)]
pub(crate) enum InSandbox {}

impl Netlink<InHost> {
    pub(crate) fn in_host(host: &Namespace) -> Result<Self, NetlinkError> {
        Ok(Self(AnyNetlink::open(host)?, PhantomData))
    }
}

impl Netlink<InNetwork> {
    pub(crate) fn in_network(network: &Namespace) -> Result<Self, NetlinkError> {
        Ok(Self(AnyNetlink::open(network)?, PhantomData))
    }
}

impl Netlink<InSandbox> {
    pub(crate) fn in_sandbox(sandbox: &Namespace) -> Result<Self, NetlinkError> {
        Ok(Self(AnyNetlink::open(sandbox)?, PhantomData))
    }
}

impl<N> From<Netlink<N>> for AnyNetlink {
    fn from(netlink: Netlink<N>) -> Self {
        netlink.0
    }
}

impl<N> Deref for Netlink<N> {
    type Target = AnyNetlink;

    fn deref(&self) -> &AnyNetlink {
        &self.0
    }
}

impl<N> DerefMut for Netlink<N> {
    fn deref_mut(&mut self) -> &mut AnyNetlink {
        &mut self.0
    }
}

/// A blocking rtnetlink client for one network namespace of any kind. Code that is meant for one
/// kind takes a [`Netlink`] instead.
#[derive(Debug)]
pub(crate) struct AnyNetlink(Socket);

impl AnyNetlink {
    pub(crate) fn open(namespace: &Namespace) -> Result<Self, NetlinkError> {
        namespace.run(Self::here)
    }

    /// Opens a client in the calling thread's network namespace.
    pub(crate) fn here() -> Result<Self, NetlinkError> {
        Socket::open(NETLINK_ROUTE).map(Self)
    }

    /// Sends one request and waits for its acknowledgement.
    pub(crate) fn request(
        &mut self,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<(), NetlinkError> {
        self.batch(&[Request { message, flags }]).pop().expect("each request has a result")
    }

    /// Sends `requests` in order and returns one result for each. A failure does not stop the rest.
    pub(crate) fn batch(&mut self, requests: &[Request]) -> Vec<Result<(), NetlinkError>> {
        let execute = |chunk: &[Request]| {
            self.0.execute(chunk.iter().map(|request| (&request.message, request.flags)))
        };
        requests.chunks(BATCH).flat_map(execute).collect()
    }

    /// Dumps a whole table.
    ///
    /// Skips entries that cannot be decoded, because they describe objects that weft did not create.
    pub(crate) fn dump<T: NetlinkDeserializable>(
        &mut self,
        message: &RouteNetlinkMessage,
    ) -> Result<Vec<T>, NetlinkError> {
        self.0.dump_merged(message, |entry| Some((identity(&entry), decode(entry)?)))
    }

    /// Dumps the entries that match `message`, filtered by the kernel (`NETLINK_GET_STRICT_CHK`,
    /// Linux 4.20). A filter on a link that no longer exists matches nothing.
    pub(crate) fn dump_matching<T: NetlinkDeserializable>(
        &mut self,
        message: &RouteNetlinkMessage,
    ) -> Result<Vec<T>, NetlinkError> {
        self.0.inner.set_netlink_strict_chk(true)?;
        let found = self.dump(message);
        self.0.inner.set_netlink_strict_chk(false)?;
        match found {
            Err(error) if error.errno() == Some(Errno::ENODEV) => Ok(Vec::new()),
            other => other,
        }
    }

    /// Requests one object.
    pub(crate) fn get<T: NetlinkDeserializable>(
        &mut self,
        message: RouteNetlinkMessage,
    ) -> Result<T, NetlinkError> {
        self.0.get(&message, decode)
    }
}

/// Returns a value that identifies an entry across dumps. A link has counters that change, so only
/// its index is used. Other entries are compared whole.
fn identity(entry: &Message<'_>) -> u64 {
    /// The position of `ifi_index` in `struct ifinfomsg`.
    const IFI_INDEX: std::ops::Range<usize> = 4..8;
    let payload = entry.payload();
    let index =
        if entry.message_type() == libc::RTM_NEWLINK { payload.get(IFI_INDEX) } else { None };
    let mut hasher = DefaultHasher::new();
    hasher.write(index.unwrap_or(payload));
    hasher.finish()
}

/// Decodes a message's payload, or logs the reason and returns `None`.
pub(crate) fn decode<T: NetlinkDeserializable>(message: Message<'_>) -> Option<T> {
    T::deserialize(&NetlinkHeader::parse(&message).ok()?, message.payload())
        .inspect_err(|error| tracing::debug!(%error, "skipped an undecodable netlink message"))
        .ok()
}

/// An error from an rtnetlink request.
#[derive(Debug, thiserror::Error)]
pub enum NetlinkError {
    #[error("the kernel returned {errno}{}", text.as_ref().map_or_default(|t| format!(" ({t})")))]
    Refused { errno: Errno, text: Option<String> },
    #[error("netlink request timed out after {} s", TIMEOUT.as_secs())]
    Unanswered,
    #[error("netlink responses overflowed the receive buffer")]
    Overrun,
    #[error("netlink dump was repeatedly interrupted by concurrent changes")]
    Interrupted,
    #[error("cannot encode a netlink request")]
    Unencodable(#[from] EncodeError),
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

impl NetfilterError {
    /// Converts the failure of a request whose message type is `kind`.
    pub(super) fn new(error: NetlinkError, kind: u16) -> Self {
        match error {
            NetlinkError::Refused { errno, .. } => Self::Refused { errno, kind: kind & 0xff },
            NetlinkError::Unanswered => Self::Unanswered,
            NetlinkError::Interrupted => Self::Interrupted,
            NetlinkError::Overrun => Self::Socket(Errno::ENOBUFS.into()),
            NetlinkError::Socket(error) => Self::Socket(error),
            NetlinkError::Namespace(error) => Self::Namespace(error),
            NetlinkError::Unencodable(_) | NetlinkError::NoInterface { .. } => {
                Self::Socket(io::Error::other(error))
            }
        }
    }
}
