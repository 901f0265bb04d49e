//! The trace steps that explain access control: policies and `--allow-from`.

use std::net::IpAddr;

use weft_control::{
    cluster::Cluster,
    projection::{
        Ruling, Target, decide, decide_named, host_addresses, own_addresses, published_ranges,
        refusing_name,
    },
};
use weft_flows::{removal_before, selector};
use weft_host::container::labels::readable;
use weft_model::{
    Domain, Egress, Endpoint, Family, Network, Node, NodeId, PolicyPort, PolicyTarget, Publication,
    Selector, is_admissible,
};
use weft_shell::command;
use weft_vxlan::Verdict;

use super::{Attachment, Trace, published::is_bound_to};

/// The destination of a connection, as policies see it.
struct Destination {
    name: String,
    /// The option of `weft policy allow` that selects the destination.
    option: &'static str,
    /// The value of that option.
    selector: String,
    /// The same value as a policy's target, if it is of a kind that a deny can have.
    target: Option<PolicyTarget>,
    ruling: Option<Ruling>,
}

impl Trace<'_> {
    /// Reports the policy that decides a connection. Returns whether the connection may proceed.
    pub(super) fn policy(
        &mut self,
        network: &Network,
        from: &Endpoint,
        to: Target<'_>,
        port: Option<PolicyPort>,
    ) -> bool {
        let Destination { name, option, selector, target, ruling } =
            self.destination(network, from, to, port);
        let Some(Ruling { verdict, policy, is_certain }) = ruling else { return true };

        let source = self.selector(from);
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
                    let allow = allow.option(option, selector).option("port", port.map(port_text));
                    let removal = target.and_then(|to| {
                        removal_before(
                            &self.snapshot.cluster,
                            network,
                            &source,
                            to,
                            port.as_slice(),
                        )
                    });
                    let allow = match removal {
                        Some(removal) => format!("{removal} && {allow}"),
                        None => allow.to_string(),
                    };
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

    /// Evaluates the policies for a connection. Also chooses how an allow policy should select the
    /// destination: by a container's selector, by the traced domain, or else by address.
    fn destination(
        &self,
        network: &Network,
        from: &Endpoint,
        to: Target<'_>,
        port: Option<PolicyPort>,
    ) -> Destination {
        let cluster = &self.snapshot.cluster;
        let ip = match to {
            Target::Endpoint(target) => {
                let selector = self.selector(target);
                let ruling = decide(cluster, network, from, to, port);
                let target = selector.parse::<Selector>().ok().map(PolicyTarget::from);
                return Destination {
                    name: selector.clone(),
                    option: "to",
                    selector,
                    target,
                    ruling,
                };
            }
            Target::Outside(ip) | Target::Host(ip) => ip,
        };

        let resolved = self.diagnosis.report.listeners.lookups().names(from.id, ip);
        let ruling = decide_named(cluster, network, from, (ip, &resolved), port);
        let domain =
            self.domain.as_ref().map(Domain::to_string).filter(|name| resolved.contains(name));

        let name = match domain {
            Some(domain) if is_admissible(ip) && !host_addresses(cluster).contains(&ip) => {
                let name = format!("{domain} ({ip})");
                return Destination {
                    name,
                    option: "to-domain",
                    selector: domain,
                    target: None,
                    ruling,
                };
            }
            Some(domain) => format!("{domain} ({ip}, which no domain policy can admit)"),
            None => ip.to_string(),
        };
        let selector = ip.to_string();
        let target = selector.parse().ok().map(|range| Egress::Ranges(vec![range]).into());
        Destination { name, option: "to-cidr", selector, target, ruling }
    }

    /// Records a failed step if DNS has refused the traced name because of a policy. Returns
    /// whether that is the case.
    pub(super) fn refused_name(&mut self, port: Option<PolicyPort>) -> bool {
        // Skip a name without a dot, which is more likely a container's name than a domain.
        let name = self.domain.as_ref().map(Domain::to_string).filter(|name| name.contains('.'));
        let Some(name) = name else { return false };

        let lookups = self.diagnosis.report.listeners.lookups();
        let refusal = self.attachments().into_iter().find_map(|Attachment { local, network }| {
            let from = &local.endpoint;
            let refused = lookups.refused(network.id);
            if !refused.iter().any(|query| query.source == from.id && query.name == name) {
                return None;
            }
            let policy = refusing_name(&self.snapshot.cluster, network, from, &name)?;
            Some((policy, &network.name, from))
        });
        let Some((policy, network, from)) = refusal else { return false };

        let source = self.selector(from);
        let allow =
            command!("weft policy allow {} --from {} --to-domain {}", network, source, name);
        let client = readable(&source);
        self.steps.failed(
            "policy",
            format!(
                "DNS refuses {name} to {client}, because policy {policy} on network {network} denies \
                 its egress and no policy allows this name"
            ),
            format!("run `{}`", allow.option("port", port.map(port_text))),
        );
        true
    }

    /// Returns a policy selector for `endpoint` that still matches after the container is
    /// recreated, such as its service. Falls back to the endpoint's name.
    fn selector(&self, endpoint: &Endpoint) -> String {
        let selector = selector(&self.snapshot.cluster, endpoint);
        selector.map_or_else(|| endpoint.name.to_string(), |selector| selector.to_string())
    }

    /// Checks a connection that leaves the container by its default route.
    pub(super) fn follow_outside(&mut self, ip: IpAddr, port: Option<PolicyPort>) {
        if let Some(port) = port
            && let Some(network) = self.ipv4_publisher(ip, port)
        {
            let port = port.port;
            return self.steps.failed(
                "published",
                format!(
                    "port {port} refuses IPv6 clients, because network {} has no IPv6 subnet",
                    network.name
                ),
                "connect over IPv4, or move the container to a network with IPv6",
            );
        }

        for Attachment { local, network } in self.attachments() {
            let from = &local.endpoint;
            if !local.default_route {
                self.bypassed_policy(network, from, ip, port);
                continue;
            }
            let is_allowed = self.published(network, from, &[ip], port)
                && self.policy(network, from, Target::Outside(ip), port);
            if !is_allowed {
                return;
            }
        }

        if let Some(port) = port {
            self.allow_from(ip, port);
        }
    }

    /// Reports a policy that would restrict the connection if `network` had the default route.
    fn bypassed_policy(
        &mut self,
        network: &Network,
        from: &Endpoint,
        ip: IpAddr,
        port: Option<PolicyPort>,
    ) {
        let ruling = decide(&self.snapshot.cluster, network, from, Target::Outside(ip), port);
        if let Some(Ruling { verdict: Verdict::Denied | Verdict::Audited, policy, .. }) = ruling {
            let evidence = format!(
                "policy {policy} matches {ip} but is bypassed, because the default route of {} \
                 does not use network {}",
                from.name, network.name
            );
            self.steps.unknown("policy", evidence);
        }
    }

    /// Detects an IPv6 connection to a port that is published only for IPv4. Returns a publishing
    /// network if `ip` is a host's IPv6 address and no network that publishes `port` there has
    /// IPv6.
    fn ipv4_publisher(&self, ip: IpAddr, port: PolicyPort) -> Option<Network> {
        if ip.is_ipv4() {
            return None;
        }

        let cluster = &self.snapshot.cluster;
        let has_ip = |node| own_addresses(node).any(|address| address == ip);
        let host = cluster.members().find(|member| member.node.as_ref().is_some_and(has_ip))?;

        let publishers: Vec<_> =
            cluster.networks().filter(|network| self.publishes(network, host.id, port)).collect();
        if publishers.iter().any(|network| network.pool(Family::V6).is_some()) {
            return None;
        }
        publishers.first().map(|network| Network::clone(network))
    }

    /// Returns whether `network` publishes `port` on `host`. The ports of single containers are
    /// known only for this host.
    fn publishes(&self, network: &Network, host: NodeId, port: PolicyPort) -> bool {
        let snapshot = self.snapshot;
        let mut container_ports =
            snapshot.state.endpoints.of(network.id).flat_map(|local| &local.ports);
        let by_container = host == snapshot.me
            && container_ports.any(|published| {
                published.protocol == port.protocol && published.host_port == port.port.get()
            });

        let mut service_ports =
            snapshot.cluster.services(network.id).flat_map(|service| service.published());
        by_container || service_ports.any(|publication| includes(publication, port))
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
        let Some(port) = port else { return true };
        let snapshot = self.snapshot;
        let ranges = published_ranges(snapshot.me, &snapshot.cluster, &snapshot.state, network);
        for path in ranges.iter().filter_map(|range| range.at(port)) {
            let Some(ip) = ips.iter().find(|ip| path.addresses.contains(ip)) else { continue };
            let target = Some(path.target);

            // Report the backend with the strictest verdict, because any may get the connection.
            let backend_with = |verdict| {
                let mut others = path.backends.iter().copied().filter(|to| to.id != from.id);
                others.find(|to| {
                    decide(&snapshot.cluster, network, from, Target::Endpoint(to), target)
                        .is_some_and(|ruling| ruling.verdict == verdict)
                })
            };
            let strictest =
                backend_with(Verdict::Denied).or_else(|| backend_with(Verdict::Audited));
            let Some(to) = strictest else { continue };

            let evidence = format!("{ip} publishes port {} of {}", path.target.port, to.name);
            self.steps.passed("published", evidence);
            if !self.policy(network, from, Target::Endpoint(to), target) {
                return false;
            }
        }
        true
    }

    /// Checks the container against the `--allow-from` list of the service port that a host
    /// publishes at `ip`. Adds no step if there is no such port, or if the port admits all clients.
    fn allow_from(&mut self, ip: IpAddr, port: PolicyPort) {
        let Self { snapshot, local, .. } = *self;
        let from = &local.endpoint.name;
        let Some(here) = snapshot.cluster.node(snapshot.me) else { return };
        let Some((service, publication)) = publication_at(&snapshot.cluster, ip, port) else {
            return;
        };
        if !publication.is_restricted() {
            return;
        }

        let ranges = publication.allow_from.ranges();
        let list: Vec<_> = ranges.iter().map(ToString::to_string).collect();
        let rule = format!(
            "port {}/{} of service {service} admits only {}",
            port.port,
            port.protocol,
            list.join(", ")
        );

        // If the port is on this host, the connection comes from an address internal to the host,
        // which is not known here.
        if addresses(here).any(|address| address == ip) {
            let evidence = format!("{rule}; {from} arrives with an address internal to this host");
            return self.steps.unknown("allow-from", evidence);
        }

        // A connection to another host is masqueraded to one of this host's addresses, so compare
        // those addresses with the allowed ranges.
        let mut sources = addresses(here).filter(|address| Family::of(*address) == Family::of(ip));
        if sources.any(|address| ranges.iter().any(|range| range.contains(address))) {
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

/// Returns the name and the publication of the service that a host publishes at `ip` and `port`.
fn publication_at(
    cluster: &Cluster,
    ip: IpAddr,
    port: PolicyPort,
) -> Option<(String, &Publication)> {
    let nodes = cluster.members().filter_map(|member| member.node.as_ref());
    if !nodes.flat_map(addresses).any(|address| address == ip) {
        return None;
    }

    let listens = |publication: &&Publication| {
        includes(publication, port)
            && is_bound_to(publication.host_ip, (publication.protocol, publication.port.get()), ip)
    };
    let mut services = cluster.networks().flat_map(|network| cluster.services(network.id));
    services
        .find_map(|service| Some((service.name.as_service(), service.published().find(listens)?)))
}

fn includes(publication: &Publication, port: PolicyPort) -> bool {
    publication.protocol == port.protocol
        && publication.ports().numbers().contains(&port.port.get())
}

fn port_text(port: PolicyPort) -> String {
    format!("{}/{}", port.port, port.protocol)
}

/// The clause that is appended to a policy verdict if a container's identity is incomplete.
const INCOMPLETE: &str = ", because a container's name or labels are not known yet";

pub(super) fn addresses(node: &Node) -> impl Iterator<Item = IpAddr> {
    node.addresses.iter().copied().chain([node.vtep.ip()])
}
