//! Finds the policies that an earlier release cannot read. They are encoded so that such a release
//! allows less traffic, not more.

use std::collections::BTreeSet;

use weft_api::types::PolicyStatus;
use weft_control::apply::of_policy;
use weft_model::{
    CollectTree as _, Domain, Egress, Policy, PolicyAction, PolicyPorts, PolicyRule, PortRange,
    command, shell::ShellCommand,
};

use super::{Impact, Rollback};
use crate::services::declaration::with_keys;

const MAX_POLICIES_IN_0_3_0: usize = 128;
/// The maximum number of policies that a remedy splits a range into.
const MAX_PARTS: usize = 16;

/// Finds the allow policies with port ranges. The remedy lists the ports one by one in several
/// policies, or allows all ports if that would take too many.
pub(super) fn with_ranges(rollback: &Rollback<'_>) -> Vec<Impact> {
    each_allow(rollback, |status, rule| {
        let PolicyPorts::Ranges(ranges) = &rule.ports else { return None };
        let ports: Vec<_> = ranges.iter().copied().flat_map(PortRange::ports).collect();
        let chunks = ports.chunks(Policy::MAX_PORTS);
        let (remedy, parts) = if chunks.len() <= MAX_PARTS {
            let lists: Vec<_> = chunks.map(|chunk| PolicyPorts::Listed(chunk.to_vec())).collect();
            ("allow the ports in smaller policies", lists)
        } else {
            ("if the sources may use all ports, allow that", vec![PolicyPorts::All])
        };

        let rules =
            Vec::from_iter(parts.into_iter().map(|ports| PolicyRule { ports, ..rule.clone() }));
        let impact = Impact::stops(object(status), "it would not allow its port ranges", remedy);
        unless_replaced(rollback, impact, &rules)
    })
}

/// Finds the allow policies with `--to-host`. The remedy allows the address of every host instead.
pub(super) fn to_host(rollback: &Rollback<'_>) -> Vec<Impact> {
    each_allow(rollback, |status, rule| {
        if !rule.is_to_host() {
            return None;
        }

        let hosts: BTreeSet<_> = rollback
            .nodes
            .iter()
            .flat_map(|node| ipnet::IpNet::from(node.address.ip()).to_string().parse())
            .collect_tree();
        let target = Egress::Ranges(Vec::from_iter(hosts)).into();

        let remedy = "if the sources may reach every host, allow the hosts' addresses";
        let impact = Impact::stops(object(status), "--to-host would allow nothing", remedy);
        unless_replaced(rollback, impact, &[PolicyRule { target, ..rule }])
    })
}

/// Finds the allow policies for names that the earlier release would refuse to resolve: those in
/// `--resolve`, and domains with an underscore.
pub(super) fn with_lookups(rollback: &Rollback<'_>) -> Vec<Impact> {
    each_allow(rollback, |status, rule| {
        let lookups = status.policy.clone().decode().lookups.into_iter().map(String::from);
        let underscored = rule.domains().iter().filter(|domain| domain.is_underscored());
        let names: Vec<_> = lookups.chain(underscored.map(ToString::to_string)).collect();
        if names.is_empty() {
            return None;
        }

        let problem = format!("it would not let the sources resolve {}", names.join(", "));
        let remedy =
            "if the sources may also connect to them, allow their domains with --to-domain";
        let impact = Impact::stops(object(status), problem, remedy);

        // Offer a command only if the earlier release accepts every name as a domain.
        let mut domains: Vec<Domain> = names.iter().flat_map(|name| name.parse()).collect();
        domains.retain(|domain| !domain.is_underscored());
        if domains.len() < names.len() {
            return Some(impact);
        }
        let target = Egress::Domains(domains).into();
        unless_replaced(rollback, impact, &[PolicyRule { target, ..rule }])
    })
}

/// Finds the learning policies, which would stop allowing traffic.
pub(super) fn learning(rollback: &Rollback<'_>) -> Vec<Impact> {
    each_allow(rollback, |status, rule| {
        if !rule.is_learning() {
            return None;
        }

        let remedy = "apply the policies for the traffic that it has learned";
        let impact = Impact::stops(object(status), "the default deny would apply at once", remedy);
        Some(impact.with([command!("weft policy suggest {}", status.network)]))
    })
}

/// Finds the dismissals, which are deny policies with `--resolve`. The remedy removes them. That is
/// safe, because a dismissal only hides the finding about DNS names that are refused anyway.
pub(super) fn dismissals(Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    let impact = |status: &PolicyStatus| {
        let problem = "`weft apply` would reject an export that has this deny with --resolve";
        Impact::stops(object(status), problem, "remove it, which leaves its names refused")
            .with([command!("weft policy rm {} {}", network.name, status.name)])
    };
    network
        .policies
        .iter()
        .filter(|status| status.policy.rule().is_dismissal())
        .map(impact)
        .collect()
}

/// Reports a network that has reached the policy limit of release 0.3.0.
pub(super) fn over_limit(Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    let count = network.policies.len();
    if count < MAX_POLICIES_IN_0_3_0 {
        return Vec::new();
    }

    let problem = format!(
        "they would apply, but the limit is {MAX_POLICIES_IN_0_3_0}, so no more could be added"
    );
    let remove = command!("weft policy rm {} POLICY", network.name);
    let remedy = format!("add the policies that you need first, or remove some with `{remove}`");
    vec![Impact::stops(format!("the {count} policies"), problem, remedy)]
}

pub(super) fn object(policy: &PolicyStatus) -> String {
    format!("policy {}", policy.name)
}

/// Returns a `weft policy` command for each rule that the network does not have yet.
pub(super) fn additions(
    Rollback { network, .. }: &Rollback<'_>,
    rules: &[PolicyRule],
) -> Vec<ShellCommand> {
    let mut commands = Vec::new();
    for policy in rules.iter().cloned().map(Policy::from) {
        if network.policies.iter().any(|existing| existing.policy == policy) {
            continue;
        }

        let command = match policy.action {
            PolicyAction::Allow => command!("weft policy allow {}", network.name),
            PolicyAction::Deny => command!("weft policy deny {}", network.name),
        };
        let mut keys = of_policy(&policy);
        keys.0.retain(|(key, _)| !["action", "port"].contains(key));
        commands.push(with_keys(command, keys).option("port", policy.rule().ports.merged()));
    }
    commands
}

/// Returns `impact` with the commands that add the replacement `rules`, or `None` if all exist.
fn unless_replaced(
    rollback: &Rollback<'_>,
    impact: Impact,
    rules: &[PolicyRule],
) -> Option<Impact> {
    let commands = additions(rollback, rules);
    (!commands.is_empty()).then(|| impact.with(commands))
}

/// Runs `check` on each of the network's allow policies, and collects the impacts.
fn each_allow(
    rollback: &Rollback<'_>,
    check: impl Fn(&PolicyStatus, PolicyRule) -> Option<Impact>,
) -> Vec<Impact> {
    let policies = rollback.network.policies.iter();
    let allows = policies.filter(|status| status.policy.action == PolicyAction::Allow);
    allows.filter_map(|status| check(status, status.policy.rule())).collect()
}
