//! Copies owners, modes, times, extended attributes and SELinux labels between files.

use std::{
    ffi::OsStr,
    fs::{File, FileTimes},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, fchown},
    },
    path::Path,
};

use anyhow::Context as _;
use rustix::{
    fs::{self as raw, XattrFlags},
    io::Errno,
};

use super::entries::{self, Scope, target_of};
use crate::operations::step::Host;

/// Gives the directory `to` all attributes of the directory `from`.
pub(super) fn copy_attributes(from: &Path, to: &Path) -> anyhow::Result<()> {
    let source = File::open(from)?;
    let target = File::open(to)?;
    let metadata = source.metadata()?;
    fchown(&target, Some(metadata.uid()), Some(metadata.gid()))?;

    // A new directory inherits ACLs from its parent, which the source may lack.
    for name in extended_names(&target)? {
        if name.starts_with(b"system.posix_acl_") {
            raw::fremovexattr(&target, OsStr::from_bytes(&name))?;
        }
    }
    for name in extended_names(&source)? {
        let name = OsStr::from_bytes(&name);
        let value = read_value(|buffer| raw::fgetxattr(&source, name, buffer))?;
        match raw::fsetxattr(&target, name, &value, XattrFlags::empty()) {
            // The file system only reports this attribute, such as the label of a whole mount.
            Err(Errno::NOTSUP) => {}
            result => result?,
        }
    }

    target.set_permissions(metadata.permissions())?;
    let times = FileTimes::new().set_accessed(metadata.accessed()?);
    Ok(target.set_times(times.set_modified(metadata.modified()?))?)
}

/// Gives a tree the SELinux label of `reference`, if that exists and SELinux is enabled.
pub(super) fn copy_label(host: &Host, reference: &Path, tree: &Path) -> anyhow::Result<()> {
    if !Path::new("/sys/fs/selinux/enforce").exists() || target_of(reference)?.is_none() {
        return Ok(());
    }
    let label = read_value(|buffer| raw::getxattr(reference, LABEL, buffer))
        .with_context(|| format!("cannot read the SELinux label of {}", reference.display()))?;

    entries::walk(host, tree, Scope::Everything, &mut |entry| {
        // Skip an equal label, because a mount with the option `context` rejects every change.
        let current = read_value(|buffer| raw::lgetxattr(entry.path, LABEL, buffer));
        if current.is_ok_and(|current| current == label) {
            return Ok(());
        }
        raw::lsetxattr(entry.path, LABEL, &label, XattrFlags::empty())
            .with_context(|| format!("cannot set the SELinux label of {}", entry.path.display()))
    })
}

fn extended_names(file: &File) -> Result<Vec<Vec<u8>>, Errno> {
    let list = match read_value(|buffer| raw::flistxattr(file, buffer)) {
        Err(Errno::NOTSUP) => Vec::new(),
        result => result?,
    };
    Ok(list.split(|&byte| byte == 0).filter(|name| !name.is_empty()).map(Vec::from).collect())
}

/// Calls `read` with an empty buffer to learn the value's size, and again for the value.
fn read_value(read: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    let mut value = vec![0; read(&mut [])?];
    let length = read(&mut value)?;
    value.truncate(length);
    Ok(value)
}

const LABEL: &str = "security.selinux";
