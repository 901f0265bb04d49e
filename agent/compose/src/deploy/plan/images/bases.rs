//! Decides where a builder gets the images of other services that a Dockerfile starts from.
//!
//! No tag moves before its service is updated, so the builder's own tag can name an old base. A build
//! then has to use a draft in its place.

use weft_model::NodeId;

use super::{
    Job, Plan, Supply, published,
    situation::{BaseBuild, Situation},
};
use crate::deploy::facts::records::Built;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum BaseSupplier {
    /// The builder's tag is up to date, or a registry has the image.
    Tag,
    /// An earlier supply has brought the image to `host`.
    Supplied { host: NodeId },
    /// The builder builds it first, only as a draft.
    Build,
}

/// Puts each base before the images that start from it, and tells their builders where to get it.
pub(super) fn arrange(plan: &mut Plan, situation: &Situation) {
    let bases_of = |supply: &Supply| {
        let mut builds = situation.demands.iter().filter_map(|demand| demand.build.as_ref());
        let build = builds.find(|build| Some(build.recipe) == supply.recipe);
        build.map_or(&[][..], |build| &build.bases)
    };

    // A build lists the bases of its bases too, so it has more than any of them.
    plan.supplies.sort_by_key(|supply| bases_of(supply).len());
    for index in 0..plan.supplies.len() {
        let (earlier, later) = plan.supplies.split_at_mut(index);
        let supply = &mut later[0];
        let bases = bases_of(supply);
        if let Some(job) = &mut supply.job {
            job.bases = bases.iter().map(|base| supplier(base, job, earlier, situation)).collect();
        }
    }
}

fn supplier(
    base: &BaseBuild,
    job: &Job,
    earlier: &[Supply],
    situation: &Situation,
) -> BaseSupplier {
    let Some(identity) = &base.identity else { return BaseSupplier::Tag };
    let builder = job.host;
    let store = &situation.hosts[&builder];
    let is_usable = |built: &Built| {
        let is_up_to_date =
            built.settings == identity.settings && built.sources == identity.sources;
        // A base can have data that its context no longer has, and the new image would inherit it.
        let adds_data = built.has_data && !job.record.has_data;
        built.is_pulled || (is_up_to_date && !built.is_assumed && !adds_data)
    };

    let supplies = earlier.iter().filter(|supply| supply.tag == base.tag);
    let hosts = supplies
        .filter(|supply| supply.record.as_ref().is_some_and(is_usable))
        .flat_map(|supply| supply.targets.iter().copied())
        .filter(|host| situation.hosts[host].architecture == store.architecture);
    if let Some(host) = hosts.min_by_key(|host| *host != builder) {
        return BaseSupplier::Supplied { host };
    }

    let mut images = situation.hosts.values().filter_map(|other| other.tags.get(&base.tag));
    let present = store.tags.get(&base.tag).or_else(|| images.next());
    let is_published =
        base.is_named && present.is_some_and(|image| !published::is_own_build(situation, image));
    if is_published || store.record_of(&base.tag).is_some_and(is_usable) {
        BaseSupplier::Tag
    } else {
        BaseSupplier::Build
    }
}
