//! Decides which earlier builds a host keeps, and finds the one that a release can use again.
//!
//! When a deployment moves a tag to another build, the host keeps the outgoing image under a second
//! tag. Going back to that release then needs neither a build nor a transfer. The settings include a
//! service's `platform`, and a host has one architecture, so they also identify the platform.

use std::collections::BTreeSet;

use weft_executor::protocol::images::Image;
use weft_model::NodeId;

use super::{
    group::Group,
    situation::{Build, KeptImage},
};
use crate::deploy::facts::records::{Built, ImagesRecord, KeptBuild, KeptRecord};

/// The number of earlier builds that a host keeps beside a tag's present one.
const MAX_KEPT: usize = 2;

/// Returns whether a host keeps the `outgoing` image when its tag moves to the `incoming` one.
pub(crate) fn is_worth_keeping(outgoing: &Built, incoming: &Built) -> bool {
    // A record of release 0.9.0 does not show a remote context, but its successor does.
    outgoing.is_reusable() && !incoming.is_remote && !outgoing.has_same_inputs(incoming)
}

/// Returns the builds that a host no longer keeps. `tags` are those that the project still builds.
pub(crate) fn surplus(
    record: &KeptRecord,
    images: &ImagesRecord,
    tags: &BTreeSet<String>,
) -> Vec<KeptBuild> {
    let mut retained: Vec<&KeptBuild> = Vec::new();
    let mut surplus = Vec::new();
    for kept in record.builds.iter().rev() {
        let is_in_use =
            images.built.get(&kept.tag).is_some_and(|built| built.has_same_inputs(&kept.built));
        let newer_count = retained.iter().filter(|newer| newer.tag == kept.tag).count();

        if tags.contains(&kept.tag) && !is_in_use && newer_count < MAX_KEPT {
            retained.push(kept);
        } else {
            surplus.push(kept.clone());
        }
    }
    surplus
}

/// Returns the newest kept image from the group's present settings and sources, and a host that has
/// it. Hosts can have different ones if a `--pull` has not reached them all.
pub(super) fn newest<'a>(group: &'a Group<'_>, build: &'a Build) -> Option<(NodeId, &'a Image)> {
    let (host, kept) = candidates(group, build).min_by_key(|(_, kept)| -kept.image.created)?;
    Some((host, &kept.image))
}

/// Returns the record of `image`, if it is a kept one from the present settings and sources.
pub(super) fn record_of(group: &Group<'_>, image: &Image) -> Option<Built> {
    let (_, kept) =
        candidates(group, group.build()?).find(|(_, kept)| kept.image.is_same(image))?;
    Some(kept.built.clone())
}

fn candidates<'a>(
    group: &'a Group<'_>,
    build: &'a Build,
) -> impl Iterator<Item = (NodeId, &'a KeptImage)> {
    let hosts = group.all_hosts().filter(|host| group.fits(*host, group.demands[0]));
    let images = hosts.flat_map(|host| group.store(host).kept.iter().map(move |kept| (host, kept)));
    images
        .filter(|(_, kept)| kept.tag == group.tag && build.matches(&kept.built) && !build.is_remote)
}
