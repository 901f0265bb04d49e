//! Finds the anonymous volumes that Compose would not pass on to a service's next container.
//!
//! Compose passes one on only if the service or its new image declares the same path. PostgreSQL 18,
//! for example, declares the parent of the earlier path, and would start empty.

use std::path::Path;

use anyhow::bail;
use weft_executor::protocol::{
    data::Content,
    images::{Image, canonical_tag},
};
use weft_model::NodeId;

use super::Hazard;
use crate::{
    deploy::{
        facts::{host::Host, records::Item},
        plan::{
            data::{planner::Action, survey::Surveyed},
            images::Supplier,
            release::Release,
            unit::{Task, Unit},
        },
    },
    read::project::Service,
};

/// The image that a tag will name on a host.
pub(crate) struct NewImage {
    pub(crate) host: NodeId,
    pub(crate) tag: String,
    pub(crate) image: Image,
}

/// Reports each filled volume that a new container would lack, and fails if that volume moves.
///
/// `delivered` has the results of the builds and pulls. An image that is still unknown passes.
pub(crate) fn dropped(
    release: &Release<'_>,
    units: &[Unit],
    delivered: &[NewImage],
) -> anyhow::Result<Vec<Hazard>> {
    let mut hazards = Vec::new();
    for host in release.facts.fleet.hosts.values() {
        let project = &release.facts.views.of(host.id).project;
        for surveyed in &release.data.items {
            let Item::Anonymous { service, target, .. } = &surveyed.item else { continue };
            if !release.workload.created[&host.id].contains(service) {
                continue;
            }
            let tag = project.image_of(service);
            let Some(image) = next_image(release, host, &tag, delivered) else { continue };
            if passes_on(&project.services[service], image, target) {
                continue;
            }

            let cause = format!("neither the service nor the image {tag} declares that exact path");
            let remedy = format!("add `- {target}` to the volumes of {service}");
            if surveyed.plan.has(host.id, |action| action == Action::Accept) {
                bail!(
                    "cannot move the data in {target} of {service} to {}, because {cause}; {remedy}",
                    host.name
                );
            }

            if let Some(path) = abandoned_path(release, units, host, surveyed)
                && host.content_of(path)? == Content::Filled
            {
                let problem = format!(
                    "{service} will start without its data in {target} on {}, because {cause}.",
                    host.name
                );
                let remedy = format!("The data stays in {path}. To keep using it, {remedy}.");
                hazards.push(Hazard::needing_consent(problem, remedy));
            }
        }
    }
    Ok(hazards)
}

/// Returns `None` if only a build or a pull will show the image.
fn next_image<'a>(
    release: &'a Release<'_>,
    host: &'a Host,
    tag: &str,
    delivered: &'a [NewImage],
) -> Option<&'a Image> {
    let tag = canonical_tag(tag);
    if let Some(new) = delivered.iter().find(|new| new.host == host.id && new.tag == tag) {
        return Some(&new.image);
    }

    let mut supplies = release.images.supplies.iter();
    let supply = supplies.find(|supply| supply.tag == tag && supply.targets.contains(&host.id));
    match supply.map(|supply| &supply.supplier) {
        None => host.readings.images.get(&tag),
        Some(Supplier::Existing { image, .. }) => Some(image),
        Some(Supplier::Build { .. } | Supplier::Pull(_)) => None,
    }
}

fn passes_on(service: &Service, image: &Image, target: &str) -> bool {
    match service.volumes.iter().find(|mount| Path::new(&mount.target) == Path::new(target)) {
        Some(mount) => mount.is_volume(),
        // Compose compares the texts, so it loses the volume of a `VOLUME /data/`.
        None => image.volumes.iter().any(|declared| declared == target),
    }
}

/// Returns the path of the host's current data, unless its container stays.
fn abandoned_path<'a>(
    release: &Release<'_>,
    units: &[Unit],
    host: &Host,
    surveyed: &'a Surveyed,
) -> Option<&'a String> {
    if let Some(parked) = &surveyed.situation.hosts[&host.id].copies.parked {
        return Some(parked);
    }

    let service = surveyed.usage.first_service();
    let unit = units.iter().find(|unit| unit.host == host.id && unit.service == service);
    let is_replaced = unit.is_some_and(|unit| unit.task >= Some(Task::Update))
        || release.stopped_on(host).contains(service);
    let is_current = surveyed.plan.usable.contains(&host.id);
    (is_replaced && is_current).then(|| &surveyed.places[&host.id].path)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_the_same_path_keeps_a_volume() {
        for (mounts, declared, is_kept) in [
            (json!([]), "/data/17", true),
            (json!([]), "/data", false),
            (json!([]), "/data/17/", false),
            (json!([{"type": "volume", "target": "/data/17"}]), "/data", true),
            (json!([{"type": "volume", "source": "db", "target": "/data"}]), "/data", false),
            (json!([{"type": "tmpfs", "target": "/data/17"}]), "/data/17", false),
        ] {
            let service: Service = from_value(json!({"volumes": mounts})).unwrap();
            let image = Image { volumes: vec![declared.into()], ..Image::default() };

            assert_eq!(passes_on(&service, &image, "/data/17"), is_kept, "{mounts} {declared}");
        }
    }
}
