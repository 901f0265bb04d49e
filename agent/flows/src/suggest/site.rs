//! A `Site` is the view of one network from which its policies are suggested. It chooses the
//! selectors for the two ends of each flow, and tells which traffic the network's existing policies
//! already allow or deny.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use ipnet::IpNet;
use weft_api::types::{Flow, FlowEnd, FlowEndKind, FlowVerdict};
use weft_control::{
    HOST_SANDBOX,
    cluster::Cluster,
    projection::{all_policies, host_addresses},
};
use weft_model::{
    CollectTree as _, Domain, Egress, Endpoint, Label, Network, Policy, PolicyAction, PolicyPort,
    PolicyPorts, PolicyTarget, Selector, is_admissible,
};

use crate::{
    DNS_PORT,
    verdicts::{Containers, is_learnt, is_to_recording_host, selector_text, service},
};

/// The source or destination of a suggested policy.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Side {
    /// The containers that match this selector text.
    Containers(String),
    Domain(Domain),
    /// The source's own host.
    Host,
    Address(IpAddr),
    /// An address in the network whose container is not known.
    Unknown(IpAddr),
}

/// The source and the destination of a suggested policy.
#[derive(Clone, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Pair {
    pub(super) from: Side,
    pub(super) to: Side,
}

/// The part of a network's traffic that a suggestion covers.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Scope {
    WholeNetwork,
    /// Only the egress of the services that are also on a requested network.
    SharedEgress,
}

pub(super) struct Site<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) network: &'a Network,
    pub(super) existing: BTreeMap<&'a Label, &'a Policy>,
    /// The owner label that the policies of the suggested file will have.
    pub(super) owner: &'a Label,
    scope: Scope,
    containers: Containers<'a>,
    hosts: BTreeSet<IpAddr>,
}

impl<'a> Site<'a> {
    pub(super) const OWNER_PREFIX: &'static str = "suggested-";

    pub(super) fn new(
        cluster: &'a Cluster,
        network: &'a Network,
        exited: &'a [Endpoint],
        owner: &'a Label,
        scope: Scope,
    ) -> Self {
        let mut containers = Containers::of(cluster, exited);
        containers.0.retain(|_, endpoint| endpoint.network == network.id);

        let existing = all_policies(cluster, network).collect_tree();
        let hosts = host_addresses(cluster);
        Self { cluster, network, existing, owner, scope, containers, hosts }
    }

    pub(super) fn is_whole(&self) -> bool {
        self.scope == Scope::WholeNetwork
    }

    /// Returns the sources or destinations that policies need for one `end` of a flow. `holder` is
    /// the selector of the container at that address.
    ///
    /// For a floating address, the result also has every container that may claim the address,
    /// because the kernel lets its traffic pass only if the policies allow it for all those
    /// containers.
    pub(super) fn sides(&self, end: &FlowEnd, holder: Option<String>) -> BTreeSet<Side> {
        let mut sides =
            BTreeSet::from([holder.map_or(Side::Unknown(end.address), Side::Containers)]);

        if self.network.pool_of(end.address).is_some_and(|pool| pool.is_auxiliary(end.address)) {
            let claimants = self
                .running()
                .filter(|endpoint| endpoint.may_take(self.network).any(|ip| ip == end.address))
                .filter_map(|endpoint| selector_text(self.cluster, endpoint));
            sides.extend(claimants.map(Side::Containers));
        }
        sides
    }

    /// Returns the destinations that `flow` needs a policy for.
    pub(super) fn destinations(&self, flow: &Flow) -> BTreeSet<Side> {
        let to = &flow.destination;
        if to.kind != FlowEndKind::External {
            return self.sides(to, flow.destination_selector.clone());
        }

        let may_be_named = is_admissible(to.address) && !self.hosts.contains(&to.address);
        let destination = match domain(flow) {
            Some(domain) if may_be_named => Side::Domain(domain),
            _ => Side::Address(to.address),
        };

        if self.is_to_own_host(flow) {
            // Return both the address and the host, because the flow does not show whether the
            // client used that address or `host.docker.internal`.
            BTreeSet::from([destination, Side::Host])
        } else {
            BTreeSet::from([destination])
        }
    }

    /// Returns whether `flow` goes to its source's host, as for `host.docker.internal` or `host-gateway`.
    pub(super) fn is_to_own_host(&self, flow: &Flow) -> bool {
        flow.domain.is_none() && is_to_recording_host(self.cluster, flow)
    }

    /// Returns the allow policy for `pair` without its ports, or the reason that there is none.
    pub(super) fn policy(&self, Pair { from, to }: &Pair) -> Result<Policy, String> {
        let from = self.selector(from)?;
        let target: PolicyTarget = match to {
            Side::Domain(domain) => Egress::Domains(vec![domain.clone()]).into(),
            Side::Host => Egress::Host.into(),
            Side::Address(ip) => {
                let range = ip.to_string().parse().map_err(|error| format!("{error}"))?;
                Egress::Ranges(vec![range]).into()
            }
            Side::Containers(_) | Side::Unknown(_) => self.selector(to)?.into(),
        };
        Ok(Policy::new(PolicyAction::Allow, from, target))
    }

    /// Parses the selector of a service, or returns the reason that no policy may use it.
    pub(super) fn service_selector(&self, text: &str) -> Result<Selector, String> {
        self.selector(&Side::Containers(text.to_owned()))
    }

    /// Returns the selector for `side`, or the reason why it would be unsafe or useless in a
    /// policy.
    fn selector(&self, side: &Side) -> Result<Selector, String> {
        let selector = side.selector();
        let selector = selector.ok_or_else(|| format!("the container at {side} is not known"))?;

        let job = selector.labels.get("com.hashicorp.nomad.job_id");
        if job.is_some_and(|job| job.contains("/periodic-") || job.contains("/dispatch-")) {
            return Err(
                "each run of this Nomad job has another ID; add a policy that selects by label"
                    .to_owned(),
            );
        }

        // A bare name matches in every project, so refuse it if a project uses that name too.
        if selector.labels.is_empty()
            && let Some(project) = self.selected(&selector).find_map(Endpoint::project)
        {
            return Err(format!(
                "{selector} also matches a container of project {project}; add a policy that \
                 selects by label"
            ));
        }
        Ok(selector)
    }

    /// Returns a predicate that tests whether a selector matches all containers of `side`, and will
    /// also match their replacements.
    pub(super) fn includes(&self, side: &Side) -> impl Fn(&Selector) -> bool {
        let containers = match side.selector() {
            Some(selector) => self.selected(&selector).collect(),
            None => Vec::new(),
        };

        move |selector| {
            selector.is_any()
                || (!containers.is_empty()
                    && containers.iter().all(|endpoint| self.keeps_matching(selector, endpoint)))
        }
    }

    /// Returns whether `selector` matches `endpoint` and will also match its replacement. A
    /// selector that has the name of this one replica, instead of its service's name, will not.
    fn keeps_matching(&self, selector: &Selector, endpoint: &Endpoint) -> bool {
        if !selector.matches(self.cluster.identity(endpoint)).is_certain() {
            return false;
        }
        let Some(name) = &selector.name else { return true };
        service(self.cluster, endpoint).is_none_or(|service| service == *name)
    }

    /// Returns whether the egress policy `allow` admits `flows` to the destination `to`.
    pub(super) fn reaches(&self, allow: &Policy, to: &Side, flows: &[&Flow]) -> bool {
        let by_address = destination_ips(flows).all(|ip| allow.covers_address(ip));
        match to {
            Side::Domain(domain) => by_address || allow.covers_name(&domain.to_string()),
            Side::Host => allow.is_to_host() || self.host_ips().all(|ip| allow.covers_address(ip)),
            Side::Address(_) => {
                by_address
                    || (allow.is_to_host() && flows.iter().all(|flow| self.is_to_own_host(flow)))
            }
            Side::Containers(_) | Side::Unknown(_) => false,
        }
    }

    /// Returns the reason why `policy` must not allow the `flows` to `port`, or `None` if it may.
    /// `is_covered` is whether a broader policy already allows them.
    pub(super) fn obstacle(
        &self,
        policy: &Policy,
        is_covered: bool,
        port: Option<PolicyPort>,
        flows: &[&Flow],
    ) -> Option<String> {
        if !is_covered && let Some(deny) = self.overridden_deny(policy, port, flows) {
            let replica_policy = flows.iter().find_map(|flow| allowing(flow));
            return Some(match replica_policy {
                Some(name) if !policy.is_to_host() => {
                    format!("policy {name} names one replica; replace it with one for the service")
                }
                _ => format!("allowing it would override policy {deny}"),
            });
        }

        let reason = if !flows.iter().any(|flow| has_passed(flow)) {
            "every attempt was denied"
        } else if policy.is_egress() && port.is_some_and(|used| used.port.get() == DNS_PORT) {
            "an outside DNS server would bypass domain policies, and weft's needs no policy"
        } else if port.is_none() {
            "only a policy for all ports and protocols can allow it"
        } else {
            return None;
        };
        Some(reason.to_owned())
    }

    /// Returns a deny policy that `allow` would override if it admitted the `flows` to `port`.
    fn overridden_deny(
        &self,
        allow: &Policy,
        port: Option<PolicyPort>,
        flows: &[&Flow],
    ) -> Option<&'a Label> {
        let may_lift_default = flows.iter().any(|flow| self.has_passed_by_right(flow));
        let shares_destination = |deny: &Policy| match allow.to() {
            Some(to) => deny.to().is_some_and(|denied| self.shares(to, denied)),
            None if allow.is_to_host() => self.hosts.iter().any(|ip| deny.covers_address(*ip)),
            None => destination_ips(flows).any(|ip| deny.covers_address(ip)),
        };

        self.denies(&allow.from)
            .filter(|(_, deny)| !(may_lift_default && deny.is_default_deny()))
            .find(|(_, deny)| deny.ports.covers(port) && shares_destination(deny))
            .map(|(name, _)| name)
    }

    /// Returns whether the `allow` policy between containers would admit a connection that is denied now.
    pub(super) fn would_override(&self, allow: &Policy, may_lift_default: bool) -> bool {
        let Some(to) = allow.to() else { return false };
        self.denies(&allow.from)
            .map(|(_, deny)| deny)
            .filter(|deny| !(may_lift_default && deny.is_default_deny()))
            .filter(|deny| deny.to().is_some_and(|denied| self.shares(to, denied)))
            .any(|deny| shares_a_port(allow, deny))
    }

    /// Returns whether `allow` would override an egress deny policy, apart from the default deny.
    /// The domains in `allow` are compared by the addresses that they had in `flows`.
    pub(super) fn would_override_egress(&self, allow: &Policy, flows: &[Flow]) -> bool {
        if self.refuses_lookup(allow) {
            return true;
        }
        let opened = self.opened_ranges(allow, flows);

        // A network that the user did not request gets no default deny. There, this suggestion's
        // own deny policies take its place, so they may be overridden in the same way.
        let is_own =
            |name: &Label| !self.is_whole() && Policy::owner(name) == Some(self.owner.as_str());

        // Look for an explicit deny of an address range that overlaps an opened one.
        for (name, deny) in self.denies(&allow.from) {
            let acts_as_default = deny.is_default_deny() || is_own(name);
            if acts_as_default || !shares_a_port(allow, deny) {
                continue;
            }
            for denied in deny.ranges().iter().map(|range| range.net()) {
                if opened.iter().any(|net| net.contains(&denied) || denied.contains(net)) {
                    return true;
                }
            }
        }
        false
    }

    /// Returns whether a deny policy refuses the source of `allow` the lookup of one of its domains.
    fn refuses_lookup(&self, allow: &Policy) -> bool {
        let mut lookup_denies = self
            .existing
            .values()
            .filter(|deny| deny.is_dismissal() && self.shares(&allow.from, &deny.from));
        lookup_denies
            .any(|deny| allow.domains().iter().any(|name| deny.dismisses(&name.to_string())))
    }

    /// Returns the addresses that the egress policy `allow` opens: its ranges, the hosts' addresses
    /// if it allows the host, and the addresses that its domains had in `flows`.
    fn opened_ranges(&self, allow: &Policy, flows: &[Flow]) -> Vec<IpNet> {
        let mut opened: Vec<_> = allow.ranges().iter().map(|range| range.net()).collect();
        if allow.is_to_host() {
            opened.extend(self.hosts.iter().copied().map(IpNet::from));
        }
        for flow in flows {
            if flow.domain.as_ref().is_some_and(|name| allow.covers_name(name)) {
                opened.push(flow.destination.address.into());
            }
        }
        opened
    }

    /// Returns the domain policy that allowed an egress `flow` whose domain is unknown. That
    /// happens if the agent crashed before it stored the DNS answer.
    pub(super) fn admitting_domain(&self, flow: &'a Flow) -> Option<&'a Label> {
        if flow.domain.is_some() || flow.destination.kind != FlowEndKind::External {
            return None;
        }

        let allowing = allowing(flow)?;
        let mut policies = self.cluster.policies(flow.network_id);
        policies.any(|(name, policy)| name == allowing && policy.has_domains()).then_some(allowing)
    }

    /// Iterates over the enforced deny policies that may select a container of `from`.
    pub(super) fn denies(&self, from: &Selector) -> impl Iterator<Item = (&'a Label, &'a Policy)> {
        let policies = self.existing.iter().map(|(name, policy)| (*name, *policy));
        policies.filter(move |(_, policy)| {
            policy.action == PolicyAction::Deny
                && !policy.audit
                && !policy.is_dismissal()
                && self.shares(from, &policy.from)
        })
    }

    /// Returns whether the flow passed in a way that justifies an exception to a default deny:
    /// under a learning policy, from a container to itself, or on another network of its source.
    fn has_passed_by_right(&self, flow: &Flow) -> bool {
        let is_to_itself =
            flow.source.endpoint.is_some() && flow.source.endpoint == flow.destination.endpoint;
        let is_on_other_network = flow.network_id != self.network.id;

        has_passed(flow) && (is_learnt(flow) || is_to_itself || is_on_other_network)
    }

    /// Returns whether `other` may match one of the containers that `selector` matches.
    fn shares(&self, selector: &Selector, other: &Selector) -> bool {
        let mut identities =
            self.selected(selector).map(|endpoint| self.cluster.identity(endpoint));
        other.is_any() || identities.any(|identity| other.matches(identity).is_possible())
    }

    /// Returns whether a replacement of the containers that `selector` names may have another name.
    pub(super) fn is_generated(&self, selector: &Selector) -> bool {
        selector.name.as_ref().is_some_and(|name| looks_generated(name.as_str()))
            && self.selected(selector).all(|endpoint| service(self.cluster, endpoint).is_none())
    }

    /// Returns the selectors of this network's containers whose default route does not use any weft
    /// network. weft cannot observe or restrict their egress.
    pub(super) fn with_other_gateway(&self) -> Vec<String> {
        if self.network.internal {
            return Vec::new();
        }

        let cluster = self.cluster;
        let routed_by_weft = cluster.sandboxes_routed_by_weft();
        let selectors: BTreeSet<_> = cluster
            .endpoints(self.network.id)
            .filter(|placed| placed.endpoint.sandbox != HOST_SANDBOX)
            .filter(|placed| !routed_by_weft.contains(&(placed.node, &placed.endpoint.sandbox)))
            .filter_map(|placed| selector_text(cluster, placed.endpoint))
            .collect_tree();
        selectors.into_iter().collect()
    }

    /// Returns whether weft can restrict the egress of any container of this network.
    pub(super) fn has_routed_container(&self) -> bool {
        let routed_by_weft = self.cluster.sandboxes_routed_by_weft();
        let mut endpoints = self.cluster.endpoints(self.network.id);
        endpoints.any(|placed| routed_by_weft.contains(&(placed.node, &placed.endpoint.sandbox)))
    }

    /// Returns the running and exited containers that `selector` certainly matches.
    fn selected(&self, selector: &Selector) -> impl Iterator<Item = &'a Endpoint> {
        let endpoints = self.containers.0.values().copied();
        endpoints.filter(|endpoint| selector.matches(self.cluster.identity(endpoint)).is_certain())
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &'a Endpoint> {
        self.cluster.endpoints(self.network.id).map(|placed| placed.endpoint)
    }

    /// Iterates over the address that `host.docker.internal` has on each host.
    fn host_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.cluster.members().filter_map(|member| Some(member.node.as_ref()?.address.ip()))
    }
}

impl Side {
    pub(super) fn is_in_network(&self) -> bool {
        matches!(self, Self::Containers(_) | Self::Unknown(_))
    }

    fn selector(&self) -> Option<Selector> {
        match self {
            Self::Containers(text) => {
                text.parse::<Selector>().ok().filter(|parsed| !parsed.is_any())
            }
            Self::Domain(_) | Self::Host | Self::Address(_) | Self::Unknown(_) => None,
        }
    }

    /// Returns whether `selector` names the service or container of this side, and not a wider group.
    pub(super) fn is_named_by(&self, selector: &Selector) -> bool {
        selector.name.is_some()
            || self
                .selector()
                .is_some_and(|own| own.labels == selector.labels && own.name.is_none())
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Containers(selector) => f.write_str(selector),
            Self::Domain(domain) => write!(f, "{domain}"),
            Self::Host => f.write_str("its own host"),
            Self::Address(ip) | Self::Unknown(ip) => write!(f, "{ip}"),
        }
    }
}

fn shares_a_port(allow: &Policy, deny: &Policy) -> bool {
    let mut ports = allow.ports.merged().into_iter().flat_map(|range| range.ports());
    allow.ports == PolicyPorts::All || ports.any(|port| deny.ports.covers(Some(port)))
}

fn destination_ips(flows: &[&Flow]) -> impl Iterator<Item = IpAddr> {
    flows.iter().map(|flow| flow.destination.address)
}

/// Returns the flow's domain as an exact name, so that a `*` in a query never becomes a wildcard.
pub(super) fn domain(flow: &Flow) -> Option<Domain> {
    Domain::exactly(flow.domain.as_ref()?)
}

/// Returns the name of the allow policy that currently matches `flow`.
pub(super) fn allowing(flow: &Flow) -> Option<&Label> {
    if flow.verdict_now() == FlowVerdict::Allowed { flow.current_policy.as_ref() } else { None }
}

pub(super) fn has_passed(flow: &Flow) -> bool {
    flow.verdict != FlowVerdict::Denied
}

/// Returns whether `name` has the form of a short ID, or of a name that Docker or Podman invents.
pub(crate) fn looks_generated(name: &str) -> bool {
    let is_word = |text: &str| text.len() > 2 && text.bytes().all(|byte| byte.is_ascii_lowercase());
    let is_short_id = name.len() == 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_short_id
        || name.split_once('_').is_some_and(|(first, second)| is_word(first) && is_word(second))
}
