//! Finds and creates the project's directory.

use std::{
    env,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow};
use nix::unistd::{AccessFlags, access};

use crate::{
    ancestors,
    operations::{Operation, step::Step},
    paths::normalise,
    protocol::files::{CreateDirectory, FindDirectory},
};

impl Operation for FindDirectory {
    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<Option<String>> {
        let home = env::home_dir().filter(|home| home.is_dir()).unwrap_or_else(|| "/".into());
        let candidates: Vec<_> = self.candidates.iter().map(|path| home.join(path)).collect();

        let chosen = match candidates.iter().find(|path| path.join(&self.file).exists()) {
            Some(existing) => Some(existing).filter(|path| can_write(path)),
            None => candidates.iter().find(|path| can_write(nearest_existing(path))),
        };
        chosen.map(|path| resolve(path)).transpose()
    }
}

impl Operation for CreateDirectory {
    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<()> {
        ancestors::create(Path::new(&self.path), &self.modes)
    }
}

fn can_write(directory: &Path) -> bool {
    directory.is_dir() && access(directory, AccessFlags::W_OK).is_ok()
}

fn nearest_existing(path: &Path) -> &Path {
    path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(path)
}

/// Resolves the symbolic links in the existing part of an absolute path.
fn resolve(path: &Path) -> anyhow::Result<String> {
    let existing = nearest_existing(path);
    let real: PathBuf =
        existing.canonicalize().with_context(|| format!("cannot resolve {}", path.display()))?;

    let resolved = normalise(&real.join(path.strip_prefix(existing)?));
    resolved.into_os_string().into_string().map_err(|name| anyhow!("{name:?} is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;
    use crate::operations::files::perform;

    #[test]
    fn directory_with_the_project_wins_over_a_new_one() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path().canonicalize().unwrap();
        fs::create_dir(root.join("real")).unwrap();
        symlink("real", root.join("link")).unwrap();
        fs::write(root.join("file"), "").unwrap();

        let candidates = ["file/shop", "link/new/shop", "link"];
        let request = FindDirectory {
            file: "compose.yaml".into(),
            candidates: candidates.map(|path| root.join(path).display().to_string()).into(),
        };
        let find = || PathBuf::from(perform(request.clone(), &b""[..]).unwrap().unwrap());

        assert_eq!(find(), root.join("real/new/shop"));
        fs::write(root.join("real/compose.yaml"), "").unwrap();
        assert_eq!(find(), root.join("real"));
    }
}
