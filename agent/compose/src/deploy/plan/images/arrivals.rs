//! Chooses the suppliers for the hosts that get no new build or pull.

use std::collections::BTreeSet;

use super::{
    BuildReason, Note, Plan, Supplier, builds,
    group::{Group, Suppliers},
    refusal::Refusal,
    situation::Demand,
    versions::{self, Version},
};
use crate::read::record::Nodes;

/// Adds a supplier for each host on which a service is new, or has a new `image:`.
pub(crate) fn add_suppliers(
    group: &Group<'_>,
    suppliers: &mut Suppliers,
    plan: &mut Plan,
) -> Result<(), Refusal> {
    let mut lacking = Nodes::new();
    for &demand in &group.demands {
        if versions::is_settled(group, demand) || gets_new_image(group, demand, suppliers) {
            continue;
        }

        // A registry has one digest for all architectures, but a build does not.
        let version = versions::find(group, demand);
        match version.filter(|version| group.fits(version.host, demand) || group.build().is_none())
        {
            Some(version) => keep_version(group, demand, &version, suppliers, plan),
            None => match first_image(group, demand) {
                Some(supplier) => {
                    suppliers.entry(demand.host).or_insert(supplier);
                }
                None => {
                    lacking.insert(demand.host);
                }
            },
        }
    }

    lacking.retain(|host| !suppliers.contains_key(host));
    if !lacking.is_empty() {
        let supplier = obtain(group, &lacking)?;
        suppliers.extend(lacking.into_iter().map(|host| (host, supplier.clone())));
    }
    follow_local_tag(group, suppliers, plan);
    Ok(())
}

/// Returns whether an edit, `--pull` or a `pull_policy` has already decided the service's image.
fn gets_new_image(group: &Group<'_>, demand: &Demand, suppliers: &Suppliers) -> bool {
    let supplier = suppliers.get(&demand.host).filter(|_| demand.is_updated);
    match (supplier, group.build()) {
        (Some(Supplier::Build { .. } | Supplier::Pull(_)), _) => true,
        (_, None) => supplier.is_some() && group.situation.pulls_all,
        (_, Some(build)) => {
            let has_up_to_date =
                supplier.is_some() || builds::is_up_to_date(group, build, demand.host);
            has_up_to_date && !builds::keeps_version(group, build, demand)
        }
    }
}

/// Gives the service of `demand` its present `version` on its new host.
fn keep_version(
    group: &Group<'_>,
    demand: &Demand,
    version: &Version<'_>,
    suppliers: &mut Suppliers,
    plan: &mut Plan,
) {
    let Demand { service, has_data, .. } = demand;
    let supplier = Supplier::Existing { host: version.host, image: version.image.clone() };
    plan.kept.insert(service.clone(), version.image.fingerprint.clone());
    if version.is_substitute {
        plan.notes.push(Note::LostImage {
            service: service.clone(),
            host: version.host,
            has_data: *has_data,
        });
    }

    // A tag names one image on a host, so another service may already have decided it.
    let chosen = suppliers.entry(demand.host).or_insert_with(|| supplier.clone());
    if !matches!(chosen, Supplier::Existing { image, .. } if image.is_same(version.image)) {
        let users = [service.clone()].into();
        plan.notes.push(Note::MovedTag {
            host: demand.host,
            tag: group.tag.into(),
            users,
            has_data: *has_data,
        });
    }

    // The replicas that stay keep that version too, even if their host has since pulled another.
    for replica in group.demands.iter().filter(|other| other.service == *service) {
        if group
            .container(service, replica.host)
            .is_some_and(|container| container.runs(version.image))
        {
            suppliers.entry(replica.host).or_insert_with(|| supplier.clone());
        }
    }
}

/// Returns an existing image for a service that has no version yet. That is this host's, as it
/// would be without weft, unless others on the service's host use the tag.
fn first_image(group: &Group<'_>, demand: &Demand) -> Option<Supplier> {
    let mut containers = group.store(demand.host).containers.iter();
    let is_in_use = containers.any(|container| container.tag == group.tag)
        || versions::stopped_users(group, demand.host).next().is_some();
    if is_in_use && let Some(own) = group.existing(demand.host) {
        return Some(own);
    }

    let own_hosts = group.demands.iter().map(|other| other.host);
    let candidates = [group.situation.here].into_iter().chain(own_hosts);
    candidates.filter(|host| group.fits(*host, demand)).find_map(|host| group.existing(host))
}

/// Returns the supplier of an image that none of its hosts has.
fn obtain(group: &Group<'_>, hosts: &Nodes) -> Result<Supplier, Refusal> {
    match group.build() {
        Some(build) => builds::new_build(group, build, BuildReason::Missing),
        None if group.is_local_only() => Err(Refusal::NoImage { tag: group.tag.into() }),
        None => Ok(group.pull_for(hosts)),
    }
}

/// Brings an image that the operator has pulled or built on this host to the other replicas, which
/// would otherwise differ. Leaves a replica that already has a version of its own.
///
/// The signs of the operator's change vanish once this host's replica is updated. The plan therefore
/// lists the superseded images, and a repeated command continues from that list.
fn follow_local_tag(group: &Group<'_>, suppliers: &mut Suppliers, plan: &mut Plan) {
    let here = group.situation.here;
    let Some(tagged) = group.image_on(here) else { return };
    let keeps_tag = suppliers.get(&here).is_none_or(|supplier| !group.moves_tag(here, supplier));

    let mut superseded = plan.superseded.remove(group.tag).unwrap_or_default();
    match group.build() {
        Some(build) if builds::is_rebuilt_here(group, build) => {
            let records =
                group.all_hosts().filter_map(|host| group.store(host).built.get(group.tag));
            superseded.extend(records.map(|built| built.fingerprint.clone()));
        }
        None if keeps_tag => superseded.extend(replaced_here(group)),
        _ => {}
    }
    superseded.remove(&tagged.fingerprint);

    if keeps_tag && group.build().is_none_or(|build| builds::is_up_to_date(group, build, here)) {
        let supplier = Supplier::Existing { host: here, image: tagged.clone() };
        for replica in group.updated().filter(|demand| has_replica_here(group, demand)) {
            let image = group.image_on(replica.host);
            if image.is_some_and(|image| superseded.contains(&image.fingerprint)) {
                suppliers.entry(replica.host).or_insert_with(|| supplier.clone());
            }
        }
    }

    if !superseded.is_empty() {
        plan.superseded.insert(group.tag.into(), superseded);
    }
}

/// Returns the fingerprints of the images that this host's containers run before their update. If
/// Docker no longer has such an image, it may be that of any replica.
fn replaced_here(group: &Group<'_>) -> BTreeSet<String> {
    let here = group.situation.here;

    let mut fingerprints = BTreeSet::new();
    for replica in group.updated().filter(|demand| has_replica_here(group, demand)) {
        let Some(container) = group.container(&replica.service, here) else { continue };
        let image = container.image.as_ref().or_else(|| group.image_on(replica.host));
        fingerprints.extend(image.map(|image| image.fingerprint.clone()));
    }
    fingerprints
}

/// Returns whether this host also runs the service of `demand`, with an image that suits both.
fn has_replica_here(group: &Group<'_>, demand: &Demand) -> bool {
    let here = group.situation.here;
    group.fits(here, demand)
        && group.updated().any(|local| local.host == here && local.service == demand.service)
}
