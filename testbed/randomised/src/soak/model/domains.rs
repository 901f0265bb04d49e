//! Derives whether a container can resolve the lab's external name.

use super::{Container, Model};
use crate::soak::declarations::{Action, Policy};

impl Model {
    /// Returns whether `container` gets an answer, or `None` if no egress policy restricts it and no
    /// domain policy selects it.
    pub(in crate::soak) fn resolves_domain(&self, container: &Container) -> Option<bool> {
        let networks = self.networks_of(container);
        let selecting = |network: &String| {
            let all = self.policies(network).into_iter();
            all.filter(|it| it.is_egress() && container.is_selected(&it.from)).collect::<Vec<_>>()
        };
        let by_network: Vec<_> = networks.iter().map(selecting).collect();
        let any = |test: &dyn Fn(&Policy) -> bool| by_network.iter().flatten().any(|it| test(it));
        let has_domains = any(&|it| !it.to_domain.is_empty());
        let is_closed = |policies: &Vec<&Policy>| {
            // The generator always lists both families together.
            let mut whole = policies.iter().filter(|it| it.to_cidr.iter().any(|it| it == "::/0"));
            whole.clone().all(|it| it.action == Action::Deny)
                && whole.any(|it| !it.audit && it.ports.is_empty())
        };
        let has_only_addresses = !has_domains && any(&|policy| policy.action == Action::Allow);
        (has_domains || any(&|it| it.action == Action::Deny)).then(|| {
            has_only_addresses || any(&Policy::covers_domain) || !by_network.iter().all(is_closed)
        })
    }
}
