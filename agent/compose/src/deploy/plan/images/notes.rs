//! Predicts the effects of a group's suppliers, and finds the differences that remain.

use std::collections::BTreeSet;

use weft_executor::protocol::images::Image;
use weft_model::{CollectTree as _, NodeId};

use super::{
    Change, Note, Plan, Supplier, builds,
    group::{Group, Suppliers},
    situation::Demand,
    versions,
};

pub(crate) fn add(group: &Group<'_>, suppliers: &Suppliers, plan: &mut Plan) {
    for demand in group.updated() {
        if let Some(change) = change(group, suppliers, demand) {
            plan.changes.insert((demand.host, demand.service.clone()), change);
        }
    }

    let services: BTreeSet<&str> =
        group.updated().map(|demand| demand.service.as_str()).collect_tree();
    for service in services {
        let replicas: Vec<_> = group.updated().filter(|demand| demand.service == service).collect();
        plan.notes.extend(unrecorded(group, suppliers, &replicas));
        plan.notes.extend(differing_replicas(group, suppliers, &replicas));
        plan.notes.extend(newer_here(group, suppliers, &replicas));
    }
    plan.notes
        .extend(suppliers.iter().filter_map(|(host, supplier)| moved_tag(group, *host, supplier)));
}

/// Returns the image that the tag will name on `host`, or `None` if it has yet to be built or pulled.
fn final_image<'a>(
    group: &'a Group<'_>,
    suppliers: &'a Suppliers,
    host: NodeId,
) -> Option<&'a Image> {
    match suppliers.get(&host) {
        None => group.image_on(host),
        Some(Supplier::Existing { image, .. }) => Some(image),
        Some(Supplier::Build { .. } | Supplier::Pull(_)) => None,
    }
}

fn change(group: &Group<'_>, suppliers: &Suppliers, demand: &Demand) -> Option<Change> {
    let container = group.container(&demand.service, demand.host)?;
    match final_image(group, suppliers, demand.host) {
        None => Some(Change::Possible),
        Some(image) => (!container.runs(image)).then_some(Change::Certain),
    }
}

/// Reports an image with unknown sources when a host first records or receives it. Later
/// deployments leave the image alone, so they do not repeat the note.
fn unrecorded(group: &Group<'_>, suppliers: &Suppliers, replicas: &[&Demand]) -> Option<Note> {
    let is_assumed = replicas
        .iter()
        .filter_map(|replica| builds::record_for(group, suppliers.get(&replica.host)?))
        .any(|built| built.is_assumed && !built.is_pulled);
    is_assumed.then(|| Note::Unrecorded { service: replicas[0].service.clone() })
}

fn differing_replicas(
    group: &Group<'_>,
    suppliers: &Suppliers,
    replicas: &[&Demand],
) -> Option<Note> {
    let image = |replica: &Demand| {
        final_image(group, suppliers, replica.host).map(|image| &image.fingerprint)
    };
    let has_rival = |replica: &Demand| {
        replicas
            .iter()
            .any(|other| group.fits(other.host, replica) && image(other) != image(replica))
    };

    replicas.iter().any(|replica| has_rival(replica)).then(|| Note::ReplicasDiffer {
        service: replicas[0].service.clone(),
        tag: group.tag.into(),
        hosts: replicas.iter().map(|replica| replica.host).collect_tree(),
    })
}

fn newer_here(group: &Group<'_>, suppliers: &Suppliers, replicas: &[&Demand]) -> Option<Note> {
    let here = group.situation.here;
    let local = final_image(group, suppliers, here)?;
    if group.build().is_some() || replicas.iter().any(|replica| replica.host == here) {
        return None;
    }

    let fitting = replicas.iter().filter(|replica| group.fits(here, replica));
    let mut images = fitting.filter_map(|replica| final_image(group, suppliers, replica.host));
    images
        .any(|image| !image.is_same(local) && image.created <= local.created)
        .then(|| Note::NewerHere { service: replicas[0].service.clone(), tag: group.tag.into() })
}

/// Reports the containers on `host` that change their version, although nothing has asked for a new
/// image. The project's services without data are left out, because the plan lists their restarts.
fn moved_tag(group: &Group<'_>, host: NodeId, supplier: &Supplier) -> Option<Note> {
    let Supplier::Existing { image, .. } = supplier else { return None };
    let is_requested = group.situation.pulls_all && group.updated_hosts().contains(&host);
    let is_edit = group.build().is_some_and(|build| !builds::is_up_to_date(group, build, host))
        && builds::record_for(group, supplier).is_some_and(|built| !built.is_assumed);
    if is_requested || is_edit || !group.moves_tag(host, supplier) {
        return None;
    }

    let mut affected: Vec<_> = group.store(host).containers.iter().collect();
    affected.retain(|container| {
        let is_notable = container
            .service
            .as_ref()
            .is_none_or(|service| container.has_data && group.is_placed(service, host));
        is_notable && container.tag == group.tag && !container.runs(image)
    });
    let stopped: Vec<_> =
        versions::stopped_users(group, host).filter(|demand| demand.has_data).collect();

    let mut users: BTreeSet<String> =
        affected.iter().map(|container| container.name.clone()).collect_tree();
    users.extend(stopped.iter().map(|demand| demand.service.clone()));
    let has_data = !stopped.is_empty() || affected.iter().any(|container| container.has_data);
    (!users.is_empty()).then(|| Note::MovedTag { host, tag: group.tag.into(), users, has_data })
}
