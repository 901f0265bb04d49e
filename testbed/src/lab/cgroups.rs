//! Removes the cgroups that container engines leave behind. All lab hosts share one cgroup
//! hierarchy.

use std::{fs, path::Path};

use anyhow::Context as _;

/// Removes the cgroups of labs whose process no longer exists.
pub(crate) fn sweep() {
    let _ = remove(|name| {
        let pid = name.strip_prefix("weft-lab-").and_then(|rest| rest.split('-').next());
        pid.is_some_and(|pid| !Path::new("/proc").join(pid).exists())
    });
}

/// Removes the top-level cgroups whose name matches `chosen`, in every hierarchy.
pub(crate) fn remove(chosen: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = fs::read_dir(root)?.flatten().map(|entry| entry.path());
    for hierarchy in [root.to_owned()].into_iter().chain(hierarchies) {
        for entry in fs::read_dir(&hierarchy).into_iter().flatten().flatten() {
            if entry.file_name().to_str().is_some_and(&chosen) {
                remove_group(&entry.path())?;
            }
        }
    }
    Ok(())
}

/// Removes a cgroup and its children, depth first. cgroupfs allows only `rmdir`.
fn remove_group(path: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(path)?.flatten() {
        if entry.file_type()?.is_dir() {
            remove_group(&entry.path())?;
        }
    }
    fs::remove_dir(path).with_context(|| format!("cannot remove {}", path.display()))
}
