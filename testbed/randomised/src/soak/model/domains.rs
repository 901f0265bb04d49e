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
        let networks = self.networks_of(container);
        let selecting = |network: &String| {
            let all = self.policies(network).into_iter();
            all.filter(|it| it.is_egress() && container.is_selected(&it.from)).collect::<Vec<_>>()
        };
        let by_network: Vec<_> = networks.iter().map(selecting).collect();
        let any = |test: &dyn Fn(&Policy) -> bool| by_network.iter().flatten().any(|it| test(it));
        let has_domains = self.has_domain_policy(container);
        let is_closed = |policies: &Vec<&Policy>| {
            // The generator always lists both families together.
            let mut whole = policies.iter().filter(|it| it.to_cidr.iter().any(|it| it == "::/0"));
            whole.clone().all(|it| it.action == Action::Deny)
                && whole.any(|it| !it.audit && it.ports.is_empty())
        };
        let has_allow = any(&|policy| policy.action == Action::Allow);
        let resolves = if has_domains {
            any(&Policy::covers_domain) || !by_network.iter().all(is_closed)
        } else {
            let mut paths = networks.iter().zip(&by_network);
            has_allow || paths.any(|(id, it)| !is_closed(it) && self.carries_egress(id, routed))
        };
        (has_domains || any(&|it| it.action == Action::Deny)).then_some(resolves)
    }

    /// Returns whether a container's egress can use `network`, if `routed` has its default route.
    fn carries_egress(&self, network: &NetworkId, routed: Option<&NetworkId>) -> bool {
        let families = |id: &str| self.network(id).map_or(0, |it| it.subnets.len());
        routed.is_none_or(|routed| routed == network || families(routed) < families(network))
    }

    /// Returns whether a domain policy selects `container` on any of its networks.
    pub(in crate::soak) fn has_domain_policy(&self, container: &Container) -> bool {
        let networks = self.networks_of(container);
        let mut policies = networks.iter().flat_map(|network| self.policies(network));
        policies.any(|it| !it.to_domain.is_empty() && container.is_selected(&it.from))
    }
}
