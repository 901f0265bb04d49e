//! Finds the image that a service runs today, which it keeps when it moves or gains a host.

use weft_executor::protocol::images::Image;
use weft_model::NodeId;

use super::{group::Group, situation::Demand};

/// The image of an existing service, on a host that has it.
pub(crate) struct Version<'a> {
    pub(crate) host: NodeId,
    pub(crate) image: &'a Image,
    /// Whether the container's own image is gone, so that `image` is only what its tag names now.
    pub(crate) is_substitute: bool,
}

/// Returns whether the service has already used the tag on its host, so that the host's image counts.
pub(crate) fn is_settled(group: &Group<'_>, demand: &Demand) -> bool {
    let Demand { service, host, .. } = demand;
    if group.image_on(*host).is_none() {
        return false;
    }
    if demand.is_auxiliary {
        return true;
    }
    if group.store(*host).containers_of(service).next().is_some() {
        return group.container(service, *host).is_some();
    }

    // The service is down. The override may also name a host to which it has yet to move.
    let is_leaving_another = group
        .all_hosts()
        .any(|other| !group.is_placed(service, other) && group.container(service, other).is_some());
    group.was_placed(service, *host)
        && !is_leaving_another
        && !group.situation.remembered.contains_key(service)
}

/// Returns the services that use the tag on `host`, although `docker compose down` has removed their
/// containers.
pub(crate) fn stopped_users<'a>(
    group: &'a Group<'_>,
    host: NodeId,
) -> impl Iterator<Item = &'a Demand> {
    group.demands.iter().copied().filter(move |demand| {
        demand.host == host
            && !demand.is_auxiliary
            && is_settled(group, demand)
            && group.container(&demand.service, host).is_none()
    })
}

/// Returns whether the service already has an image that would run on the host of `demand`.
pub(crate) fn has_version(group: &Group<'_>, demand: &Demand) -> bool {
    is_settled(group, demand)
        || find(group, demand).is_some_and(|version| group.fits(version.host, demand))
}

/// Returns `None` for a new service, and for one whose `image:` has changed.
pub(crate) fn find<'a>(group: &Group<'a>, demand: &Demand) -> Option<Version<'a>> {
    if demand.is_auxiliary {
        return None;
    }
    let service = &demand.service;

    // A host's own container counts most. After it comes one that leaves its host, because its data
    // is what arrives.
    let containers =
        group.all_hosts().filter_map(|host| Some((host, group.container(service, host)?)));
    let best = containers.min_by_key(|(host, container)| {
        (*host != demand.host, group.is_placed(service, *host), !container.is_running)
    });
    if let Some((host, container)) = best {
        let image = container.image.as_ref().or_else(|| group.image_on(host))?;
        return Some(Version { host, image, is_substitute: container.image.is_none() });
    }
    if group.all_hosts().any(|host| group.store(host).containers_of(service).next().is_some()) {
        return None;
    }

    // Without any container, use what an interrupted deployment has seen, or else a former host's tag.
    let remembered = group.situation.remembered.get(service);
    let tagged = || group.all_hosts().filter_map(|host| Some((host, group.image_on(host)?)));
    let (host, image) = tagged()
        .find(|(_, image)| Some(&image.fingerprint) == remembered)
        .or_else(|| tagged().find(|(host, _)| group.was_placed(service, *host)))?;
    Some(Version { host, image, is_substitute: false })
}
