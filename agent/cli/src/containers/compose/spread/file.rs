//! Reads and writes the files that weft recognises as its own by the checksum in their header.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process,
};

use anyhow::{Context as _, ensure};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Kind {
    Profiles,
    Override,
    /// The file that the override includes.
    Selection,
}

impl Kind {
    /// Release 0.5.0 replaces only a file with the first of these.
    fn title(self) -> &'static str {
        match self {
            Self::Profiles => "# Written by weft compose check --write.",
            Self::Override => "# Placement from weft compose check --write --place.",
            Self::Selection => "# Included by the placement from weft compose check.",
        }
    }

    fn header(self, body: &str) -> String {
        format!(
            "{} Do not edit. Checksum: {}",
            self.title(),
            hex::encode(&Sha256::digest(body)[..6])
        )
    }

    /// Returns whether weft has written the file as this kind, even if it was edited later.
    pub(super) fn matches(self, path: &Path) -> bool {
        path.is_file() && fs::read_to_string(path).is_ok_and(|it| it.starts_with(self.title()))
    }
}

/// A path that weft may write.
pub(super) struct OwnFile {
    kind: Kind,
    pub(super) path: PathBuf,
    /// The text below the header, if the file exists.
    pub(super) body: Option<String>,
}

impl OwnFile {
    /// Fails unless the file is missing, or as weft wrote it.
    pub(super) fn open(kind: Kind, path: PathBuf) -> anyhow::Result<Self> {
        let found = match path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { kind, path, body: None });
            }
            found => found,
        };
        let bytes =
            found.and_then(|it| if it.is_file() { fs::read(&path) } else { Ok(Vec::new()) });
        let bytes = bytes.with_context(|| format!("cannot read {}", path.display()))?;
        // Git can change the line endings.
        let text = String::from_utf8_lossy(&bytes).replace("\r\n", "\n");
        let body = text.split_once('\n').filter(|(first, body)| *first == kind.header(body));
        let remedy = if kind != Kind::Profiles && kind.matches(&path) {
            "move your changes to the project's own files, and restore or delete it"
        } else {
            "move it, or pass another name to --write"
        };
        ensure!(
            body.is_some(),
            "{} is not weft's file, or has been edited; {remedy}",
            path.display()
        );
        Ok(Self { kind, path, body: body.map(|it| it.1.into()) })
    }

    /// Returns the JSON in the comment that starts with `prefix`.
    pub(super) fn comment<T: DeserializeOwned>(&self, prefix: &str) -> Option<T> {
        self.body
            .as_ref()?
            .lines()
            .find_map(|it| serde_json::from_str(it.strip_prefix(prefix)?).ok())
    }

    /// Writes the new content beside the file.
    pub(super) fn draft(&self, body: &str) -> anyhow::Result<Draft<'_>> {
        let path =
            self.path.with_file_name(format!(".weft-{}-{}.yaml", process::id(), self.kind as u8));
        let failed = || format!("cannot write {}", self.path.display());
        let mut file = File::create_new(&path).with_context(failed)?;
        let draft = Draft { of: self, path, is_changed: self.body.as_deref() != Some(body) };
        // Every user of the project must be able to read it, and it has no secrets.
        file.set_permissions(Permissions::from_mode(0o644)).with_context(failed)?;
        write!(file, "{}\n{body}", self.kind.header(body)).with_context(failed)?;
        Ok(draft)
    }
}

/// A temporary file, which is removed unless it is committed.
pub(super) struct Draft<'a> {
    of: &'a OwnFile,
    pub(super) path: PathBuf,
    is_changed: bool,
}

impl Draft<'_> {
    pub(super) fn commit(self) -> anyhow::Result<()> {
        let renamed = if self.is_changed { fs::rename(&self.path, &self.of.path) } else { Ok(()) };
        renamed.with_context(|| format!("cannot write {}", self.of.path.display()))
    }
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        // It is gone if it was renamed.
        let _ = fs::remove_file(&self.path);
    }
}

/// Formats a top-level mapping, without its empty entries. Values are in JSON's syntax.
pub(super) fn section<'a>(
    title: &str,
    entries: impl Iterator<Item = (&'a str, Vec<String>)>,
) -> String {
    let entries = entries.filter(|(_, lines)| !lines.is_empty());
    let text = String::from_iter(
        entries.map(|(name, lines)| format!("  {}:\n    {}\n", json!(name), lines.join("\n    "))),
    );
    if text.is_empty() { text } else { format!("{title}:\n{text}") }
}

/// Returns the JSON values in an entry of a [`section`], by their keys at any depth.
pub(super) fn entry(body: &str, title: &str, name: &str) -> Option<Value> {
    let (title, name) = (format!("{title}:"), format!("  {}:", json!(name)));
    let mut lines =
        body.lines().skip_while(|it| *it != title).skip(1).take_while(|it| it.starts_with(' '));
    lines.find(|it| *it == name)?;
    let pairs = lines.map_while(|it| it.strip_prefix("    ")).filter_map(|line| {
        let (key, value) = line.trim_start().split_once(": ")?;
        Some((key, serde_json::from_str::<Value>(value.trim_start_matches("!override ")).ok()?))
    });
    Some(Value::from_iter(pairs))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unedited_file_of_the_same_kind_may_be_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.yaml");
        let open = |kind| OwnFile::open(kind, path.clone());
        open(Kind::Override).unwrap().draft("services: {}\n").unwrap().commit().unwrap();
        assert!(open(Kind::Profiles).is_err());
        let own = fs::read_to_string(&path).unwrap();
        for (text, is_own) in
            [(own.replace('\n', "\r\n"), true), (own + "# mine\n", false), (String::new(), false)]
        {
            fs::write(&path, &text).unwrap();
            assert_eq!(open(Kind::Override).is_ok(), is_own, "{text}");
        }
    }
}
