//! Connections whose backend will not answer any more, by pure functions.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::{Duration, Instant},
};

use ipnet::IpNet;
use weft_model::Protocol;

use super::conntrack::{Connection, Identity};
use crate::{
    OverlayNetwork,
    tables::ingress::{RESET, ROUTER_BIT},
};

/// Who is on a network.
#[derive(Debug)]
pub(crate) struct Members {
    subnets: Vec<IpNet>,
    ips: BTreeSet<IpAddr>,
}

impl Members {
    /// Those of `network`; none if there may be others that nobody has told of yet.
    pub(crate) fn of(network: &OverlayNetwork) -> Option<Self> {
        let here = network.ports.values().flat_map(|port| &port.ips);
        let there = network.remotes.values().flat_map(|remote| &remote.ips);
        let subnets = network.gateways.iter().filter_map(|it| IpNet::new(it.ip, it.len).ok());
        (!network.provisional).then(|| Self {
            subnets: subnets.collect(),
            ips: here.chain(there).chain(&network.vips).copied().collect(),
        })
    }

    /// Whether `ip` is an address of the network, and nobody's.
    fn lack(&self, ip: IpAddr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&ip)) && !self.ips.contains(&ip)
    }
}

/// The connections that wait for somebody who may never answer.
#[derive(Debug, Default)]
pub(crate) struct Waiting(BTreeMap<Identity, Wait>);

/// What was seen of one of them.
#[derive(Clone, Copy, Debug)]
struct Wait {
    requests: u64,
    answers: u64,
    /// Since when a request has had no answer.
    since: Option<Instant>,
}

/// What is to be done about connections.
#[derive(Debug, Eq, PartialEq)]
pub(crate) struct Lost<'a> {
    /// Those to be reset.
    pub(crate) reset: Vec<&'a Connection>,
    /// Whether others have to be looked at again, before long.
    pub(crate) unsure: bool,
}

impl Waiting {
    /// Picks the connections that are to be reset: those to backends that are gone for good, and those
    /// to backends on `silent` hosts which have not answered for as long as that says.
    ///
    /// That nobody hears of a host is no proof: a connection that is answered stays, and so does one
    /// that nobody uses.
    pub(crate) fn pick<'a>(
        &mut self,
        connections: &'a [Connection],
        members: Option<&Members>,
        silent: &BTreeMap<IpAddr, Duration>,
        now: Instant,
    ) -> Lost<'a> {
        let mut lost = Lost { reset: Vec::new(), unsure: false };
        let mut waiting = BTreeMap::new();
        for connection in connections.iter().filter(|connection| may_be_reset(connection)) {
            let ip = connection.from.ip();
            let is_gone = members.is_some_and(|members| members.lack(ip));
            let Some(patience) = silent.get(&ip).copied().or_else(|| is_gone.then_some(GONE))
            else {
                continue;
            };
            let (requests, answers) = connection.packets;
            let first = Wait { requests, answers, since: is_gone.then_some(now) };
            let mut wait = self.0.get(&connection.identity).copied().unwrap_or(first);
            if wait.answers != answers && !is_gone {
                wait = first;
            } else if wait.requests != requests {
                wait.since = wait.since.or(Some(now));
            }
            if wait.since.is_some_and(|since| now - since >= patience) {
                lost.reset.push(connection);
            } else {
                lost.unsure = true;
                waiting.insert(connection.identity.clone(), wait);
            }
        }
        self.0 = waiting;
        lost
    }
}

/// Whether it is an established one to a backend, and neither marked already nor another host's to
/// mark: that one knows whom its client has asked.
fn may_be_reset(connection: &Connection) -> bool {
    connection.protocol == Protocol::Tcp
        && connection.established
        && connection.is_translated()
        && connection.mark & (ROUTER_BIT | RESET) == 0
}

/// How long the address of a backend must have been nobody's: an endpoint that loses its port is
/// connected again within less.
const GONE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Port, Prefix, rules::tests::network};

    fn to(ip: &str, requests: u64, answers: u64) -> Connection {
        Connection {
            protocol: Protocol::Tcp,
            client: "198.51.100.7:4000".parse().unwrap(),
            to: "10.1.0.200:80".parse().unwrap(),
            from: format!("{ip}:80").parse().unwrap(),
            established: true,
            answered: true,
            mark: 0,
            packets: (requests, answers),
            identity: ip.as_bytes().to_vec(),
        }
    }

    /// Looks once a second, and tells after how many seconds the connection is to be reset.
    fn reset_after(
        silent: &[(&str, u64)],
        members: Option<&Members>,
        packets: impl Fn(u64) -> (u64, u64),
    ) -> Option<u64> {
        let silent = silent.iter().map(|(ip, s)| (ip.parse().unwrap(), Duration::from_secs(*s)));
        let (silent, mut waiting) = (silent.collect(), Waiting::default());
        let start = Instant::now();
        (0..60).find(|&second| {
            let (requests, answers) = packets(second);
            let now = start + Duration::from_secs(second);
            let connections = [to("10.1.0.7", requests, answers)];
            !waiting.pick(&connections, members, &silent, now).reset.is_empty()
        })
    }

    fn members(ips: &[&str]) -> Option<Members> {
        let port = |ip: &str| Port {
            mac: "02:00:00:00:00:07".parse().unwrap(),
            ips: [ip.parse().unwrap()].into(),
        };
        let ports = (1..).zip(ips).map(|(n, ip)| (weft_model::EndpointId::from([n; 16]), port(ip)));
        Members::of(&OverlayNetwork {
            gateways: vec![Prefix { ip: "10.1.0.254".parse().unwrap(), len: 24 }],
            ports: ports.collect(),
            ..network(false)
        })
    }

    #[test]
    fn who_has_asked_a_silent_host_in_vain_is_reset_after_the_time_that_is_set() {
        let silent = [("10.1.0.7", 5)];
        assert_eq!(reset_after(&silent, None, |s| (10 + s.max(3), 9)), Some(9));
        // Nobody uses it, or it is answered although nobody hears of the host.
        assert_eq!(reset_after(&silent, None, |_| (10, 9)), None);
        assert_eq!(reset_after(&silent, None, |s| (10 + s, 9 + s)), None);
        assert_eq!(reset_after(&[("10.1.0.8", 5)], None, |s| (10 + s, 9)), None);
    }

    #[test]
    fn connections_to_an_address_that_nobody_has_any_more_are_reset_at_once() {
        let (with, without) = (members(&["10.1.0.7"]), members(&["10.1.0.8"]));
        assert_eq!(reset_after(&[], without.as_ref(), |_| (10, 9)), Some(1));
        assert_eq!(reset_after(&[], with.as_ref(), |_| (10, 9)), None);
        assert_eq!(reset_after(&[], None, |_| (10, 9)), None);
        let provisional = OverlayNetwork { provisional: true, ..network(false) };
        assert!(Members::of(&provisional).is_none());
    }

    #[test]
    fn what_came_by_another_hosts_router_is_that_hosts_to_reset() {
        let members = members(&[]).unwrap();
        for (mark, counts) in [(0, true), (2, true), (0x8000_0000, true), (0x4000_0123, false)] {
            let connections = [Connection { mark, ..to("10.1.0.7", 1, 1) }];
            let lost = Waiting::default().pick(
                &connections,
                Some(&members),
                &BTreeMap::new(),
                Instant::now(),
            );
            assert_eq!(lost.unsure, counts, "{mark:#x}");
        }
    }
}
