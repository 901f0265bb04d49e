//! Adds the egress policies of the services that are on several networks.

use weft_api::types::SuggestedPolicy;
use weft_model::{Label, Policy, PolicyAction, Selector};

use super::{Draft, egress, is_suggested};
use crate::suggest::{
    siblings::{Service, Siblings},
    site::{Scope, Side, Site},
};

impl Draft<'_> {
    /// Gives each service that is on several networks the same egress policies on this network as
    /// on its others, so that it cannot bypass them.
    pub(super) fn align_egress(&mut self, siblings: &Siblings) {
        let site = self.site;
        for (service, on_other_networks) in siblings.on(site.network) {
            let Ok(from) = site.service_selector(service) else { continue };

            // A copied policy must not override a deny that the operator has written.
            let has_explicit_deny = site.denies(&from).any(|(name, deny)| {
                deny.is_egress() && !deny.is_default_deny() && !is_suggested(name)
            });
            if !has_explicit_deny {
                for sibling in on_other_networks {
                    self.copy_egress(&from, sibling);
                }
            }

            // If the user did not request this network, it gets no default deny. Deny the remaining
            // egress of just this service instead.
            if !site.is_whole() {
                let note =
                    format!("{from} must not bypass its egress policies through this network.");
                self.add_if_new(egress(PolicyAction::Deny, from), note);
            }
        }

        // A requested network gets a default deny. Exempt the services whose other networks cannot
        // be restricted.
        if site.is_whole() {
            for (service, other) in siblings.open_on(site.network) {
                self.keep_egress_open(service, other);
            }
            self.exempt_other_gateways();
        }
    }

    /// Exempts the services that would bypass the new default deny through another gateway, because
    /// the agent would refuse the deny for all the others too. If there are no others, the deny is
    /// useless, and later becomes a comment.
    fn exempt_other_gateways(&mut self) {
        let site = self.site;
        if !site.has_routed_container() {
            return;
        }

        for service in site.with_other_gateway() {
            let Ok(from) = site.service_selector(&service) else { continue };
            if !site.denies(&from).any(|(_, deny)| deny.is_egress()) {
                let note =
                    format!("{from} leaves through another gateway. Delete this if you switch it.");
                self.add_if_new(egress(PolicyAction::Allow, from), note);
            }
        }
    }

    /// Exempts `service` from the new default deny, which it could bypass through network `other`.
    fn keep_egress_open(&mut self, service: &str, other: &Label) {
        let Ok(from) = self.site.service_selector(service) else { return };
        if self.site.denies(&from).any(|(_, deny)| deny.is_egress()) {
            return;
        }

        self.warnings.push(format!(
            "the egress of {from} stays open, because it can also leave through network {other}; \
             observe that network too, and name both in `weft policy suggest`"
        ));
        let note = format!("{from} can also leave through network {other}.");
        self.add_if_new(egress(PolicyAction::Allow, from), note);
    }

    /// Copies the policies that allow a service's egress on another network to this network. The
    /// service is identified by `sibling` on the other network, and by `from` on this network.
    fn copy_egress(&mut self, from: &Selector, sibling: &Service) {
        let site = self.site;
        let Some(network) = site.cluster.network(sibling.network) else { return };
        let other_site = Site::new(site.cluster, network, &[], site.owner, Scope::SharedEgress);

        let there = Side::Containers(sibling.selector.clone());
        let here = Side::Containers(from.to_string());
        let selects_there = other_site.includes(&there);
        let selects_here = site.includes(&here);

        for (name, policy) in &other_site.existing {
            let allows_egress = policy.action == PolicyAction::Allow
                && policy.destination().is_none()
                && !policy.is_lookup();
            if !allows_egress || !selects_there(&policy.from) || self.has_range_in_network(policy) {
                continue;
            }

            let copy = with_source(policy, from);
            let is_equivalent =
                |other: &&Policy| selects_here(&other.from) && with_source(other, from) == copy;
            if !site.existing.values().any(is_equivalent) {
                self.add_if_new(copy, format!("The same as {name} on network {}.", network.name));
            }
        }
    }

    fn has_range_in_network(&self, policy: &Policy) -> bool {
        policy.ranges().iter().any(|range| {
            self.site.network.pools.iter().any(|pool| pool.subnet.net().contains(&range.net()))
        })
    }

    fn add_if_new(&mut self, policy: Policy, note: String) {
        if self.existing_and_added().all(|other| *other != policy) {
            self.added.push(SuggestedPolicy { notes: vec![note], ..policy.into() });
        }
    }
}

fn with_source(policy: &Policy, from: &Selector) -> Policy {
    let mut copy = policy.clone();
    copy.from = from.clone().into();
    copy
}
