//! Holds published ports, so that no other process takes them, and says who has those that are
//! taken.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    time::Instant,
};

use socket2::{Domain, Socket, Type};
use weft_desired::{HostPort, HostPublish, Owner, Taken};
use weft_model::{Family, Protocol};

use super::{
    claims::{Claims, Tried},
    owner::{self, PortUse},
};
use crate::{
    reconciler::status::StatusWriter,
    sys::namespace::{Namespace, NamespaceError},
};

/// The ports of the host, for whoever wants to publish one.
#[derive(Clone, Debug)]
pub struct HostPorts {
    namespace: Namespace,
    status: StatusWriter,
}

impl HostPorts {
    pub(crate) fn new(namespace: Namespace, status: StatusWriter) -> Self {
        Self { namespace, status }
    }

    /// Those of `ports` that could not be published now, as far as other processes go: two services
    /// that want the same port are no matter of the kernel's.
    ///
    /// Blocks: for some 10 us a port, and once, if one is taken, for as long as it takes to look
    /// through all processes, milliseconds to seconds.
    ///
    /// # Errors
    ///
    /// The host's namespace cannot be entered.
    pub fn scan(
        &self,
        ports: &BTreeSet<HostPort>,
    ) -> Result<BTreeMap<HostPort, Taken>, NamespaceError> {
        let place = |port: &HostPort| (port.family, port.protocol, port.port);
        let ours: BTreeSet<_> =
            self.status.subscribe().borrow().services.host.open.iter().map(place).collect();
        let others: Vec<HostPort> =
            ports.iter().filter(|port| !ours.contains(&place(port))).copied().collect();
        let attempts = self.namespace.run(|| Ok::<_, NamespaceError>(attempt(&others, bind)))?;
        let taken = attempts.into_iter().filter_map(|(port, attempt)| match attempt.err()? {
            (Some(PortUse::Serving(owner)), _) => Some((port, in_use(port, owner))),
            (Some(PortUse::Silent), _) => Some((port, in_use(port, None))),
            (Some(PortUse::Connections), _) => None,
            // An address that is not this host's, for one.
            (None, error) => {
                tracing::debug!(%port, %error, "cannot look at a port");
                None
            }
        });
        Ok(taken.collect())
    }
}

fn in_use(port: HostPort, owner: Option<Owner>) -> Taken {
    Taken { port, owner, left_for: None }
}

/// The sockets that keep ports from others.
#[derive(Debug)]
pub(crate) struct Holder {
    held: BTreeMap<HostPort, Socket>,
    claims: Claims,
}

/// What became of ports that were to be held.
#[derive(Debug, Default)]
pub(crate) struct Held {
    /// Those of somebody else.
    pub(crate) taken: BTreeMap<HostPort, Taken>,
    /// Whether there are some that are free, but cannot be held yet, or that cannot be held at all.
    pub(crate) pending: bool,
}

impl Held {
    /// Takes note of a port that was not opened, and why.
    pub(super) fn refuse(&mut self, port: HostPort, why: &(Option<PortUse>, io::Error)) {
        match why {
            (Some(PortUse::Serving(owner)), _) => {
                self.taken.insert(port, in_use(port, owner.clone()));
            }
            (Some(PortUse::Silent), _) => drop(self.taken.insert(port, in_use(port, None))),
            // Nobody serves there: the port leads where it shall, held or not.
            (Some(PortUse::Connections), _) => self.pending = true,
            (None, error) => {
                tracing::debug!(%port, %error, "a published port is not held");
                self.pending = true;
            }
        }
    }

    /// Whether some are not held that may be free later.
    pub(crate) fn is_incomplete(&self) -> bool {
        self.pending || !self.taken.is_empty()
    }

    /// Adds what became of other ports.
    pub(crate) fn join(&mut self, other: Self) {
        self.taken.extend(other.taken);
        self.pending |= other.pending;
    }
}

impl Holder {
    pub(crate) fn new(claims: Claims) -> Self {
        Self { held: BTreeMap::new(), claims }
    }

    /// Holds the ports of `wanted`, and no other.
    pub(crate) fn follow(
        &mut self,
        namespace: &Namespace,
        wanted: &HostPublish,
    ) -> Result<Held, NamespaceError> {
        let Self { held: sockets, claims } = self;
        let now = Instant::now();
        claims.renew(wanted, now);
        sockets.retain(|port, _| wanted.ports.contains_key(port));
        let wanted = wanted.ports.keys().copied();
        let missing: Vec<_> = wanted.filter(|port| !sockets.contains_key(port)).collect();
        if missing.is_empty() {
            return Ok(Held::default());
        }
        let Tried { attempts, left } =
            namespace.run(|| Ok::<_, NamespaceError>(claims.attempt(&missing, now, bind)))?;
        let mut held = Held { taken: left, pending: false };
        for (port, attempt) in attempts {
            match attempt {
                Ok(socket) => drop(sockets.insert(port, socket)),
                Err(why) => held.refuse(port, &why),
            }
        }
        Ok(held)
    }
}

/// A port, and the socket that it was given; else why not, and who has it where it is in use.
pub(super) type Attempt<S> = (HostPort, Result<S, (Option<PortUse>, io::Error)>);

/// Tries to `open` a socket at each port, in the calling thread's namespace, and looks once for who
/// has those that are in use.
pub(super) fn attempt<S>(
    ports: &[HostPort],
    open: impl Fn(&HostPort) -> io::Result<S>,
) -> Vec<Attempt<S>> {
    let opened: Vec<_> = ports.iter().map(|port| (*port, open(port))).collect();
    let in_use = |(port, opened): &(HostPort, io::Result<S>)| {
        let error = opened.as_ref().err()?;
        (error.kind() == io::ErrorKind::AddrInUse).then_some(*port)
    };
    let mut uses = owner::find(&opened.iter().filter_map(in_use).collect());
    let attempts = opened.into_iter();
    attempts
        .map(|(port, opened)| (port, opened.map_err(|error| (uses.remove(&port), error))))
        .collect()
}

/// Binds a socket to the port, and does no more: nobody else gets it, and nobody who asks there is
/// answered by it.
fn bind(port: &HostPort) -> io::Result<Socket> {
    let address = address_of(port);
    let kind = match port.protocol {
        Protocol::Tcp => Type::STREAM,
        Protocol::Udp => Type::DGRAM,
    };
    // Without SO_REUSEADDR: two sockets that have it, and of which none listens, share a port.
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if port.family == Family::V6 {
        socket.set_only_v6(true)?;
        socket.set_freebind_v6(true)?;
    } else {
        // The host may get the address later.
        socket.set_freebind_v4(true)?;
    }
    if port.protocol == Protocol::Udp {
        // Nobody reads it.
        socket.set_recv_buffer_size(0)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

/// What a socket is bound to that shall have the port.
pub(crate) fn address_of(port: &HostPort) -> SocketAddr {
    SocketAddr::new(port.address(), port.port)
}
