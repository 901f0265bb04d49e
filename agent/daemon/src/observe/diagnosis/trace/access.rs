//! The trace steps that explain access control: policies and `--allow-from`.

use std::net::IpAddr;

use weft_control::projection::{
    Ruling, Target, decide, decide_named, host_addresses, host_ports, own_addresses,
    published_ranges, refusing_name,
};
use weft_host::container::labels::readable;
use weft_model::{
    Domain, Endpoint, Family, Network, Node, PolicyPort, Publication, command, is_admissible,
};
use weft_vxlan::Verdict;

use super::Trace;
use crate::observe::flows::selector;

impl Trace<'_> {
    /// Reports the policy that decides a connection. Returns whether the connection may proceed.
    pub(super) fn policy(
        &mut self,
        network: &Network,
        (from, to): (&Endpoint, Target<'_>),
        port: Option<PolicyPort>,
    ) -> bool {
        let cluster = &self.snapshot.cluster;
        let (name, (option, destination), ruling) = match to {
            Target::Endpoint(target) => {
                let name = self.selector(target);
                let exception = ("to", name.clone());
                (name, exception, decide(cluster, network, from, to, port))
            }
            Target::Outside(ip) | Target::Host(ip) => {
                let names = self.diagnosis.report.listeners.lookups().names(from.id, ip);
                let ruling = decide_named(cluster, network, from, (ip, &names), port);
                let by_range = ("to-cidr", ip.to_string());
                match self.domain.as_ref().filter(|name| names.contains(&name.to_string())) {
                    Some(name) if is_admissible(ip) && !host_addresses(cluster).contains(&ip) => {
                        (format!("{name} ({ip})"), ("to-domain", name.to_string()), ruling)
                    }
                    Some(name) => {
                        let name = format!("{name} ({ip}, which no domain policy can admit)");
                        (name, by_range, ruling)
                    }
                    None => (ip.to_string(), by_range, ruling),
                }
            }
        };
        let source = self.selector(from);
        let Some(Ruling { verdict, policy, is_certain }) = ruling else { return true };
        let policy = format!("policy {policy} on network {}", network.name);
        let connections = format!("connections from {} to {}", readable(&source), readable(&name));
        let reason = if is_certain { "" } else { INCOMPLETE };
        match verdict {
            Verdict::Allowed => {
                self.steps.passed("policy", format!("{policy} allows {connections}"))
            }
            Verdict::Audited => self.steps.passed(
                "policy",
                format!("audit {policy} records {connections} and would deny them{reason}"),
            ),
            Verdict::Denied => {
                let remedy = if is_certain {
                    let allow = command!("weft policy allow {} --from {}", network.name, source);
                    let allow =
                        allow.option(option, destination).option("port", port.map(port_text));
                    format!(
                        "run `weft policy ls` to review the policy, or add an exception with `{allow}`"
                    )
                } else {
                    "try again shortly; if the denial stays, run `weft status` on the containers' \
                     hosts"
                        .to_owned()
                };
                self.steps.failed(
                    "policy",
                    format!("{policy} denies {connections}{reason}"),
                    remedy,
                );
                return false;
            }
        }
        true
    }

    /// Reports the policy for which DNS refuses the traced name. Returns whether there is one.
    pub(super) fn refused_name(&mut self, port: Option<PolicyPort>) -> bool {
        let (cluster, sandbox) = (&self.snapshot.cluster, &self.local.endpoint.sandbox);
        // A single label is more likely a container's name than a domain.
        let name = self.domain.as_ref().map(Domain::to_string).filter(|name| name.contains('.'));
        let Some(name) = name else { return false };
        let lookups = self.diagnosis.report.listeners.lookups();
        let own = self.snapshot.state.endpoints.by_id.values().map(|local| &local.endpoint);
        let found = own.filter(|own| own.sandbox == *sandbox).find_map(|own| {
            let network = cluster.network(own.network)?;
            lookups.refused(network.id).iter().find(|it| it.source == own.id && it.name == name)?;
            Some((refusing_name(cluster, network, own, &name)?, &network.name, own))
        });
        let Some((policy, network, from)) = found else { return false };
        let source = self.selector(from);
        let allow =
            command!("weft policy allow {} --from {} --to-domain {}", network, source, name);
        let client = readable(&source);
        self.steps.failed(
            "policy",
            format!(
                "DNS refuses {name} to {client}, because policy {policy} on network {network} denies \
                 its egress and none of its domain policies has this name"
            ),
            format!("run `{}`", allow.option("port", port.map(port_text))),
        );
        true
    }

    /// Returns a selector for `endpoint` that survives a deployment, or else its name.
    fn selector(&self, endpoint: &Endpoint) -> String {
        let selector = selector(&self.snapshot.cluster, endpoint);
        selector.map_or_else(|| endpoint.name.to_string(), |selector| selector.to_string())
    }

    /// Checks a connection that leaves the container by its default route.
    pub(super) fn follow_outside(&mut self, ip: IpAddr, port: Option<PolicyPort>) {
        let Self { snapshot, local, .. } = *self;
        if let Some((port, network)) =
            port.and_then(|port| Some((port.port, self.ipv4_publisher(ip, port)?)))
        {
            return self.steps.failed(
                "published",
                format!(
                    "port {port} refuses IPv6 clients, because network {} has no IPv6 subnet",
                    network.name
                ),
                "connect over IPv4, or move the container to a network with IPv6",
            );
        }
        let own = snapshot.state.endpoints.by_id.values();
        for own in own.filter(|its| its.endpoint.sandbox == local.endpoint.sandbox) {
            let Some(network) = snapshot.cluster.network(own.endpoint.network) else { continue };
            let from = &own.endpoint;
            if own.default_route {
                if !(self.published(network, from, &[ip], port)
                    && self.policy(network, (from, Target::Outside(ip)), port))
                {
                    return;
                }
            } else if let Some(Ruling {
                verdict: Verdict::Denied | Verdict::Audited, policy, ..
            }) = decide(&snapshot.cluster, network, from, Target::Outside(ip), port)
            {
                let evidence = format!(
                    "policy {policy} matches {ip} but is bypassed, because the default route of {} \
                     does not use network {}",
                    from.name, network.name
                );
                self.steps.unknown("policy", evidence);
            }
        }
        if let Some(port) = port {
            self.allow_from(ip, port);
        }
    }

    /// Returns the IPv4-only network that publishes `port`, if `ip` is an IPv6 address of a host.
    fn ipv4_publisher(&self, ip: IpAddr, port: PolicyPort) -> Option<Network> {
        let (snapshot, cluster) = (self.snapshot, &self.snapshot.cluster);
        let has_ip = |node| ip.is_ipv6() && own_addresses(node).any(|own| own == ip);
        let host = cluster.members().find(|it| it.node.as_ref().is_some_and(has_ip))?;
        let publishes = |network: &Network| {
            let mut own = snapshot.state.endpoints.of(network.id).flat_map(|it| &it.ports);
            let mut shared = cluster.services(network.id).flat_map(|it| it.published());
            host.id == snapshot.me
                && own.any(|it| (it.protocol, it.host_port) == (port.protocol, port.port.get()))
                || shared.any(|it| {
                    it.protocol == port.protocol && it.ports().numbers().contains(&port.port.get())
                })
        };
        let all = Vec::from_iter(cluster.networks().filter(|it| publishes(it)));
        let lacks_ipv6 = all.iter().all(|it| it.pool(Family::V6).is_none());
        all.first().filter(|_| lacks_ipv6).map(|it| Network::clone(it))
    }

    /// Applies the policies for the backends of a port that is published on one of `ips`. Returns
    /// whether the connection may proceed.
    pub(super) fn published(
        &mut self,
        network: &Network,
        from: &Endpoint,
        ips: &[IpAddr],
        port: Option<PolicyPort>,
    ) -> bool {
        let snapshot = self.snapshot;
        let ranges = published_ranges(snapshot.me, &snapshot.cluster, &snapshot.state, network);
        for path in ranges.iter().filter_map(|range| range.at(port?)) {
            let Some(ip) = ips.iter().find(|ip| path.addresses.contains(ip)) else { continue };
            let target = Some(path.target);
            let verdict = |to: &Endpoint| {
                let ruling = decide(&snapshot.cluster, network, from, Target::Endpoint(to), target);
                ruling.map(|ruling| ruling.verdict)
            };
            let others = || path.backends.iter().copied().filter(|to| to.id != from.id);
            let with = |wanted| others().find(|to| verdict(to) == Some(wanted));
            if let Some(to) = with(Verdict::Denied).or_else(|| with(Verdict::Audited)) {
                let evidence = format!("{ip} publishes port {} of {}", path.target.port, to.name);
                self.steps.passed("published", evidence);
                if !self.policy(network, (from, Target::Endpoint(to)), target) {
                    return false;
                }
            }
        }
        true
    }

    /// Reports whether a restricted port at `ip` admits the container.
    fn allow_from(&mut self, ip: IpAddr, port: PolicyPort) {
        let Self { snapshot, local, .. } = *self;
        let (cluster, from) = (&snapshot.cluster, &local.endpoint.name);
        let Some(here) = cluster.node(snapshot.me) else { return };
        let mut nodes = cluster.members().filter_map(|member| member.node.as_ref());
        if !nodes.any(|node| addresses(node).any(|own| own == ip)) {
            return;
        }
        let listens = |it: &&Publication| {
            it.protocol == port.protocol
                && it.ports().numbers().contains(&port.port.get())
                && host_ports(it.host_ip, it.protocol, it.port.get())
                    .any(|at| at.family == Family::of(ip) && at.ip.is_none_or(|own| own == ip))
        };
        let mut services = cluster.networks().flat_map(|network| cluster.services(network.id));
        let found = services
            .find_map(|view| Some((view.name.as_service(), view.published().find(listens)?)));
        let Some((service, publication)) = found.filter(|(_, it)| it.is_restricted()) else {
            return;
        };
        let ranges = publication.allow_from.ranges();
        let list: Vec<_> = ranges.iter().map(ToString::to_string).collect();
        let rule = format!(
            "port {}/{} of service {service} admits only {}",
            port.port,
            port.protocol,
            list.join(", ")
        );
        if addresses(here).any(|own| own == ip) {
            let evidence = format!("{rule}; {from} arrives with an address internal to this host");
            return self.steps.unknown("allow-from", evidence);
        }
        let mut sources = addresses(here).filter(|own| Family::of(*own) == Family::of(ip));
        if sources.any(|own| ranges.iter().any(|range| range.contains(own))) {
            let evidence = format!("{rule}, which includes an address of {}", here.name);
            self.steps.passed("allow-from", evidence);
        } else {
            self.steps.failed(
                "allow-from",
                format!("{rule}, but {from} arrives with an address of {}", here.name),
                format!(
                    "connect to {service} by name, or add this host to the port's --allow-from"
                ),
            );
        }
    }
}

fn port_text(port: PolicyPort) -> String {
    format!("{}/{}", port.port, port.protocol)
}

/// The reason for a ruling that rests on an unknown identity.
const INCOMPLETE: &str = ", because a container's name or labels are not known yet";

pub(super) fn addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    node.addresses.iter().copied().chain([node.vtep.ip()])
}
