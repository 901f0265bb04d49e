//! Decides whether an image is built, and where.
//!
//! Each host records the sources and settings from which its image was built. An image is *up to
//! date* if that record matches the directory. It is built only if no host has such an image, because
//! even a build from the cache can adopt a new base image.

use weft_executor::protocol::images::Image;
use weft_model::{CollectTree as _, NodeId};

use super::{
    BuildReason, Job, Supplier,
    group::{Group, Suppliers, architecture},
    kept,
    published::Method,
    refusal::Refusal,
    situation::{Build, Demand, PullPolicy},
    versions,
};
use crate::deploy::facts::records::Built;

/// Returns the supplier for each host whose image is not up to date.
pub(crate) fn suppliers(group: &Group<'_>, build: &Build) -> Result<Suppliers, Refusal> {
    if group.updated().next().is_none() {
        return Ok(Suppliers::new());
    }
    if let Some(reason) = reason_to_build(group, build) {
        let is_edit = matches!(reason, BuildReason::Sources | BuildReason::Settings);
        let supplier = match kept::newest(group, build).filter(|_| is_edit) {
            Some((host, image)) => Supplier::Existing { host, image: image.clone() },
            None => new_build(group, build, reason)?,
        };
        return Ok(for_updated_hosts(group, build, &supplier));
    }

    let up_to_date = up_to_date_host(group, build).and_then(|host| group.existing(host));
    let mut suppliers = Suppliers::new();
    for demand in group.updated().filter(|demand| !is_up_to_date(group, build, demand.host)) {
        let supplier = if !keeps_version(group, build, demand) {
            up_to_date.clone()
        } else if versions::is_settled(group, demand) {
            group.existing(demand.host)
        } else {
            // The service brings its image with it.
            None
        };
        if let Some(supplier) = supplier {
            suppliers.entry(demand.host).or_insert(supplier);
        }
    }
    Ok(suppliers)
}

/// Returns whether the service keeps the image that it runs. Two builds from the same sources can
/// differ in their base image, so another host's up-to-date image is no substitute.
///
/// A service with data also keeps an image whose sources are unknown.
pub(crate) fn keeps_version(group: &Group<'_>, build: &Build, demand: &Demand) -> bool {
    let Some(version) = versions::find(group, demand) else { return false };
    if !group.fits(version.host, demand) {
        return false;
    }

    let Some(built) = group.store(version.host).built.get(group.tag) else {
        return demand.has_data && !would_send_unrecorded_data(group, build, demand);
    };
    let is_known = !built.is_assumed && built.fingerprint == version.image.fingerprint;
    let would_send_data = built.has_data && version.host != demand.host;
    build.matches(built) && !would_send_data && (is_known || demand.has_data)
}

/// Returns whether the service would take along an image that the operator has built, and that may
/// contain data.
fn would_send_unrecorded_data(group: &Group<'_>, build: &Build, demand: &Demand) -> bool {
    versions::find(group, demand).is_some_and(|version| {
        version.host != demand.host && may_have_data(group, build, version.image)
    })
}

/// Judges an image without a record. It may be older than the line that now leaves the data out.
fn may_have_data(group: &Group<'_>, build: &Build, image: &Image) -> bool {
    !group.exposures(build).is_empty() || image.created < build.ignored_since
}

/// Gives one image to all hosts whose services are updated.
fn for_updated_hosts(group: &Group<'_>, build: &Build, supplier: &Supplier) -> Suppliers {
    let mut hosts = group.updated_hosts();

    // As with `docker compose build`, this host gets the tag too. Other builds may be based on it.
    let here = group.situation.here;
    let is_own_build = group.situation.local_builds.get(group.tag) == Some(&build.identity);
    if builder(group) == here && is_own_build {
        hosts.insert(here);
    }

    hosts.into_iter().map(|host| (host, supplier.clone())).collect_tree()
}

pub(crate) fn new_build(
    group: &Group<'_>,
    build: &Build,
    reason: BuildReason,
) -> Result<Supplier, Refusal> {
    let host = builder(group);
    let service = group.demands[0].service.clone();
    if build.uses_ssh && host != group.situation.here {
        return Err(Refusal::RemoteSsh { service });
    }
    Ok(Supplier::Build { host, reason })
}

/// Returns the build that `supplier` needs, or that replaces it if it is a pull that fails.
pub(crate) fn job_for(group: &Group<'_>, supplier: &Supplier) -> Option<Job> {
    let build = group.demands[0].build.as_ref()?;
    let job = Job { host: builder(group), record: new_record(group, build), bases: Vec::new() };
    match supplier {
        Supplier::Build { .. } => Some(job),
        Supplier::Pull(_) => can_replace_pull(group, build, &job).then_some(job),
        Supplier::Existing { .. } => None,
    }
}

/// Returns whether one build serves all of a group's hosts, and causes no refusal.
fn can_replace_pull(group: &Group<'_>, build: &Build, job: &Job) -> bool {
    let situation = group.situation;
    let is_served = |demand: &&Demand| {
        demand.build.as_ref().is_some_and(|own| own.identity == build.identity)
            && architecture(demand, situation) == architecture(group.demands[0], situation)
    };
    let stays_here =
        job.host == situation.here && group.demands.iter().all(|demand| demand.host == job.host);

    group.method == Method::PullOrBuild
        && group.demands.iter().all(is_served)
        && new_build(group, build, BuildReason::Missing).is_ok()
        && (stays_here || !job.record.has_data)
}

/// Chooses this host if it has the image's architecture, and else one of the image's own hosts.
fn builder(group: &Group<'_>) -> NodeId {
    let situation = group.situation;
    let wanted = architecture(group.demands[0], situation);
    let mut candidates =
        [situation.here].into_iter().chain(group.demands.iter().map(|demand| demand.host));

    // If none has it, the service names a platform that its hosts emulate.
    candidates
        .find(|host| group.store(*host).architecture == wanted)
        .unwrap_or(group.demands[0].host)
}

fn reason_to_build(group: &Group<'_>, build: &Build) -> Option<BuildReason> {
    if group.situation.pulls_all {
        return Some(BuildReason::Pull);
    }
    if group.updated().any(|demand| demand.policy == PullPolicy::Build) {
        return Some(BuildReason::Policy);
    }
    if is_rebuilt_here(group, build) {
        return Some(BuildReason::Unrecorded);
    }
    if up_to_date_host(group, build).is_some() {
        return None;
    }

    for built in involved_hosts(group).filter_map(|host| group.store(host).built.get(group.tag)) {
        if built.settings != build.identity.settings {
            return Some(BuildReason::Settings);
        }
        if built.sources != build.identity.sources {
            return Some(BuildReason::Sources);
        }
        if built.has_data {
            return Some(BuildReason::HasData);
        }
    }

    if group.demands.iter().any(|demand| would_send_unrecorded_data(group, build, demand)) {
        return Some(BuildReason::HasData);
    }

    let mut with_image = group.demands.iter().filter(|demand| versions::has_version(group, demand));
    match with_image.next() {
        None => Some(BuildReason::Missing),
        Some(demand) if demand.has_data => None,
        Some(_) => Some(BuildReason::Unrecorded),
    }
}

/// Returns whether the operator has built the image on this host, where its service runs. The other
/// hosts' images are then older, although their records match.
pub(crate) fn is_rebuilt_here(group: &Group<'_>, build: &Build) -> bool {
    let here = group.situation.here;
    let store = group.store(here);
    let has_moved_tag = group.image_on(here).is_some()
        && store.built.get(group.tag).is_some_and(|built| build.matches(built))
        && store.record_of(group.tag).is_none();

    // Services with data come first in a group.
    has_moved_tag && !group.demands[0].has_data && group.updated_hosts().contains(&here)
}

/// Returns the hosts that need the image, and those that its services leave.
fn involved_hosts<'a>(group: &'a Group<'_>) -> impl Iterator<Item = NodeId> + 'a {
    group.all_hosts().filter(|host| {
        group.demands.iter().any(|demand| {
            let was_there = group.was_placed(&demand.service, *host)
                || group.container(&demand.service, *host).is_some();
            demand.host == *host || (was_there && !group.is_placed(&demand.service, *host))
        })
    })
}

/// Returns a host with an up-to-date image, preferring one that runs it.
fn up_to_date_host(group: &Group<'_>, build: &Build) -> Option<NodeId> {
    let mut hosts = involved_hosts(group).chain(group.all_hosts());
    hosts.find(|host| group.fits(*host, group.demands[0]) && is_up_to_date(group, build, *host))
}

pub(crate) fn is_up_to_date(group: &Group<'_>, build: &Build, host: NodeId) -> bool {
    let Some(built) = group.store(host).record_of(group.tag) else { return false };
    let may_be_assumed = group.demands[0].has_data;
    let travels = group.demands.iter().any(|demand| demand.host != host);
    build.matches(built) && (may_be_assumed || !built.is_assumed) && !(built.has_data && travels)
}

/// Returns what a host records about an image from `supplier`, or `None` if the project cannot build
/// it. A new image gets its fingerprint later.
pub(crate) fn record_for(group: &Group<'_>, supplier: &Supplier) -> Option<Built> {
    let build = group.demands[0].build.as_ref()?;
    let record = new_record(group, build);

    // Without a record, note today's sources, so that the next edit of them causes a build.
    let assumed = Built { is_assumed: true, ..record.clone() };
    let pulled = Built { is_pulled: true, has_data: false, ..assumed.clone() };
    let (host, image) = match supplier {
        Supplier::Build { .. } => return Some(record),
        Supplier::Pull(_) => return Some(pulled),
        Supplier::Existing { host, image } => (*host, image),
    };

    // Other sources can have given the same image, so the kept record precedes the present one.
    if let Some(kept) = kept::record_of(group, image) {
        return Some(kept);
    }

    let fingerprint = image.fingerprint.clone();
    let known =
        group.store(host).built.get(group.tag).filter(|built| built.fingerprint == fingerprint);
    Some(match known {
        _ if group.method == Method::Pull => Built { fingerprint, ..pulled },
        Some(known) => known.clone(),
        None => Built { fingerprint, has_data: may_have_data(group, build, image), ..assumed },
    })
}

fn new_record(group: &Group<'_>, build: &Build) -> Built {
    Built {
        settings: build.identity.settings.clone(),
        sources: build.identity.sources.clone(),
        has_data: !group.exposures(build).is_empty(),
        is_remote: build.is_remote,
        ..Built::default()
    }
}
