//! Refuses a deployment that would fill a host's disk.

use std::collections::BTreeMap;

use anyhow::ensure;
use weft_executor::protocol::data::Probe;

use crate::deploy::{
    facts::host::Host,
    plan::{release::Release, size::size},
};

/// Fails if the host lacks the space for the data and files that it will receive.
pub(crate) fn check(release: &Release<'_>, host: &Host) -> anyhow::Result<()> {
    let mut space = Space { host: &host.name, needed_bytes: BTreeMap::new() };
    for transfer in release.data.transfers().iter().filter(|transfer| transfer.to == host.id) {
        let place = &release.data.items[transfer.item].places[&host.id];
        space.reserve(&place.probe, transfer.bytes(&release.facts.fleet)?)?;
    }
    if let Some(update) = release.updates.get(&host.id).filter(|update| update.bytes() > 0) {
        space.reserve(host.probe(&host.directory)?, update.bytes())?;
    }
    Ok(())
}

/// The disk space that a deployment needs on one host.
struct Space<'a> {
    host: &'a str,
    /// The bytes needed on each file system, keyed by the directory in which weft stores copies on
    /// that file system.
    needed_bytes: BTreeMap<String, u64>,
}

impl Space<'_> {
    fn reserve(&mut self, probe: &Probe, bytes: u64) -> anyhow::Result<()> {
        let needed = self.needed_bytes.entry(probe.store.clone()).or_insert(RESERVE_BYTES);
        *needed += bytes;
        ensure!(
            *needed <= probe.free_bytes,
            "{} needs at least {} on the file system of {}, but has only {} free; make room there",
            self.host,
            size(*needed),
            probe.store,
            size(probe.free_bytes)
        );
        Ok(())
    }
}

/// The disk space that must stay free after a transfer, for Docker and the deployment records.
const RESERVE_BYTES: u64 = 16 << 20;
