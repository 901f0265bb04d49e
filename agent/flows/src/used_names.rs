//! Derives the lookup policies that containers need so that the external names which they have used
//! still resolve after a policy change. Performs no I/O.
//!
//! A container with no egress, or with a domain policy, can resolve only the names that its
//! policies list. A lookup policy (`--resolve`) lets it resolve a name, without allowing
//! connections to the name's addresses.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use weft_api::types::{
    Evidence, FlowEnd, FlowReport, FlowVerdict, NameRefusal, OmittedFlows, PolicyFields,
    SuggestedPolicy, Suggestion,
};
use weft_control::{
    cluster::Cluster,
    limits::{MAX_DOMAINS, MAX_FIELD_BYTES},
    projection::{gives_egress, refusing_name},
};
use weft_model::{
    CollectTree as _, Domain, Egress, Endpoint, Network, Policy, PolicyAction, PolicyPorts,
    Selector,
};

use crate::{
    exception::exact,
    suggest::{Hints, looks_generated},
    verdicts::{Containers, selector_text, service},
};

/// A stand-in for any name that no policy lists. Only `--resolve '*'` allows it.
const UNLISTED: &str = "";

/// The queries of one container for one name.
struct Lookup<'a> {
    from: &'a Endpoint,
    source: String,
    name: &'a str,
    /// Whether the name resolved when it was queried, and the current policies still allow it.
    works: bool,
    evidence: Evidence,
}

/// Returns the services of `network` that a policy change restricts to resolving only listed names.
/// The verdicts in `report` must be those from `before` the change.
pub fn name_refusals(
    (before, after): (&Cluster, &Cluster),
    network: &Network,
    report: &FlowReport,
) -> Vec<NameRefusal> {
    let mut gaps: Vec<_> = report.gaps.iter().map(|gap| gap.message.clone()).collect();
    if !report.recorded.contains(&network.name) {
        gaps.push(format!("network {} records no lookups before its first policy", network.name));
    }

    let mut refusals = Vec::new();
    for (source, names) in newly_refused(before, after, network, report) {
        // Offer no policies for a very long list of names. Such a list may come from a container
        // that tunnels data through DNS, so the operator must review it.
        let policies = if names.len() <= MAX_DOMAINS {
            policies(&exact(&source), names.iter().copied())
        } else {
            Vec::new()
        };
        refusals.push(NameRefusal {
            network: network.name.clone(),
            used: names.into_iter().map(str::to_owned).collect(),
            policies: policies.iter().map(PolicyFields::from).collect(),
            source,
            gaps: gaps.clone(),
        });
    }
    refusals
}

/// Returns the services that a change restricts to listed names, each with the used names that it loses.
fn newly_refused<'a>(
    before: &'a Cluster,
    after: &Cluster,
    network: &Network,
    report: &'a FlowReport,
) -> BTreeMap<String, BTreeSet<&'a str>> {
    // `UNLISTED` stands for any name that no policy lists.
    let becomes_restricted = |from: &Endpoint| {
        refusing_name(after, network, from, UNLISTED).is_some()
            && refusing_name(before, network, from, UNLISTED).is_none()
    };

    let mut by_source: BTreeMap<_, _> = before
        .endpoints(network.id)
        .filter(|placed| becomes_restricted(placed.endpoint))
        .filter_map(|placed| selector_text(before, placed.endpoint))
        .map(|source| (source, BTreeSet::new()))
        .collect_tree();

    for Lookup { from, source, name, works, .. } in lookups(before, network, report) {
        // Skip an exited container with a generated name, which no later container will have.
        let may_return = service(before, from).is_some() || !looks_generated(from.name.as_str());
        if !may_return && !by_source.contains_key(&source) {
            continue;
        }
        if works && refusing_name(after, network, from, name).is_some() && becomes_restricted(from)
        {
            by_source.entry(source).or_default().insert(name);
        }
    }
    by_source
}

/// Extends `suggestion` with lookup policies for the names in `report` that it would otherwise make
/// DNS refuse. Names that cannot be allowed are listed as omitted.
pub(crate) fn added_to(
    mut suggestion: Suggestion,
    cluster: &Cluster,
    report: &FlowReport,
    hints: &Hints,
) -> Suggestion {
    let others = mem::take(&mut suggestion.other_networks).into_iter();
    suggestion.other_networks =
        others.map(|section| added_to(section, cluster, report, hints)).collect();

    if let Some(network) = cluster.find_network(suggestion.network.as_str()) {
        add_to_section(&mut suggestion, cluster, network, report, hints);
    }
    suggestion
}

/// Adds lookup policies to the section for `network`, and lists the lookups that stay refused.
fn add_to_section(
    suggestion: &mut Suggestion,
    cluster: &Cluster,
    network: &Network,
    report: &FlowReport,
    hints: &Hints,
) {
    let mut lookups = lookups(cluster, network, report);
    let shared = shared_lookups(cluster, network, &lookups, hints);
    lookups.extend(shared);

    // Find the lookups that DNS would refuse once the suggested policies are applied.
    let suggested = suggestion.policies.iter().map(|entry| &entry.policy);
    let existing = cluster.policies(network.id).map(|(_, policy)| policy);
    let egress_policies: Vec<_> =
        suggested.chain(existing).filter(|policy| policy.is_egress()).collect();
    let refused = lookups.iter().filter(|lookup| is_refused(cluster, &egress_policies, lookup));
    let Triage { allowed, omitted } = Triage::of(refused);

    let new = allowed.into_iter().flat_map(|(source, names)| policies(source, names));
    suggestion.policies.extend(new.map(SuggestedPolicy::from));
    suggestion
        .policies
        .sort_by_cached_key(|entry| (entry.policy.action, entry.policy.from.to_string()));

    set_lookup_evidence(&mut suggestion.policies, cluster, &lookups);

    suggestion.omitted.extend(omitted.values().filter_map(|alike| omission(alike)));
}

/// The lookups that DNS would refuse, divided by whether a new lookup policy can allow them.
struct Triage<'l, 'a> {
    /// The names to allow, by the selector of their source.
    allowed: BTreeMap<&'l String, BTreeSet<&'a str>>,
    /// The lookups that stay refused, by source and name.
    omitted: BTreeMap<(&'l String, &'a str), Vec<&'l Lookup<'a>>>,
}

impl<'l, 'a> Triage<'l, 'a> {
    /// Allows a name if it resolves now and a policy can list it.
    fn of(refused: impl Iterator<Item = &'l Lookup<'a>>) -> Self {
        let mut allowed = BTreeMap::<_, BTreeSet<_>>::new();
        let mut omitted = BTreeMap::<_, Vec<_>>::new();
        for lookup in refused {
            if lookup.works && Domain::exactly(lookup.name).is_some() {
                allowed.entry(&lookup.source).or_default().insert(lookup.name);
            } else {
                omitted.entry((&lookup.source, lookup.name)).or_default().push(lookup);
            }
        }

        // Do not list a name as omitted if another lookup of the same service has caused it to be
        // allowed.
        omitted.retain(|(source, name), _| {
            !allowed.get(source).is_some_and(|names| names.contains(name))
        });
        Self { allowed, omitted }
    }
}

/// Sets the evidence of each lookup policy to the total of the `lookups` that it allows.
fn set_lookup_evidence<'a>(
    entries: &mut [SuggestedPolicy],
    cluster: &Cluster,
    lookups: &'a [Lookup<'a>],
) {
    for SuggestedPolicy { policy, evidence, .. } in entries {
        if policy.is_lookup() {
            let covered = lookups
                .iter()
                .filter(|lookup| policy.resolves(lookup.name) && selects(cluster, policy, lookup));
            *evidence = total(covered);
        }
    }
}

/// Returns whether `policies` restrict the source of `lookup` to listed names, and do not list its name.
fn is_refused(cluster: &Cluster, policies: &[&Policy], lookup: &Lookup<'_>) -> bool {
    let applying: Vec<_> =
        policies.iter().filter(|policy| selects(cluster, policy, lookup)).collect();

    let has_domains = applying.iter().any(|policy| policy.has_domains());
    let has_no_egress = applying.iter().any(|policy| denies_all_egress(policy))
        && !applying.iter().any(|policy| gives_egress(policy));
    let is_listed = applying.iter().any(|policy| policy.resolves(lookup.name));
    (has_domains || has_no_egress) && !is_listed
}

/// Returns whether `policy` denies its sources every port of every address in some family.
fn denies_all_egress(policy: &Policy) -> bool {
    let is_enforced_deny = policy.action == PolicyAction::Deny && !policy.audit;
    let has_whole_family = policy.ranges().iter().any(|range| range.net().prefix_len() == 0);
    is_enforced_deny && policy.ports == PolicyPorts::All && has_whole_family
}

/// Explains why the file does not allow `lookups`, which have the same source and name.
fn omission(lookups: &[&Lookup<'_>]) -> Option<OmittedFlows> {
    let first = lookups.first()?;
    let breaks = lookups.iter().any(|lookup| lookup.works);
    let reason = if breaks { "a policy cannot list this name" } else { "DNS refuses the name" };

    Some(OmittedFlows {
        source: first.source.clone(),
        destination: first.name.to_owned(),
        ports: vec!["dns".to_owned()],
        reason: reason.to_owned(),
        breaks,
        evidence: total(lookups.iter().copied())?,
    })
}

/// Returns the lookups of the known containers on `network`.
fn lookups<'a>(cluster: &'a Cluster, network: &Network, report: &'a FlowReport) -> Vec<Lookup<'a>> {
    let containers = Containers::of(cluster, &report.exited);
    let mut lookups = Vec::new();
    let mut add = |end: &FlowEnd, name: &'a str, works, count, idle_seconds| {
        if let Some(from) = containers.at(end)
            && from.network == network.id
            && let Some(source) = selector_text(cluster, from)
        {
            let evidence = Evidence { count, open: 0, idle_seconds };
            lookups.push(Lookup { from, source, name, works, evidence });
        }
    };

    for answered in &report.lookups {
        let works = answered.current_verdict == Some(FlowVerdict::Allowed);
        add(&answered.source, &answered.domain, works, answered.count, answered.idle_seconds);
    }
    for refused in &report.refused_names {
        let works = false;
        add(&refused.source, &refused.domain, works, refused.count, refused.idle_seconds);
    }

    // Also treat the domains of flows as lookups, because a connection can outlast the record of
    // its lookup.
    for flow in &report.flows {
        let works = flow.verdict_now() != FlowVerdict::Denied;
        if works && let Some(domain) = &flow.domain {
            add(&flow.source, domain, works, 0, flow.idle_seconds);
        }
    }
    lookups
}

/// Copies each cluster member's working lookups to the other members, which need the same names
/// after a failover. Applies only to the clusters that the operator has named.
fn shared_lookups<'a>(
    cluster: &'a Cluster,
    network: &Network,
    lookups: &[Lookup<'a>],
    hints: &Hints,
) -> Vec<Lookup<'a>> {
    let mut shared = Vec::new();
    for from in cluster.endpoints(network.id).map(|placed| placed.endpoint) {
        let Some(source) = selector_text(cluster, from) else { continue };

        for members in hints.named.iter().filter(|members| members.contains(&source)) {
            for lookup in lookups {
                if lookup.works && lookup.source != source && members.contains(&lookup.source) {
                    let evidence = Evidence { count: 0, ..lookup.evidence };
                    shared.push(Lookup { from, source: source.clone(), evidence, ..*lookup });
                }
            }
        }
    }

    // Leave out a name that the operator has denied to the member.
    shared.retain(|lookup| {
        let mut policies = cluster.policies(network.id);
        !policies.any(|(_, deny)| deny.dismisses(lookup.name) && selects(cluster, deny, lookup))
    });
    shared
}

/// Packs `names` into as few lookup policies as the size limits allow, without using wildcards.
fn policies<'a>(source: &str, names: impl IntoIterator<Item = &'a str>) -> Vec<Policy> {
    let Ok(from) = source.parse::<Selector>() else { return Vec::new() };

    let mut lists = Vec::<Vec<_>>::new();
    // The total length of the names in the last list.
    let mut bytes = 0;
    for name in names {
        let Some(domain) = Domain::exactly(name) else { continue };
        bytes += name.len();
        match lists.last_mut() {
            Some(list) if list.len() < MAX_DOMAINS && bytes <= MAX_FIELD_BYTES => {
                list.push(domain.into())
            }
            Some(_) | None => {
                lists.push(vec![domain.into()]);
                bytes = name.len();
            }
        }
    }

    let allow = |list| Policy::new(PolicyAction::Allow, from.clone(), Egress::Lookups(list));
    lists.into_iter().map(allow).collect()
}

fn selects(cluster: &Cluster, policy: &Policy, lookup: &Lookup<'_>) -> bool {
    policy.from.matches(cluster.identity(lookup.from)).is_certain()
}

fn total<'a>(lookups: impl Iterator<Item = &'a Lookup<'a>>) -> Option<Evidence> {
    lookups.map(|lookup| lookup.evidence).reduce(|a, b| Evidence {
        count: a.count.saturating_add(b.count),
        open: 0,
        idle_seconds: a.idle_seconds.min(b.idle_seconds),
    })
}
