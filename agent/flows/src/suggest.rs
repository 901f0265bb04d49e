//! Derives the policies of an application's networks from their observed flows. Performs no I/O.
//!
//! The result allows nothing that the current policies deny, with two exceptions. The first is a
//! flow that the network's default deny would block, but that was observed to pass, for example
//! under a learning policy. The second is the traffic within a clustered application that the
//! operator has named. A flow that no safe policy can allow is omitted, and the reason is reported.

#[cfg(test)]
mod tests;
mod refused;
mod learnings;
mod mail;
mod roles;
mod clusters;
mod draft;
mod narrowing;
mod ports;
mod siblings;
mod site;

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::{Flow, FlowReport, Suggestion};
use weft_control::cluster::Cluster;
use weft_model::{CollectTree as _, Label, Network, NetworkId, Policy, Selector};

pub use self::roles::named;
pub(crate) use self::site::looks_generated;
use self::{
    draft::Draft,
    siblings::Siblings,
    site::{Scope, Site},
};
use crate::servers::Servers;

/// Information beyond the flows that helps to recognise clustered applications.
#[derive(Default)]
pub struct Hints {
    pub servers: Servers,
    /// The clusters that the operator has named.
    pub named: Vec<clusters::Members>,
}

/// Suggests policies that allow the flows in `report`, and deny all others on the `requested`
/// networks. The report must include current verdicts, and also cover the [`related`] networks.
pub(crate) fn suggest(
    cluster: &Cluster,
    requested: &[&Network],
    report: &FlowReport,
    hints: &Hints,
) -> Suggestion {
    let inputs = Inputs {
        cluster,
        requested,
        report,
        hints,
        owner: owner(requested),
        siblings: Siblings::of(cluster, requested),
        flows: narrowing::flows(cluster, report),
    };

    let networks = requested.iter().copied().chain(related(cluster, requested));
    let mut sections: Vec<_> = networks.map(|network| (network, inputs.section(network))).collect();
    refused::comment_out(cluster, &mut sections);

    // Return the first network's suggestion, with those for the other networks nested in it.
    let (_, first) = sections.remove(0);
    let others = sections.into_iter().map(|(_, section)| section);
    let other_networks = others.filter(|section| !section.policies.is_empty()).collect();
    Suggestion { other_networks, ..first }
}

/// The inputs that all sections of a suggestion share.
struct Inputs<'a> {
    cluster: &'a Cluster,
    requested: &'a [&'a Network],
    report: &'a FlowReport,
    hints: &'a Hints,
    owner: Label,
    siblings: Siblings,
    /// The report's flows, without the domains that are unsafe to allow.
    flows: Vec<Flow>,
}

impl Inputs<'_> {
    /// Returns the part of the suggestion that is for `network`.
    fn section(&self, network: &Network) -> Suggestion {
        let Self { cluster, requested, report, hints, .. } = *self;
        let is_requested = requested.iter().any(|other| other.id == network.id);
        let scope = if is_requested { Scope::WholeNetwork } else { Scope::SharedEgress };
        let site = Site::new(cluster, network, &report.exited, &self.owner, scope);

        // Derive the policies that the observed flows need.
        let draft = Draft::of(&site, &self.siblings, &self.flows);

        // Applying the suggested file removes the `audits`, which are the temporary policies that
        // served to observe the flows.
        let audits = if is_requested { self.audits_to_end(network) } else { BTreeMap::new() };

        let mut section = Suggestion {
            network: network.name.clone(),
            owner: self.owner.clone(),
            observed_seconds: report.observed_seconds.unwrap_or_default(),
            gaps: report.gaps.clone(),
            policies: draft.policies(),
            generated_names: draft.generated_names(),
            other_gateway: if is_requested { site.with_other_gateway() } else { Vec::new() },
            audits: audits.keys().cloned().collect(),
            revisions: audits,
            clusters: Vec::new(),
            proposed: draft.proposed,
            ranges: draft.ranges,
            warnings: draft.warnings,
            omitted: draft.omitted,
            other_networks: Vec::new(),
        };

        if is_requested {
            self.add_unobserved_traffic(&site, network, &mut section);
        } else {
            // On a network that is only related, the suggestion covers nothing but egress. Let the
            // members of each named cluster reach each other's external destinations.
            roles::share_egress(&site, &mut section, &hints.named, &self.flows);
        }
        section
    }

    /// Extends `section` for traffic that the application needs but that was not observed: that of
    /// a clustered application after a failover, and a mail server's deliveries to new domains.
    fn add_unobserved_traffic(&self, site: &Site<'_>, network: &Network, section: &mut Suggestion) {
        let Hints { named, servers } = self.hints;
        let recognised = clusters::find(site, &self.flows, servers);
        roles::widen(site, section, recognised, named, servers, &self.flows);
        mail::propose(site, section, self.report);

        // With several learning policies, the flows do not show which has observed enough, so the
        // suggested file must not end any of them.
        if learnings::are_several(self.cluster, self.requested) {
            learnings::keep(self.cluster, network, section);
        }
    }

    /// Returns the audit and learning policies that applying the suggested file will remove, with
    /// their revisions.
    ///
    /// If the network has several, only those that select all containers or have matched a reported
    /// flow are included. The others are assumed to be observing another application.
    fn audits_to_end(&self, network: &Network) -> BTreeMap<Label, u64> {
        let mut audits = audits(self.cluster, network.id);
        if audits.len() > 1 {
            audits.retain(|name, _| self.selects_all(network, name) || self.has_matched(name));
        }
        audits
    }

    fn selects_all(&self, network: &Network, policy: &Label) -> bool {
        let mut rules = self.cluster.policies(network.id);
        rules.any(|(name, rule)| name == policy && rule.selectors().all(Selector::is_any))
    }

    fn has_matched(&self, policy: &Label) -> bool {
        self.report.flows.iter().any(|flow| {
            flow.policy.as_ref() == Some(policy) || flow.current_policy.as_ref() == Some(policy)
        })
    }
}

/// Returns the revision of each audit and learning policy of `network`.
pub fn audits(cluster: &Cluster, network: NetworkId) -> BTreeMap<Label, u64> {
    let is_temporary = |policy: &Policy| policy.audit || policy.is_learning();
    cluster
        .policy_records(network)
        .filter(|record| record.defined().is_some_and(is_temporary))
        .map(|record| (record.name.clone(), record.revision))
        .collect_tree()
}

/// Returns the networks that the suggestion must cover besides the `requested` ones. These either
/// give the same containers another egress path, or have policies from an earlier suggestion with
/// the same owner.
pub fn related<'a>(cluster: &'a Cluster, requested: &[&Network]) -> Vec<&'a Network> {
    let owner = owner(requested);
    let siblings = Siblings::of(cluster, requested);

    let mut related: Vec<&Network> = Vec::new();
    for network in cluster.networks() {
        if requested.iter().any(|other| other.id == network.id) {
            continue;
        }

        let shares_a_service = siblings.on(network).next().is_some();
        let mut policy_owners = cluster.policies(network.id).map(|(name, _)| Policy::owner(name));
        if shares_a_service || policy_owners.any(|other| other == Some(owner.as_str())) {
            related.push(network);
        }
    }

    related.sort_by_key(|network| &network.name);
    related
}

/// Derives the owner label for the suggested policies from the names of `networks`. Applying a file
/// with `--prune` deletes only policies with the file's owner, so each set of networks gets an
/// owner of its own.
fn owner(networks: &[&Network]) -> Label {
    let names = BTreeSet::from_iter(networks.iter().map(|network| network.name.as_str()));
    let names = names.into_iter().collect::<Vec<_>>().join("-and-");

    // If the names are too long, use the network's ID or a hash of the names.
    let short = match networks {
        _ if Site::OWNER_PREFIX.len() + names.len() <= Policy::MAX_OWNER_LEN => names,
        [network] => network.id.short(),
        _ => Label::unique(&names).as_str().rsplit('-').take(1).collect(),
    };
    Label::standing_for(&format!("{}{short}", Site::OWNER_PREFIX))
}
