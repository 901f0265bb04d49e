//! Refuses a deny that selects by a name which DNS resolves but no selector matches, such as an
//! alias, `db.NETWORK` or `db-on-h2`.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
};

use weft_model::{Label, Labels, Network, Policy, QualifiedName, Selector};

use super::coverage::{changes_to, service_selector};
use crate::{
    cluster::{Cluster, Placed},
    refusal::{Refusal, refuse},
    request::Planned,
};

/// The label for which the second part of `NAME.PROJECT` stands.
const PROJECT: &str = "com.docker.compose.project";

/// The selectors of the containers that have each DNS name.
pub(super) type Index = BTreeMap<String, BTreeSet<String>>;

/// Checks `deny`. All denies of a batch share `index`, which is filled on first use.
pub(super) fn check(
    cluster: &Cluster,
    network: &Network,
    deny: &Policy,
    planned: &Planned,
    index: &OnceCell<Index>,
) -> Result<(), Refusal> {
    for (field, selector) in [("from", Some(&*deny.from)), ("to", deny.to())] {
        let Some(name) = selector.and_then(name_part) else { continue };
        let mut endpoints = cluster.endpoints(network.id);
        if endpoints.any(|placed| name.matches(cluster.identity(placed.endpoint)).is_possible()) {
            continue;
        }

        // An alias becomes a selector when a service of that name is declared.
        let text = name.to_string();
        let mut services =
            changes_to(cluster, network, planned).flat_map(|changes| &changes.services);
        if services.any(|service| service.as_service() == text) {
            continue;
        }

        if let Some(intended) = index.get_or_init(|| build_index(cluster, network)).get(&text) {
            let why = format!(
                "the deny would have no effect, because {text} is a DNS name but not a selector; \
                 use {}, or a label of the intended containers",
                Vec::from_iter(intended.iter().map(String::as_str)).join(" or ")
            );
            return refuse(field, why);
        }
    }
    Ok(())
}

/// Returns the part of `selector` that is written as `NAME` or `NAME.PROJECT`, if it has a name.
fn name_part(selector: &Selector) -> Option<Selector> {
    let name = selector.name.clone()?;
    let mut labels = Labels::new();
    if let Some(project) = selector.labels.get(PROJECT) {
        labels.insert(PROJECT.to_owned(), project.clone());
    }
    Some(Selector { name: Some(name), labels })
}

fn build_index(cluster: &Cluster, network: &Network) -> Index {
    let mut index = Index::new();
    for placed in cluster.endpoints(network.id) {
        let selector = service_selector(placed.endpoint).to_string();
        for name in dns_names(cluster, network, placed) {
            index.entry(name).or_default().insert(selector.clone());
        }
    }
    index
}

/// Returns the DNS names of an endpoint that can be mistaken for selectors.
fn dns_names(cluster: &Cluster, network: &Network, placed: Placed<'_>) -> Vec<String> {
    let endpoint = placed.endpoint;
    let node = cluster.node_name(placed.node);
    let mut plain: Vec<String> = endpoint.names().map(|name| name.to_string()).collect();
    plain.push(Label::standing_for(&format!("{}-on-{node}", endpoint.name)).to_string());
    plain.extend(endpoint.service.as_ref().map(Label::to_string));

    let mut names = Vec::new();
    for name in plain {
        names.push(format!("{name}.{}", network.name));
        if let Ok(label) = name.parse()
            && let Some(qualified) = QualifiedName::within(&label, endpoint)
        {
            names.push(qualified.to_string());
        }
        names.push(name);
    }
    names
}
