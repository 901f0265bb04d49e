//! Shows Compose this host's file system with some of another host's files in it.
//!
//! The mirror is a temporary directory. It has those files, the directories that lead to them, and a
//! symbolic link for everything else in these directories.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use tempfile::TempDir;
use weft_executor::paths::Paths;

/// `files` has each text by its absolute path. A text that names one of the `absent` paths, which
/// only the other host has, is changed to name its place in the mirror.
pub(super) fn create(files: &BTreeMap<PathBuf, String>, absent: &Paths) -> anyhow::Result<TempDir> {
    let mirror = tempfile::tempdir().context("cannot create a temporary directory")?;
    let root = mirror.path();

    let mut directories = Paths::default();
    for (path, text) in files {
        let mut text = text.clone();
        for name in absent.iter().filter(|name| files.contains_key(*name)) {
            text = redirect(&text, &name.to_string_lossy(), &root.to_string_lossy());
        }

        fs::create_dir_all(place(root, &path.with_file_name("")))?;
        fs::write(place(root, path), text)?;
        directories.extend(path.ancestors().skip(1));
    }

    // A directory can be missing here, or allow only passing through it.
    for entry in directories.iter().flat_map(fs::read_dir).flatten().flatten() {
        let link = place(root, &entry.path());
        if !link.exists() {
            symlink(entry.path(), link)?;
        }
    }
    Ok(mirror)
}

/// Returns the place of the absolute `path` in the mirror at `root`.
pub(super) fn place(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// Puts `root` before each occurrence of the absolute `name` that is not the end of a longer path.
fn redirect(text: &str, name: &str, root: &str) -> String {
    let mut parts = text.split(name);
    let mut redirected = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        if !redirected.ends_with(|last: char| last.is_alphanumeric() || last == '.') {
            redirected.push_str(root);
        }
        redirected.push_str(name);
        redirected.push_str(part);
    }
    redirected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_whole_name_is_redirected() {
        let text = "env_file: [/h2.env, ./h2.env, conf/h2.env]";

        let redirected = redirect(text, "/h2.env", "/mirror");

        assert_eq!(redirected, "env_file: [/mirror/h2.env, ./h2.env, conf/h2.env]");
    }
}
