//! Copies the project's directory to a host, without deleting a file or undoing an edit.
//!
//! The host records the version of each file that came from a deployment. A file that still matches
//! its recorded version is replaced. Any other file was edited or created on the host, and is kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Context as _;
use sha2::{Digest as _, Sha256};
use weft_model::CollectTree as _;

use super::{host::Host, records::FilesRecord, workspace::Workspace};
use crate::{
    common::remote::Channel,
    compose::read::{
        own_file::{DRAFT_PREFIX, file_name},
        program::stdout,
        record::Nodes,
    },
};

/// The files of a directory, by paths that start with `./`.
#[derive(Default)]
pub(super) struct Tree(BTreeMap<String, Entry>);

#[derive(Default)]
struct Entry {
    /// The kind, followed by a file's checksum or a link's target.
    content: String,
    mode: u32,
    modified: i64,
    bytes: u64,
}

/// The changes to one host's directory.
#[derive(Default)]
pub(super) struct Update {
    pub(super) copied: Vec<String>,
    /// The files that the host has edited or created, which are not replaced.
    pub(super) kept: Vec<String>,
    /// The files that are not copied, because they may be a service's data. Sorted.
    pub(super) withheld: Vec<String>,
    /// The files that are backed up before being replaced, because they may have been edited on the
    /// host.
    pub(super) backed_up: Vec<String>,
    pub(super) bytes: u64,
}

/// The treatment of a path that exists both here and on the other host.
enum FileAction {
    /// The host already has the same content.
    Skip,
    Replace,
    BackUpAndReplace,
    /// The host's version is an edit, which must survive.
    Keep,
}

const DIRECTORY: &str = "directory";
pub(super) const BACKUP_SUFFIX: &str = ".before-weft";

impl Tree {
    /// Reads everything below `root`, except `.git`, weft's temporary files and the relative paths
    /// in `excluded`.
    pub(super) fn read(root: &Path, excluded: &BTreeSet<PathBuf>) -> anyhow::Result<Self> {
        Self::read_paths(root, children(root, Path::new(""))?, excluded)
    }

    /// Reads only the relative paths in `pending`, with everything below them.
    pub(super) fn read_paths(
        root: &Path,
        mut pending: Vec<PathBuf>,
        excluded: &BTreeSet<PathBuf>,
    ) -> anyhow::Result<Self> {
        let mut tree = Self::default();
        while let Some(path) = pending.pop() {
            let name = file_name(&path);
            if name == ".git" || name.starts_with(DRAFT_PREFIX) || excluded.contains(&path) {
                continue;
            }

            let text = path.to_str().with_context(|| {
                format!("the name of ./{} is not UTF-8; rename it", path.display())
            })?;
            let entry =
                Entry::read(&root.join(&path)).with_context(|| format!("cannot read ./{text}"))?;
            let Some(entry) = entry else { continue };

            if entry.content == DIRECTORY {
                pending.extend(children(root, &path)?);
            }
            tree.0.insert(format!("./{text}"), entry);
        }
        Ok(tree)
    }

    /// Returns whether the host has edited a file of this tree, or added a file directly in `path`,
    /// which is the tree's root.
    pub(super) fn is_changed_on(&self, host: &Host<'_>, path: &str) -> anyhow::Result<bool> {
        let listing = host.connection.user(&["list_entries", &host.directory, path])?;
        let has_own_file = listing
            .split_terminator('\0')
            .any(|entry| !self.0.contains_key(entry) && !host.files.versions.contains_key(entry));

        let edited = self.compare(&self.read_remote(host)?, &host.files, &[]).kept;
        Ok(has_own_file || !edited.is_empty())
    }

    /// Decides which files to copy to `host`. If a service there can write the whole directory, the
    /// files that may be its data are withheld.
    ///
    /// `written_on` lists the hosts on which a service with that write access was placed before,
    /// even if its containers are gone.
    pub(super) fn plan_update(
        &self,
        host: &Host<'_>,
        workspace: &Workspace,
        written_on: &Nodes,
    ) -> anyhow::Result<Update> {
        let remote = self.read_remote(host)?;
        let mut update = self.compare(&remote, &host.files, &workspace.originals);

        let mut mounts = host.own_containers().flat_map(|container| &container.mounts);
        let is_written = mounts.any(|mount| mount.is_writable && mount.source == host.directory);
        let was_written = written_on.contains(&host.id) && !remote.0.is_empty();
        if is_written || was_written {
            update.withhold_possible_data(workspace);
        }
        Ok(update)
    }

    /// Copies the files of `update` from `root` to the host, and records their versions there.
    pub(super) fn apply(
        &self,
        update: &Update,
        host: &mut Host<'_>,
        root: &Path,
    ) -> anyhow::Result<()> {
        let mut both_versions = FilesRecord { versions: host.files.versions.clone() };
        let mut new_versions = FilesRecord { versions: host.files.versions.clone() };
        for (path, entry) in &self.0 {
            if update.withheld.binary_search(path).is_ok() {
                continue;
            }
            both_versions.versions.entry(path.clone()).or_default().insert(entry.version());
            new_versions.versions.insert(path.clone(), [entry.version()].into());
        }

        for path in &update.backed_up {
            let path = host.path(path);
            host.connection.user(&[
                "mv",
                "--backup=numbered",
                &path,
                &format!("{path}{BACKUP_SUFFIX}"),
            ])?;
        }
        if !update.copied.is_empty() {
            // Record the old and the new version of each file before copying. If the copy is
            // interrupted, the host may have either, and neither must look like an edit.
            host.save_files(both_versions)?;
            host.connection
                .user_streaming(&["install_files", &host.directory], &mut |channel| {
                    write_archive(root, &update.copied, channel)
                })?;
        }
        host.save_files(new_versions)
    }

    /// Decides which files to copy to a host that has the files in `remote`. `compose_files` are
    /// relative paths without `./`.
    fn compare(&self, remote: &Self, record: &FilesRecord, compose_files: &[String]) -> Update {
        let mut update = Update::default();
        for (path, local_entry) in &self.0 {
            let is_below_kept_path =
                update.kept.iter().any(|kept| Path::new(path).starts_with(kept));
            if is_below_kept_path {
                continue;
            }

            if let Some(remote_entry) = remote.0.get(path) {
                let is_compose_file = compose_files.iter().any(|file| *file == path[2..]);
                let versions = record.versions.get(path);
                match local_entry.action_for(remote_entry, versions, is_compose_file) {
                    FileAction::Skip => continue,
                    FileAction::Keep => {
                        update.kept.push(path.clone());
                        continue;
                    }
                    FileAction::BackUpAndReplace => update.backed_up.push(path.clone()),
                    FileAction::Replace => {}
                }
            }

            update.copied.push(path.clone());
            update.bytes += local_entry.bytes;
        }
        update
    }

    /// Returns the host's entries for the paths of this tree.
    fn read_remote(&self, host: &Host<'_>) -> anyhow::Result<Self> {
        let query = |function, paths: Vec<&str>| {
            let output = host
                .connection
                .user_with_input(&[function, &host.directory], paths.join("\0").as_bytes())?;
            anyhow::Ok(String::from_utf8_lossy(&output).into_owned())
        };

        // The listing has five NUL-separated fields for each file: path, kind, octal mode,
        // modification time and link target.
        let listing = query("list_files", self.0.keys().map(String::as_str).collect())?;
        let fields: Vec<&str> = listing.split('\0').collect();
        let (rows, _) = fields.as_chunks::<5>();

        // Hash the regular files. Each NUL-separated result is a checksum, two spaces and a path.
        let files = rows.iter().filter(|[_, kind, ..]| *kind == "f").map(|[path, ..]| *path);
        let checksum_output = query("hash_files", files.collect())?;
        let checksum_rows = checksum_output.split('\0').filter_map(|line| line.split_once("  "));
        let checksums: BTreeMap<&str, &str> =
            checksum_rows.map(|(checksum, path)| (path, checksum)).collect_tree();

        let mut tree = Self::default();
        for &[path, kind, mode, modified, target] in rows {
            let content = match kind {
                "d" => DIRECTORY.into(),
                "l" => format!("link {target}"),
                _ => format!("file {}", checksums.get(path).unwrap_or(&"unreadable")),
            };
            tree.0.insert(
                path.into(),
                Entry {
                    content,
                    mode: u32::from_str_radix(mode, 8)?,
                    modified: modified.parse()?,
                    bytes: 0,
                },
            );
        }
        Ok(tree)
    }
}

impl Update {
    /// Limits the update to the files that Git tracks or Compose reads. Any other file may be a
    /// service's data: for example, a database would replay a journal that was copied from this
    /// host.
    fn withhold_possible_data(&mut self, workspace: &Workspace) {
        let mut git = Command::new("git");
        git.args(["ls-files", "-z"]).current_dir(&workspace.directory);
        let listing = stdout(&mut git).unwrap_or_default();
        let tracked: BTreeSet<&Path> =
            listing.split('\0').flat_map(|file| Path::new(file).ancestors()).collect_tree();

        let is_known = |path: &Path| tracked.contains(path) || workspace.is_compose_input(path);
        self.withheld =
            self.copied.extract_if(.., |path| !is_known(Path::new(&path[2..]))).collect();
    }
}

impl Entry {
    /// Reads the entry at `path`. Returns `None` for a socket, a pipe or a device, which are not
    /// copied.
    fn read(path: &Path) -> io::Result<Option<Self>> {
        let metadata = path.symlink_metadata()?;
        let content = if metadata.is_dir() {
            DIRECTORY.into()
        } else if metadata.is_symlink() {
            format!("link {}", path.read_link()?.display())
        } else if metadata.is_file() {
            let mut hasher = Sha256::new();
            io::copy(&mut File::open(path)?, &mut hasher)?;
            format!("file {}", hex::encode(hasher.finalize()))
        } else {
            return Ok(None);
        };
        Ok(Some(Self {
            content,
            mode: metadata.mode() & 0o7777,
            modified: metadata.mtime(),
            bytes: metadata.len(),
        }))
    }

    /// Decides whether this local entry replaces `remote`. `deployed_versions` has the versions
    /// that deployments have installed at that path, and is `None` if the host has no record of it.
    fn action_for(
        &self,
        remote: &Self,
        deployed_versions: Option<&BTreeSet<String>>,
        is_compose_file: bool,
    ) -> FileAction {
        let are_files = self.content != DIRECTORY && remote.content != DIRECTORY;
        let is_unedited = are_files
            && deployed_versions.is_some_and(|versions| versions.contains(&remote.version()));

        if remote.content == self.content {
            let needs_new_mode = is_unedited && remote.mode != self.mode;
            return if needs_new_mode { FileAction::Replace } else { FileAction::Skip };
        }
        if is_unedited {
            return FileAction::Replace;
        }

        // A directory that was copied by hand has no record. Update its Compose files anyway,
        // unless they are newer, so that the host runs the edited project.
        let is_manual_copy = deployed_versions.is_none();
        if is_manual_copy && is_compose_file && remote.modified <= self.modified {
            FileAction::BackUpAndReplace
        } else {
            FileAction::Keep
        }
    }

    fn version(&self) -> String {
        format!("{:o} {}", self.mode, self.content)
    }
}

/// Lists the entries of `directory`. Both `directory` and the returned paths are relative to
/// `root`.
fn children(root: &Path, directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(root.join(directory))
        .with_context(|| format!("cannot read ./{}", directory.display()))?;
    entries.map(|entry| Ok(directory.join(entry?.file_name()))).collect()
}

fn write_archive(root: &Path, paths: &[String], channel: &mut Channel) -> anyhow::Result<()> {
    let mut archive = tar::Builder::new(Input(channel));
    archive.follow_symlinks(false);
    for path in paths {
        archive
            .append_path_with_name(root.join(path), path)
            .with_context(|| format!("cannot send {path}"))?;
    }

    // tar accepts an archive that is cut off between two files, so mark its end.
    let mut header = tar::Header::new_gnu();
    header.set_size(0);
    header.set_mode(0o600);
    archive.append_data(&mut header, ".weft-complete", io::empty())?;
    Ok(archive.finish()?)
}

/// The standard input of a remote command.
struct Input<'a>(&'a mut Channel);

impl io::Write for Input<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_deployed_versions_are_replaced() {
        let local = tree(&[
            (".env", "new"),
            ("added", "new"),
            ("compose.yaml", "new"),
            ("conf", DIRECTORY),
            ("conf/a", "new"),
            ("same", "old"),
            ("site", "new"),
            ("unknown", "new"),
        ]);
        let remote = tree(&[
            (".env", "edited"),
            ("compose.yaml", "old"),
            ("conf", "link /etc"),
            ("same", "old"),
            ("site", "old"),
            ("unknown", "old"),
        ]);
        let versions =
            ["./.env", "./site"].map(|path| (path.into(), ["0 old".into()].into())).into();

        let update = local.compare(&remote, &FilesRecord { versions }, &["compose.yaml".into()]);

        assert_eq!(update.copied, ["./added", "./compose.yaml", "./site"]);
        assert_eq!(update.kept, ["./.env", "./conf", "./unknown"]);
        assert_eq!(update.backed_up, ["./compose.yaml"]);
    }

    #[test]
    fn data_and_git_are_left_out() {
        let root = tempfile::tempdir().unwrap();
        for path in [".git/a", ".weft-files", "data/a", "src/data"] {
            fs::create_dir_all(root.path().join(path)).unwrap();
        }

        let tree = Tree::read(root.path(), &["data".into()].into()).unwrap();

        assert_eq!(Vec::from_iter(tree.0.keys()), ["./src", "./src/data"]);
    }

    fn tree(files: &[(&str, &str)]) -> Tree {
        let entry = |content: &str| Entry { content: content.into(), ..Entry::default() };
        Tree(files.iter().map(|(path, content)| (format!("./{path}"), entry(content))).collect())
    }
}
