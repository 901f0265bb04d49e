//! Refuses a deny of all IPv4 egress that leaves IPv6 open.

use weft_model::{Family, Network, Policy};

use super::coverage::{Rule, covering_ports, includes, is_enforced_deny};
use crate::refusal::{Refusal, refuse};

/// Fails if `deny` covers all IPv4 egress of a network with IPv6, and none of the network's `rules`
/// denies the same IPv6 egress.
pub(super) fn check(deny: &Policy, network: &Network, rules: &[Rule<'_>]) -> Result<(), Refusal> {
    let denies_only_ipv4 = denies_all(deny, Family::V4) && !denies_all(deny, Family::V6);
    if network.pool(Family::V6).is_none() || !denies_only_ipv4 {
        return Ok(());
    }

    let mut ipv6_denies = rules.to_vec();
    ipv6_denies.retain(|Rule { policy, .. }| {
        denies_all(policy, Family::V6) && includes(&policy.from, &deny.from)
    });
    if !covering_ports(deny, &ipv6_denies).is_empty() {
        return Ok(());
    }

    refuse(
        "to_cidr",
        format!(
            "network {} has IPv6, which a deny of 0.0.0.0/0 leaves open; add ::/0 to the policy's \
             ranges",
            network.name
        ),
    )
}

fn denies_all(policy: &Policy, family: Family) -> bool {
    let mut ranges = policy.ranges().iter();
    is_enforced_deny(policy)
        && ranges.any(|range| range.family() == family && range.net().prefix_len() == 0)
}
