//! Finds the declarations of a valid file that may not have the intended effect.

use std::collections::BTreeMap;

use weft_api::types::DryRunOutcome;
use weft_control::apply::{Manifest, NetworkEntry, Plan, PolicyKey, Problem, Undeclared};
use weft_shell::command;

use crate::networks::policy::open_family;

/// Returns the warnings for a plan whose dry run had `outcome`.
pub(crate) fn warnings(manifest: &Manifest, plan: &Plan, outcome: &DryRunOutcome) -> Vec<Problem> {
    let mut problems: Vec<_> =
        plan.undeclared.iter().map(|object| of_undeclared(manifest, object)).collect();
    problems.extend(manifest.networks.iter().flat_map(|entry| of_policies(entry, outcome)));
    problems
}

/// Returns the warning for an existing object that the file does not declare.
fn of_undeclared(manifest: &Manifest, object: &Undeclared) -> Problem {
    let remedy = match &object.owner {
        _ if object.is_owned && manifest.owner.is_none() => {
            "declare it, or start the file with `owner = \"default\"` and remove it with --prune"
                .to_owned()
        }
        _ if object.is_owned => "declare it, or remove it with --prune".to_owned(),
        Some(owner) => format!("it belongs to the file with owner {owner}"),
        None if object.is_audit => {
            format!(
                "remove it with `{}`",
                command!("weft policy rm {} {}", object.network, object.name)
            )
        }
        None => "if the file should manage it, declare it and apply with --adopt".to_owned(),
    };
    Problem { line: None, message: format!("{object} is not in the file and stays; {remedy}") }
}

/// Warns of selectors that match nothing, and of egress that is denied for only one IP family.
fn of_policies(entry: &NetworkEntry, outcome: &DryRunOutcome) -> Vec<Problem> {
    let name = &entry.request.name;
    let resulting: Vec<_> =
        outcome.policies.iter().filter(|status| status.network == *name).cloned().collect();
    let mut by_key = BTreeMap::new();
    for status in &resulting {
        by_key.entry(PolicyKey::of(&status.policy)).or_insert(status);
    }

    let mut problems = Vec::new();
    for (place, policy) in &entry.policies {
        // Find this policy in the dry run's result, which has the number of containers that it
        // matches.
        let Some(status) = by_key.get(&PolicyKey::of(policy)) else { continue };

        for (key, selector, count) in
            [("from", &policy.from, status.sources), ("to", &policy.to, status.destinations)]
        {
            if count == Some(0) && !selector.is_any() {
                let message =
                    format!("{key} = \"{selector}\" matches no container on network {name}");
                problems.push(place.problem(key, message));
            }
        }

        let network = outcome.networks.iter().find(|network| network.id == status.network_id);
        if let Some((family, range)) = open_family(policy, &resulting)
            && network.is_some_and(|network| network.pool(family).is_some())
        {
            let message = format!(
                "the policy does not cover {family} egress from network {name}; add \"{range}\" to \
                 to-cidr"
            );
            problems.push(place.problem("to-cidr", message));
        }
    }
    problems
}
