//! Describes what happens to the project's files.

use std::path::Path;

use weft_executor::{paths::Paths, protocol::files::BACKUP_SUFFIX};
use weft_terminal::output::join_with_and;

use super::sections::Sections;
use crate::deploy::{
    facts::host::Host,
    plan::{release::Release, size::size},
};

pub(crate) fn add(sections: &mut Sections, release: &Release<'_>, host: &Host) {
    let Some(update) = release.updates.get(&host.id) else { return };
    let name = &host.name;

    if !update.copied.is_empty() {
        sections.changes.push(format!(
            "{name} will get {} of files in {}.",
            size(update.bytes()),
            host.directory
        ));
    }
    let tracked = &release.facts.files.directory.tracked;
    let untracked = update.new_untracked(&host.files, tracked.as_ref());
    if !untracked.is_empty() {
        let kind = if tracked.is_some() { "the untracked " } else { "" };
        sections
            .changes
            .push(format!("{name} will get {kind}{} for the first time.", list(&untracked)));
    }

    let mut adjusted: Paths = update.adjusted.keys().collect();
    adjusted.retain(|path| path != Path::new(".") || update.copied.is_empty());
    if !adjusted.is_empty() {
        sections
            .changes
            .push(format!("{name} will change the mode or owner of {}.", adjusted.describe()));
    }
    if !update.removed.is_empty() {
        sections.changes.push(format!(
            "{name} will move its {} to {}.",
            update.removed.describe(),
            update.store
        ));
    }
    for path in &update.backed_up {
        let path = path.display();
        sections
            .changes
            .push(format!("{name} will keep its older {path} as {path}{BACKUP_SUFFIX}."));
    }

    if !update.kept.is_empty() {
        sections.risks.push(format!(
            "{name} keeps its edited {}. To replace a file, remove it there.",
            update.kept.describe()
        ));
    }
    if !update.left.is_empty() {
        sections.risks.push(format!(
            "{name} keeps {}, which this directory no longer has. Remove a file there if it is obsolete.",
            update.left.describe()
        ));
    }
    if !update.surplus.is_empty() {
        sections.risks.push(format!(
            "{name} no longer needs {}. Remove any secret among them there, because deployments \
             will neither update nor delete them.",
            list(&update.surplus.outermost())
        ));
    }
    if !update.reowned.is_empty() {
        sections.risks.push(format!(
            "On {name}, {} will belong to the SSH user, because Compose must read it. To keep its \
             owner, log in as root.",
            update.reowned.describe()
        ));
    }
}

/// Names all of `paths`, because any one may be the secret that the operator must notice.
fn list(paths: &Paths) -> String {
    join_with_and(paths.iter().map(|path| path.display().to_string()))
}
