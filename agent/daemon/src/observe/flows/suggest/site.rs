//! One network as it is now: the selectors for its flows, and what its policies already decide.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use weft_api::types::{FlowEnd, FlowEndKind, FlowVerdict, ObservedFlow};
use weft_control::{
    HOST_SANDBOX, capabilities,
    cluster::Cluster,
    projection::{all_policies, host_addresses, own_addresses},
};
use weft_model::{
    Capability, CollectTree as _, Domain, Egress, Endpoint, Label, Network, PolicyAction,
    PolicyPort, PolicyPorts, PolicyRule, PolicyTarget, Selector, is_admissible,
};

use crate::{
    dns::DNS_PORT,
    observe::flows::verdicts::{Containers, is_learnt, recorder_of, selector, service},
};

/// One side of a suggested policy.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Side {
    /// The text of a selector.
    Containers(String),
    Domain(Domain),
    /// The source's own host.
    Host,
    Address(IpAddr),
    /// An address in the network whose container is not known.
    Unknown(IpAddr),
}

pub(super) type Pair = (Side, Side);

pub(super) struct Site<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) network: &'a Network,
    pub(super) existing: BTreeMap<&'a Label, &'a PolicyRule>,
    /// The owner of the suggested file.
    pub(super) owner: &'a Label,
    /// Whether the suggestion is for the whole network, or only for the egress of some services.
    pub(super) is_whole: bool,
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
        is_whole: bool,
    ) -> Self {
        let mut containers = Containers::of(cluster, exited);
        containers.0.retain(|_, endpoint| endpoint.network == network.id);
        let (existing, hosts) =
            (all_policies(cluster, network).collect_tree(), host_addresses(cluster));
        Self { cluster, network, existing, owner, is_whole, containers, hosts }
    }

    /// Returns the containers at `end`. A floating address is allowed only if all that may claim it
    /// are.
    pub(super) fn sides(&self, end: &FlowEnd, own: Option<String>) -> BTreeSet<Side> {
        let mut all = BTreeSet::from([own.map_or(Side::Unknown(end.address), Side::Containers)]);
        if self.network.pool_of(end.address).is_some_and(|pool| pool.is_auxiliary(end.address)) {
            let claimants =
                self.running().filter(|it| it.may_take(self.network).any(|ip| ip == end.address));
            let selectors = claimants.filter_map(|endpoint| selector(self.cluster, endpoint));
            all.extend(selectors.map(|selector| Side::Containers(selector.to_string())));
        }
        all
    }

    /// Returns the destinations that `flow` needs a policy for.
    pub(super) fn destinations(&self, flow: &ObservedFlow) -> BTreeSet<Side> {
        let to = &flow.flow.destination;
        if to.kind != FlowEndKind::External {
            return self.sides(to, flow.destination_selector.clone());
        }
        let may_be_named = is_admissible(to.address) && !self.hosts.contains(&to.address);
        let own =
            domain(flow).filter(|_| may_be_named).map_or(Side::Address(to.address), Side::Domain);
        // The client may have used `host.docker.internal`, or the address itself.
        [own].into_iter().chain(self.is_to_own_host(flow).then_some(Side::Host)).collect_tree()
    }

    /// Returns whether `flow` goes to its source's host, as for `host.docker.internal` or `host-gateway`.
    pub(super) fn is_to_own_host(&self, flow: &ObservedFlow) -> bool {
        let is_own = |host: &weft_model::Node| {
            own_addresses(host).any(|own| own == flow.flow.destination.address)
        };
        flow.domain.is_none() && recorder_of(self.cluster, &flow.flow).is_some_and(is_own)
    }

    /// Returns the allow policy for `pair` without its ports, or the reason that there is none.
    pub(super) fn policy(&self, (from, to): &Pair) -> Result<PolicyRule, String> {
        let from = self.selector(from)?;
        let target: PolicyTarget = match to {
            Side::Domain(domain) => Egress::Domains(vec![domain.clone()]).into(),
            Side::Host => capabilities::require(self.cluster, [Capability::HostPolicies])
                .map(|()| Egress::Host.into())
                .map_err(|refusal| refusal.message)?,
            Side::Address(ip) => {
                let range = ip.to_string().parse().map_err(|error| format!("{error}"))?;
                Egress::Ranges(vec![range]).into()
            }
            Side::Containers(_) | Side::Unknown(_) => self.selector(to)?.into(),
        };
        Ok(PolicyRule::new(PolicyAction::Allow, from, target))
    }

    pub(super) fn selector(&self, side: &Side) -> Result<Selector, String> {
        let selector = side.selector();
        let selector = selector.ok_or_else(|| format!("the container at {side} is not known"))?;
        let job = selector.labels.get("com.hashicorp.nomad.job_id");
        if job.is_some_and(|job| job.contains("/periodic-") || job.contains("/dispatch-")) {
            return Err(
                "each run of this Nomad job has another ID; add a policy that selects by label"
                    .to_owned(),
            );
        }
        // A selector without labels has no project, and cannot exclude one.
        let mut selected = self.selected(&selector).filter(|_| selector.labels.is_empty());
        match selected.find_map(Endpoint::project) {
            Some(project) => Err(format!(
                "{selector} also matches a container of project {project}; add a policy that \
                 selects by label"
            )),
            None => Ok(selector.clone()),
        }
    }

    /// Returns a test for the selectors that match all containers of `side`, and their replacements.
    pub(super) fn includes(&self, side: &Side) -> impl Fn(&Selector) -> bool {
        let own = side.selector();
        let all = Vec::from_iter(own.iter().flat_map(|own| self.selected(own)));
        move |other| {
            let is_lasting = |it: &&Endpoint| {
                other.matches(self.cluster.identity(it)).is_certain()
                    && (other.name.is_none()
                        || service(self.cluster, it).is_none_or(|own| other.name == Some(own)))
            };
            other.is_any() || !all.is_empty() && all.iter().all(is_lasting)
        }
    }

    /// Returns whether the egress policy `allow` admits `flows` to the destination `to`.
    pub(super) fn reaches(&self, allow: &PolicyRule, to: &Side, flows: &[&ObservedFlow]) -> bool {
        let by_address = flows.iter().all(|it| allow.covers_address(it.flow.destination.address));
        match to {
            Side::Domain(domain) => by_address || allow.covers_name(&domain.to_string()),
            Side::Host => allow.is_to_host() || self.host_ips().all(|ip| allow.covers_address(ip)),
            Side::Address(_) => {
                by_address || allow.is_to_host() && flows.iter().all(|it| self.is_to_own_host(it))
            }
            Side::Containers(_) | Side::Unknown(_) => false,
        }
    }

    /// Returns the reason that `policy` must not admit the `flows` to `port`. `is_covered` is whether
    /// a broader policy admits them already.
    pub(super) fn obstacle(
        &self,
        (policy, is_covered): (&PolicyRule, bool),
        port: Option<PolicyPort>,
        flows: &[&ObservedFlow],
    ) -> Option<String> {
        let overlaps = |deny: &PolicyRule| match policy.to() {
            Some(to) => deny.to().is_some_and(|denied| self.shares(to, denied)),
            None if policy.is_to_host() => self.hosts.iter().any(|ip| deny.covers_address(*ip)),
            None => flows.iter().any(|it| deny.covers_address(it.flow.destination.address)),
        };
        let may_lift = flows.iter().any(|flow| self.has_passed_by_right(flow));
        let overridden = self.denies(&policy.from).find(|(_, deny)| {
            !(is_covered || may_lift && deny.is_default_deny())
                && deny.ports.covers(port)
                && overlaps(deny)
        });
        let by_replica =
            flows.iter().find_map(|flow| allowing(flow)).filter(|_| !policy.is_to_host());
        match (overridden, by_replica) {
            (Some(_), Some(own)) => {
                Some(format!("policy {own} names one replica; replace it with one for the service"))
            }
            (Some((name, _)), None) => Some(format!("allowing it would override policy {name}")),
            _ if !flows.iter().any(|flow| has_passed(flow)) => {
                Some("every attempt was denied".to_owned())
            }
            _ if policy.is_egress() && port.is_some_and(|it| it.port.get() == DNS_PORT) => Some(
                "an outside DNS server would bypass domain policies, and weft's needs no policy"
                    .to_owned(),
            ),
            _ if port.is_none() => {
                Some("only a policy for all ports and protocols can allow it".to_owned())
            }
            _ => None,
        }
    }

    /// Returns whether the `allow` policy between containers would admit a connection that is denied now.
    pub(super) fn would_override(&self, allow: &PolicyRule, may_lift_default: bool) -> bool {
        self.denies(&allow.from).any(|(_, deny)| {
            let mut ports = allow.ports.merged().into_iter().flat_map(|range| range.ports());
            !(may_lift_default && deny.is_default_deny())
                && allow.to().zip(deny.to()).is_some_and(|(to, denied)| self.shares(to, denied))
                && (allow.ports == PolicyPorts::All
                    || ports.any(|port| deny.ports.covers(Some(port))))
        })
    }

    /// Returns the domain policy that admitted `flow`, if a crash of the agent has lost the name.
    pub(super) fn admitting_domain(&self, flow: &'a ObservedFlow) -> Option<&'a Label> {
        let name = allowing(flow).filter(|_| flow.domain.is_none())?;
        let mut policies = self.cluster.rules(flow.flow.network_id);
        (flow.flow.destination.kind == FlowEndKind::External
            && policies.any(|(own, it)| own == name && it.has_domains()))
        .then_some(name)
    }

    /// Iterates over the enforced deny policies that may select a container of `from`.
    pub(super) fn denies(
        &self,
        from: &Selector,
    ) -> impl Iterator<Item = (&'a Label, &'a PolicyRule)> {
        let all = self.existing.iter().map(|(name, policy)| (*name, *policy));
        all.filter(move |(_, it)| {
            it.action == PolicyAction::Deny
                && !it.audit
                && !it.is_dismissal()
                && self.shares(from, &it.from)
        })
    }

    /// Returns whether `flow` has passed although a default deny matches it: during learning, as a
    /// call of a container to itself, or on another network of its source.
    fn has_passed_by_right(&self, flow: &ObservedFlow) -> bool {
        let (from, to) = (&flow.flow.source, &flow.flow.destination);
        has_passed(flow)
            && (is_learnt(flow)
                || from.endpoint.is_some() && from.endpoint == to.endpoint
                || flow.flow.network_id != self.network.id)
    }

    /// Returns whether `other` may match one of the containers that `own` selects.
    fn shares(&self, own: &Selector, other: &Selector) -> bool {
        other.is_any()
            || self.selected(own).any(|it| other.matches(self.cluster.identity(it)).is_possible())
    }

    /// Returns whether a replacement of the containers that `selector` names may have another name.
    pub(super) fn is_generated(&self, selector: &Selector) -> bool {
        selector.name.as_ref().is_some_and(|name| looks_generated(name.as_str()))
            && self.selected(selector).all(|own| service(self.cluster, own).is_none())
    }

    /// Returns the selectors of the containers whose egress no weft network observes.
    pub(super) fn with_other_gateway(&self) -> Vec<String> {
        let all = self.cluster.networks().flat_map(|network| self.cluster.endpoints(network.id));
        let routed = all.filter(|it| it.endpoint.default_route);
        let routed = BTreeSet::from_iter(routed.map(|it| (it.node, &it.endpoint.sandbox)));
        let others = self.cluster.endpoints(self.network.id).filter(|it| {
            let sandbox = &it.endpoint.sandbox;
            !(self.network.internal
                || sandbox == HOST_SANDBOX
                || routed.contains(&(it.node, sandbox)))
        });
        let selectors = others.filter_map(|placed| selector(self.cluster, placed.endpoint));
        selectors.map(|it| it.to_string()).collect_tree::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the running and exited containers that `selector` certainly matches.
    fn selected(&self, selector: &Selector) -> impl Iterator<Item = &'a Endpoint> {
        let all = self.containers.0.values().copied();
        all.filter(|endpoint| selector.matches(self.cluster.identity(endpoint)).is_certain())
    }

    fn running(&self) -> impl Iterator<Item = &Endpoint> {
        self.cluster.endpoints(self.network.id).map(|placed| placed.endpoint)
    }

    /// Iterates over the address that `host.docker.internal` has on each host.
    fn host_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.cluster.members().filter_map(|member| Some(member.node.as_ref()?.address.ip()))
    }
}

impl Side {
    fn selector(&self) -> Option<Selector> {
        match self {
            Self::Containers(text) => text.parse::<Selector>().ok().filter(|it| !it.is_any()),
            Self::Domain(_) | Self::Host | Self::Address(_) | Self::Unknown(_) => None,
        }
    }

    /// Returns whether `selector` names the service or container of this side, and not a wider group.
    pub(super) fn is_named_by(&self, selector: &Selector) -> bool {
        selector.name.is_some()
            || self
                .selector()
                .is_some_and(|own| own.conditions().eq(selector.conditions()) && own.name.is_none())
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

/// Returns the flow's domain. A query can contain `*`, which must not become a wildcard.
pub(super) fn domain(flow: &ObservedFlow) -> Option<Domain> {
    Domain::exactly(flow.domain.as_ref()?)
}

/// Returns the name of the allow policy that currently matches `flow`.
pub(super) fn allowing(flow: &ObservedFlow) -> Option<&Label> {
    flow.current_policy.as_ref().filter(|_| flow.verdict_now() == FlowVerdict::Allowed)
}

pub(super) fn has_passed(flow: &ObservedFlow) -> bool {
    flow.flow.verdict != FlowVerdict::Denied
}

/// Returns whether `name` has the form of a short ID, or of a name that Docker or Podman invents.
pub(in crate::observe::flows) fn looks_generated(name: &str) -> bool {
    let is_word = |text: &str| text.len() > 2 && text.bytes().all(|byte| byte.is_ascii_lowercase());
    name.len() == 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
        || name.split_once('_').is_some_and(|(first, second)| is_word(first) && is_word(second))
}
