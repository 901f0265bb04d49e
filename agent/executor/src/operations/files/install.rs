//! Installs files in the project's directory.
//!
//! The whole archive is first unpacked in a private directory on the same file system. Only then do
//! the steps run, and each file takes its place by a rename. A lost connection therefore changes
//! nothing, and no service ever reads half a file.

use std::{
    fs::{self, DirBuilder, File, Permissions},
    io::{self, Read},
    os::unix::fs::{
        DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, lchown,
        symlink,
    },
    path::{Component, Path, PathBuf},
};

use anyhow::{Context as _, bail, ensure};
use nix::{
    fcntl::AT_FDCWD,
    sys::{
        stat::{UtimensatFlags, utimensat},
        time::TimeSpec,
    },
    unistd::{geteuid, syncfs},
};
use tar::{Archive, EntryType};

use crate::{
    index,
    operations::{Account, Operation, step::Step},
    paths::{Hashing, dotted},
    protocol::files::{BACKUP_SUFFIX, InstallFiles, InstallStep},
    tree::{Content, Entry, Owner, if_present},
};

const UNPACKING: &str = ".weft-files";
/// The name of a copy from another file system, until it is complete.
const DRAFT: &str = ".weft-draft";
/// The number of members that are written to disk one by one. For more, it is faster to write the
/// whole file system, although that also waits for the data of all services.
const MAX_SYNCED_MEMBERS: usize = 100;

/// A file or link that has been unpacked.
struct Member {
    path: PathBuf,
    unpacked: PathBuf,
    /// `None` for a link.
    checksum: Option<String>,
}

impl Operation for InstallFiles {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let unpacking = Path::new(&self.directory).join(UNPACKING);
        if_present(fs::remove_dir_all(&unpacking))
            .and_then(|_| DirBuilder::new().mode(0o700).create(&unpacking))
            .with_context(|| format!("cannot write in {}", self.directory))?;

        let result = self.install(step.input, &unpacking);
        let removal = fs::remove_dir_all(&unpacking);
        result?;
        removal.with_context(|| format!("cannot remove {}", unpacking.display()))
    }

    fn account(&self) -> Account<'_> {
        Account::WriterOf(&self.directory)
    }
}

impl InstallFiles {
    fn install(&self, input: &mut dyn Read, unpacking: &Path) -> anyhow::Result<()> {
        let members = unpack(input, unpacking)?;

        for step in &self.steps {
            self.take(step).with_context(|| format!("cannot change {}", step.path().display()))?;
        }
        for member in members {
            member
                .install(Path::new(&self.directory))
                .with_context(|| format!("cannot install {}", member.path.display()))?;
        }
        Ok(())
    }

    fn take(&self, step: &InstallStep) -> io::Result<()> {
        let path = Path::new(&self.directory).join(step.path());
        match step {
            InstallStep::BackUp(_) => back_up(&path),
            InstallStep::Remove(name) => relocate(&path, &self.make_room(name)?),
            InstallStep::Preserve(name) => {
                let aside = self.make_room(name)?;
                // With a link, whatever a service still writes to the open file is preserved too.
                fs::hard_link(&path, &aside).or_else(|_| copy(&path, &aside))
            }
            InstallStep::Prune(_) => {
                // A directory that is in use, or has the host's own files, stays.
                let _ = fs::remove_dir(&path);
                Ok(())
            }
            InstallStep::CreateDirectory { mode, owner, .. } => {
                DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
                set_attributes(&path, *mode, *owner)
            }
            InstallStep::Adjust { mode, owner, .. } => set_attributes(&path, *mode, *owner),
        }
    }

    /// Returns the place at which `path` is set aside, after creating its directory.
    fn make_room(&self, path: &Path) -> io::Result<PathBuf> {
        let aside = Path::new(&self.directory).join(&self.aside);
        // A file may have relied on its directory's mode, so keep other users out.
        if let Some(parent) = aside.parent() {
            DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
        }

        let place = aside.join(path);
        create_parent(&place)?;
        Ok(place)
    }
}

impl Member {
    fn install(&self, directory: &Path) -> io::Result<()> {
        let target = directory.join(&self.path);
        let unpacked = self.unpacked.symlink_metadata()?;
        create_parent(&target)?;
        relocate(&self.unpacked, &target)?;

        // A service may have written to the file already.
        if let Some(checksum) = &self.checksum
            && let Some(installed) = if_present(target.symlink_metadata())?
            && installed.ino() == unpacked.ino()
            && installed.modified()? == unpacked.modified()?
        {
            index::remember_installed(&target, &installed, checksum);
        }
        Ok(())
    }
}

/// Unpacks each member under its number, and writes it to disk. A file that a power failure has left
/// empty would otherwise look like the host's own edit.
fn unpack(input: &mut dyn Read, unpacking: &Path) -> anyhow::Result<Vec<Member>> {
    let mut members = Vec::new();
    let mut archive = Archive::new(input);
    for member in archive.entries()? {
        let mut member = member?;
        let path = dotted(member.path()?);
        let is_inside = path.components().skip(1).all(|part| matches!(part, Component::Normal(_)));
        ensure!(is_inside && path.is_relative(), "{} is outside the project", path.display());

        let unpacked = unpacking.join(members.len().to_string());
        let checksum = unpack_member(&mut member, members.len(), &unpacked)
            .with_context(|| format!("cannot receive {}", path.display()))?;
        members.push(Member { path, unpacked, checksum });
    }

    // An archive that is cut off between two members looks complete, but the input then fails.
    io::copy(archive.into_inner(), &mut io::sink())?;

    if members.len() > MAX_SYNCED_MEMBERS {
        syncfs(File::open(unpacking)?).context("cannot write the files to disk")?;
    }
    Ok(members)
}

/// Returns the checksum of a regular file.
fn unpack_member(
    member: &mut tar::Entry<'_, impl Read>,
    number: usize,
    path: &Path,
) -> anyhow::Result<Option<String>> {
    let mut checksum = None;
    match member.header().entry_type() {
        EntryType::Regular => {
            let mut content = Hashing::new(&mut *member);
            let mut file = File::create_new(path)?;
            let bytes = io::copy(&mut content, &mut file)?;
            checksum = Some(hex::encode(content.finalize()));
            ensure!(bytes == member.size(), "the archive is incomplete");

            if number < MAX_SYNCED_MEMBERS {
                file.sync_all()?;
            }
        }
        EntryType::Symlink => symlink(member.link_name()?.context("the link is empty")?, path)?,
        kind => bail!("unexpected member of type {kind:?}"),
    }

    let header = member.header();
    let owner = Owner { uid: header.uid()?.try_into()?, gid: header.gid()?.try_into()? };
    set_attributes(path, header.mode()?, owner)?;
    set_time(path, header.mtime()?.try_into()?)?;
    Ok(checksum)
}

/// Renames a file to its backup. An earlier backup gets a number, as with `mv --backup=numbered`.
fn back_up(path: &Path) -> io::Result<()> {
    let mut backup = path.as_os_str().to_owned();
    backup.push(BACKUP_SUFFIX);

    let mut number = 0;
    while if_present(fs::symlink_metadata(&backup))?.is_some() {
        number += 1;
        let mut numbered = backup.clone();
        numbered.push(format!(".~{number}~"));
        if if_present(fs::symlink_metadata(&numbered))?.is_none() {
            fs::rename(&backup, numbered)?;
        }
    }
    fs::rename(path, backup)
}

/// Moves a file, link or directory, even to another file system.
fn relocate(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        result => return result,
    }

    let draft = to.with_file_name(DRAFT);
    if_present(remove(&draft))?;
    copy(from, &draft)?;
    fs::rename(&draft, to)?;

    // The two file systems have no common order, so a crash could otherwise lose both names.
    File::open(to.with_file_name(""))?.sync_all()?;
    remove(from)
}

/// Copies a file, link or directory with its attributes. Fails if `to` exists.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = from.symlink_metadata()?;
    if metadata.is_dir() {
        DirBuilder::new().mode(0o700).create(to)?;
        for child in fs::read_dir(from)? {
            let name = child?.file_name();
            copy(&from.join(&name), &to.join(&name))?;
        }
        File::open(to)?.sync_all()?;
    } else if metadata.is_symlink() {
        symlink(from.read_link()?, to)?;
    } else if metadata.is_file() {
        // `fs::copy` would write through a link, and set the mode while the copy is still root's.
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(to)?;
        io::copy(&mut File::open(from)?, &mut file)?;
        file.sync_all()?;
    } else {
        // A socket or pipe has no content to keep.
        return Ok(());
    }

    let attributes = Entry::new(Content::default(), &metadata);
    set_attributes(to, attributes.mode, attributes.owner)?;
    set_time(to, attributes.modified)
}

fn remove(path: &Path) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

fn create_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

/// Sets the owner, if this is root, and then the mode, because a new owner clears set-user-ID.
fn set_attributes(path: &Path, mode: u32, owner: Owner) -> io::Result<()> {
    if geteuid().is_root() {
        lchown(path, Some(owner.uid), Some(owner.gid))?;
    }
    if path.is_symlink() {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode))
}

fn set_time(path: &Path, modified: i64) -> io::Result<()> {
    let modified = TimeSpec::new(modified, 0);
    let flags = UtimensatFlags::NoFollowSymlink;
    Ok(utimensat(AT_FDCWD, path, &TimeSpec::UTIME_OMIT, &modified, flags)?)
}

#[cfg(test)]
mod tests {
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _};

    use nix::unistd::getegid;
    use tar::{Builder, Header};

    use super::*;
    use crate::{
        operations::files::perform,
        tree::{self, Visit},
    };

    #[test]
    fn steps_precede_the_files() {
        let project = tempfile::tempdir().unwrap();
        let root = project.path();
        fs::create_dir(root.join("empty")).unwrap();
        for name in ["conf", "live", "compose.yaml", "compose.yaml.before-weft"] {
            fs::write(root.join(name), format!("old {name}")).unwrap();
        }
        let steps = vec![
            InstallStep::BackUp("./compose.yaml".into()),
            InstallStep::Remove("./conf".into()),
            InstallStep::Prune("./empty".into()),
            InstallStep::Preserve("./live".into()),
            InstallStep::CreateDirectory { path: "./conf".into(), mode: 0o750, owner: own() },
        ];
        let latin1 = Path::new(OsStr::from_bytes(b"./conf/caf\xe9"));
        let archive = archive(&[latin1, Path::new("./live"), Path::new("./compose.yaml")]);

        perform(request(root, steps), &archive[..]).unwrap();

        let text = |path: &str| fs::read_to_string(root.join(path)).unwrap();
        assert_eq!(text("compose.yaml.before-weft"), "old compose.yaml");
        assert_eq!(text("compose.yaml.before-weft.~1~"), "old compose.yaml.before-weft");
        assert_eq!(text("aside/1/conf"), "old conf");
        assert_eq!(text("aside/1/live"), "old live");
        assert_eq!(text("live"), "new");

        let tree = tree::read(root, Path::new("."), &mut |_| Visit::Include).unwrap();
        assert_eq!(tree[Path::new("./conf")].mode, 0o750);
        assert_eq!(tree[Path::new("./aside")].mode, 0o700);
        assert_eq!(tree[latin1].mode, 0o640);
        assert_eq!(tree[latin1].modified, 1000);
        assert!(!root.join("empty").exists() && !root.join(UNPACKING).exists());
    }

    #[test]
    fn incomplete_input_changes_nothing() {
        let project = tempfile::tempdir().unwrap();
        let root = project.path();
        fs::write(root.join("old"), "old").unwrap();
        let archive = archive(&[Path::new("./a"), Path::new("./b")]);

        for length in [513, 1024, archive.len()] {
            // Reading a directory fails, as the input does after a lost connection.
            let input = archive[..length].chain(File::open(root).unwrap());
            let steps = vec![InstallStep::Remove("./old".into())];

            perform(request(root, steps), input).unwrap_err();

            assert!(root.join("old").exists());
            assert_eq!(fs::read_dir(root).unwrap().count(), 1);
        }
    }

    #[test]
    fn copy_keeps_links_and_attributes() {
        let scratch = tempfile::tempdir().unwrap();
        let from = scratch.path().join("from");
        let to = scratch.path().join("to");
        fs::create_dir_all(from.join("inner")).unwrap();
        fs::write(from.join("inner/file"), "text").unwrap();
        set_attributes(&from.join("inner"), 0o751, own()).unwrap();
        symlink("nowhere", from.join("link")).unwrap();

        copy(&from, &to).unwrap();

        let versions = |root| {
            let tree = tree::read(root, Path::new("."), &mut |_| Visit::Include).unwrap();
            tree.values().map(Entry::version).collect::<Vec<_>>()
        };
        assert_eq!(versions(&to), versions(&from));
    }

    #[test]
    fn copy_writes_through_no_link() {
        let scratch = tempfile::tempdir().unwrap();
        let from = scratch.path().join("from");
        fs::write(&from, "text").unwrap();
        fs::hard_link(&from, scratch.path().join("hard")).unwrap();
        symlink("from", scratch.path().join("symbolic")).unwrap();

        for name in ["hard", "symbolic"] {
            copy(&from, &scratch.path().join(name)).unwrap_err();
            assert_eq!(fs::read_to_string(&from).unwrap(), "text");
        }
    }

    fn request(root: &Path, steps: Vec<InstallStep>) -> InstallFiles {
        InstallFiles { directory: root.display().to_string(), aside: "aside/1".into(), steps }
    }

    fn archive(paths: &[&Path]) -> Vec<u8> {
        let mut archive = Builder::new(Vec::new());
        for path in paths {
            let mut header = Header::new_gnu();
            header.set_mode(0o640);
            header.set_uid(own().uid.into());
            header.set_gid(own().gid.into());
            header.set_mtime(1000);
            header.set_size(3);
            archive.append_data(&mut header, path, &b"new"[..]).unwrap();
        }
        archive.into_inner().unwrap()
    }

    fn own() -> Owner {
        Owner { uid: geteuid().into(), gid: getegid().into() }
    }
}
