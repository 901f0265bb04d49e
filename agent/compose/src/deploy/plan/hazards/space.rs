//! Refuses a deployment that would fill a host's disk.

use std::collections::BTreeMap;

use anyhow::ensure;

use crate::deploy::{
    facts::host::Host,
    plan::{release::Release, size::size},
};

/// Fails if the host lacks the space for the data and files that it will receive.
pub(crate) fn check(release: &Release<'_>, host: &Host) -> anyhow::Result<()> {
    let mut arrivals = Vec::new();
    for transfer in release.data.transfers().iter().filter(|transfer| transfer.to == host.id) {
        let place = &release.data.items[transfer.item].places[&host.id];
        arrivals.push((&place.probe, transfer.bytes(&release.facts.fleet)?));
    }
    if let Some(update) = release.updates.get(&host.id).filter(|update| update.bytes() > 0) {
        arrivals.push((host.probe(&host.directory)?, update.bytes()));
    }

    // The bytes needed on each file system, keyed by the directory in which weft stores copies on
    // that file system.
    let mut needed_bytes = BTreeMap::new();
    for (probe, bytes) in arrivals {
        let needed = needed_bytes.entry(&probe.store).or_insert(RESERVE_BYTES);
        *needed += bytes;
        ensure!(
            *needed <= probe.free_bytes,
            "{} needs at least {} on the file system of {}, but has only {} free; make room there",
            host.name,
            size(*needed),
            probe.store,
            size(probe.free_bytes)
        );
    }
    Ok(())
}

/// The disk space that must stay free after a transfer, for Docker and the deployment records.
const RESERVE_BYTES: u64 = 16 << 20;
