//! Derives a network's policies from its observed flows. Performs no I/O.
//!
//! The result never admits more than the current policies do. A flow that no safe policy can admit
//! is omitted, with the reason.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use weft_control::{
    HOST_SANDBOX,
    cluster::Cluster,
    projection::{ISOLATION, host_addresses, policies_of},
};
use weft_model::{
    DnsName, Domain, Endpoint, Label, Network, Policy, PolicyAction, PolicyPort, Selector,
    is_admissible,
};

use super::verdicts::{Containers, policy_port, selector, service};
use crate::api::types::{
    Evidence, FlowEnd, FlowEndKind, FlowVerdict, Observations, ObservedFlow, OmittedFlows,
    SuggestedPolicy, Suggestion,
};

/// The number of ports above which the flows of one pair count as a scan. A policy has no more.
const MAX_PORTS: usize = 64;
const DNS_PORT: u16 = 53;

/// Returns the policies that admit the flows in the judged `report`, and deny all others.
pub(super) fn suggest(cluster: &Cluster, network: &Network, report: &Observations) -> Suggestion {
    let mut containers = Containers::of(cluster, &report.exited);
    containers.0.retain(|_, endpoint| endpoint.network == network.id);
    let (existing, hosts) = (policies_of(cluster, network), host_addresses(cluster));
    let site = Site { cluster, network, containers, existing, hosts };

    let mut draft = Draft::default();
    let mut needs: BTreeMap<Pair, Group<'_>> = BTreeMap::new();
    for flow in &report.flows {
        match site.admitting(flow) {
            Some((name, _)) => draft.admitted.entry(name).or_default().push(flow),
            None => site.pairs(flow).for_each(|pair| needs.entry(pair).or_default().push(flow)),
        }
    }
    needs.into_iter().for_each(|(pair, flows)| draft.add(&site, pair, flows));
    draft.add_names(&site, &report.flows);

    let owner = owner(network);
    let audits = site.existing.iter().filter(|(_, policy)| policy.audit);
    Suggestion {
        network: network.name.clone(),
        observed_seconds: report.observed_seconds.unwrap_or_default(),
        gaps: report.gaps.clone(),
        policies: draft.policies(&site, &owner),
        generated_names: site.generated_names(&draft),
        omitted: draft.omitted,
        other_gateway: site.with_other_gateway(),
        audits: audits.map(|(name, _)| name.clone()).collect(),
        owner,
    }
}

/// One side of a suggested policy.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Side {
    /// The text of a selector.
    Containers(String),
    Domain(Domain),
    Address(IpAddr),
    /// An address in the network whose container is not known.
    Unknown(IpAddr),
}

type Pair = (Side, Side);
type Group<'a> = Vec<&'a ObservedFlow>;

/// The network as it is now.
struct Site<'a> {
    cluster: &'a Cluster,
    network: &'a Network,
    containers: Containers<'a>,
    existing: BTreeMap<Label, Policy>,
    hosts: BTreeSet<IpAddr>,
}

/// The decisions so far.
#[derive(Default)]
struct Draft<'a> {
    /// The flows that each existing policy admits.
    admitted: BTreeMap<&'a Label, Group<'a>>,
    /// The new allow policies, without their ports, and the flows of each.
    allowed: BTreeMap<Pair, (Policy, Group<'a>)>,
    omitted: Vec<OmittedFlows>,
}

impl<'a> Draft<'a> {
    /// Allows or omits the `flows` of one pair, port by port.
    fn add(&mut self, site: &Site<'_>, pair: Pair, flows: Group<'a>) {
        let mut by_port: BTreeMap<_, Group<'a>> = BTreeMap::new();
        flows.into_iter().for_each(|flow| by_port.entry(port(flow)).or_default().push(flow));
        let policy = site.policy(&pair);
        let mut outcomes: BTreeMap<Option<String>, Group<'a>> = BTreeMap::new();
        for (port, flows) in by_port {
            let reason = match &policy {
                Ok(policy) => site.obstacle(policy, port, &flows),
                Err(reason) => Some(reason.clone()),
            };
            outcomes.entry(reason).or_default().extend(flows);
        }
        if let Some((policy, flows)) = policy.ok().zip(outcomes.remove(&None)) {
            if ports(&flows).len() > MAX_PORTS {
                let reason = format!("more than {MAX_PORTS} ports were used, as in a port scan");
                outcomes.insert(Some(reason), flows);
            } else {
                self.allowed.insert(pair.clone(), (policy, flows));
            }
        }
        self.omitted.extend(outcomes.into_iter().filter_map(|(reason, flows)| {
            let ports: BTreeSet<_> = flows.iter().map(|it| (it.flow.port, it.port())).collect();
            Some(OmittedFlows {
                source: pair.0.to_string(),
                destination: pair.1.to_string(),
                ports: ports.into_iter().map(|(_, text)| text).collect(),
                reason: reason?,
                breaks: flows.iter().any(|flow| {
                    has_passed(flow)
                        && flow.verdict_now() != FlowVerdict::Denied
                        && allowing(flow).is_none()
                }),
                evidence: evidence(&flows)?,
            })
        }));
    }

    /// Allows the names of the flows that are admitted by address. A container with a domain policy
    /// could otherwise no longer resolve them.
    fn add_names(&mut self, site: &Site<'_>, flows: &'a [ObservedFlow]) {
        let mut named: BTreeMap<Pair, Group<'a>> = BTreeMap::new();
        for flow in flows.iter().filter(|flow| has_passed(flow) && port(flow).is_some()) {
            let Some((from, domain)) = flow.source_selector.clone().zip(domain(flow)) else {
                continue;
            };
            let from = Side::Containers(from);
            let allowed = self.allowed.iter().filter(|((source, _), _)| *source == from);
            let own: Vec<_> =
                allowed.map(|(_, (policy, _))| policy).chain(site.selecting(flow)).collect();
            let is_refused = own.iter().any(|policy| policy.has_domains())
                && !own.iter().any(|policy| policy.covers_name(&domain.to_string()));
            let by_address = (from.clone(), Side::Address(flow.flow.destination.address));
            if is_refused
                && (site.admitting(flow).is_some() || self.allowed.contains_key(&by_address))
            {
                named.entry((from, Side::Domain(domain))).or_default().push(flow);
            }
        }
        named.into_iter().for_each(|(pair, flows)| self.add(site, pair, flows));
    }

    /// Returns the file's policies. It repeats the existing ones, so that `--prune` keeps them,
    /// except for those that another file may later remove.
    fn policies(&self, site: &Site<'_>, owner: &Label) -> Vec<SuggestedPolicy> {
        let repeated = site.existing.iter().filter(|(name, policy)| {
            let is_own = Policy::owner(name).is_none_or(|other| other == owner.as_str());
            is_own && !policy.audit && name.as_str() != ISOLATION
        });
        let repeated = repeated.map(|(name, policy)| SuggestedPolicy {
            policy: policy.clone(),
            existing: Some(name.clone()),
            evidence: self.admitted.get(name).and_then(|flows| evidence(flows)),
        });
        let allowed = self.allowed.values().map(|(policy, flows)| SuggestedPolicy {
            policy: Policy { ports: ports(flows), ..policy.clone() },
            existing: None,
            evidence: evidence(flows),
        });
        let mut all: Vec<_> = repeated.chain(allowed).collect();
        let deny = Policy::new(PolicyAction::Deny);
        let to_cidr = ["0.0.0.0/0", "::/0"].map(|all| all.parse().expect("a valid range")).into();
        let egress = Policy { to_cidr, ..deny.clone() };
        for (policy, is_implied) in
            [(deny, site.network.options.isolated), (egress, site.network.internal)]
        {
            if !is_implied && all.iter().all(|other| other.policy != policy) {
                all.push(SuggestedPolicy { policy, existing: None, evidence: None });
            }
        }
        all.sort_by_cached_key(|it| (it.policy.action, it.policy.from.to_string()));
        all
    }
}

impl Site<'_> {
    /// Returns the allow policy that admits `flow`, unless it selects only one replica.
    fn admitting(&self, flow: &ObservedFlow) -> Option<(&Label, &Policy)> {
        let (name, policy) = self.existing.get_key_value(flow.current_policy.as_ref()?)?;
        let names_replica = |selector: &Selector, end: &FlowEnd| {
            let service = self.containers.at(end).and_then(|it| service(self.cluster, it));
            service.is_some() && selector.name.is_some() && selector.name != service
        };
        let is_stable = !names_replica(&policy.from, &flow.flow.source)
            && !names_replica(&policy.to, &flow.flow.destination);
        (policy.action == PolicyAction::Allow && is_stable).then_some((name, policy))
    }

    /// Returns the existing policies that select the source of `flow`.
    fn selecting(&self, flow: &ObservedFlow) -> impl Iterator<Item = &Policy> {
        let source = self.containers.at(&flow.flow.source).map(|it| self.cluster.identity(it));
        let policies = self.existing.values();
        policies.filter(move |policy| source.is_some_and(|it| policy.from.matches(it).is_certain()))
    }

    /// Returns the sources and destinations that `flow` needs a policy for.
    fn pairs(&self, flow: &ObservedFlow) -> impl Iterator<Item = Pair> {
        let (from, to) = (&flow.flow.source, &flow.flow.destination);
        let destinations = match to.kind {
            FlowEndKind::External => {
                let may_be_named = is_admissible(to.address) && !self.hosts.contains(&to.address);
                let domain = domain(flow).filter(|_| may_be_named);
                [domain.map_or(Side::Address(to.address), Side::Domain)].into()
            }
            FlowEndKind::Container | FlowEndKind::Unknown => {
                self.sides(to, flow.destination_selector.clone())
            }
        };
        let sources = self.sides(from, flow.source_selector.clone()).into_iter();
        sources.flat_map(move |from| {
            destinations.clone().into_iter().map(move |to| (from.clone(), to))
        })
    }

    /// Returns the containers at `end`. A floating address is allowed only if all that may claim it
    /// are.
    fn sides(&self, end: &FlowEnd, own: Option<String>) -> BTreeSet<Side> {
        let mut all = BTreeSet::from([own.map_or(Side::Unknown(end.address), Side::Containers)]);
        if self.network.pool_of(end.address).is_some_and(|pool| pool.is_auxiliary(end.address)) {
            let claimants =
                self.running().filter(|it| it.may_take(self.network).any(|ip| ip == end.address));
            let selectors = claimants.filter_map(|endpoint| selector(self.cluster, endpoint));
            all.extend(selectors.map(|selector| Side::Containers(selector.to_string())));
        }
        all
    }

    /// Returns the allow policy for `pair` without its ports, or the reason that there is none.
    fn policy(&self, (from, to): &Pair) -> Result<Policy, String> {
        let allow = Policy { from: self.selector(from)?, ..Policy::new(PolicyAction::Allow) };
        match to {
            Side::Domain(domain) => Ok(allow.with_domains([domain.clone()])),
            Side::Address(ip) => {
                let range = ip.to_string().parse().map_err(|error| format!("{error}"))?;
                Ok(Policy { to_cidr: vec![range], ..allow })
            }
            Side::Containers(_) | Side::Unknown(_) => {
                Ok(Policy { to: self.selector(to)?, ..allow })
            }
        }
    }

    fn selector(&self, side: &Side) -> Result<Selector, String> {
        let selector = match side {
            Side::Containers(text) => text.parse::<Selector>().ok().filter(|it| !it.is_any()),
            Side::Domain(_) | Side::Address(_) | Side::Unknown(_) => None,
        };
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

    /// Returns the reason that `policy` must not admit the `flows` to `port`.
    fn obstacle(
        &self,
        policy: &Policy,
        port: Option<PolicyPort>,
        flows: &[&ObservedFlow],
    ) -> Option<String> {
        let shares = |own: &Selector, other: &Selector| {
            let mut selected = self.selected(own);
            other.is_any()
                || selected.any(|it| other.matches(self.cluster.identity(it)).is_possible())
        };
        let overlaps = |deny: &Policy| {
            if policy.is_egress() {
                flows.iter().any(|it| deny.covers_address(it.flow.destination.address))
            } else {
                !deny.is_egress() && shares(&policy.to, &deny.to)
            }
        };
        let overridden = self.existing.iter().find(|(_, deny)| {
            deny.action == PolicyAction::Deny
                && !deny.audit
                && deny.covers_port(port)
                && overlaps(deny)
                && shares(&policy.from, &deny.from)
        });
        match overridden {
            Some((name, _)) => Some(match flows.iter().find_map(|flow| allowing(flow)) {
                Some(own) => {
                    format!("policy {own} names one replica; replace it with one for the service")
                }
                None => format!("allowing it would override policy {name}"),
            }),
            None if !flows.iter().any(|flow| has_passed(flow)) => {
                Some("every attempt was denied".to_owned())
            }
            None if policy.is_egress() && port.is_some_and(|it| it.port.get() == DNS_PORT) => Some(
                "an outside DNS server would bypass domain policies, and weft's needs no policy"
                    .to_owned(),
            ),
            None if port.is_none() => {
                Some("only a policy for all ports and protocols can allow it".to_owned())
            }
            None => None,
        }
    }

    /// Returns the running and exited containers that `selector` certainly matches.
    fn selected<'a>(&'a self, selector: &'a Selector) -> impl Iterator<Item = &'a Endpoint> {
        let all = self.containers.0.values().copied();
        all.filter(|endpoint| selector.matches(self.cluster.identity(endpoint)).is_certain())
    }

    fn running(&self) -> impl Iterator<Item = &Endpoint> {
        self.cluster.endpoints(self.network.id).map(|placed| placed.endpoint)
    }

    /// Returns the names in the new policies that a container's replacement may not have.
    fn generated_names(&self, draft: &Draft<'_>) -> Vec<Label> {
        let selectors = draft.allowed.values().flat_map(|(policy, _)| [&policy.from, &policy.to]);
        let of_containers = selectors
            .filter(|it| self.selected(it).all(|own| service(self.cluster, own).is_none()));
        let names = of_containers.filter_map(|selector| selector.name.clone());
        names
            .filter(|name| looks_generated(name.as_str()))
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    fn with_other_gateway(&self) -> Vec<String> {
        let others = self.running().filter(|endpoint| {
            !(endpoint.default_route || self.network.internal || endpoint.sandbox == HOST_SANDBOX)
        });
        let selectors = others.filter_map(|endpoint| selector(self.cluster, endpoint));
        selectors.map(|it| it.to_string()).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Containers(selector) => f.write_str(selector),
            Self::Domain(domain) => write!(f, "{domain}"),
            Self::Address(ip) | Self::Unknown(ip) => write!(f, "{ip}"),
        }
    }
}

/// Returns an owner for each network, so that `--prune` leaves other networks' suggestions alone.
fn owner(network: &Network) -> Label {
    let owner = format!("suggested-{}", network.name);
    let fits = owner.len() <= Policy::MAX_OWNER_LEN;
    Label::standing_for(&if fits { owner } else { format!("suggested-{}", network.id.short()) })
}

/// Returns the flow's domain. A query can contain `*`, which must not become a wildcard.
fn domain(flow: &ObservedFlow) -> Option<Domain> {
    flow.domain.as_ref()?.parse::<DnsName>().ok()?.as_str().parse().ok()
}

/// Returns the name of the allow policy that currently matches `flow`.
fn allowing(flow: &ObservedFlow) -> Option<&Label> {
    flow.current_policy.as_ref().filter(|_| flow.verdict_now() == FlowVerdict::Allowed)
}

/// Returns whether `name` has the form of a short ID, or of a name that Docker or Podman invents.
pub(super) fn looks_generated(name: &str) -> bool {
    let is_word = |text: &str| text.len() > 2 && text.bytes().all(|byte| byte.is_ascii_lowercase());
    name.len() == 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
        || name.split_once('_').is_some_and(|(first, second)| is_word(first) && is_word(second))
}

fn has_passed(flow: &ObservedFlow) -> bool {
    flow.flow.verdict != FlowVerdict::Denied
}

fn port(flow: &ObservedFlow) -> Option<PolicyPort> {
    policy_port(&flow.flow.protocol, flow.flow.port)
}

fn ports(flows: &[&ObservedFlow]) -> Vec<PolicyPort> {
    flows.iter().filter_map(|flow| port(flow)).collect::<BTreeSet<_>>().into_iter().collect()
}

fn evidence(flows: &[&ObservedFlow]) -> Option<Evidence> {
    Some(Evidence {
        idle_seconds: flows.iter().map(|it| it.flow.idle_seconds).min()?,
        count: flows.iter().fold(0, |sum, it| it.flow.count.saturating_add(sum)),
        open: flows.iter().fold(0, |sum, it| it.open.saturating_add(sum)),
    })
}
