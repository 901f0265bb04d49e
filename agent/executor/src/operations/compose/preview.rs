//! Shows Compose other versions of some files at their real paths, without changing the directory.
//!
//! Compose hashes absolute paths, so it cannot read a copy elsewhere. It therefore runs in a container
//! that mounts a *preview* over the project's directory. The preview has the new files, and refers to
//! everything else without copying it:
//!
//! | Entry of the live directory | In the preview |
//! |---|---|
//! | File | A link into a second mount of the live directory |
//! | Directory | A mount, so that the relative links below it keep their targets |
//! | Symbolic link | The same link |

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Component, Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, ensure};
use tempfile::TempDir;

use crate::operations::{
    host_tools::{self, HOST_ROOT, Launch},
    step::Host,
};

pub(super) struct Preview {
    /// A private directory, because the new files can have passwords.
    temporary: TempDir,
    /// The project's directory, without links.
    live: PathBuf,
    mounts: Vec<Mount>,
}

struct Mount {
    source: PathBuf,
    target: PathBuf,
}

impl Preview {
    pub(super) fn create(
        directory: &str,
        files: &BTreeMap<String, Vec<u8>>,
    ) -> anyhow::Result<Self> {
        let live =
            fs::canonicalize(directory).with_context(|| format!("cannot find {directory}"))?;
        let temporary = tempfile::Builder::new()
            .prefix("weft-preview-")
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir_in(std::env::temp_dir().canonicalize()?)?;
        let mut preview = Self { temporary, live, mounts: Vec::new() };

        fs::create_dir(preview.second_mount())?;
        preview.mounts.push(Mount { source: preview.root(), target: preview.live.clone() });
        preview.mounts.push(Mount { source: preview.live.clone(), target: preview.second_mount() });

        let mut parents = BTreeSet::new();
        for (name, content) in files {
            let path = relative(name)?;
            let shown = preview.root().join(&path);
            fs::create_dir_all(shown.with_file_name(""))?;
            fs::write(shown, content)?;
            parents.extend(path.ancestors().skip(1).map(Path::to_owned));
        }

        for parent in parents {
            preview
                .mirror(&parent)
                .with_context(|| format!("cannot read {}", preview.live.join(&parent).display()))?;
        }
        Ok(preview)
    }

    /// Returns the command that runs `compose` on this preview, with the same user and environment.
    pub(super) fn enclose(&self, compose: &Command, host: &Host) -> anyhow::Result<Command> {
        let launch = self.temporary.path().join("launch.json");
        fs::write(&launch, serde_json::to_vec(&Launch::of(compose)?)?)?;

        // Compose can fetch an included file, and sudo needs the host's name.
        let mut options = vec!["--network=host".to_owned(), "--uts=host".into()];
        // sudo fails if it cannot apply root's resource limits.
        if compose.get_program() == "sudo" && can_raise_limits()? {
            options.push("--cap-add=SYS_RESOURCE".into());
        }
        options.extend(self.mounts.iter().map(Mount::option));

        let mut container = host_tools::command(host, options)?;
        container.arg("--launch").arg(launch);
        Ok(container)
    }

    /// Adds the entries of a live `directory` that the preview lacks.
    fn mirror(&mut self, directory: &Path) -> anyhow::Result<()> {
        if !self.live.join(directory).is_dir() {
            return Ok(());
        }
        let real = self.live.join(directory).canonicalize()?;
        let visible = match real.strip_prefix(&self.live) {
            Ok(inside) => self.second_mount().join(inside),
            Err(_) => real.clone(),
        };

        for entry in fs::read_dir(&real)? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            let shown = self.root().join(&path);
            if shown.exists() {
                continue;
            }

            let kind = entry.file_type()?;
            if kind.is_symlink() {
                symlink(fs::read_link(entry.path())?, shown)?;
            } else if kind.is_dir() && entry.path().to_str().is_some() {
                fs::create_dir(shown)?;
                self.mounts.push(Mount { source: entry.path(), target: self.live.join(path) });
            } else {
                symlink(visible.join(entry.file_name()), shown)?;
            }
        }
        Ok(())
    }

    fn root(&self) -> PathBuf {
        self.temporary.path().join("preview")
    }

    fn second_mount(&self) -> PathBuf {
        self.temporary.path().join("live")
    }
}

impl Mount {
    /// Docker reads this option as CSV, so the quotes allow any character in a path.
    fn option(&self) -> String {
        let escape = |path: &Path| path.display().to_string().replace('"', "\"\"");
        format!(
            r#"--mount=type=bind,readonly,"source={}","target={HOST_ROOT}{}""#,
            escape(&self.source),
            escape(&self.target)
        )
    }
}

/// Returns whether root has `CAP_SYS_RESOURCE`, which it can lack if the host is a container itself.
fn can_raise_limits() -> anyhow::Result<bool> {
    const CAP_SYS_RESOURCE: u64 = 1 << 24;

    let status = fs::read_to_string("/proc/self/status")?;
    let digits = status.lines().find_map(|line| line.strip_prefix("CapBnd:"));
    let capabilities = u64::from_str_radix(digits.unwrap_or_default().trim(), 16)?;
    Ok(capabilities & CAP_SYS_RESOURCE != 0)
}

fn relative(name: &str) -> anyhow::Result<PathBuf> {
    let path: PathBuf =
        Path::new(name).components().filter(|part| *part != Component::CurDir).collect();
    let is_inside = path.components().all(|part| matches!(part, Component::Normal(_)));
    ensure!(is_inside && path.file_name().is_some(), "{name} is not in the project's directory");
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_refers_to_everything_that_it_does_not_replace() {
        let live = tempfile::tempdir().unwrap();
        for directory in ["data", "env"] {
            fs::create_dir(live.path().join(directory)).unwrap();
        }
        for file in ["compose.yaml", "env/db", "env/web"] {
            fs::write(live.path().join(file), "old").unwrap();
        }
        symlink("../shared.env", live.path().join(".env")).unwrap();
        let files = [("./env/web".into(), b"new".into()), ("new/file".into(), b"new".into())];

        let preview = Preview::create(live.path().to_str().unwrap(), &files.into()).unwrap();

        let target = |name| fs::read_link(preview.root().join(name)).unwrap();
        assert_eq!(fs::read(preview.root().join("env/web")).unwrap(), b"new");
        assert_eq!(fs::read(live.path().join("env/web")).unwrap(), b"old");
        assert_eq!(target("env/db"), preview.second_mount().join("env/db"));
        assert_eq!(target(".env"), Path::new("../shared.env"));
        assert_eq!(preview.mounts[2].target, preview.live.join("data"));
        assert!(!live.path().join("new").exists());
    }

    #[test]
    fn file_outside_the_directory_is_refused() {
        assert!(["../a", "/etc/a", "."].iter().all(|name| relative(name).is_err()));
    }
}
