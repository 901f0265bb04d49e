//! Derives whether a container can resolve the lab's external name.

use super::{Container, Model, NetworkId};
use crate::soak::declarations::{Action, Policy};

impl Model {
    /// Returns whether `container` gets an answer, or `None` if no egress policy restricts it and no
    /// domain policy selects it. `routed` is the network that has its default route.
    pub(in crate::soak) fn resolves_domain(
        &self,
        container: &Container,
        routed: Option<&NetworkId>,
    ) -> Option<bool> {
        let policies = self.all_egress_policies(container);
        let mut open_networks = self.networks_of(container);
        open_networks.retain(|network| !closes_egress(&self.egress_policies(container, network)));

        if self.has_domain_policy(container) {
            let is_listed = policies.iter().any(|policy| policy.covers_domain());
            return Some(is_listed || !open_networks.is_empty());
        }
        if !policies.iter().any(|policy| policy.action == Action::Deny) {
            return None;
        }

        let has_allow = policies.iter().any(|policy| policy.action == Action::Allow);
        let has_way_out = open_networks.iter().any(|network| self.carries_egress(network, routed));
        Some(has_allow || has_way_out)
    }

    /// Returns whether a domain policy selects `container` on any of its networks.
    pub(in crate::soak) fn has_domain_policy(&self, container: &Container) -> bool {
        self.all_egress_policies(container).iter().any(|policy| !policy.to_domain.is_empty())
    }

    /// Returns the egress policies that select `container` on any of its networks.
    fn all_egress_policies(&self, container: &Container) -> Vec<&Policy> {
        let networks = self.networks_of(container);
        networks.iter().flat_map(|network| self.egress_policies(container, network)).collect()
    }

    /// Returns the egress policies of `network` that select `container`.
    fn egress_policies(&self, container: &Container, network: &str) -> Vec<&Policy> {
        let mut policies = self.policies(network);
        policies.retain(|policy| policy.is_egress() && container.is_selected(&policy.from));
        policies
    }

    /// Returns whether a container's egress can use `network`, if `routed` has its default route.
    fn carries_egress(&self, network: &NetworkId, routed: Option<&NetworkId>) -> bool {
        let Some(routed) = routed else { return true };
        let is_only_way_for_ipv6 = self.has_ipv6(network) && !self.has_ipv6(routed);
        routed == network || is_only_way_for_ipv6
    }

    fn has_ipv6(&self, id: &str) -> bool {
        let mut subnets = self.network(id).into_iter().flat_map(|network| &network.subnets);
        subnets.any(|subnet| subnet.contains(':'))
    }
}

/// Returns whether one of `policies` denies all egress, and none allows all addresses.
fn closes_egress(policies: &[&Policy]) -> bool {
    // The generator always lists both families together.
    let mut for_all_addresses = policies.to_vec();
    for_all_addresses.retain(|policy| policy.to_cidr.iter().any(|range| range == "::/0"));

    for_all_addresses.iter().all(|policy| policy.action == Action::Deny)
        && for_all_addresses.iter().any(|policy| !policy.audit && policy.ports.is_empty())
}
