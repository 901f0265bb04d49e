//! Keeps the services' data and secrets out of the images that go to other hosts, and keeps the
//! sources of a build in the directory.

use std::collections::BTreeSet;

use super::{Supplier, Supply, group::Group, refusal::Refusal};
use crate::deploy::facts::recipes::Exposure;

/// The exposures of all builds, so that one refusal can list every line.
#[derive(Default)]
pub(super) struct Leaks {
    services: BTreeSet<String>,
    exposures: BTreeSet<Exposure>,
}

impl Leaks {
    /// Notes what the image of a group's `supply` would take along. Fails if no ignore file helps.
    pub(super) fn add(&mut self, group: &Group<'_>, supply: &Supply) -> Result<(), Refusal> {
        let Some(build) = group.build() else { return Ok(()) };
        let here = group.situation.here;
        let source = match supply.supplier {
            Supplier::Build { host, .. } | Supplier::Existing { host, .. } => host,
            Supplier::Pull(_) => return Ok(()),
        };
        let is_sent = supply.receivers.iter().any(|host| *host != source);
        let is_build = matches!(supply.supplier, Supplier::Build { .. });

        let exposures = group.exposures(build);
        let leaves_here = if source == here { is_sent } else { is_build };
        // Another host's image is older than the data here, but a secret is one of its sources.
        let has_secret =
            exposures.iter().any(|exposure| matches!(exposure, Exposure::Secret { .. }));
        if (leaves_here && !exposures.is_empty()) || (is_sent && has_secret) {
            self.services.extend(supply.services.iter().cloned());
            self.exposures.extend(exposures.into_iter().cloned());
        } else if is_sent && supply.record.as_ref().is_some_and(|built| built.has_data) {
            return Err(Refusal::ImageHasData { service: group.demands[0].service.clone() });
        }
        Ok(())
    }

    pub(super) fn check(self) -> Result<(), Refusal> {
        let Self { services, exposures } = self;
        if exposures.is_empty() { Ok(()) } else { Err(Refusal::Exposed { services, exposures }) }
    }
}

/// Fails if sources of the group's image would move as data. This directory would then lose them, or
/// keep a copy whose edits never reach the service.
pub(super) fn check_sources_stay(group: &Group<'_>) -> Result<(), Refusal> {
    let mut mounts = group.build().into_iter().flat_map(|build| &build.mounted_sources);
    match mounts.find(|mount| group.situation.leaving.covers(mount)) {
        Some(path) => Err(Refusal::MovedSources {
            service: group.demands[0].service.clone(),
            path: path.clone(),
        }),
        None => Ok(()),
    }
}
