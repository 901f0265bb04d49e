//! Finds the flows that must be allowed by address, although they have a domain.
//!
//! A domain can later resolve to any address. In place of an allowed range, it would thus open
//! addresses that are denied now.

use weft_api::types::{Observations, ObservedFlow};
use weft_control::{cluster::Cluster, projection::host_addresses};
use weft_model::{Endpoint, Family, PolicyAction, PolicyRule, is_admissible};

use crate::observe::flows::verdicts::{Containers, policy_port};

/// Returns the flows of `report`. Those that pass only because of their address lose their domain.
pub(super) fn flows(cluster: &Cluster, report: &Observations) -> Vec<ObservedFlow> {
    let (containers, hosts) = (Containers::of(cluster, &report.exited), host_addresses(cluster));
    let mut flows = report.flows.clone();
    for it in &mut flows {
        let ip = it.flow.destination.address;
        // No domain stands for the other addresses anyway.
        if is_admissible(ip)
            && !hosts.contains(&ip)
            && containers.at(&it.flow.source).is_some_and(|from| needs_range(cluster, from, it))
        {
            it.domain = None;
        }
    }
    flows
}

/// Returns whether a range admits the flow, and `from` may not reach every address of its domain.
fn needs_range(
    cluster: &Cluster,
    from: &Endpoint,
    ObservedFlow { flow, domain, .. }: &ObservedFlow,
) -> bool {
    let Some((name, network)) = domain.as_ref().zip(cluster.network(flow.network_id)) else {
        return false;
    };
    let port = policy_port(&flow.protocol, flow.port);
    let source = |policy: &PolicyRule| policy.from.matches(cluster.identity(from));
    let (allows, denies): (Vec<&PolicyRule>, Vec<_>) = cluster
        .rules(network.id)
        .map(|(_, policy)| policy)
        .filter(|it| it.is_egress() && !it.audit && it.ports.covers(port))
        .filter(|it| source(it).is_possible())
        .partition(|it| it.action == PolicyAction::Allow);
    let is_open = |family| {
        let mut ranges = allows.iter().flat_map(|it| it.ranges()).map(|range| range.net());
        ranges.any(|net| net.prefix_len() == 0 && Family::of(net.addr()) == family)
    };
    !denies.is_empty()
        && allows.iter().any(|it| it.covers_address(flow.destination.address))
        && !allows.iter().any(|it| it.covers_name(name))
        && !network.pools.iter().all(|pool| is_open(pool.subnet.family()))
}
