//! Carries out an [`Update`] of one host's directory.

use std::{
    fs::File,
    io::{self, Read as _},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::Path,
};

use anyhow::{Context as _, ensure};
use tar::{Builder, EntryType, Header};
use weft_executor::{
    cache, index,
    paths::{Hashing, Paths},
    protocol::files::{InstallFiles, InstallStep, SaveIndex},
    tree::{Content, Entry, if_present},
};

use super::session::{LiveHost, Session, step};
use crate::deploy::{
    facts::{Facts, records::FilesRecord},
    observe::remote_files,
    plan::{data::Transfer, files::update::Update},
    progress::failed,
};

/// Copies the files of `update` to the host, and records the versions that it has sent. The files
/// that it sets aside go to a directory that is named after the `deployment`.
pub(super) fn apply(
    mut update: Update,
    host: &mut LiveHost<'_>,
    deployment: &str,
) -> anyhow::Result<()> {
    let activity = "updating the project's files";
    if update.changes_files() {
        step(host, activity, |host| copy(&mut update, host, deployment))?;
    }
    host.save_files(update.record).with_context(|| failed(&host.name, activity))
}

/// Records the versions of the operator's files in a `path` that has been copied as data. If its
/// mount gets `:ro`, the files that no service has written can then be replaced.
pub(super) fn record_copied_data(
    facts: &Facts,
    transfer: &Transfer,
    path: &Path,
    session: &mut Session<'_>,
) -> anyhow::Result<()> {
    let source = &session.hosts[&transfer.from];
    let mut record = session.hosts[&transfer.to].files.clone();

    let deployed = source.files.versions.iter();
    let deployed = deployed.filter_map(|(file, versions)| Some((file, versions.first()?)));
    for (file, version) in deployed.chain(&source.files.seeded) {
        if file.starts_with(path) {
            record.seeded.insert(file.clone(), version.clone());
        }
    }

    // The move fails if the source changes, so it still has the versions that were sent.
    let mut paths = facts.files.directory.editable.clone();
    paths.retain(|file| file.starts_with(path));
    if source.id == facts.fleet.here && !paths.is_empty() {
        let described = remote_files::ask_in_full(source, source.connection, paths)
            .with_context(|| failed(&source.name, "reading the copied files"))?;
        record
            .seeded
            .extend(described.tree.into_iter().map(|(file, entry)| (file, entry.version())));
    }

    let destination = session.host_mut(transfer.to);
    destination.save_files(record).with_context(|| failed(&destination.name, "recording the files"))
}

/// Keeps each host's index and a copy of its record for the next deployment. Ignores errors, because
/// both only save time.
pub(super) fn save_caches(session: &mut Session<'_>) {
    let _ = session.on_each(|host| {
        let name = FilesRecord::cache_name(host.id);
        let json = serde_json::to_string(&host.files)?;
        let is_due = match cache::read(&host.project, &name) {
            Some(cached) => cached != json,
            None => json.len() > FilesRecord::SMALL_BYTES,
        };
        if is_due {
            cache::write(&host.project, &name, &json);
        }

        host.call(SaveIndex { directory: host.directory.clone() })
    });
}

fn copy(update: &mut Update, host: &mut LiveHost<'_>, deployment: &str) -> anyhow::Result<()> {
    let root = &host.workspace.directory;
    follow_edits(update, root, &host.files)?;

    // Record the old and the new version of each file first. If the copy is interrupted, the host may
    // have either, and neither must look like an edit.
    let mut both_versions = host.files.clone();
    both_versions.origin.clone_from(&update.record.origin);
    for (path, entry) in update.copied.iter().chain(&update.adjusted) {
        both_versions.versions.entry(path.clone()).or_default().insert(entry.version());
    }
    host.save_files(both_versions)?;

    let request = InstallFiles {
        directory: host.directory.clone(),
        aside: update.aside(deployment),
        steps: steps(update),
    };
    host.connection.call_with_input(request, &mut |input| write_archive(root, update, input))?;

    for (path, entry) in &update.copied {
        update.record.versions.insert(path.clone(), [entry.version()].into());
    }
    Ok(())
}

/// Gives `update` the present checksums, because an editor may have saved a file since the plan.
/// Leaves a file that has vanished to the next deployment.
fn follow_edits(update: &mut Update, root: &Path, present: &FilesRecord) -> anyhow::Result<()> {
    let mut vanished = Paths::default();
    for (path, entry) in &mut update.copied {
        let Content::File(planned) = &mut entry.content else { continue };
        let checksum = if_present(index::checksum(&root.join(path)))
            .with_context(|| format!("cannot read {}", path.display()))?;
        match checksum {
            Some(checksum) => *planned = checksum,
            None => drop(vanished.insert(path)),
        }
    }

    if !vanished.is_empty() {
        update.omit(present, &|path| vanished.contains(path));
    }
    Ok(())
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

/// Gives each copied entry of `update` the checksum of the bytes that were written.
fn write_archive(
    root: &Path,
    update: &mut Update,
    output: &mut dyn io::Write,
) -> anyhow::Result<()> {
    let mut archive = Builder::new(output);
    for (path, entry) in &mut update.copied {
        // The record must keep this host's mode, by which the next plan recognises the other's own.
        let Entry { mode, owner, .. } = *update.own_attributes.get(path).unwrap_or(entry);
        let mut sent = Entry { mode, owner, ..entry.clone() };
        append(&mut archive, root, path, &mut sent)
            .with_context(|| format!("cannot send {}", path.display()))?;
        entry.content = sent.content;
    }
    Ok(archive.finish()?)
}

fn append(
    archive: &mut Builder<&mut dyn io::Write>,
    root: &Path,
    path: &Path,
    entry: &mut Entry,
) -> anyhow::Result<()> {
    let mut header = Header::new_gnu();
    header.set_mode(entry.mode);
    header.set_uid(entry.owner.uid.into());
    header.set_gid(entry.owner.gid.into());
    header.set_mtime(entry.modified.try_into().unwrap_or(0));
    header.set_size(0);

    match &mut entry.content {
        // A step creates each directory.
        Content::Directory => {}
        Content::Link(target) => {
            header.set_entry_type(EntryType::Symlink);
            // `append_link` would tidy a short target, such as `a//b`, which then counts as edited.
            match header.set_link_name_literal(target.as_os_str().as_bytes()) {
                Ok(()) => archive.append_data(&mut header, path, io::empty())?,
                Err(_) => archive.append_link(&mut header, path, target)?,
            }
        }
        Content::File(checksum) => {
            let file = File::open(root.join(path))?;
            let metadata = file.metadata()?;
            header.set_size(metadata.len());
            header.set_mtime(metadata.mtime().try_into().unwrap_or(0));

            let mut content = Hashing::new(file).take(metadata.len());
            archive.append_data(&mut header, path, &mut content)?;
            ensure!(content.limit() == 0, "it has shrunk while it was read");
            *checksum = hex::encode(content.into_inner().finalize());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weft_executor::paths::{dotted, text_checksum};

    use super::*;
    use crate::{deploy::plan::files::update::Comparison, fixture::from_words};

    #[test]
    fn versions_follow_the_edits_since_the_plan() {
        let project = tempfile::tempdir().unwrap();
        let root = project.path();
        let wanted = from_words("site=planned swap=planned");
        let mut update = Comparison { wanted, ..Comparison::default() }.plan();
        let site = |update: &Update| update.copied[&dotted("site")].content.clone();

        fs::write(root.join("site"), "saved").unwrap();
        follow_edits(&mut update, root, &FilesRecord::default()).unwrap();
        assert_eq!(site(&update), Content::File(text_checksum("saved")));
        assert!(!update.record.versions.contains_key(&dotted("swap")));

        fs::write(root.join("site"), "saved again").unwrap();
        write_archive(root, &mut update, &mut io::sink()).unwrap();
        assert_eq!(site(&update), Content::File(text_checksum("saved again")));
    }
}
