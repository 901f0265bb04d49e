//! Decides for each flow of one network whether the file allows or omits it, and builds the policies.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::{Evidence, FlowEndKind, ObservedFlow, OmittedFlows, SuggestedPolicy};
use weft_control::{limits::MAX_FIELD_BYTES, projection::ISOLATION};
use weft_model::{
    Cidr, CollectTree as _, Egress, Label, Policy, PolicyAction, PolicyPort, PolicyPorts,
    PolicyRule, PolicyTarget, Selector,
};

use super::{
    ports::{self, MIN_PORTS},
    siblings::Siblings,
    site::{Pair, Side, Site, allowing, domain, has_passed},
};
use crate::observe::flows::verdicts::{is_relied_on, policy_port};

/// The maximum number of domains or addresses in one policy.
const MAX_DESTINATIONS: usize = 64;

type Group<'a> = Vec<&'a ObservedFlow>;

pub(super) struct Draft<'a> {
    site: &'a Site<'a>,
    /// The flows that each existing policy admits.
    admitted: BTreeMap<&'a Label, Group<'a>>,
    allowed: BTreeMap<Pair, Allowed<'a>>,
    /// The policies that stem from no flow.
    added: Vec<SuggestedPolicy>,
    pub(super) omitted: Vec<OmittedFlows>,
    pub(super) ranges: Vec<SuggestedPolicy>,
    pub(super) proposed: Vec<SuggestedPolicy>,
    pub(super) warnings: Vec<String>,
}

/// A new allow policy without its ports.
struct Allowed<'a> {
    policy: PolicyRule,
    flows: Group<'a>,
    notes: BTreeSet<String>,
}

impl<'a> Draft<'a> {
    pub(super) fn of(site: &'a Site<'a>, siblings: &Siblings, flows: &'a [ObservedFlow]) -> Self {
        let (admitted, allowed, added, omitted, ranges, proposed, warnings) = Default::default();
        let mut draft =
            Self { site, admitted, allowed, added, omitted, ranges, proposed, warnings };
        draft.align_egress(siblings);
        let sources = by_source(site, siblings, flows);
        let mut needs: BTreeMap<Pair, Group<'a>> = BTreeMap::new();
        for (from, flows) in &sources {
            for flow in flows {
                if let Some(policy) = site.admitting_domain(flow) {
                    draft.admitted.entry(policy).or_default().push(flow);
                    continue;
                }
                for to in site.destinations(flow) {
                    needs.entry((from.clone(), to)).or_default().push(flow);
                }
            }
        }
        for (pair, flows) in needs {
            let (flows, broader) = draft.without_admitted(&pair, flows);
            draft.add(pair, flows, &broader);
        }
        sources.iter().for_each(|(from, flows)| draft.add_names(from, flows));
        draft
    }

    /// Gives the services with several networks the same egress on this one as on the others.
    fn align_egress(&mut self, siblings: &Siblings) {
        let site = self.site;
        let selector = |text: &String| site.selector(&Side::Containers(text.clone())).ok();
        for (text, others) in siblings.on(site.network) {
            let Some(from) = selector(text) else { continue };
            let is_explicit = |(name, it): (&Label, &PolicyRule)| {
                it.is_egress() && !it.is_default_deny() && !is_suggested(name)
            };
            if !site.denies(&from).any(is_explicit) {
                others.iter().for_each(|(network, there)| self.copy_egress(&from, *network, there));
            }
            if !site.is_whole {
                let note =
                    format!("{from} must not bypass its egress policies through this network.");
                self.push(egress(PolicyAction::Deny, from), note);
            }
        }
        for (text, other) in siblings.open_on(site.network).filter(|_| site.is_whole) {
            let is_open = |from: &Selector| !site.denies(from).any(|(_, it)| it.is_egress());
            let Some(from) = selector(text).filter(is_open) else { continue };
            let why = format!("{from} can also leave through network {other}");
            self.warnings.push(format!(
                "the egress of {from} stays open, because it can also leave through network {other}; \
                 observe that network too, and name both in `weft policy suggest`"
            ));
            self.push(egress(PolicyAction::Allow, from), format!("{why}."));
        }
    }

    /// Copies the policies that allow the egress of the selector `there` on another network.
    fn copy_egress(&mut self, from: &Selector, network: weft_model::NetworkId, there: &str) {
        let Site { cluster, owner, .. } = *self.site;
        let Some(network) = cluster.network(network) else { return };
        let other = Site::new(cluster, network, &[], owner, false);
        let (there, here) =
            (Side::Containers(there.to_owned()), Side::Containers(from.to_string()));
        let (is_there, is_here) = (other.includes(&there), self.site.includes(&here));
        for (name, policy) in &other.existing {
            let copy = PolicyRule { from: from.clone(), ..(*policy).clone() };
            let is_same = |own: &&PolicyRule| {
                is_here(&own.from) && copy == PolicyRule { from: from.clone(), ..(*own).clone() }
            };
            let is_inside = |range: &Cidr| {
                self.site.network.pools.iter().any(|it| it.subnet.net().contains(&range.net()))
            };
            if policy.action == PolicyAction::Allow
                && policy.destination().is_none()
                && !policy.is_lookup()
                && is_there(&policy.from)
                && !policy.ranges().iter().any(is_inside)
                && !self.site.existing.values().any(is_same)
            {
                self.push(copy, format!("The same as {name} on network {}.", network.name));
            }
        }
    }

    fn push(&mut self, policy: PolicyRule, note: String) {
        let known =
            self.added.iter().map(|it| &it.policy).chain(self.site.existing.values().copied());
        if { known }.all(|other| *other != policy) {
            self.added.push(SuggestedPolicy { notes: vec![note], ..policy.into() });
        }
    }

    /// Books the `flows` that a policy admits. Returns those that no narrow policy does, and the
    /// broader policy for each of their ports that has one.
    fn without_admitted(
        &mut self,
        pair @ (from, to): &Pair,
        flows: Group<'a>,
    ) -> (Group<'a>, BTreeMap<Option<PolicyPort>, &'a Label>) {
        let site = self.site;
        let (is_source, is_destination) = (site.includes(from), site.includes(to));
        let admits = |policy: &PolicyRule| {
            let is_inside = matches!(to, Side::Containers(_) | Side::Unknown(_));
            policy.action == PolicyAction::Allow
                && is_source(&policy.from)
                && match policy.to() {
                    Some(own) => is_inside && is_destination(own),
                    None => site.reaches(policy, to, &flows),
                }
        };
        let existing = Vec::from_iter(site.existing.iter().filter(|(_, it)| admits(it)));
        let added = self.added.iter().map(|it| &it.policy);
        let added = Vec::from_iter(added.filter(|it| admits(it) && is_narrow(it, pair)));
        let (mut rest, mut broader) = (Vec::new(), BTreeMap::new());
        for flow in flows {
            let covering = existing.iter().filter(|(_, policy)| policy.ports.covers(port(flow)));
            let is_final = |(name, policy): (&Label, &PolicyRule)| {
                // The operator has reviewed an earlier suggestion, and may have widened it.
                let is_open = policy.ranges().iter().any(|range| range.net().prefix_len() == 0);
                is_narrow(policy, pair) || is_suggested(name) && !is_open
            };
            let best = covering.map(|(name, it)| (!is_final((name, it)), **name)).min();
            if let Some((is_broad, name)) = best {
                let admitted = self.admitted.entry(name).or_default();
                // A flow to the source's own host has two pairs.
                if !site.is_to_own_host(flow) || !admitted.contains(&flow) {
                    admitted.push(flow);
                }
                if is_broad && has_passed(flow) {
                    broader.insert(port(flow), name);
                    rest.push(flow);
                }
            } else if !added.iter().any(|policy| policy.ports.covers(port(flow))) {
                rest.push(flow);
            }
        }
        (rest, broader)
    }

    /// Allows or omits the `flows` of one pair, port by port.
    fn add(
        &mut self,
        pair: Pair,
        flows: Group<'a>,
        broader: &BTreeMap<Option<PolicyPort>, &Label>,
    ) {
        let mut by_port: BTreeMap<_, Group<'a>> = BTreeMap::new();
        flows.into_iter().for_each(|flow| by_port.entry(port(flow)).or_default().push(flow));
        let policy = self.site.policy(&pair);
        let mut outcomes: BTreeMap<Option<String>, Group<'a>> = BTreeMap::new();
        for (port, flows) in by_port {
            let reason = match &policy {
                Ok(policy) => {
                    self.site.obstacle((policy, broader.contains_key(&port)), port, &flows)
                }
                Err(reason) => Some(reason.clone()),
            };
            outcomes.entry(reason).or_default().extend(flows);
        }
        if let Some((policy, flows)) = policy.ok().zip(outcomes.remove(&None)) {
            let (flows, excess) = self.propose_ranges(&pair, &policy, flows);
            let flows = self.propose_host_address(&pair, &policy, flows);
            let reason = format!(
                "more than {} ports were used, as in a range or a port scan",
                Policy::MAX_PORTS
            );
            outcomes.insert(Some(reason), excess);
            let narrowed = flows.iter().filter_map(|flow| broader.get(&port(flow)));
            let mut notes = BTreeSet::from_iter(
                narrowed
                    .map(|name| format!("Narrows {name}, which you may now be able to remove.")),
            );
            if matches!(pair.1, Side::Address(_)) {
                notes.insert(
                    "No domain stands for these addresses. Check that they do not change."
                        .to_owned(),
                );
            }
            if !flows.is_empty() {
                self.allowed.insert(pair.clone(), Allowed { policy, flows, notes });
            }
        }
        self.omitted.extend(outcomes.into_iter().filter_map(|(reason, flows)| {
            let ports: BTreeSet<_> =
                flows.iter().map(|it| (it.flow.port, it.port())).collect_tree();
            Some(OmittedFlows {
                source: pair.0.to_string(),
                destination: pair.1.to_string(),
                ports: ports.into_iter().map(|(_, text)| text).collect(),
                reason: reason?,
                breaks: flows
                    .iter()
                    .any(|flow| has_passed(flow) && is_relied_on(flow) && allowing(flow).is_none()),
                evidence: evidence(&flows)?,
            })
        }));
    }

    /// Only proposes the address of the `flows` that a new `to-host` policy admits. Returns the others.
    fn propose_host_address(
        &mut self,
        (from, to): &Pair,
        policy: &PolicyRule,
        flows: Group<'a>,
    ) -> Group<'a> {
        let (Side::Address(_), Some(host)) = (to, self.allowed.get(&(from.clone(), Side::Host)))
        else {
            return flows;
        };
        let (own, others): (Group<'a>, _) =
            flows.into_iter().partition(|it| host.flows.contains(it));
        if !own.is_empty() {
            let policy =
                PolicyRule { ports: PolicyPorts::new(ports_of(&own), []), ..policy.clone() };
            let note = "Needed only if the container uses this address itself, and may move to another host.";
            self.proposed.push(SuggestedPolicy { notes: vec![note.into()], ..policy.into() });
        }
        others
    }

    /// Proposes the ranges that the ports of `flows` seem to come from. Returns the flows that fit in
    /// one policy, and the others.
    fn propose_ranges(
        &mut self,
        (from, to): &Pair,
        policy: &PolicyRule,
        flows: Group<'a>,
    ) -> (Group<'a>, Group<'a>) {
        let used = ports_of(&flows);
        let ranges = ports::ranges(&used);
        for (range, count) in &ranges {
            self.warnings.push(format!(
                "{from} used {count} ports of {to} in {range}, and may pick others; check the \
                 server's range, and enable the policy for it in the file"
            ));
            let mut notes =
                vec![format!("{count} ports in {range} were used. Check the server's range.")];
            let mut wide =
                PolicyRule { ports: PolicyPorts::new(Vec::new(), [*range]), ..policy.clone() };
            if matches!(wide.ports, PolicyPorts::Ranges(_)) && wide.has_domains() {
                wide = policy.clone();
                notes.push(format!(
                    "This opens all ports, because a domain policy can list only {}.",
                    Policy::MAX_PORTS
                ));
            }
            self.ranges.push(SuggestedPolicy { notes, ..wide.into() });
        }
        let is_single = |port: &PolicyPort| !ranges.iter().any(|(range, _)| range.contains(*port));
        let is_scan = used.iter().filter(|port| is_single(port)).count() > MIN_PORTS;
        flows.into_iter().partition(|flow| {
            used.len() <= Policy::MAX_PORTS
                || !is_scan && port(flow).as_ref().is_some_and(is_single)
        })
    }

    /// Allows the names of the flows that are admitted by address. A container with a domain policy
    /// could otherwise no longer resolve them.
    fn add_names(&mut self, from: &Side, flows: &Group<'a>) {
        let is_source = self.site.includes(from);
        let allowed = self.allowed.iter().filter(|((source, _), _)| source == from);
        let others =
            self.site.existing.values().copied().chain(self.added.iter().map(|it| &it.policy));
        let own = allowed.map(|(_, it)| &it.policy).chain(others.filter(|it| is_source(&it.from)));
        let own = Vec::from_iter(own);
        if !own.iter().any(|policy| policy.has_domains()) {
            return;
        }
        let mut named: BTreeMap<_, Group<'a>> = BTreeMap::new();
        for flow in flows.iter().filter(|flow| has_passed(flow) && port(flow).is_some()) {
            let Some(domain) = domain(flow) else { continue };
            let by_address = (from.clone(), Side::Address(flow.flow.destination.address));
            if (allowing(flow).is_some() || self.allowed.contains_key(&by_address))
                && !own.iter().any(|policy| policy.resolves(&domain.to_string()))
            {
                named.entry(domain).or_default().push(flow);
            }
        }
        for (domain, flows) in named {
            self.add((from.clone(), Side::Domain(domain)), flows, &BTreeMap::new());
        }
    }

    /// Returns the file's policies. It repeats the existing ones, so that `--prune` keeps them,
    /// except for those that another file may later remove.
    pub(super) fn policies(&self) -> Vec<SuggestedPolicy> {
        let Site { network, existing, owner, is_whole, .. } = self.site;
        let repeated = existing.iter().filter(|(name, policy)| {
            let is_own = Policy::owner(name).map_or(*is_whole, |other| other == owner.as_str());
            is_own && !policy.audit && name.as_str() != ISOLATION
        });
        let repeated = repeated.map(|(name, policy)| SuggestedPolicy {
            existing: Some((*name).clone()),
            evidence: self.admitted.get(name).and_then(|flows| evidence(flows)),
            ..(*policy).clone().into()
        });
        let mut all: Vec<_> = repeated.chain(self.merged()).chain(self.added.clone()).collect();
        for (policy, is_implied, note) in [
            (
                Policy::new(PolicyAction::Deny).rule(),
                network.options.isolated,
                "Deny all other connections between containers.",
            ),
            (
                egress(PolicyAction::Deny, Selector::default()),
                network.internal,
                "Deny all other egress.",
            ),
        ] {
            if *is_whole && !is_implied && all.iter().all(|other| other.policy != policy) {
                all.push(SuggestedPolicy { notes: vec![note.to_owned()], ..policy.into() });
            }
        }
        all.sort_by_cached_key(|it| (it.policy.action, it.policy.from.to_string()));
        all
    }

    /// Returns the new allow policies. Domains, or addresses, share one if they have the same source
    /// and the same ports, because that admits nothing more.
    fn merged(&self) -> Vec<SuggestedPolicy> {
        let mut alike: BTreeMap<_, Vec<&Allowed<'_>>> = BTreeMap::new();
        for ((from, to), allowed) in &self.allowed {
            let kind = match to {
                Side::Containers(_) | Side::Unknown(_) => (0, Some(to)),
                Side::Domain(_) => (1, None),
                Side::Host => (2, None),
                Side::Address(_) => (3, None),
            };
            let key = (from, kind, ports_of(&allowed.flows), &allowed.notes);
            alike.entry(key).or_default().push(allowed);
        }
        let mut all = Vec::new();
        for ((_, _, ports, notes), members) in alike {
            let domains = || members.iter().flat_map(|it| it.policy.domains());
            let longest = domains().map(|domain| domain.to_string().len()).max().unwrap_or(1);
            for part in members.chunks(MAX_DESTINATIONS.min(MAX_FIELD_BYTES / longest)) {
                let rules = || part.iter().map(|it| &it.policy);
                let (first, ports) = (part[0].policy.clone(), PolicyPorts::new(ports.clone(), []));
                let target: PolicyTarget = match first.egress() {
                    [Egress::Ranges(_)] => {
                        Egress::Ranges(rules().flat_map(PolicyRule::ranges).copied().collect())
                            .into()
                    }
                    [Egress::Domains(_)] => {
                        Egress::Domains(rules().flat_map(PolicyRule::domains).cloned().collect())
                            .into()
                    }
                    _ => first.target.clone(),
                };
                all.push(SuggestedPolicy {
                    policy: PolicyRule { target, ports, ..first },
                    existing: None,
                    evidence: evidence(&Vec::from_iter(
                        part.iter().flat_map(|it| it.flows.clone()),
                    )),
                    notes: notes.iter().cloned().collect(),
                });
            }
        }
        all
    }

    /// Returns the names in the new policies that a container's replacement may not have.
    pub(super) fn generated_names(&self) -> Vec<Label> {
        let selectors = self.allowed.values().flat_map(|it| it.policy.selectors());
        let names =
            selectors.filter(|it| self.site.is_generated(it)).filter_map(|it| it.name.clone());
        BTreeSet::from_iter(names).into_iter().collect()
    }
}

/// Returns the flows that need a policy on the site's network, by their source. They include the
/// egress that its services have sent through other networks.
fn by_source<'a>(
    site: &Site<'_>,
    siblings: &Siblings,
    flows: &'a [ObservedFlow],
) -> BTreeMap<Side, Group<'a>> {
    let mut all: BTreeMap<Side, Group<'a>> = BTreeMap::new();
    let linked = BTreeMap::from_iter(siblings.on(site.network));
    for flow in flows {
        let (to, source) = (&flow.flow.destination, flow.source_selector.as_ref());
        let is_egress = to.kind == FlowEndKind::External;
        let sources = if flow.flow.network_id == site.network.id {
            let is_due =
                site.is_whole || is_egress && source.is_some_and(|it| linked.contains_key(it));
            if !is_due {
                continue;
            }
            site.sides(&flow.flow.source, source.cloned())
        } else {
            let passes = has_passed(flow) && is_relied_on(flow);
            let is_due = is_egress && passes && site.network.pool_of(to.address).is_none();
            let Some(there) = source.filter(|_| is_due) else { continue };
            let there = (flow.flow.network_id, there.clone());
            let own = linked.iter().filter(|(_, others)| others.contains(&there));
            own.map(|(own, _)| Side::Containers((*own).clone())).collect_tree()
        };
        sources.into_iter().for_each(|from| all.entry(from).or_default().push(flow));
    }
    all
}

/// Returns whether `policy`, which admits the flows of `pair`, names their ends and lists ports.
fn is_narrow(policy: &PolicyRule, (from, to): &Pair) -> bool {
    let names_destination = match to {
        Side::Containers(_) | Side::Unknown(_) => {
            policy.to().is_some_and(|own| to.is_named_by(own))
        }
        Side::Domain(domain) if policy.has_domains() => policy.domains().contains(domain),
        Side::Domain(_) | Side::Host | Side::Address(_) => policy
            .ranges()
            .iter()
            .all(|range| range.net().prefix_len() == range.net().max_prefix_len()),
    };
    names_destination && from.is_named_by(&policy.from) && policy.ports != PolicyPorts::All
}

fn is_suggested(policy: &Label) -> bool {
    Policy::owner(policy).is_some_and(|owner| owner.starts_with(Site::OWNER_PREFIX))
}

/// Returns a policy for all egress of `from`.
fn egress(action: PolicyAction, from: Selector) -> PolicyRule {
    PolicyRule::new(action, from, Egress::everywhere())
}

fn port(flow: &ObservedFlow) -> Option<PolicyPort> {
    policy_port(&flow.flow.protocol, flow.flow.port)
}

fn ports_of(flows: &[&ObservedFlow]) -> Vec<PolicyPort> {
    flows.iter().filter_map(|flow| port(flow)).collect_tree::<BTreeSet<_>>().into_iter().collect()
}

fn evidence(flows: &[&ObservedFlow]) -> Option<Evidence> {
    Some(Evidence {
        idle_seconds: flows.iter().map(|it| it.flow.idle_seconds).min()?,
        count: flows.iter().fold(0, |sum, it| it.flow.count.saturating_add(sum)),
        open: flows.iter().fold(0, |sum, it| it.open.saturating_add(sum)),
    })
}
