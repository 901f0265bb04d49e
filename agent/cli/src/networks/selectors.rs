//! Checks the names in policy selectors against the existing containers, and translates DNS names
//! into selectors.

use std::collections::BTreeSet;

use anyhow::bail;
use weft_api::types::{EndpointStatus, PolicyFields, ResolvedAddress};
use weft_host::container::labels::{readable, stable_selector};
use weft_model::{
    CollectTree as _, DnsName, Label, NO_PROJECT, QualifiedName, Selector, project_labels,
    project_of,
};
use weft_terminal::output;

use crate::Client;

/// Translates `text`, a value of `--from` or `--to`, if it is a DNS name rather than a selector.
///
/// A name such as `db.appnet`, or a Swarm stack's `db.shop`, resolves in DNS but selects no
/// container. It is replaced with the selector of the containers that it resolves to. Any other
/// text stays as it is. Fails if the name resolves to several services, or to one in another
/// project.
pub(crate) async fn resolve(
    agent: &Client,
    network: &str,
    text: &mut String,
) -> anyhow::Result<()> {
    if !text.contains('.') || text.parse::<DnsName>().is_err() {
        return Ok(());
    }
    let status = agent.network(network).await?;
    if needs_no_resolving(text, &status.endpoints) {
        return Ok(());
    }

    // Expand the short form in which `weft flows` prints some selectors.
    let mut selectors = status.endpoints.iter().filter_map(selector);
    if let Some(full) = selectors.find(|full| readable(full) == *text) {
        output::report(format_args!("{text} stands for the selector {full}"));
        *text = full;
        return Ok(());
    }

    // Resolve the name, and collect the selectors of the containers behind its addresses.
    let answers = match agent.resolve(text, Some(&status.network.id.to_string())).await {
        Err(error) if error.is_missing() => return Ok(()),
        resolved => resolved?.answers,
    };
    let candidates: BTreeSet<_> =
        answers.iter().flat_map(|answer| selectors_of(answer, &status.endpoints)).collect_tree();

    match candidates.into_iter().collect::<Vec<_>>().as_slice() {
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

/// Returns whether `text` must stay as it is, because it already selects a container or names one
/// replica. Resolving a replica's name would give its service's selector, which also matches the
/// other replicas.
fn needs_no_resolving(text: &str, endpoints: &[EndpointStatus]) -> bool {
    let parsed = text.parse::<Selector>();
    let first_label = text.split('.').next().unwrap_or_default();
    endpoints.iter().any(|endpoint| {
        parsed.as_ref().is_ok_and(|selector| selects(selector, endpoint))
            || replica_name(endpoint).as_str().eq_ignore_ascii_case(first_label)
    })
}

/// Returns the selectors of the containers behind a DNS answer.
fn selectors_of(answer: &ResolvedAddress, endpoints: &[EndpointStatus]) -> Vec<String> {
    let holder = endpoints
        .iter()
        .find(|endpoint| endpoint.addresses.iter().any(|net| net.addr() == answer.address));
    if let Some(holder) = holder {
        return selector(holder).into_iter().collect();
    }
    if answer.node.is_some() {
        // This is the address of the host, which no selector matches.
        return Vec::new();
    }

    // The address is a VIP, so the answer has the name of its service.
    match QualifiedName::of_record(&answer.endpoint) {
        Some(name) => endpoints
            .iter()
            .filter(|endpoint| is_replica(endpoint, &name))
            .filter_map(selector)
            .collect(),
        None => vec![answer.endpoint.to_string()],
    }
}

/// Reports each bare name in the `given` policy that is bound to a project in the `stored` one.
pub(crate) fn report_binding(given: &PolicyFields, stored: &PolicyFields) {
    for (given, stored) in [(&given.from, &stored.from), (&given.to, &stored.to)] {
        if given != stored {
            output::report(format_args!("{given} stands for the selector {stored}"));
        }
    }
}

/// Returns a warning for each selector of `policy` that is only a DNS name on `network`. Each entry
/// has the key, `from` or `to`, and a text that starts with the selector.
pub(crate) fn warnings(
    policy: &PolicyFields,
    network: &Label,
    endpoints: &[EndpointStatus],
) -> Vec<(&'static str, String)> {
    [("from", &policy.from), ("to", &policy.to)]
        .into_iter()
        .filter(|(_, given)| given.name.is_some())
        .filter_map(|(key, given)| Some((key, warning(given, network, endpoints)?)))
        .collect()
}

/// Returns the warning for one selector, if there is a better one to suggest.
fn warning(given: &Selector, network: &Label, endpoints: &[EndpointStatus]) -> Option<String> {
    let text = given.to_string();
    let endpoints = endpoints.iter().filter(|endpoint| endpoint.network == *network);
    if endpoints.clone().any(|endpoint| selects(given, endpoint)) {
        return None;
    }

    let named = endpoints.filter(|endpoint| has_dns_name(endpoint, &text));
    let mut better: BTreeSet<_> = named.filter_map(selector).collect_tree();
    better.remove(&text);
    if better.is_empty() {
        return None;
    }
    let hint = better.into_iter().collect::<Vec<_>>().join(" or ");
    Some(format!("{text} is a DNS name but not a selector on network {network}; use {hint}"))
}

/// Returns whether `name` is an alias of `endpoint`, or its `NAME-on-NODE`.
fn has_dns_name(endpoint: &EndpointStatus, name: &str) -> bool {
    endpoint.aliases.iter().any(|alias| alias.as_str() == name)
        || replica_name(endpoint).as_str() == name
}

/// Returns whether `text` could be `SERVICE.PROJECT`, and the `resolved` selector has another project.
fn names_other_project(text: &str, resolved: &str) -> bool {
    let Ok(given) = text.parse::<Selector>() else { return false };
    let Ok(resolved) = resolved.parse::<Selector>() else { return false };
    let is_given = |project| given.labels.values().any(|value| value == project);
    !resolved.labels.is_empty() && !resolved.labels.values().any(is_given)
}

fn replica_name(endpoint: &EndpointStatus) -> Label {
    Label::standing_for(&format!("{}-on-{}", endpoint.name, endpoint.node))
}

/// Returns whether `endpoint` belongs to the service and project in `name`.
fn is_replica(endpoint: &EndpointStatus, name: &QualifiedName) -> bool {
    let Some(service) = &endpoint.service else { return false };
    let Some(project) = project_of(&endpoint.labels) else { return false };
    QualifiedName::new(service, &project).as_ref() == Some(name)
}

/// Returns whether `endpoint` matches the selector's name, if it has one, and all of its labels.
pub(crate) fn selects(selector: &Selector, endpoint: &EndpointStatus) -> bool {
    let is_named = |name: &Label| endpoint.name == *name || endpoint.service.as_ref() == Some(name);
    selector.name.as_ref().is_none_or(is_named)
        && selector.labels.iter().all(|(key, value)| match (key.as_str(), value.as_str()) {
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
    fn dns_name_gets_the_selector_that_was_meant() {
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
            let policy = PolicyFields {
                from: from.parse().unwrap(),
                ..PolicyFields::new(weft_model::PolicyAction::Allow)
            };
            let found = warnings(&policy, &app.name, &endpoints).pop();
            found.map(|(_, text)| text.split("; use ").last().unwrap().to_owned())
        };
        assert_eq!(hint("db.shop").unwrap(), "db,com.docker.stack.namespace=shop");
        for fine in ["web", "web.shop", "db", "cache", "*"] {
            assert_eq!(hint(fine), None, "{fine}");
        }
    }
}
