//! Refuses an egress deny that a container would bypass, because its default route does not use the
//! deny's network.

use std::collections::{BTreeMap, BTreeSet};

use weft_model::{
    Cidr, CollectTree as _, Endpoint, Family, Network, NodeId, Pending, Policy, PolicyAction,
    SandboxId,
};
use weft_shell::{ShellCommand, command};

use super::coverage::{
    Rule, covering, is_enforced_deny, resulting, routed_ranges, service_selector,
};
use crate::{
    cluster::{Cluster, Placed},
    refusal::{Refusal, refuse},
    request::{OTHER_ROUTE_LABEL, Planned, Sandbox, has_default_route},
};

/// The default routes of the cluster's containers.
pub(super) struct Routes<'a> {
    cluster: &'a Cluster,
    planned: &'a Planned,
    /// The endpoint that has each sandbox's default route, if a weft network has it.
    holders: BTreeMap<(NodeId, &'a SandboxId), Attachment<'a>>,
}

/// A container's endpoint on one network.
#[derive(Clone, Copy)]
struct Attachment<'a> {
    network: &'a Network,
    endpoint: &'a Endpoint,
}

impl<'a> Routes<'a> {
    pub(super) fn new(cluster: &'a Cluster, planned: &'a Planned) -> Self {
        let mut holders = BTreeMap::new();
        for network in cluster.networks() {
            for Placed { node, endpoint, .. } in cluster.endpoints(network.id) {
                if has_default_route(endpoint) {
                    holders.insert((node, &endpoint.sandbox), Attachment { network, endpoint });
                }
            }
        }
        Self { cluster, planned, holders }
    }

    /// Fails if `deny` selects a container that would bypass it. `rules` are the resulting policies
    /// of its `network`.
    pub(super) fn check(
        &self,
        deny: &Policy,
        network: &Network,
        rules: &[Rule<'_>],
    ) -> Result<(), Refusal> {
        for Placed { node, endpoint, .. } in self.cluster.endpoints(network.id) {
            let is_selected = endpoint.sandbox != Sandbox::HOST_ID
                && deny.from.matches(self.cluster.identity(endpoint)).is_certain();
            if !is_selected
                || has_default_route(endpoint)
                || !self.exempting(deny, Attachment { network, endpoint }, rules).is_empty()
            {
                continue;
            }

            let bypass = match self.holders.get(&(node, &endpoint.sandbox)) {
                Some(holder) => self.through_weft(deny, *holder),
                None => Some(self.outside_weft(network, endpoint)),
            };
            if let Some(bypass) = bypass {
                let why = format!(
                    "container {} on {} would bypass the deny, because its default route uses \
                     {bypass}",
                    endpoint.name,
                    self.cluster.node_name(node)
                );
                return refuse("to_cidr", why);
            }
        }
        Ok(())
    }

    /// Returns the allows among `rules` that together let `source` make every connection of `deny`.
    fn exempting<'r>(
        &self,
        deny: &Policy,
        source: Attachment<'_>,
        rules: &[Rule<'r>],
    ) -> Vec<Rule<'r>> {
        let identity = self.cluster.identity(source.endpoint);
        let mut allows = rules.to_vec();
        allows.retain(|Rule { policy, .. }| {
            policy.action == PolicyAction::Allow && policy.from.matches(identity).is_certain()
        });
        covering(deny, source.network, &allows)
    }

    /// Describes the route through another weft network, with the remedy. Returns `None` if that
    /// network blocks the connections of `deny` too.
    fn through_weft(&self, deny: &Policy, holder: Attachment<'_>) -> Option<String> {
        let Attachment { network, endpoint } = holder;
        let name = &network.name;
        if !network.driver.has_gateway() {
            return Some(format!(
                "network {name}, which weft cannot filter; give this network the higher gateway \
                 priority, or disconnect the container from {name}"
            ));
        }
        // The other network cannot reach an address family that it lacks.
        routed_ranges(deny, network).next()?;

        let stored = self.cluster.policies(network.id).map(Rule::stored);
        let rules = resulting(self.cluster, network, stored, self.planned);
        if let Some(allow) = self.exempting(deny, holder, &rules).first() {
            return Some(format!(
                "network {name}, where {allow} allows that egress; restrict {name} first"
            ));
        }

        let identity = self.cluster.identity(endpoint);
        let mut denies = rules;
        denies.retain(|Rule { policy, .. }| {
            is_enforced_deny(policy) && policy.from.matches(identity).is_possible()
        });
        if !covering(deny, network, &denies).is_empty() {
            return None;
        }
        Some(format!(
            "network {name}, which has no such deny; restrict {name} first, as with `{}`, or \
             declare both denies in one file",
            same_deny(deny, holder)
        ))
    }

    /// Describes a default route that uses no known weft network, with the remedy.
    fn outside_weft(&self, network: &Network, endpoint: &Endpoint) -> String {
        let name = &network.name;
        match endpoint.labels.get(OTHER_ROUTE_LABEL) {
            Some(others) => format!(
                "the Docker network {others}; make that network internal or disconnect the \
                 container from it"
            ),
            None if is_from_docker(endpoint) => format!(
                "Docker's gateway; {}, then add the policy again",
                self.cluster.gateway_switch(network)
            ),
            None => format!(
                "no network that weft can restrict; give network {name} the container's default \
                 route, or exempt the container with an allow policy"
            ),
        }
    }
}

impl Cluster {
    /// Returns the sandboxes whose default route uses any weft network.
    pub fn sandboxes_routed_by_weft(&self) -> BTreeSet<(NodeId, &SandboxId)> {
        self.networks()
            .flat_map(|network| self.endpoints(network.id))
            .filter(|placed| has_default_route(placed.endpoint))
            .map(|placed| (placed.node, &placed.endpoint.sandbox))
            .collect_tree()
    }
}

/// Returns the command that adds `deny` for the service of `holder`, on the holder's network.
fn same_deny(deny: &Policy, Attachment { network, endpoint }: Attachment<'_>) -> ShellCommand {
    let mut ranges: Vec<String> = deny.ranges().iter().map(Cidr::to_string).collect();

    // That network may have IPv6 although the first has none, and would then refuse to leave it open.
    let has_all = |family| {
        let mut denied = deny.ranges().iter();
        denied.any(|range| range.family() == family && range.net().prefix_len() == 0)
    };
    if has_all(Family::V4) && !has_all(Family::V6) && network.pool(Family::V6).is_some() {
        ranges.push("::/0".to_owned());
    }

    let from = service_selector(endpoint);
    command!("weft policy deny {} --from {} --to-cidr {}", network.name, from, ranges.join(","))
        .option("port", deny.ports.merged())
}

/// Returns whether the Docker driver has attached `endpoint`. Unlike the other engines' plugins, it
/// records no engine name. It records the container's ID once the container's identity is known.
fn is_from_docker(endpoint: &Endpoint) -> bool {
    let labels = &endpoint.labels;
    !labels.contains_key("weft.engine")
        && (labels.contains_key("weft.engine.container") || Pending::of(labels).is_some())
}
