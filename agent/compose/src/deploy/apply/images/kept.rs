//! Tags the earlier builds that a host [keeps](crate::deploy::plan::images::kept), and untags the rest.
//!
//! The record lists a tag for as long as it may exist, so an interruption leaves no unknown one.

use std::collections::BTreeSet;

use weft_executor::protocol::images::{TagImage, UntagImage, canonical_tag};
use weft_model::CollectTree as _;

use crate::deploy::{
    apply::session::LiveHost,
    facts::records::{Built, KeptBuild},
    plan::{images::kept, release::Release},
};

/// Keeps the present image of `tag`, which is about to move to the `incoming` one.
pub(super) fn keep(host: &mut LiveHost<'_>, tag: &str, incoming: &Built) -> anyhow::Result<()> {
    let Some(outgoing) = host.images.built.get(tag) else { return Ok(()) };
    let Some(image) = host.readings.images.get(tag) else { return Ok(()) };
    if outgoing.fingerprint != image.fingerprint || !kept::is_worth_keeping(outgoing, incoming) {
        return Ok(());
    }

    let build = KeptBuild::new(&host.project, tag, outgoing.clone());
    let request = TagImage { id: image.id.clone(), tag: build.kept_tag.clone() };
    let mut record = host.kept.clone();
    record.builds.retain(|other| other.kept_tag != build.kept_tag);
    record.builds.push(build);

    host.save_kept(record)?;
    host.call(request)
}

/// Untags the oldest builds, and those of services that are removed or have left the host. One that a container still needs waits
/// for a later deployment.
pub(crate) fn untag_surplus(release: &Release<'_>, host: &mut LiveHost<'_>) -> anyhow::Result<()> {
    let project = &release.facts.views.of(host.id).project;
    let tags_of = |services: Vec<&str>| -> BTreeSet<_> {
        services.iter().map(|name| canonical_tag(&project.image_of(name))).collect_tree()
    };
    let is_here = host.id == release.facts.fleet.here;
    let used =
        project.services_where(|name, _| is_here || release.placement.record.places(name, host.id));
    let built = project.services_where(|_, service| service.build.is_some());
    let tags = &tags_of(built) & &tags_of(used);

    let mut record = host.kept.clone();
    for build in kept::surplus(&host.kept, &host.images, &tags) {
        if host.call(UntagImage { tag: build.kept_tag.clone() })? {
            record.builds.retain(|other| *other != build);
        }
    }
    host.save_kept(record)
}
