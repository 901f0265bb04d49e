//! Derives the policies of an application's networks from their observed flows. Performs no I/O.
//!
//! The result admits nothing that the current policies deny, except for flows that have passed a
//! default deny by right. A flow that no safe policy can admit is omitted, with the reason.

#[cfg(test)]
mod tests;
mod draft;
mod narrowing;
mod ports;
mod siblings;
mod site;

use std::collections::BTreeSet;

use weft_api::types::{Observations, Suggestion};
use weft_control::cluster::Cluster;
use weft_model::{Label, Network, Policy};

pub(super) use self::site::looks_generated;
use self::{draft::Draft, siblings::Siblings, site::Site};

/// Returns the policies that admit the flows in the judged `report`, and deny all others on the
/// `requested` networks. The report must also cover the [`related`] networks.
pub(super) fn suggest(
    cluster: &Cluster,
    requested: &[&Network],
    report: &Observations,
) -> Suggestion {
    let (owner, siblings) = (owner(requested), Siblings::of(cluster, requested));
    let flows = narrowing::flows(cluster, report);
    let section = |network: &Network| {
        let is_whole = requested.iter().any(|it| it.id == network.id);
        let site = Site::new(cluster, network, &report.exited, &owner, is_whole);
        let draft = Draft::of(&site, &siblings, &flows);
        let temporary =
            site.existing.iter().filter(|(_, it)| is_whole && (it.audit || it.is_learning()));
        Suggestion {
            network: network.name.clone(),
            owner: owner.clone(),
            observed_seconds: report.observed_seconds.unwrap_or_default(),
            gaps: report.gaps.clone(),
            policies: draft.policies(),
            generated_names: draft.generated_names(),
            other_gateway: if is_whole { site.with_other_gateway() } else { Vec::new() },
            audits: temporary.map(|(name, _)| (*name).clone()).collect(),
            ranges: draft.ranges,
            warnings: draft.warnings,
            omitted: draft.omitted,
            other_networks: Vec::new(),
        }
    };
    let others = requested[1..].iter().copied().chain(related(cluster, requested)).map(section);
    let other_networks = others.filter(|it| !it.policies.is_empty()).collect();
    Suggestion { other_networks, ..section(requested[0]) }
}

/// Returns the other networks that the suggestion has policies for: those that give its containers
/// another path to the outside, and those that an earlier file of the same owner has changed.
pub(in crate::observe) fn related<'a>(
    cluster: &'a Cluster,
    requested: &[&Network],
) -> Vec<&'a Network> {
    let (owner, siblings) = (owner(requested), Siblings::of(cluster, requested));
    let is_related = |network: &&Network| {
        let mut names = cluster.policies(network.id).map(|(name, _)| Policy::owner(name));
        requested.iter().all(|it| it.id != network.id)
            && (siblings.on(network).next().is_some() || names.any(|it| it == Some(owner.as_str())))
    };
    let mut all = Vec::from_iter(cluster.networks().map(AsRef::as_ref).filter(is_related));
    all.sort_by_key(|network| &network.name);
    all
}

/// Returns an owner for each set of networks, so that `--prune` leaves other suggestions alone.
fn owner(networks: &[&Network]) -> Label {
    let names = BTreeSet::from_iter(networks.iter().map(|network| network.name.as_str()));
    let names = Vec::from_iter(names).join("-and-");
    let short = match networks {
        _ if Site::OWNER_PREFIX.len() + names.len() <= Policy::MAX_OWNER_LEN => names,
        [network] => network.id.short(),
        _ => Label::unique(&names).as_str().rsplit('-').take(1).collect(),
    };
    Label::standing_for(&format!("{}{short}", Site::OWNER_PREFIX))
}
