//! Leaves recently used ports to the host processes that had them.
//!
//! A restarting server releases its port for a few seconds, and after a reboot it may start later
//! than the agent. If weft bound the port in that window, the server could not start.

use std::{
    collections::BTreeMap,
    io,
    os::fd::AsFd,
    time::{Duration, Instant},
};

use weft_desired::{HostPort, HostPublish, Owner, Taken};
use weft_model::CollectTree as _;

use super::{
    own_sockets::{InUse, OwnSockets},
    owner::{self, PortUse},
};

/// The host ports that other processes have used recently.
#[derive(Clone, Debug)]
pub(crate) struct Claims {
    /// The time that a port must be unused before weft binds it.
    timeout: Duration,
    seen: BTreeMap<HostPort, Claim>,
    /// Whether the previous agent's claims have been imported.
    inherited: bool,
    /// The agent's own sockets, which do not count as claims.
    pub(super) own: OwnSockets,
}

/// The current or most recent owner of a port.
#[derive(Clone, Debug)]
struct Claim {
    owner: Option<Owner>,
    last_seen: Instant,
    /// Whether the claim was imported from the previous agent.
    inherited: bool,
}

/// The result of trying to bind a list of ports.
pub(super) struct BindResults<S> {
    pub(super) attempts: Vec<Attempt<S>>,
    /// The ports that were skipped because another process has a claim.
    pub(super) left: BTreeMap<HostPort, Taken>,
}

impl Claims {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { timeout, seen: BTreeMap::new(), inherited: false, own: OwnSockets::default() }
    }

    /// Drops expired claims, and claims on ports that are no longer published, so that publishing a
    /// port again takes effect immediately.
    ///
    /// The first call imports the previous agent's claims. These are kept even for unpublished
    /// ports, because the services that publish them may not be known yet.
    pub(super) fn renew(&mut self, wanted: &HostPublish, now: Instant) {
        if !std::mem::replace(&mut self.inherited, true) {
            let claim = Claim { owner: None, last_seen: now, inherited: true };
            self.seen.extend(wanted.claimed.iter().map(|port| (*port, claim.clone())));
        }
        self.seen.retain(|port, claim| {
            let is_wanted = wanted.ports.contains_key(port) || wanted.proxies.contains_key(port);
            now - claim.last_seen < self.timeout && (is_wanted || claim.inherited)
        });
    }

    /// Calls `open` for each unclaimed port, in the calling thread's namespace.
    ///
    /// Claimed ports are checked through `/proc` instead, because even a brief bind could make the
    /// owner's own bind fail.
    pub(super) fn attempt<S: AsFd>(
        &mut self,
        ports: &[HostPort],
        now: Instant,
        open: impl Fn(&HostPort) -> io::Result<S>,
    ) -> BindResults<S> {
        let (claimed, free): (Vec<HostPort>, _) =
            ports.iter().copied().partition(|port| self.seen.contains_key(port));
        let mut uses = if claimed.is_empty() {
            BTreeMap::new()
        } else {
            owner::find(&claimed.iter().copied().collect_tree(), &self.own)
        };

        // Skip the claimed ports, and renew each claim whose port is still being served.
        let mut left = BTreeMap::new();
        for port in claimed {
            if let Some(PortUse::Serving(owner)) = uses.remove(&port) {
                self.note(port, owner, now);
            }
            left.insert(port, self.taken(port, now));
        }

        // Bind the other ports. If a process turns out to serve one, it gets a new claim.
        let attempts = attempt(&free, &self.own, open);
        for (port, outcome) in &attempts {
            if let Err((Some(PortUse::Serving(owner)), _)) = outcome {
                self.note(*port, owner.clone(), now);
            }
        }
        BindResults { attempts, left }
    }

    fn note(&mut self, port: HostPort, owner: Option<Owner>, now: Instant) {
        self.seen.insert(port, Claim { owner, last_seen: now, inherited: false });
    }

    /// Describes the claim on `port`. If its owner is no longer seen, includes the time until the
    /// claim expires.
    fn taken(&self, port: HostPort, now: Instant) -> Taken {
        let Claim { owner, last_seen, inherited } = &self.seen[&port];
        let has_ended = *inherited || *last_seen < now;
        let left_for = has_ended.then(|| self.timeout.saturating_sub(now - *last_seen));
        Taken { port, owner: owner.clone(), left_for }
    }
}

/// A port with either its new socket, or the bind error and the port's current user.
pub(super) type Attempt<S> = (HostPort, Result<(S, InUse), (Option<PortUse>, io::Error)>);

/// Calls `open` for each port in the calling thread's namespace, then finds the owners of all busy
/// ports in one scan.
pub(super) fn attempt<S: AsFd>(
    ports: &[HostPort],
    own: &OwnSockets,
    open: impl Fn(&HostPort) -> io::Result<S>,
) -> Vec<Attempt<S>> {
    let opened = own.open(ports, open);
    let in_use = |(port, opened): &(HostPort, io::Result<_>)| {
        let error = opened.as_ref().err()?;
        (error.kind() == io::ErrorKind::AddrInUse).then_some(*port)
    };
    let mut uses = owner::find(&opened.iter().filter_map(in_use).collect_tree(), own);

    let attempts = opened.into_iter();
    attempts
        .map(|(port, opened)| (port, opened.map_err(|error| (uses.remove(&port), error))))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use weft_model::{Family, Protocol};

    use super::*;

    #[test]
    fn released_port_is_reserved_until_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let (ip, family, protocol) = (Some(at.ip()), Family::V4, Protocol::Tcp);
        let port = HostPort { ip, family, protocol, port: at.port() };
        let mut claims = Claims::new(Duration::from_mins(1));
        let start = Instant::now();
        let ports = [(port, at)].into();
        let wanted = HostPublish { ports, ..HostPublish::default() };
        let mut tried = |second: u64| {
            let now = start + Duration::from_secs(second);
            claims.renew(&wanted, now);
            let BindResults { attempts, left } =
                claims.attempt(&[port], now, |_| TcpListener::bind(at));
            match attempts.into_iter().next() {
                Some((_, Ok(_))) => "opened",
                Some((_, Err(_))) => "refused",
                None if left[&port].left_for.is_some() => "left alone",
                None => "in use",
            }
        };
        assert_eq!([0, 1, 70].map(&mut tried), ["refused", "in use", "refused"]);
        drop(listener);
        assert_eq!([80, 129].map(&mut tried), ["left alone"; 2]);
        assert_eq!(tried(131), "opened");
        assert_eq!(tried(132), "opened");
    }

    #[test]
    fn republishing_clears_claim() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        let (ip, family, protocol) = (Some(at.ip()), Family::V4, Protocol::Tcp);
        let port = HostPort { ip, family, protocol, port: at.port() };
        let (mut claims, now) = (Claims::new(Duration::from_mins(1)), Instant::now());
        let open = |_: &HostPort| TcpListener::bind(at);
        assert!(claims.attempt(&[port], now, open).attempts[0].1.is_err());
        drop(listener);
        claims.renew(&HostPublish::default(), now);
        assert!(claims.attempt(&[port], now, open).attempts[0].1.is_ok());
    }

    #[test]
    fn inherited_claims_expire_from_startup() {
        let (family, protocol) = (Family::V4, Protocol::Tcp);
        let port = HostPort { ip: None, family, protocol, port: 9 };
        let wanted = HostPublish { claimed: [port].into(), ..HostPublish::default() };
        let mut claims = Claims::new(Duration::from_mins(1));
        let start = Instant::now();
        for second in [0, 59, 61] {
            let now = start + Duration::from_secs(second);
            claims.renew(&wanted, now);
            let tried = claims.attempt(&[port], now, |_| TcpListener::bind("127.0.0.1:0"));
            assert_eq!(tried.left.len(), usize::from(second < 60), "{second}");
        }
    }
}
