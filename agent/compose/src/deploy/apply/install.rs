//! Carries out an [`Update`] of one host's directory.

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
};

use anyhow::Context as _;
use tar::{Builder, EntryType, Header};
use weft_executor::{
    protocol::files::{InstallFiles, InstallStep},
    tree::{Content, Entry},
};

use super::session::{LiveHost, step};
use crate::deploy::{
    plan::files::update::{ASIDE, Update},
    progress::failed,
};

/// Copies the files of `update` to the host, and records their versions there. The files that it sets
/// aside go to a directory that is named after the `deployment`.
pub(super) fn apply(
    update: &Update,
    host: &mut LiveHost<'_>,
    deployment: &str,
) -> anyhow::Result<()> {
    let activity = "updating the project's files";
    if update.changes_files() {
        step(host, activity, |host| copy(update, host, deployment))?;
    }
    host.save_files(update.record.clone()).with_context(|| failed(&host.name, activity))
}

fn copy(update: &Update, host: &mut LiveHost<'_>, deployment: &str) -> anyhow::Result<()> {
    // Record the old and the new version of each file first. If the copy is interrupted, the host may
    // have either, and neither must look like an edit.
    let mut both_versions = host.files.clone();
    for (path, entry) in update.copied.iter().chain(&update.adjusted) {
        both_versions.versions.entry(path.clone()).or_default().insert(entry.version());
    }
    host.save_files(both_versions)?;

    let request = InstallFiles {
        directory: host.directory.clone(),
        aside: format!("{ASIDE}/{deployment}"),
        steps: steps(update),
    };
    host.connection.call_with_input(request, &mut |input| {
        write_archive(&host.workspace.directory, update, input)
    })
}

fn steps(update: &Update) -> Vec<InstallStep> {
    let mut steps: Vec<_> = update.backed_up.iter().cloned().map(InstallStep::BackUp).collect();
    steps.extend(update.removed.iter().cloned().map(InstallStep::Remove));
    steps.extend(update.pruned.iter().rev().cloned().map(InstallStep::Prune));
    steps.extend(update.preserved.iter().cloned().map(InstallStep::Preserve));
    for (path, entry) in update.copied.iter().filter(|(_, entry)| entry.is_directory()) {
        steps.push(InstallStep::CreateDirectory {
            path: path.clone(),
            mode: entry.mode,
            owner: entry.owner,
        });
    }
    for (path, entry) in &update.adjusted {
        steps.push(InstallStep::Adjust {
            path: path.clone(),
            mode: entry.mode,
            owner: entry.owner,
        });
    }
    steps
}

fn write_archive(root: &Path, update: &Update, output: &mut dyn io::Write) -> anyhow::Result<()> {
    let mut archive = Builder::new(output);
    for (path, entry) in &update.copied {
        append(&mut archive, root, path, entry)
            .with_context(|| format!("cannot send {}", path.display()))?;
    }

    Ok(archive.finish()?)
}

fn append(
    archive: &mut Builder<&mut dyn io::Write>,
    root: &Path,
    path: &Path,
    entry: &Entry,
) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_mode(entry.mode);
    header.set_uid(entry.owner.uid.into());
    header.set_gid(entry.owner.gid.into());
    header.set_mtime(entry.modified.try_into().unwrap_or(0));
    header.set_size(0);

    match &entry.content {
        // A step creates each directory.
        Content::Directory => Ok(()),
        Content::Link(target) => {
            header.set_entry_type(EntryType::Symlink);
            archive.append_link(&mut header, path, target)
        }
        Content::File(_) => {
            let file = File::open(root.join(path))?;
            let bytes = file.metadata()?.len();
            header.set_size(bytes);
            archive.append_data(&mut header, path, file.take(bytes))
        }
    }
}
