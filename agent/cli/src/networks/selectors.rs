//! Compares the names in selectors with the containers that have them.

use std::collections::BTreeSet;

use anyhow::bail;
use weft_api::types::EndpointStatus;
use weft_host::container::labels::{readable, stable_selector};
use weft_model::{
    CollectTree as _, DnsName, Label, NO_PROJECT, Policy, PolicyAction, QualifiedName, Selector,
    project_labels, project_of,
};

use crate::{Client, common::output};

/// Replaces a dotted name that only DNS knows, such as `db.appnet` or a Swarm stack's `db.shop`,
/// with the selector of the containers that it resolves to.
pub(crate) async fn resolve(
    agent: &Client,
    network: &str,
    text: &mut String,
) -> anyhow::Result<()> {
    if !text.contains('.') || text.parse::<DnsName>().is_err() {
        return Ok(());
    }
    let status = agent.network(network).await?;
    let is_used = |own: Selector| status.endpoints.iter().any(|it| selects(&own, it));
    // The selector of one replica's service would also match the others.
    let first = text.split('.').next().unwrap_or_default();
    let is_one_replica = |it| replica_name(it).as_str().eq_ignore_ascii_case(first);
    if text.parse().is_ok_and(is_used) || status.endpoints.iter().any(is_one_replica) {
        return Ok(());
    }
    if let Some(own) = status.endpoints.iter().filter_map(selector).find(|it| readable(it) == *text)
    {
        output::report(format_args!("{text} stands for the selector {own}"));
        *text = own;
        return Ok(());
    }

    let answers = match agent.resolve(text, Some(&status.network.id.to_string())).await {
        Err(error) if error.is_missing() => return Ok(()),
        resolved => resolved?.answers,
    };
    let selectors = answers.iter().flat_map(|answer| {
        let mut endpoints = status.endpoints.iter();
        let has_address =
            |it: &&EndpointStatus| it.addresses.iter().any(|own| own.addr() == answer.address);
        // A VIP carries the name of its service.
        match (endpoints.find(has_address), QualifiedName::of_record(&answer.endpoint)) {
            (Some(endpoint), _) => Vec::from_iter(selector(endpoint)),
            // The address of the host, which no selector matches.
            (None, _) if answer.node.is_some() => Vec::new(),
            (None, Some(name)) => status
                .endpoints
                .iter()
                .filter(|it| is_replica(it, &name))
                .filter_map(selector)
                .collect(),
            (None, None) => vec![answer.endpoint.to_string()],
        }
    });
    match Vec::from_iter(selectors.collect_tree::<BTreeSet<_>>()).as_slice() {
        [] => {}
        [one] if names_other_project(text, one) => bail!(
            "{text} matches no container of that project, and DNS resolves it to {one}; use {one}, \
             or name the project with the label com.docker.compose.project"
        ),
        [one] => {
            output::report(format_args!("{text} stands for the selector {one}"));
            one.clone_into(text);
        }
        several => bail!("{text} names several services; use one of {}", several.join(" and ")),
    }
    Ok(())
}

/// Fails if a deny `policy` has a name such as `db-on-h2`, with which it would deny nothing.
pub(crate) async fn refuse_replica_names(
    agent: &Client,
    network: &str,
    policy: &Policy,
) -> anyhow::Result<()> {
    let names =
        [&policy.from, &policy.to].into_iter().filter_map(|it| Some((it, it.name.as_ref()?)));
    let denies = policy.action == PolicyAction::Deny && !policy.audit;
    for (own, name) in names.filter(|(_, name)| denies && name.as_str().contains("-on-")) {
        let status = agent.network(network).await?;
        if let Some(replica) = status.endpoints.iter().find(|it| replica_name(it) == *name)
            && !status.endpoints.iter().any(|it| selects(own, it))
        {
            bail!(
                "{name} is a DNS name but not a selector, so the policy would deny nothing; use {} \
                 for all replicas, or a label that only this one has",
                selector(replica).unwrap_or_else(|| replica.name.to_string())
            );
        }
    }
    Ok(())
}

/// Returns a warning for each selector of `policy` whose name several projects on `network` use,
/// or that is only a DNS name. Each starts with the selector, and comes with its key.
pub(crate) fn warnings(
    policy: &Policy,
    network: &Label,
    endpoints: &[EndpointStatus],
) -> Vec<(&'static str, String)> {
    let endpoints = || endpoints.iter().filter(|endpoint| endpoint.network == *network);
    let warning = |(key, own): (&'static str, &Selector)| {
        own.name.as_ref()?;
        let (text, selected) = (own.to_string(), || endpoints().filter(|it| selects(own, it)));
        let projects: BTreeSet<_> = selected().map(|it| project_labels(&it.labels)).collect_tree();
        let has_alias = |it: &&EndpointStatus| {
            it.aliases.iter().any(|name| name.as_str() == text) || replica_name(it).as_str() == text
        };
        let (problem, meant): (_, BTreeSet<_>) = match projects.len() {
            0 => (
                "is a DNS name but not a selector",
                endpoints().filter(has_alias).filter_map(selector).collect_tree(),
            ),
            1 => return None,
            _ => (
                "matches containers of several projects",
                selected().filter_map(selector).collect_tree(),
            ),
        };
        let meant: Vec<_> = meant.into_iter().filter(|other| *other != text).collect();
        let hint = meant.join(" or ");
        (!meant.is_empty())
            .then(|| (key, format!("{text} {problem} on network {network}; use {hint}")))
    };
    [("from", &policy.from), ("to", &policy.to)].into_iter().filter_map(warning).collect()
}

/// Returns the endpoints for [`warnings`], or none if the agent fails to list them.
pub(crate) async fn endpoints(agent: &Client) -> Vec<EndpointStatus> {
    agent.endpoints().await.unwrap_or_default()
}

/// Returns whether `text` could be `SERVICE.PROJECT`, and the `resolved` selector has another project.
fn names_other_project(text: &str, resolved: &str) -> bool {
    let (Ok(given), Ok(resolved)) = (text.parse::<Selector>(), resolved.parse::<Selector>()) else {
        return false;
    };
    let is_given = |project| given.labels.values().any(|own| own == project);
    !resolved.labels.is_empty() && !resolved.labels.values().any(is_given)
}

fn replica_name(endpoint: &EndpointStatus) -> Label {
    Label::standing_for(&format!("{}-on-{}", endpoint.name, endpoint.node))
}

fn is_replica(endpoint: &EndpointStatus, name: &QualifiedName) -> bool {
    let own = endpoint.service.as_ref().zip(project_of(&endpoint.labels));
    own.and_then(|(service, project)| QualifiedName::new(service, &project)).as_ref() == Some(name)
}

pub(crate) fn selects(selector: &Selector, endpoint: &EndpointStatus) -> bool {
    let is_named = |name: &Label| endpoint.name == *name || endpoint.service.as_ref() == Some(name);
    selector.name.as_ref().is_none_or(is_named)
        && selector.conditions().all(|(key, value)| match (key.as_str(), value.as_str()) {
            NO_PROJECT => project_labels(&endpoint.labels).is_empty(),
            _ => endpoint.labels.get(key) == Some(value),
        })
}

fn selector(endpoint: &EndpointStatus) -> Option<String> {
    let EndpointStatus { name, service, labels, .. } = endpoint;
    stable_selector(name, service.as_ref(), labels).map(|selector| selector.to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_control::fixture::{endpoint, network, node_id};

    use super::*;

    #[test]
    fn qualified_name_never_becomes_another_project() {
        for (text, resolved, expected) in [
            ("app.shop", "app.blog", true),
            ("app.shop", "app,com.docker.stack.namespace=shop", false),
            ("db.appnet", "db", false),
            ("app.shop.appnet", "app.shop", false),
        ] {
            assert_eq!(names_other_project(text, resolved), expected, "{text} as {resolved}");
        }
    }

    #[test]
    fn ambiguous_name_gets_the_selectors_that_were_meant() {
        let app = network(1, "app");
        let endpoints = [
            ("web", "com.docker.compose.project", "shop"),
            ("web", "com.docker.compose.project", "blog"),
            ("db", "com.docker.stack.namespace", "shop"),
        ];
        let endpoints = endpoints.map(|(service, key, project)| {
            let own = endpoint(&app, "c1", "10.1.0.8");
            serde_json::from_value::<EndpointStatus>(json!({
                "id": own.id, "name": own.name, "aliases": [format!("{service}.{project}")],
                "network": app.name, "network_id": app.id, "node": "h1", "node_id": node_id(1),
                "mac": own.mac, "addresses": [], "reachable": true, "service": service,
                "labels": {key: project},
            }))
            .unwrap()
        });
        let hint = |from: &str| {
            let policy = Policy { from: from.parse().unwrap(), ..Policy::new(PolicyAction::Allow) };
            let found = warnings(&policy, &app.name, &endpoints).pop();
            found.map(|(_, text)| text.split("; use ").last().unwrap().to_owned())
        };
        assert_eq!(hint("web").unwrap(), "web.blog or web.shop");
        assert_eq!(hint("db.shop").unwrap(), "db,com.docker.stack.namespace=shop");
        for fine in ["web.shop", "db", "cache", "*"] {
            assert_eq!(hint(fine), None, "{fine}");
        }
    }
}
