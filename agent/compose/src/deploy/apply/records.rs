//! Records a deployment's start, its containers and its end on each host.

use std::collections::BTreeMap;

use anyhow::Context as _;
use weft_model::CollectTree as _;

use super::{
    attachment,
    session::{LiveHost, Session},
};
use crate::{
    deploy::{
        facts::{container::Container, records::Pending},
        observe::mounts::read_stamps,
        plan::{
            deployment::Deployment, mounts::Replica, release::Release, units::moved_dependency,
        },
        progress::failed,
    },
    read::record::Nodes,
};

const MAX_HISTORY: usize = 20;
const ACTIVITY: &str = "recording the deployment";

/// Records that a deployment is in progress. This host is first, because a repeated command resumes
/// from its record.
pub(super) fn begin(deployment: &Deployment<'_>, session: &mut Session<'_>) -> anyhow::Result<()> {
    let record = |host: &mut LiveHost<'_>| {
        begin_on(deployment, host).with_context(|| failed(&host.name, ACTIVITY))
    };
    record(session.host_mut(session.fleet.here))?;
    session.on_others(record)
}

/// Records the anonymous volumes and the files with which the containers now run.
pub(super) fn record_containers(
    deployment: &Deployment<'_>,
    session: &mut Session<'_>,
) -> anyhow::Result<()> {
    let release = &deployment.release;
    session.on_each(|host| {
        let id = host.id;
        let is_placed = |service: &str| release.placement.record.places(service, id);
        attachment::record_volumes(release.placement.layout.project, is_placed, host)
            .with_context(|| failed(&host.name, "recording the volumes"))?;
        record_mounts(release, host)
            .with_context(|| failed(&host.name, "recording the mounted files"))
    })
}

/// Records that the deployment is complete. This host is last.
pub(super) fn finish(deployment: &Deployment<'_>, session: &mut Session<'_>) -> anyhow::Result<()> {
    let Release { facts, placement, .. } = deployment.release;
    let hosts: Nodes = placement.record.services.values().flatten().copied().collect_tree();
    let record = |host: &mut LiveHost<'_>| {
        let mut mounts = host.mounts.finished();
        if host.id == facts.fleet.here {
            mounts.checked = facts.observed;
        }

        let saved = host.save_mounts(mounts).and_then(|()| {
            host.update_deployment(|record| {
                record.pending = None;
                record.hosts.clone_from(&hosts);
            })
        });
        saved.with_context(|| failed(&host.name, ACTIVITY))
    };

    session.on_others(record)?;
    record(session.host_mut(facts.fleet.here))
}

fn begin_on(deployment: &Deployment<'_>, host: &mut LiveHost<'_>) -> anyhow::Result<()> {
    let release = &deployment.release;
    let fleet = &release.facts.fleet;
    let mut record = host.deployment.clone();
    record.revision = fleet.next_revision();
    record.release = Some(release.facts.release.clone());
    record.directory = Some(host.directory.clone());
    record.hosts.extend(fleet.hosts.keys());
    record.pending = Some(Pending {
        requests: release.placement.requests.clone(),
        running: release.baseline.running.clone(),
        images: release.images.kept.clone(),
        superseded: if host.id == fleet.here {
            release.images.superseded.clone()
        } else {
            BTreeMap::new()
        },
    });

    record.replaced.extend(release.interrupted_on(host));
    for service in &host.services_where(Container::is_running) & &release.placed_on(host.id) {
        record.stale.extend(
            moved_dependency(release, host, &service).map(|dependency| (service, dependency)),
        );
    }

    // Move the old and the new placement to the end of the history, and trim its start.
    for services in [&deployment.overrides.hint, &release.placement.record.services] {
        record.history.retain(|earlier| earlier != services);
        record.history.push(services.clone());
    }
    record.history.drain(..record.history.len().saturating_sub(MAX_HISTORY));
    host.update_deployment(|stored| *stored = record)?;

    // Record the files that the containers have read, before the deployment touches any.
    let mounts = host.mounts.updated(&release.replicas(host), |_| false);
    host.save_mounts(mounts)
}

fn record_mounts(release: &Release<'_>, host: &mut LiveHost<'_>) -> anyhow::Result<()> {
    host.readings.stamps = read_stamps(release, host, host.connection)?;

    let before = &release.facts.fleet.hosts[&host.id].containers;
    let is_new = |replica: &Replica| {
        !before
            .iter()
            .any(|earlier| earlier.id == replica.id && earlier.started() == replica.started)
    };
    let mounts = host.mounts.updated(&release.replicas(host), is_new);
    host.save_mounts(mounts)
}
