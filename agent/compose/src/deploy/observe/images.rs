//! Reads the images that a host has for the project's tags and containers.

use std::collections::{BTreeMap, BTreeSet};

use weft_executor::{
    Connection,
    protocol::images::{Image, InspectImages, canonical_tag},
};
use weft_model::CollectTree as _;

use crate::deploy::{
    facts::{Facts, container::Container, host::Host},
    plan::images::demands,
};

pub(super) fn read(
    facts: &Facts,
    host: &Host,
    connection: &Connection,
) -> anyhow::Result<BTreeMap<String, Image>> {
    let mut tags = BTreeSet::new();
    for project in facts.fleet.hosts.keys().map(|id| &facts.views.of(*id).project) {
        tags.extend(project.service_names().flat_map(|name| demands::tags_of(project, name)));
    }

    let is_user = |container: &&Container| {
        container.project() == host.project || tags.contains(&canonical_tag(&container.tag))
    };
    let users = host.containers.iter().filter(is_user);
    let ids: BTreeSet<String> = users.map(|container| container.image.clone()).collect_tree();
    tags.extend(host.kept.builds.iter().map(|kept| kept.kept_tag.clone()));
    let references: Vec<String> = tags.union(&ids).cloned().collect();

    let images = connection.call(InspectImages { references: references.clone() })?;
    Ok(references
        .into_iter()
        .zip(images)
        .filter_map(|(reference, image)| Some((reference, image?)))
        .collect_tree())
}
