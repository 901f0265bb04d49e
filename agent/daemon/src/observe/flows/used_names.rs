//! Derives the lookup policies that keep the observed external names resolving. Performs no I/O.
//!
//! A container with a domain policy and no other egress resolves only the names that its policies
//! list. A lookup policy lists a name without admitting its addresses.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use weft_api::types::{
    CreatePolicy, Evidence, FlowVerdict, NameRefusal, Observations, OmittedFlows, SuggestedPolicy,
    Suggestion,
};
use weft_control::{
    capabilities,
    cluster::Cluster,
    limits::{MAX_DOMAINS, MAX_FIELD_BYTES},
    projection::refusing_name,
};
use weft_model::{
    Capability, CollectTree as _, Domain, Egress, Endpoint, Network, PolicyAction, PolicyRule,
    Selector,
};

use super::{
    suggest::looks_generated,
    verdicts::{Containers, selector, service},
};

/// A name that only `--resolve '*'` allows.
const UNLISTED: &str = "";

/// The queries of one container for one name.
struct Lookup<'a> {
    from: &'a Endpoint,
    source: String,
    name: &'a str,
    /// Whether the name has resolved, and still does.
    works: bool,
    evidence: Evidence,
}

/// Returns the services of `network` to which DNS refuses unlisted names `after` a change, but not
/// `before`. `report` was judged before.
pub(crate) fn name_refusals(
    (before, after): (&Cluster, &Cluster),
    network: &Network,
    report: &Observations,
) -> Vec<NameRefusal> {
    let refuses = |cluster, from, name| refusing_name(cluster, network, from, name).is_some();
    let starts = |from| refuses(after, from, UNLISTED) && !refuses(before, from, UNLISTED);
    let running = Vec::from_iter(before.endpoints(network.id).map(|placed| placed.endpoint));
    let sources = running.iter().filter(|it| starts(it)).filter_map(|it| selector(before, it));
    let mut used: BTreeMap<_, BTreeSet<_>> =
        sources.map(|it| (it.to_string(), [].into())).collect_tree();
    for Lookup { from, source, name, works, .. } in lookups(before, network, report) {
        // No later container has the generated name of one that has exited.
        let may_return = service(before, from).is_some() || !looks_generated(from.name.as_str());
        if works
            && (may_return || used.contains_key(&source))
            && refuses(after, from, name)
            && starts(from)
        {
            used.entry(source).or_default().insert(name);
        }
    }
    let is_supported = is_supported(before, network);
    let mut gaps = Vec::from_iter(report.gaps.iter().map(|gap| gap.message.clone()));
    if !report.recorded.contains(&network.name) {
        gaps.push(format!("network {} records no lookups before its first policy", network.name));
    }
    let refusal = |(source, names): (String, BTreeSet<&str>)| {
        // A longer list may be a DNS tunnel, so it needs the operator's review.
        let is_kept = is_supported && names.len() <= MAX_DOMAINS;
        let policies = policies(&source, names.iter().copied().filter(|_| is_kept));
        NameRefusal {
            network: network.name.clone(),
            used: names.into_iter().map(str::to_owned).collect(),
            policies: policies.into_iter().map(|it| CreatePolicy(it.into())).collect(),
            source,
            gaps: gaps.clone(),
        }
    };
    used.into_iter().map(refusal).collect()
}

/// Allows the lookups in the judged `report` that the policies of `suggestion` would refuse, and
/// lists those that it cannot allow.
pub(super) fn added_to(
    mut suggestion: Suggestion,
    cluster: &Cluster,
    report: &Observations,
) -> Suggestion {
    let others = mem::take(&mut suggestion.other_networks).into_iter();
    suggestion.other_networks = others.map(|it| added_to(it, cluster, report)).collect();
    if let Some(network) = cluster.find_network(suggestion.network.as_str()) {
        add_to_section(&mut suggestion, cluster, network, report);
    }
    suggestion
}

fn add_to_section(
    suggestion: &mut Suggestion,
    cluster: &Cluster,
    network: &Network,
    report: &Observations,
) {
    let all = lookups(cluster, network, report);
    let existing = cluster.rules(network.id).map(|(_, policy)| policy);
    let result = suggestion.policies.iter().map(|it| &it.policy).chain(existing);
    let result = Vec::from_iter(result.filter(|it| it.has_domains() || it.is_lookup()));
    let is_supported = is_supported(cluster, network);
    let (mut allowed, mut omitted) =
        (BTreeMap::<_, BTreeSet<_>>::new(), BTreeMap::<_, Vec<_>>::new());
    for lookup in &all {
        let own = || result.iter().filter(|it| selects(cluster, it, lookup));
        if !own().any(|it| it.has_domains()) || own().any(|it| it.resolves(lookup.name)) {
            continue;
        }
        if lookup.works && is_supported && Domain::exactly(lookup.name).is_some() {
            allowed.entry(&lookup.source).or_default().insert(lookup.name);
        } else {
            omitted.entry((&lookup.source, lookup.name)).or_default().push(lookup);
        }
    }
    omitted.retain(|(source, name), _| !allowed.get(source).is_some_and(|it| it.contains(name)));

    let new = allowed.into_iter().flat_map(|(source, names)| policies(source, names));
    suggestion.policies.extend(new.map(SuggestedPolicy::from));
    suggestion.policies.sort_by_cached_key(|it| (it.policy.action, it.policy.from.to_string()));
    for SuggestedPolicy { policy, evidence, .. } in &mut suggestion.policies {
        if policy.is_lookup() {
            let own =
                all.iter().filter(|it| policy.resolves(it.name) && selects(cluster, policy, it));
            *evidence = total(own);
        }
    }
    suggestion.omitted.extend(omitted.into_iter().filter_map(|((source, name), lookups)| {
        let breaks = lookups.iter().any(|it| it.works);
        let reason = match (breaks, is_supported) {
            (false, _) => "DNS refuses the name",
            (true, false) => "--resolve needs weft 0.4.0 on every host",
            (true, true) => "a policy cannot list this name",
        };
        Some(OmittedFlows {
            source: source.clone(),
            destination: name.to_owned(),
            ports: vec!["dns".to_owned()],
            reason: reason.to_owned(),
            breaks,
            evidence: total(lookups.into_iter())?,
        })
    }));
}

/// Returns the lookups of the known containers on `network`.
fn lookups<'a>(
    cluster: &'a Cluster,
    network: &Network,
    report: &'a Observations,
) -> Vec<Lookup<'a>> {
    let answered = report.lookups.iter().map(|it| (it, true));
    let queries = answered.chain(report.refused_names.iter().map(|it| (it, false)));
    let queries = queries.map(|(it, has_resolved)| {
        let works = has_resolved && it.current_verdict == Some(FlowVerdict::Allowed);
        (&it.source, &it.domain, works, (it.count, it.idle_seconds))
    });
    // Release 0.3.0 records only the names that have led to a connection.
    let connected = report.flows.iter().filter_map(|it| {
        let passes = it.verdict_now() != FlowVerdict::Denied;
        Some((
            &it.flow.source,
            it.domain.as_ref().filter(|_| passes)?,
            true,
            (0, it.flow.idle_seconds),
        ))
    });
    let containers = Containers::of(cluster, &report.exited);
    let all = queries.chain(connected).filter_map(|(end, name, works, (count, idle_seconds))| {
        let from = containers.at(end).filter(|from| from.network == network.id)?;
        let source = selector(cluster, from)?.to_string();
        Some(Lookup {
            from,
            source,
            name,
            works,
            evidence: Evidence { count, open: 0, idle_seconds },
        })
    });
    all.collect()
}

/// Returns as few lookup policies as the limits allow. They never have a wildcard.
fn policies<'a>(source: &str, names: impl IntoIterator<Item = &'a str>) -> Vec<PolicyRule> {
    let Ok(from) = source.parse::<Selector>() else { return Vec::new() };
    let (mut lists, mut bytes) = (Vec::<Vec<_>>::new(), 0);
    for (name, domain) in names.into_iter().filter_map(|it| Some((it, Domain::exactly(it)?))) {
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
    let allow = |list| PolicyRule::new(PolicyAction::Allow, from.clone(), Egress::Lookups(list));
    lists.into_iter().map(allow).collect()
}

fn selects(cluster: &Cluster, policy: &PolicyRule, lookup: &Lookup<'_>) -> bool {
    policy.from.matches(cluster.identity(lookup.from)).is_certain()
}

fn is_supported(cluster: &Cluster, network: &Network) -> bool {
    network.driver.is_local()
        || capabilities::require(cluster, [Capability::LookupPolicies]).is_ok()
}

fn total<'a>(lookups: impl Iterator<Item = &'a Lookup<'a>>) -> Option<Evidence> {
    lookups.map(|it| it.evidence).reduce(|a, b| Evidence {
        count: a.count.saturating_add(b.count),
        open: 0,
        idle_seconds: a.idle_seconds.min(b.idle_seconds),
    })
}
