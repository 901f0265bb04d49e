//! Chooses the address and port to which the host forwards each published port.
//!
//! The host forwards a published port to a target, from which the network's load balancer forwards
//! it to a backend. The rules in the host's forward chain see the target as the destination. It is
//! normally a NAT address (an address from the host's range that stands for the container or VIP)
//! with the container's own port, so that rules written for a Docker bridge still match. If no
//! NAT address is available, the target is the network's end of its uplink to the host, with a port
//! number that is chosen by hashing.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
};

use weft_desired::{Frontend, HostPort, NatBlock, NetworkBalance, Pool, Uplink};
use weft_model::{Cidr, Family, Label, Protocol};

/// The backends and settings behind one host port.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct PublishedTarget {
    pub(super) pool: Arc<Pool>,
    /// The address of the container, or the service's VIP.
    pub(super) owner: Option<IpAddr>,
    /// The port on the backends.
    pub(super) port: u16,
    /// Whether the port is part of a range whose ports all share `pool`. The pool's backends then
    /// have no port number.
    pub(super) is_in_range: bool,
    pub(super) proxied: bool,
    /// Whether another network currently holds the port. This network then only keeps a frontend
    /// ready to take it over.
    pub(super) is_spare: bool,
    /// The permitted clients of the port's address family. `None` permits all.
    pub(super) allow_from: Option<Vec<Cidr>>,
}

impl PublishedTarget {
    /// Gives a port in a range its own copy of the pool, in which the backends have an explicit
    /// port. That is needed if the port is forwarded to a hashed port number.
    fn use_own_pool(&mut self) {
        for backend in Arc::make_mut(&mut self.pool).backends.values_mut() {
            backend.port = Some(self.port);
        }
    }
}

/// The addresses to which one network's published ports can be forwarded, and the targets that the
/// ports had before.
pub(super) struct Addresses<'a> {
    pub(super) uplink: &'a Uplink,
    pub(super) blocks: &'a [NatBlock],
    pub(super) previous_targets: &'a BTreeMap<HostPort, SocketAddr>,
    pub(super) previous_balance: Option<&'a NetworkBalance>,
}

type Frontends = BTreeMap<Frontend, Arc<Pool>>;
/// The pool of the port range that uses each NAT address. A NAT address can serve only one range
/// for each protocol, because the data plane uses a single table of backends for all range ports on
/// an address.
type RangePools = BTreeMap<(IpAddr, Protocol), Arc<Pool>>;

impl Addresses<'_> {
    /// Assigns a target to each port, and adds the targets to `frontends`.
    ///
    /// The host's rules and the network's rules change in separate transactions, so a target that
    /// passed from one port to another would briefly send clients to the wrong backend. A port
    /// therefore keeps its previous NAT address, and a new port avoids the NAT address of a port
    /// that has just closed.
    pub(super) fn assign(
        &self,
        targets: BTreeMap<HostPort, PublishedTarget>,
        frontends: &mut Frontends,
    ) -> BTreeMap<HostPort, (SocketAddr, PublishedTarget)> {
        let (kept, mut new): (Vec<_>, Vec<_>) =
            targets.into_iter().partition(|(at, target)| self.previous(at, target).is_some());
        // Assign ranges last, so that they cannot take the hashed target of a single port.
        new.sort_by_key(|(_, target)| target.is_in_range);

        // `at` is the port on the host, `to` is the address that it is forwarded to, and `target`
        // describes its backends. A port is left out if no address is free.
        let mut ports = BTreeMap::new();
        let mut ranges = RangePools::new();
        for (at, mut target) in kept.into_iter().chain(new) {
            // Prefer an address on which the backends' own port number is free.
            let unhashed = self
                .nat_address(&at, &target, frontends, &ranges)
                .or_else(|| self.same_port(&at, &target, frontends, &ranges));

            // The ports of a range can share their pool only if they keep their numbers.
            if target.is_in_range {
                if let Some(to) = unhashed {
                    ranges.insert((to.ip(), at.protocol), Arc::clone(&target.pool));
                } else {
                    target.use_own_pool();
                }
            }

            if let Some(to) = unhashed.or_else(|| self.hashed(&at, &target, frontends)) {
                frontends.insert(frontend(&at, to), Arc::clone(&target.pool));
                ports.insert(at, (to, target));
            }
        }
        ports
    }

    /// Returns the port's previous target, if that is still a valid NAT address.
    fn previous(&self, at: &HostPort, target: &PublishedTarget) -> Option<SocketAddr> {
        let block = self.block(at, target)?;
        let to = *self.previous_targets.get(at)?;
        (block.net.contains(&to.ip()) && to.port() == target.port).then_some(to)
    }

    /// Picks a NAT address for a port: its previous one, or else the first that no other service
    /// has just used. The search starts at the NAT address that corresponds to the container or
    /// VIP.
    fn nat_address(
        &self,
        at: &HostPort,
        target: &PublishedTarget,
        frontends: &Frontends,
        ranges: &RangePools,
    ) -> Option<SocketAddr> {
        let PublishedTarget { pool, owner, port, .. } = target;
        let block = self.block(at, target)?;
        let was_free = |to: &SocketAddr| {
            let before =
                self.previous_balance.and_then(|balance| balance.frontends.get(&frontend(at, *to)));
            before.is_none_or(|before| before.service == pool.service)
        };

        let start = owner.unwrap_or_else(|| Ipv4Addr::from(digest(pool.service.as_str())).into());
        let unused = block.starting_at(start).map(|ip| SocketAddr::new(ip, *port)).filter(was_free);

        let mut candidates = self.previous(at, target).into_iter().chain(unused);
        candidates.find(|to| is_available(*to, at, target, frontends, ranges))
    }

    /// Returns the block of NAT addresses from which the port's target is chosen. Returns `None`
    /// for a proxied port, because the kernel does not forward it.
    fn block(&self, at: &HostPort, target: &PublishedTarget) -> Option<NatBlock> {
        if target.proxied {
            return None;
        }
        self.blocks.iter().find(|block| Family::of(block.via) == at.family).copied()
    }

    /// For a port in a range, returns the network's end of the uplink with the backends' port, so
    /// that the range can still share one pool. Only one range of each protocol can use that
    /// address.
    fn same_port(
        &self,
        at: &HostPort,
        target: &PublishedTarget,
        frontends: &Frontends,
        ranges: &RangePools,
    ) -> Option<SocketAddr> {
        if !target.is_in_range {
            return None;
        }

        let to = SocketAddr::new(self.uplink_end(at)?, target.port);
        is_available(to, at, target, frontends, ranges).then_some(to)
    }

    fn uplink_end(&self, at: &HostPort) -> Option<IpAddr> {
        match at.family {
            Family::V4 => self.uplink.v4.map(|pair| pair.network.into()),
            Family::V6 => self.uplink.v6.map(|pair| pair.network.into()),
        }
    }

    /// Picks a port on the network's end of the uplink by hashing, with linear probing. Adding or
    /// removing other ports therefore moves only ports that collide.
    fn hashed(
        &self,
        at: &HostPort,
        target: &PublishedTarget,
        frontends: &Frontends,
    ) -> Option<SocketAddr> {
        let ip = self.uplink_end(at)?;
        let is_free = |port| !frontends.contains_key(&frontend(at, SocketAddr::new(ip, port)));
        internal_port(&target.pool.service, at, is_free).map(|port| SocketAddr::new(ip, port))
    }
}

/// Returns whether the host port `at` can be forwarded to `to`. Host ports may share a frontend, and
/// ranges an address, only if their pools are equal.
fn is_available(
    to: SocketAddr,
    at: &HostPort,
    target: &PublishedTarget,
    frontends: &Frontends,
    ranges: &RangePools,
) -> bool {
    let is_same_pool = |other: &Arc<Pool>| *other == target.pool;
    let frontend_fits = frontends.get(&frontend(at, to)).is_none_or(is_same_pool);
    if !target.is_in_range {
        return frontend_fits;
    }
    frontend_fits && ranges.get(&(to.ip(), at.protocol)).is_none_or(is_same_pool)
}

pub(super) fn frontend(at: &HostPort, to: SocketAddr) -> Frontend {
    Frontend { ip: to.ip(), protocol: at.protocol, port: Some(to.port()) }
}

/// Returns the first free port from 1 to 65535, starting at a hash of `service` and `at`.
pub(super) fn internal_port(
    service: &Label,
    at: &HostPort,
    is_free: impl Fn(u16) -> bool,
) -> Option<u16> {
    let first = digest(&format!("{service} {at}")) % u32::from(u16::MAX);
    (0..u32::from(u16::MAX))
        .map(|step| (first + step) % u32::from(u16::MAX) + 1)
        .map(|port| u16::try_from(port).expect("the port is at most 65535"))
        .find(|port| is_free(*port))
}

/// Hashes `text` with FNV-1a (RFC 9923). The standard library's hasher would not do, because the
/// result must be identical in every release.
fn digest(text: &str) -> u32 {
    let step = |digest: u32, byte| (digest ^ u32::from(byte)).wrapping_mul(0x0100_0193);
    text.bytes().fold(0x811c_9dc5, step)
}
