//! Finds what a service has written among declared files, which do not move with it.

use weft_executor::paths::Paths;

use super::Hazard;
use crate::deploy::{
    facts::host::Host,
    plan::{files::selection, release::Release},
};

/// Reports the files that stay behind when their services leave `host`.
pub(super) fn left_behind(release: &Release<'_>, host: &Host) -> Vec<Hazard> {
    let facts = release.facts;
    let vacated = selection::vacated_on(host, facts, release.placement, &release.data);

    // The other files of this host's directory go to the new hosts, even if a service wrote them.
    let (mut written, mut omitted) = match facts.files.hosts.get(&host.id) {
        Some(files) => (files.written.clone(), files.omitted.clone()),
        None => (Paths::default(), facts.files.directory.omitted.clone()),
    };
    for paths in [&mut written, &mut omitted] {
        paths.retain(|path| vacated.covers(path) && !release.data.paths.covers(path));
    }

    let name = &host.name;
    let remedy = "The files stay there. If they are data, list them or their directory under data in x-weft.";
    let mut hazards = Vec::new();
    if !written.is_empty() {
        hazards.push(Hazard {
            problem: format!(
                "A service leaves {name} without {}, which it may have added or changed there.",
                written.describe()
            ),
            remedy: remedy.into(),
            needs_consent: true,
        });
    }
    if !omitted.is_empty() {
        hazards.push(Hazard {
            problem: format!(
                "A service leaves {name} without {}, which Git ignores.",
                omitted.describe()
            ),
            remedy: remedy.into(),
            needs_consent: false,
        });
    }
    hazards
}
