//! Identifies the source and destination of observed flows, and evaluates the flows against the
//! cluster's policies. Performs no I/O.

use std::{collections::BTreeMap, net::IpAddr, num::NonZeroU16};

use weft_api::types::{Flow, FlowEnd, FlowEndKind, FlowReport, FlowVerdict, Queries, ReplicaGroup};
use weft_container::{
    labels::{DNS_LABEL, ENGINE_DNS_LABEL, server_address, stable_selector},
    naming,
};
use weft_control::{
    cluster::Cluster,
    projection::{
        NameRules, Target, decide, decide_named, host_addresses, own_addresses, refusing_name,
    },
};
use weft_desired::{NetworkPolicy, Verdict};
use weft_model::{
    CollectTree as _, DeclaredServices as _, Endpoint, EndpointId, Label, Network, Policy,
    PolicyPort, Selector, is_admissible, project_name,
};

use crate::{
    DNS_PORT,
    exception::{Allowed, Exception},
};

/// The records of the running containers, and of the exited ones that a report refers to.
pub(crate) struct Containers<'a>(pub(crate) BTreeMap<EndpointId, &'a Endpoint>);

impl<'a> Containers<'a> {
    pub(crate) fn of(cluster: &'a Cluster, exited: &'a [Endpoint]) -> Self {
        let running = cluster.networks().flat_map(|network| cluster.endpoints(network.id));
        let endpoints = exited.iter().chain(running.map(|placed| placed.endpoint));
        Self(endpoints.map(|endpoint| (endpoint.id, endpoint)).collect_tree())
    }

    pub(crate) fn at(&self, end: &FlowEnd) -> Option<&'a Endpoint> {
        self.0.get(&end.endpoint?).copied()
    }
}

/// Sets the selectors, groups and current verdicts in `report`. If a flow's containers are unknown
/// here, it keeps the selectors and the verdict that its host reported. Removes the flows of DNS
/// queries that weft itself forwarded.
pub fn judge(cluster: &Cluster, report: &mut FlowReport) {
    let containers = Containers::of(cluster, &report.exited);
    report.flows.retain(|flow| {
        !containers.at(&flow.source).is_some_and(|from| is_forwarded(cluster, from, flow))
    });

    for flow in &mut report.flows {
        judge_flow(cluster, &containers, flow);
    }
    for queries in report.refused_names.iter_mut().chain(&mut report.lookups) {
        judge_queries(cluster, &containers, queries);
    }
}

/// Sets the flow's selectors, and the verdict that a new connection would get now. Leaves the
/// verdict unchanged if a container at either end is unknown.
fn judge_flow(cluster: &Cluster, containers: &Containers<'_>, flow: &mut Flow) {
    let Some(network) = cluster.network(flow.network_id) else { return };

    let destination = containers.at(&flow.destination);
    if let Some(to) = destination {
        flow.destination_selector = selector_text(cluster, to);
        flow.destination.group = replica_group(cluster, to);
    }
    let Some(from) = containers.at(&flow.source) else { return };
    flow.source_selector = selector_text(cluster, from);
    flow.source.group = replica_group(cluster, from);

    let to = match destination {
        Some(endpoint) => Target::Endpoint(endpoint),
        None if flow.destination.kind != FlowEndKind::External => return,
        None if is_to_recording_host(cluster, flow) => Target::Host(flow.destination.address),
        None => Target::Outside(flow.destination.address),
    };
    let domain = flow.domain.as_deref();
    let port = policy_port(&flow.protocol, flow.port);
    let (verdict, policy) = ruling(cluster, network, from, to, domain, port);

    // A flow whose domain was not recorded matches no domain policy, and so looks denied. If the
    // kernel allowed it under a domain policy that still applies, keep that verdict.
    let matches_deny = matches!(verdict, FlowVerdict::Denied | FlowVerdict::Audited);
    if matches_deny && domain.is_none() && is_admitted(cluster, network, from, flow) {
        flow.current_verdict = Some(FlowVerdict::Allowed);
        flow.current_policy = flow.policy.clone();
    } else {
        flow.current_verdict = Some(verdict);
        flow.current_policy = policy;
    }
    flow.remedy = remedy(cluster, network, flow, to);
}

/// Returns the advice on how to allow `flow`, unless the current policies allow it already.
fn remedy(cluster: &Cluster, network: &Network, flow: &Flow, to: Target<'_>) -> Option<String> {
    if flow.verdict_now() == FlowVerdict::Allowed {
        return None;
    }

    let to = match (to, &flow.domain) {
        (Target::Endpoint(_), _) => Allowed::Containers(flow.destination_selector.as_ref()?),
        (Target::Host(_), _) => Allowed::Host,
        (Target::Outside(ip), Some(name))
            if is_admissible(ip) && !host_addresses(cluster).contains(&ip) =>
        {
            Allowed::Domain(name)
        }
        (Target::Outside(ip), _) => Allowed::Address(ip),
    };
    let source = flow.source_selector.as_ref()?;
    let port = policy_port(&flow.protocol, flow.port);
    Some(Exception { cluster, network, source, to, ports: port.as_slice() }.advice())
}

/// Sets the source's selector, and whether DNS would allow or refuse the name now.
fn judge_queries(cluster: &Cluster, containers: &Containers<'_>, queries: &mut Queries) {
    let Some(network) = cluster.network(queries.network_id) else { return };
    let Some(from) = containers.at(&queries.source) else { return };
    queries.source_selector = selector_text(cluster, from);
    queries.source.group = replica_group(cluster, from);

    if let Some(policy) = refusing_name(cluster, network, from, &queries.domain) {
        queries.current_verdict = Some(FlowVerdict::Denied);
        queries.current_policy = Some(policy);
        queries.remedy = queries.source_selector.as_ref().map(|source| {
            let to = Allowed::Domain(&queries.domain);
            Exception { cluster, network, source, to, ports: &[] }.advice()
        });
    } else {
        queries.remedy = None;
        let rules = NameRules::of(cluster, network, Some(from));
        queries.current_verdict = Some(FlowVerdict::Allowed);
        queries.current_policy = rules.allowing(&queries.domain).cloned();
    }
}

/// Returns whether `flow` goes to the host that has recorded it. For egress, that is the source's host.
pub(crate) fn is_to_recording_host(cluster: &Cluster, flow: &Flow) -> bool {
    cluster
        .members()
        .filter_map(|member| member.node.as_ref())
        .find(|node| node.name == flow.node)
        .is_some_and(|host| own_addresses(host).any(|ip| ip == flow.destination.address))
}

/// Returns whether `policy` is the name of a learning policy, which temporarily allows traffic so
/// that it can be observed.
pub(crate) fn is_learning(policy: &Label) -> bool {
    *policy == NetworkPolicy::learning() || Policy::expiry(policy).is_some()
}

/// Returns whether `flow` has passed because of a learning policy, which may have expired since.
pub(crate) fn is_learnt(flow: &Flow) -> bool {
    flow.verdict != FlowVerdict::Denied && flow.policy.as_ref().is_some_and(is_learning)
}

/// Returns whether the application may rely on `flow`: it passes now, or did during learning.
pub(crate) fn is_relied_on(flow: &Flow) -> bool {
    flow.verdict_now() != FlowVerdict::Denied || is_learnt(flow)
}

/// Returns whether the kernel has allowed `flow` under a domain policy that still selects `from`.
/// This recognises flows whose domain is unknown because the agent crashed before it stored the DNS
/// answer.
fn is_admitted(cluster: &Cluster, network: &Network, from: &Endpoint, flow: &Flow) -> bool {
    if flow.verdict != FlowVerdict::Allowed {
        return false;
    }
    let Some(policy) = &flow.policy else { return false };
    NameRules::of(cluster, network, Some(from)).admitting.iter().any(|(name, _)| *name == policy)
}

/// Returns whether `flow` carried the queries that weft's DNS server forwards upstream for `from`.
/// Such a flow needs no policy: once an egress policy exists, the agent sends the queries from the
/// host instead of the container.
fn is_forwarded(cluster: &Cluster, from: &Endpoint, flow: &Flow) -> bool {
    if flow.destination.kind != FlowEndKind::External || flow.verdict != FlowVerdict::Allowed {
        return false;
    }
    let is_to = |ip, port| ip == flow.destination.address && Some(port) == flow.port;

    let mut of_container = [DNS_LABEL, ENGINE_DNS_LABEL]
        .into_iter()
        .filter_map(|key| from.labels.get(key))
        .flat_map(|list| list.split(','))
        .filter_map(|text| server_address(text.trim()));
    // Older Docker releases also query the host's servers from inside the container.
    let nodes = cluster.members().filter_map(|member| member.node.as_ref());
    let mut of_host = nodes.filter(|node| node.name == flow.node).flat_map(|node| &node.resolvers);

    of_container.any(|server| is_to(server.ip(), server.port()))
        || of_host.any(|ip| is_to(*ip, DNS_PORT))
}

/// Filters `report` to the traffic that a policy change would break: flows and lookups that pass
/// now or passed during learning, but that `after` denies. A flow that only a learning policy
/// allows in `after` counts as denied.
pub fn broken(mut report: FlowReport, after: &Cluster) -> FlowReport {
    report.refused_names.clear();
    report.flows.retain(is_relied_on);
    report.lookups.retain(|lookup| lookup.current_verdict == Some(FlowVerdict::Allowed));

    judge(after, &mut report);
    for flow in &mut report.flows {
        if flow.current_policy.as_ref().is_some_and(is_learning) {
            flow.current_verdict = Some(FlowVerdict::Denied);
        }
    }

    report.lookups.retain(|lookup| lookup.current_verdict == Some(FlowVerdict::Denied));
    // Keep a flow with an unknown end, because it cannot be evaluated and may break.
    report.flows.retain(|flow| matches!(flow.current_verdict, None | Some(FlowVerdict::Denied)));
    report.exited.clear();
    report
}

/// Returns the verdict and the responsible policy for a new connection. `domain` is the name that
/// the source resolves first.
pub(crate) fn ruling(
    cluster: &Cluster,
    network: &Network,
    from: &Endpoint,
    to: Target<'_>,
    domain: Option<&str>,
    port: Option<PolicyPort>,
) -> (FlowVerdict, Option<Label>) {
    // A connection by name is denied if DNS refuses the name. Otherwise, consider the domain
    // policies only for an outside address, because they never allow the address of a host.
    let ruling = match (to, domain) {
        (Target::Outside(ip) | Target::Host(ip), Some(name)) => {
            if let Some(policy) = refusing_name(cluster, network, from, name) {
                return (FlowVerdict::Denied, Some(policy));
            }
            match to {
                Target::Host(_) => decide(cluster, network, from, to, port),
                _ => decide_named(cluster, network, from, (ip, &[name.to_owned()]), port),
            }
        }
        _ => decide(cluster, network, from, to, port),
    };

    match ruling {
        Some(ruling) => (flow_verdict(ruling.verdict), Some(ruling.policy)),
        None => (FlowVerdict::Allowed, None),
    }
}

/// Returns the selector that also matches the container's other replicas and its replacements.
pub fn selector(cluster: &Cluster, endpoint: &Endpoint) -> Option<Selector> {
    stable_selector(&endpoint.name, service(cluster, endpoint).as_ref(), &endpoint.labels)
}

/// Returns the text of the container's [`selector`], which identifies its service in reports.
pub(crate) fn selector_text(cluster: &Cluster, endpoint: &Endpoint) -> Option<String> {
    selector(cluster, endpoint).map(|selector| selector.to_string())
}

/// Returns the names of the containers that the [`selector`] of `endpoint` matches.
pub fn replica_group(cluster: &Cluster, endpoint: &Endpoint) -> ReplicaGroup {
    let name = service(cluster, endpoint)
        .map(String::from)
        .or_else(|| endpoint.labels.get(naming::SERVICE).cloned())
        .unwrap_or_else(|| endpoint.name.to_string());
    let project = project_name(&endpoint.labels);

    let qualified_name = match &project {
        Some(project) => format!("{name}.{project}"),
        None => name,
    };
    ReplicaGroup { qualified_name: Some(qualified_name), project }
}

/// Describes the end of a flow at `address`, whose holder was `endpoint`.
pub(crate) fn end(
    cluster: &Cluster,
    network: &Network,
    address: IpAddr,
    endpoint: Option<&Endpoint>,
) -> FlowEnd {
    FlowEnd {
        kind: match endpoint {
            Some(_) => FlowEndKind::Container,
            None if network.pool_of(address).is_some() => FlowEndKind::Unknown,
            None => FlowEndKind::External,
        },
        name: endpoint.map(|endpoint| endpoint.name.clone()),
        address,
        endpoint: endpoint.map(|endpoint| endpoint.id),
        service: endpoint.and_then(|endpoint| service(cluster, endpoint)),
        group: endpoint.map_or_default(|endpoint| replica_group(cluster, endpoint)),
    }
}

/// Returns the service that `endpoint` names, or else a declared service that it backs.
pub(crate) fn service(cluster: &Cluster, endpoint: &Endpoint) -> Option<Label> {
    let mut names = endpoint.service_names().filter_map(|name| name.parse().ok());
    let is_declared = |name: &Label| cluster.is_declared_for(endpoint, name);
    endpoint.service.clone().or_else(|| names.find(is_declared))
}

pub(crate) fn policy_port(protocol: &str, port: Option<u16>) -> Option<PolicyPort> {
    Some(PolicyPort { protocol: protocol.parse().ok()?, port: NonZeroU16::new(port?)? })
}

pub(crate) fn flow_verdict(verdict: Verdict) -> FlowVerdict {
    match verdict {
        Verdict::Allowed => FlowVerdict::Allowed,
        Verdict::Denied => FlowVerdict::Denied,
        Verdict::Audited => FlowVerdict::Audited,
    }
}

pub(crate) fn protocol_name(number: u8) -> String {
    match i32::from(number) {
        libc::IPPROTO_TCP => "tcp".to_owned(),
        libc::IPPROTO_UDP => "udp".to_owned(),
        libc::IPPROTO_SCTP => "sctp".to_owned(),
        libc::IPPROTO_ICMP | libc::IPPROTO_ICMPV6 => "icmp".to_owned(),
        _ => number.to_string(),
    }
}
