//! Recognises the services that are members of one replicated system.
//!
//! A wrong guess opens access. A container chooses its own ports and connections, so a link needs
//! evidence that it cannot produce alone: a connection towards it, or the operator's configuration.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use weft_api::types::ObservedFlow;
use weft_host::container::labels::scraped_ports;
use weft_model::{CollectTree as _, Endpoint, EndpointId, PolicyPort};

use super::{
    ports::MIN_PORTS,
    site::{Site, has_passed},
};
use crate::observe::flows::{
    servers::{Server, Servers},
    verdicts::{is_learnt, is_relied_on, policy_port, selector},
};

/// The kernel picks ports from here on, so they differ between equal servers.
const FIRST_EPHEMERAL: u16 = 32_768;
/// The size from which connections in one direction can be evidence.
const QUORUM: usize = 3;

/// Services, by their selectors.
pub(super) type Members = BTreeSet<String>;

pub(super) struct Group {
    pub(super) members: Members,
    pub(super) is_certain: bool,
    /// Whether its policies may override a default deny: it was named, or has been learning.
    pub(super) lifts_default: bool,
    pub(super) evidence: String,
}

/// A running container that listens on a port.
struct Candidate<'a> {
    endpoint: &'a Endpoint,
    server: &'a Server,
    service: String,
    kind: Kind<'a>,
}

/// The properties that all members share.
#[derive(Eq, PartialEq)]
struct Kind<'a> {
    project: String,
    image: Option<&'a str>,
    ports: BTreeSet<PolicyPort>,
}

/// A direct flow between two candidates of one project.
struct Call<'a> {
    from: &'a Candidate<'a>,
    to: &'a Candidate<'a>,
    port: PolicyPort,
    is_open: bool,
    is_learnt: bool,
}

/// Returns the clusters, and then the larger groups that may be clusters.
pub(super) fn find(site: &Site<'_>, flows: &[ObservedFlow], servers: &Servers) -> Vec<Group> {
    let candidates = candidates(site, servers);
    let calls = calls(site, &candidates, flows);
    let alike = Vec::from_iter(calls.iter().filter(|it| it.from.kind == it.to.kind));
    let links =
        Vec::from_iter(alike.iter().copied().filter(|it| it.to.server.ports.contains(&it.port)));
    let known = || links.iter().copied().filter(|it| it.to.kind.image.is_some());

    // A donor sends its state to a port that is open only for that transfer.
    let twins = components(known().filter(|it| it.is_between_twins()));
    let is_transfer =
        |call: &&Call<'_>| twins.iter().any(|it| it.len() >= QUORUM && call.is_within(it));
    let reached =
        reachable(&Vec::from_iter(known().chain(alike.iter().copied().filter(is_transfer))));
    let mutual = known().filter(|call| {
        reached.get(&call.to.service).is_some_and(|all| all.contains(&call.from.service))
    });
    let mut strong = Vec::from_iter(mutual.map(|call| (call, "connect to each other")));
    let monitors = components(strong.iter().map(|(call, _)| *call));
    for members in components(known().filter(|it| it.is_between_numbered())) {
        if members.len() >= QUORUM && is_coordinated(&members, &monitors, &calls) {
            strong.extend(
                known()
                    .filter(|it| it.is_within(&members))
                    .map(|call| (call, "run one command under numbered names")),
            );
        }
    }
    let is_monitored =
        |call: &&Call<'_>| monitors.iter().any(|it| call.is_monitored_by(it, &candidates, &calls));
    strong.extend(
        known().filter(is_monitored).map(|call| (call, "are all monitored by another cluster")),
    );

    let certain = components(strong.iter().map(|(call, _)| *call));
    let possible = components(links.iter().copied()).into_iter().filter(|it| !certain.contains(it));
    let group = |members: Members| {
        let (own, is_certain) = (
            Vec::from_iter(links.iter().filter(|it| it.is_within(&members))),
            certain.contains(&members),
        );
        let reasons: BTreeSet<_> =
            strong.iter().filter(|(it, _)| it.is_within(&members)).map(|it| it.1).collect_tree();
        let reason = if is_certain {
            Vec::from_iter(reasons).join(" and ")
        } else {
            "some call the others".into()
        };
        let Kind { image, ports, .. } = &own[0].to.kind;
        let ports = Vec::from_iter(ports.iter().map(|it| format!("{}/{}", it.port, it.protocol)))
            .join(", ");
        let image = image.map_or_else(|| "an unknown image".into(), |it| format!("the image {it}"));
        let evidence = format!("its containers have {image}, listen on {ports}, and {reason}");
        Group { lifts_default: own.iter().any(|it| it.is_learnt), members, is_certain, evidence }
    };
    certain.iter().cloned().chain(possible).map(group).collect()
}

fn candidates<'a>(site: &Site<'a>, servers: &'a Servers) -> BTreeMap<EndpointId, Candidate<'a>> {
    let candidate = |endpoint: &'a Endpoint| {
        let server = servers.get(&endpoint.id).filter(|_| !endpoint.is_one_off())?;
        let ports: BTreeSet<_> = server
            .ports
            .iter()
            .copied()
            .filter(|it| it.port.get() < FIRST_EPHEMERAL)
            .collect_tree();
        let ports = if ports.is_empty() { server.ports.clone() } else { ports };
        let kind = Kind { project: endpoint.project()?, image: server.image.as_deref(), ports };
        let service = selector(site.cluster, endpoint)?.to_string();
        (!kind.ports.is_empty())
            .then_some((endpoint.id, Candidate { endpoint, server, service, kind }))
    };
    site.cluster.endpoints(site.network.id).filter_map(|it| candidate(it.endpoint)).collect_tree()
}

/// Returns the flows that can be evidence, which excludes denials, scans, scrapes and balanced calls.
fn calls<'a>(
    site: &Site<'_>,
    candidates: &'a BTreeMap<EndpointId, Candidate<'a>>,
    flows: &[ObservedFlow],
) -> Vec<Call<'a>> {
    let services = site
        .cluster
        .services(site.network.id)
        .filter(|it| !it.vips.is_empty() || it.published().next().is_some());
    let balanced: BTreeSet<_> =
        services.flat_map(|it| it.backends()).map(|it| it.endpoint.id).collect_tree();
    let (mut calls, mut closed) = (Vec::new(), BTreeMap::<_, BTreeSet<_>>::new());
    for observed @ ObservedFlow { flow, .. } in flows {
        let [from, to] =
            [&flow.source, &flow.destination].map(|end| candidates.get(&end.endpoint?));
        let (Some(from), Some(to), Some(port)) = (from, to, policy_port(&flow.protocol, flow.port))
        else {
            continue;
        };
        if !to.server.ports.contains(&port) {
            closed.entry(from.endpoint.id).or_default().insert(port);
        }
        // A flow shows a VIP's backend, and the client's socket shows the VIP.
        let is_open = from
            .server
            .outbound
            .contains_key(&SocketAddr::new(flow.destination.address, port.port.get()));
        let is_scrape =
            scraped_ports(&to.endpoint.labels).unwrap_or_default().contains(&port.port.get());
        if has_passed(observed)
            && is_relied_on(observed)
            && !is_scrape
            && from.endpoint.id != to.endpoint.id
            && from.kind.project == to.kind.project
            && (is_open || !balanced.contains(&to.endpoint.id))
        {
            calls.push(Call { from, to, port, is_open, is_learnt: is_learnt(observed) });
        }
    }
    calls.retain(|it| closed.get(&it.from.endpoint.id).is_none_or(|ports| ports.len() < MIN_PORTS));
    calls
}

impl Call<'_> {
    fn is_within(&self, members: &Members) -> bool {
        members.contains(&self.from.service) && members.contains(&self.to.service)
    }

    /// Returns whether this is a lasting connection between containers that run the same command.
    fn is_between_twins(&self) -> bool {
        self.is_open && self.from.server.command == self.to.server.command
    }

    /// The same, for services such as `db1` and `db2`.
    fn is_between_numbered(&self) -> bool {
        let stem = |it: &Candidate<'_>| it.service.replace(|c: char| c.is_ascii_digit(), "");
        self.is_between_twins() && stem(self.from) == stem(self.to)
    }

    /// Returns whether this is a lasting connection, and every container of the cluster `monitors` has
    /// their image and one to the same port of every container of both services.
    fn is_monitored_by(
        &self,
        monitors: &Members,
        candidates: &BTreeMap<EndpointId, Candidate<'_>>,
        calls: &[Call<'_>],
    ) -> bool {
        if !self.is_open
            || monitors.contains(&self.from.service)
            || monitors.contains(&self.to.service)
        {
            return false;
        }
        let is_end =
            |it: &Candidate<'_>| [&self.from.service, &self.to.service].contains(&&it.service);
        let watching = calls.iter().filter(|it| {
            it.is_open
                && it.from.kind.image == it.to.kind.image
                && it.port == self.port
                && monitors.contains(&it.from.service)
                && is_end(it.to)
        });
        let pairs: BTreeSet<_> =
            watching.map(|it| (it.from.endpoint.id, it.to.endpoint.id)).collect_tree();
        let count = || candidates.values().filter(|it| monitors.contains(&it.service)).count();
        !pairs.is_empty()
            && count() >= QUORUM
            && pairs.len() == count() * candidates.values().filter(|it| is_end(it)).count()
    }
}

/// Returns whether every pair of `members` is connected, or all of them use one of the other `clusters`.
fn is_coordinated(members: &Members, clusters: &[Members], calls: &[Call<'_>]) -> bool {
    let open: BTreeSet<_> = calls
        .iter()
        .filter(|it| it.is_open)
        .map(|it| (&it.from.service, &it.to.service))
        .collect_tree();
    let is_shared = |other: &Members| {
        other.is_disjoint(members)
            && members.iter().all(|from| other.iter().any(|to| open.contains(&(from, to))))
    };
    clusters.iter().any(is_shared)
        || members.iter().all(|a| {
            members.iter().all(|b| a == b || open.contains(&(a, b)) || open.contains(&(b, a)))
        })
}

/// Returns the services that each service calls, directly or through others.
fn reachable<'a>(calls: &[&Call<'a>]) -> BTreeMap<&'a String, BTreeSet<&'a String>> {
    let mut direct = BTreeMap::<_, BTreeSet<_>>::new();
    for call in calls {
        direct.entry(&call.from.service).or_default().insert(&call.to.service);
    }
    let closure = |start| {
        let (mut seen, mut open) = (BTreeSet::new(), vec![start]);
        while let Some(next) = open.pop() {
            open.extend(
                direct.get(next).into_iter().flatten().copied().filter(|it| seen.insert(*it)),
            );
        }
        (start, seen)
    };
    direct.keys().copied().map(closure).collect_tree()
}

/// Returns the sets of services that `calls` connect, in either direction.
fn components<'a>(calls: impl Iterator<Item = &'a Call<'a>>) -> Vec<Members> {
    let mut all: Vec<Members> = Vec::new();
    for call in calls {
        let ends: Members =
            [&call.from.service, &call.to.service].into_iter().cloned().collect_tree();
        let joined = all
            .extract_if(.., |it| !it.is_disjoint(&ends))
            .flatten()
            .chain(ends.clone())
            .collect_tree();
        all.push(joined);
    }
    all.sort();
    all
}
