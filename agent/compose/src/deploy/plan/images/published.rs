//! Decides whether a tag that has both `image:` and `build:` comes from a registry or from a build.
//!
//! Many projects publish their images, and keep `build:` for their developers. Compose pulls such an
//! image, and builds it only if that fails. So a service that runs its own build follows its sources,
//! and any other follows the registry.

use weft_executor::protocol::images::{Image, Provenance, repository};
use weft_model::NodeId;

use super::situation::{Demand, PullPolicy, Situation};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Method {
    Build,
    /// Builds if the pull fails.
    PullOrBuild,
    Pull,
}

pub(super) fn method(situation: &Situation, tag: &str) -> Method {
    let demands: Vec<_> = situation.demands.iter().filter(|demand| demand.tag == tag).collect();
    let builds: Vec<_> = demands.iter().filter_map(|demand| demand.build.as_ref()).collect();
    let has_policy = |policy| demands.iter().any(|demand| demand.policy == policy);

    if builds.is_empty() || tag.contains('@') {
        return Method::Pull;
    }
    if builds.iter().any(|build| !build.is_named) || has_policy(PullPolicy::Build) {
        return Method::Build;
    }

    let is_due = demands.iter().any(|demand| situation.is_due(demand));
    match present_image(situation, tag, &demands) {
        Some(image) if !is_own_build(situation, image) => Method::Pull,
        Some(_) if is_due => Method::PullOrBuild,
        Some(_) => Method::Build,
        None if has_policy(PullPolicy::Never) => Method::Build,
        // After an edit of the version in `image:`, the service keeps its way.
        None => match former_image(situation, tag, &demands) {
            Some(image) if !is_own_build(situation, image) => Method::Pull,
            Some(_) if !is_due => Method::Build,
            _ => Method::PullOrBuild,
        },
    }
}

/// Returns whether the project's sources, as opposed to a registry, have produced `image`. A copy
/// that a deployment has sent looks local to Docker, so this asks every host that has the image.
pub(super) fn is_own_build(situation: &Situation, image: &Image) -> bool {
    let stores = || situation.hosts.values();
    let records = stores().flat_map(|store| store.built.values());
    let mut records = records.filter(|built| built.fingerprint == image.fingerprint);
    if let Some(built) = records.find(|built| built.is_pulled || !built.is_assumed) {
        return !built.is_pulled;
    }

    let mut copies =
        stores().flat_map(|store| store.tags.values()).filter(|other| other.is_same(image));
    if copies.any(|copy| copy.provenance == Provenance::Pulled) {
        return false;
    }
    match &image.provenance {
        Provenance::Local => true,
        Provenance::Project(project) => *project == situation.project,
        Provenance::Pulled | Provenance::Unknown => false,
    }
}

/// Returns the image that Compose would run. The hosts that have the tag's services count first, and
/// this host before the others.
fn present_image<'a>(
    situation: &'a Situation,
    tag: &str,
    demands: &[&Demand],
) -> Option<&'a Image> {
    let has_service = |host: NodeId| {
        demands.iter().any(|demand| {
            let mut containers = situation.hosts[&host].containers_of(&demand.service);
            containers.any(|container| container.tag == tag)
                || situation.before.get(&demand.service).is_some_and(|hosts| hosts.contains(&host))
        })
    };

    let images =
        situation.hosts.iter().filter_map(|(host, store)| Some((*host, store.tags.get(tag)?)));
    let best = images.min_by_key(|(host, _)| (!has_service(*host), *host != situation.here));
    best.map(|(_, image)| image)
}

/// Returns the image that one of the services runs under a tag of the same repository.
fn former_image<'a>(situation: &'a Situation, tag: &str, demands: &[&Demand]) -> Option<&'a Image> {
    let containers = situation.hosts.values().flat_map(|store| &store.containers);
    containers
        .filter(|container| repository(&container.tag) == repository(tag))
        .filter(|container| {
            demands.iter().any(|demand| container.service.as_ref() == Some(&demand.service))
        })
        .find_map(|container| container.image.as_ref())
}
