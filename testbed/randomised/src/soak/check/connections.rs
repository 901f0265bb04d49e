//! Tries the planned connections, and keeps some of them running after the check.

use std::{collections::BTreeSet, io, time::Duration};

use rand::{rngs::StdRng, seq::IteratorRandom as _};

use super::probes::{Probe, Servers};
use crate::soak::{
    declarations::{Protocol, keyword},
    model::Model,
    outcome::Violation,
    sockets::{Dial, Greeting, TCP_TIMEOUT, exchange},
    traffic::{Kind, Route},
    world::World,
};

/// The probes that have not passed yet, each with the outcomes since its last wrong one.
pub(super) struct Attempts<'a>(Vec<(&'a Probe, Servers)>);

impl<'a> Attempts<'a> {
    pub(super) fn new(probes: Vec<&'a Probe>) -> Self {
        Self(probes.into_iter().map(|probe| (probe, Servers::new())).collect())
    }

    /// Tries each remaining probe, several times if it has several backends.
    pub(super) fn attempt(&mut self) -> Vec<Violation> {
        let tries = |probe: &Probe| {
            if probe.path.route == Route::Direct { 1 } else { 1 + 3 * probe.required.len() }
        };
        let dials = self.0.iter().flat_map(|(it, _)| std::iter::repeat_n(&it.path.dial, tries(it)));
        let dials: Vec<_> = dials.collect();
        let may_fail = self.0.iter().all(|(probe, _)| probe.allowed.contains(&None));
        let timeout = Duration::from_millis(if may_fail { 600 } else { 2000 });
        let replies = dials.chunks(400).flat_map(|batch| exchange(batch.iter().copied(), timeout));
        let mut replies = replies.map(|reply| reply.map(|(greeting, _)| greeting));
        let mut differences = Vec::new();
        self.0.retain_mut(|(probe, seen)| {
            let own: Vec<_> = replies.by_ref().take(tries(probe)).collect();
            let Some(verdict) = judge(probe, &own, seen) else { return false };
            let kind = format!("{}-{verdict}", keyword(probe.path.route));
            let found: BTreeSet<_> = own.iter().map(summary).collect();
            let detail = format!("{}: {found:?}, not {:?}", probe.path.description, probe.allowed);
            differences.push(Violation::new(kind, detail));
            true
        });
        differences
    }
}

/// Adds `replies` to the outcomes in `seen`, and returns the reason why the probe has not passed.
fn judge(
    probe: &Probe,
    replies: &[io::Result<Greeting>],
    seen: &mut Servers,
) -> Option<&'static str> {
    let found: Servers = replies.iter().map(|it| Some(it.as_ref().ok()?.server.clone())).collect();
    if let Some(wrong) = found.difference(&probe.allowed).last() {
        seen.clear();
        return Some(if wrong.is_some() { "open" } else { "blocked" });
    }
    let is_translated = |greeting: &Greeting| {
        probe.path.source.as_ref().is_none_or(|source| source.uid != greeting.server)
            && probe.client.is_some_and(|client| client != greeting.client)
    };
    if replies.iter().flatten().any(is_translated) {
        return Some("source-translated");
    }
    seen.extend(found);
    (!probe.required.is_subset(seen)).then_some("unused-backend")
}

fn summary(reply: &io::Result<Greeting>) -> String {
    match reply {
        Ok(Greeting { server, client }) => format!("{server} sees {client}"),
        Err(error) => error.kind().to_string(),
    }
}

/// Aborts the pool's connections to VIPs, and connects again from their source ports. The new
/// connections must reach the current backends.
pub(super) fn reuse_ports(world: &World, probes: &[Probe]) -> (usize, Vec<Violation>) {
    let (mut count, mut violations) = (0, Vec::new());
    for (path, kind, socket) in world.traffic.take_pooled(Route::Vip) {
        // After a backend's reset, conntrack keeps the translation for 1 s unless the flow cache
        // had the connection. A restarted agent's cache is empty.
        if kind == Kind::Stale && (world.has_faults() || world.slow.contains(&path.hosts[0])) {
            continue;
        }
        let bind = socket.local_addr().ok().and_then(|address| address.as_socket());
        drop(socket);
        let is_same = |Probe { path: own, allowed, .. }: &&Probe| {
            let [one, other] = [own, &path].map(|it| it.source.as_ref().map(|source| &source.uid));
            (one, own.dial.to, own.dial.protocol) == (other, path.dial.to, Protocol::Tcp)
                && !allowed.contains(&None)
        };
        let Some(probe) = probes.iter().find(is_same) else { continue };
        let dial = Dial { bind, ..path.dial.clone() };
        let reply =
            exchange([&dial], Duration::from_secs(20)).remove(0).map(|(greeting, _)| greeting);
        // A connection to another destination may have the same port.
        if reply.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse) {
            continue;
        }
        count += 1;
        if !reply.as_ref().is_ok_and(|it| probe.allowed.contains(&Some(it.server.clone()))) {
            let detail =
                format!("{}: {}, not {:?}", path.description, summary(&reply), probe.allowed);
            violations.push(Violation::new("port-reused", detail));
        }
    }
    (count, violations)
}

/// Starts the flows, and a sample of streams and sentinels.
pub(super) fn start_traffic(world: &World, model: &Model, probes: &[Probe], rng: &mut StdRng) {
    let traffic = &world.traffic;
    let of = |route| probes.iter().filter(move |probe| probe.path.route == route);
    let tcp = |route| of(route).filter(|probe| probe.path.dial.protocol == Protocol::Tcp);
    traffic.set_flows(of(Route::Flow).map(|probe| probe.path.dial.clone()).collect());
    let denied = tcp(Route::Direct).chain(tcp(Route::Restricted));
    let denied = denied.filter(|probe| probe.allowed.iter().all(Option::is_none));
    traffic.set_sentinels(denied.map(|probe| probe.path.clone()).sample(rng, SENTINELS));
    let routes = [Route::Direct, Route::Vip, Route::Published];
    let streams =
        [Kind::Busy, Kind::Pooled].into_iter().flat_map(|kind| routes.map(|it| (it, kind)));
    // A proxy may limit the lifetime of a half-closed connection to a published port.
    let half_closed = [Route::Direct, Route::Vip].map(|route| (route, Kind::HalfClosed));
    for (route, kind) in streams.chain(half_closed) {
        let open = tcp(route).filter(|probe| !probe.allowed.contains(&None));
        let room = STREAMS_PER_ROUTE - traffic.count_streams(route, kind);
        let paths = open.map(|probe| probe.path.clone()).sample(rng, room);
        let replies = exchange(paths.iter().map(|path| &path.dial), Duration::from_secs(5));
        for (mut path, reply) in paths.into_iter().zip(replies) {
            if let Ok((greeting, socket)) = reply
                && let Some(target) = model.containers.get(&greeting.server)
                && socket.set_tcp_user_timeout(Some(TCP_TIMEOUT)).is_ok()
            {
                path.description += &format!(", served by {} on h{}", target.uid, target.host);
                path.hosts.push(target.host);
                path.target = Some(target.clone());
                traffic.add_stream(path, kind, socket);
            }
        }
    }
}

const SENTINELS: usize = 10;
const STREAMS_PER_ROUTE: usize = 6;
