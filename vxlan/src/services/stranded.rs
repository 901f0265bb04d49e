//! Selects the UDP flows that another host has stopped forwarding to a local backend. Does no I/O.
//!
//! The conntrack entry of such a flow sends the backend's datagrams to the former ingress host,
//! which drops them. Each datagram also renews the entry.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::SocketAddr,
    time::{Duration, Instant},
};

use weft_desired::{Frontend, NetworkBalance, Pool};
use weft_model::{CollectTree as _, Protocol, Source};

use super::{
    conntrack::{Connection, Identity},
    slots,
};
use crate::{OverlayNetwork, tables::ingress::ROUTER_BIT};

/// The local UDP backends that may have lost a published port.
///
/// A missing frontend does not prove that a flow is stranded. If a container publishes the same
/// port as a service, the service loses its frontend on this host, but other hosts still forward to
/// it.
#[derive(Debug, Default)]
pub(super) struct FormerBackends {
    /// The time at which each of these backends came under suspicion.
    since: BTreeMap<SocketAddr, Instant>,
    /// The request count of each flow to a former backend, and the time at which that count was
    /// first seen.
    requests: BTreeMap<Identity, (u64, Instant)>,
    /// Whether a sweep has looked for the ports that were removed while no agent ran.
    has_swept: bool,
}

impl FormerBackends {
    /// Records the backends of the UDP frontends that differ in `new`.
    pub(super) fn note(&mut self, old: &NetworkBalance, new: &NetworkBalance, now: Instant) {
        for (frontend, pool) in
            old.frontends.iter().filter(|(frontend, _)| frontend.protocol == Protocol::Udp)
        {
            if new.frontends.get(frontend) != Some(pool) {
                self.since.extend(local_backends(*frontend, pool).map(|backend| (backend, now)));
            }
        }
    }

    /// Returns the ingress flows to former backends that have had no request for [`IDLE_TIME`]. If
    /// the network has no ingress, returns all ingress flows.
    pub(super) fn pick<'a>(
        &mut self,
        connections: &'a [Connection],
        network: &OverlayNetwork,
        balance: &NetworkBalance,
        now: Instant,
    ) -> Vec<&'a Connection> {
        let flows = || connections.iter().filter(|entry| is_ingress_flow(entry));
        // Ports may have been removed while no agent ran, so the first sweep suspects every
        // backend.
        if !mem::replace(&mut self.has_swept, true) {
            self.since.extend(flows().map(|flow| (flow.to, now)));
        }
        if network.ingress.is_none() {
            self.since.clear();
            return flows().collect();
        }

        // Stop suspecting the backends that have a published port, or were suspected long ago.
        let served = served_backends(network, balance);
        self.since.retain(|backend, since| !served.contains(backend) && now - *since < MEMORY);

        let known = mem::take(&mut self.requests);
        let mut stranded = Vec::new();
        for flow in flows().filter(|flow| self.since.contains_key(&flow.to)) {
            let (requests, _) = flow.packets;
            // A flow has been idle for as long as its request count has stayed the same.
            let idle_since = match known.get(&flow.identity) {
                Some(&(count, since)) if count == requests => since,
                _ => now,
            };
            self.requests.insert(flow.identity.clone(), (requests, idle_since));
            if now - idle_since >= IDLE_TIME {
                stranded.push(flow);
            }
        }
        stranded
    }

    /// Returns whether a backend lost its port so recently that another sweep must follow soon,
    /// because other hosts may not have stopped forwarding to it yet.
    pub(super) fn needs_recheck(&self, now: Instant) -> bool {
        self.since.values().any(|since| now - *since < RECHECK_TIME)
    }
}

/// Returns whether a UDP flow has arrived through another host's published port.
pub(super) fn is_ingress_flow(connection: &Connection) -> bool {
    connection.protocol == Protocol::Udp && connection.mark & ROUTER_BIT != 0
}

/// Returns the local UDP backends that other hosts still forward a published port to.
fn served_backends(network: &OverlayNetwork, balance: &NetworkBalance) -> BTreeSet<SocketAddr> {
    let published = balance.frontends.iter().filter(|(frontend, pool)| {
        frontend.protocol == Protocol::Udp
            && pool.source != Source::Local
            && !network.vips.contains(&frontend.ip)
    });
    published.flat_map(|(frontend, pool)| local_backends(*frontend, pool)).collect_tree()
}

fn local_backends(frontend: Frontend, pool: &Pool) -> impl Iterator<Item = SocketAddr> {
    let local = pool.backends.values().filter(|backend| backend.local && backend.weight > 0);
    local.filter_map(move |backend| {
        Some(SocketAddr::new(backend.ip, slots::target(frontend, backend).port?))
    })
}

/// The time without requests after which a flow counts as no longer forwarded.
const IDLE_TIME: Duration = Duration::from_secs(2);
const RECHECK_TIME: Duration = Duration::from_secs(10);
/// The time for which the regular sweeps look for a former backend's flows.
const MEMORY: Duration = Duration::from_mins(10);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{IngressRoutes, rules::tests::network, services::conntrack::Phase};

    #[test]
    fn flow_stays_while_its_requests_arrive() {
        let routes =
            IngressRoutes { own: [1; 16].into(), routers: [].into(), addresses: [].into() };
        let network = OverlayNetwork { ingress: Some(routes), ..network(false) };
        let balance = NetworkBalance {
            gateway_mac: network.gateway_mac,
            gateways: [].into(),
            frontends: [].into(),
            silent: [].into(),
        };
        let [client, to] = ["198.51.100.7:4000", "10.0.0.7:53"].map(|it| it.parse().unwrap());
        let (start, mut former) = (Instant::now(), FormerBackends::default());
        let is_stranded = |&second: &u64| {
            let flow = Connection {
                protocol: Protocol::Udp,
                client,
                to,
                from: to,
                via: client,
                established: true,
                phase: Phase::Open,
                replied: true,
                mark: ROUTER_BIT,
                packets: (second.min(20), second),
                identity: Vec::new(),
            };
            let now = start + Duration::from_secs(second);
            !former.pick(&[flow], &network, &balance, now).is_empty()
        };
        assert_eq!((0..60).find(is_stranded), Some(22));
    }
}
