//! Finds the declarations of a valid file that may not have the intended effect.

use weft_api::types::{DryRunOutcome, ServiceDetails};
use weft_control::apply::{Change, Manifest, NetworkEntry, Plan, Problem, Undeclared, of_policy};
use weft_model::command;

use crate::{
    networks::{network::top_level_domain_warning, policy::open_family},
    services::service::spanning_warning,
};

/// Returns the warnings for a plan whose dry run had `outcome`. `services` are those before it.
pub(crate) fn warnings(
    manifest: &Manifest,
    plan: &Plan,
    outcome: &DryRunOutcome,
    services: &[ServiceDetails],
) -> Vec<Problem> {
    let mut found: Vec<_> = plan.undeclared.iter().map(of_undeclared).collect();
    found.extend(manifest.networks.iter().flat_map(|entry| of_policies(entry, outcome)));
    found.extend(plan.steps.iter().filter_map(|step| {
        Some(Problem { line: step.line, message: of_change(&step.change, services)? })
    }));
    found
}

fn of_undeclared(object: &Undeclared) -> Problem {
    let remedy = match &object.owner {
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

fn of_change(change: &Change, services: &[ServiceDetails]) -> Option<String> {
    match change {
        Change::CreateNetwork(network) => top_level_domain_warning(&network.name),
        Change::CreateService(new) => {
            let before = services
                .iter()
                .find(|it| it.name == new.name && it.network.as_str() == new.network)?;
            let replaced = before.from_labels.then(|| {
                let name = new.name.as_service();
                format!("service {name} replaces the ports and checks in its containers' labels")
            });
            spanning_warning(before).or(replaced)
        }
        _ => None,
    }
}

fn of_policies(entry: &NetworkEntry, outcome: &DryRunOutcome) -> Vec<Problem> {
    let (name, mut found) = (&entry.request.name, Vec::new());
    let all: Vec<_> = outcome.policies.iter().filter(|it| it.network == *name).cloned().collect();
    let keys: Vec<_> = all.iter().map(|status| of_policy(&status.policy)).collect();
    for (place, policy) in &entry.policies {
        let own = of_policy(policy);
        let Some((status, _)) = all.iter().zip(&keys).find(|it| *it.1 == own) else { continue };
        for (key, selector, count) in
            [("from", &policy.from, status.sources), ("to", &policy.to, status.destinations)]
        {
            if count == Some(0) && !selector.is_any() {
                let message =
                    format!("{key} = \"{selector}\" matches no container on network {name}");
                found.push(place.problem(key, message));
            }
        }
        let network = outcome.networks.iter().find(|network| network.id == status.network_id);
        if let Some((family, range)) = open_family(policy, &all)
            && network.is_some_and(|network| network.pool(family).is_some())
        {
            let message = format!(
                "the policy does not cover {family} egress from network {name}; add \"{range}\" to \
                 to-cidr"
            );
            found.push(place.problem("to-cidr", message));
        }
    }
    found
}
