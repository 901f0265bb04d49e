//! Reads the files that weft recognises as its own by the checksum in their header.

mod restore;

use std::{
    io,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use weft_host::text_file;

use super::record::Record;

/// The start of the names of weft's temporary files in a project's directory.
pub(crate) const DRAFT_PREFIX: &str = weft_storage::file::DRAFT_PREFIX;

#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Kind {
    /// `compose.weft.yaml`, which releases up to 0.8.0 wrote. It is only read.
    Profiles,
    Override,
    /// The file that selects each host's services. The override includes it.
    Selection,
}

impl Kind {
    /// Returns the start of the header, which identifies the kind in stored files.
    fn title(self) -> &'static str {
        match self {
            Self::Profiles => "# Written by weft compose check --write.",
            Self::Override => "# Placement from weft compose check --write --place.",
            Self::Selection => "# Included by the placement from weft compose check.",
        }
    }

    fn header(self, body: &str) -> String {
        let checksum = hex::encode(&Sha256::digest(body)[..6]);
        format!("{} Do not edit. Checksum: {checksum}", self.title())
    }

    /// Looks for the header among the comments that start `text`.
    fn header_in(self, text: &str) -> Option<&str> {
        text.lines()
            .map(str::trim)
            .take_while(|line| line.is_empty() || line.starts_with('#') || *line == "---")
            .find(|line| line.starts_with(self.title()))
    }

    /// Recovers the body that weft wrote from `text`, and verifies its checksum. Returns `None` if
    /// the file is not weft's, or if more than its format and comments have changed.
    fn body_of(self, text: &str, record: Option<&Record>) -> Option<String> {
        let header = self.header_in(text)?;
        let (_, below_first_line) = text.split_once('\n')?;
        if header == self.header(below_first_line) {
            return Some(below_first_line.into());
        }
        restore::body(text, record).filter(|body| header == self.header(body))
    }

    /// Returns whether weft has written the file as this kind, even if it was edited later.
    pub(crate) fn matches(self, path: &Path) -> bool {
        let text = path.canonicalize().and_then(|target| read(&target));
        text.is_ok_and(|text| self.header_in(&text).is_some())
    }
}

/// A file that weft has written, or may write.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct OwnFile {
    kind: Kind,
    pub(crate) path: PathBuf,
    /// The text that weft wrote below the header, if the file exists.
    pub(crate) body: Option<String>,
    /// The whole text, which may have been reformatted.
    text: String,
}

impl OwnFile {
    /// Reads the file at `path`, which may be missing. Fails if weft did not write it, or if its
    /// content has been edited.
    pub(crate) fn open(kind: Kind, path: PathBuf) -> anyhow::Result<Self> {
        Self::open_with_record(kind, path, None)
    }

    /// Like [`Self::open`], but can also recognise a selection file that a YAML formatter has
    /// changed. Restoring its original text needs `record`, the placement in the override file.
    pub(super) fn open_with_record(
        kind: Kind,
        path: PathBuf,
        record: Option<&Record>,
    ) -> anyhow::Result<Self> {
        let text = match read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Self { kind, path, body: None, text: String::new() });
            }
            result => result.with_context(|| format!("cannot read {}", path.display()))?,
        };
        if let Some(body) = kind.body_of(&text, record) {
            return Ok(Self { kind, path, body: Some(body), text });
        }

        let remedy = if kind != Kind::Profiles && kind.matches(&path) {
            "move your changes to the project's own files, and restore or delete it"
        } else {
            "move it, or pass another name to --write"
        };
        bail!("{} is not weft's file, or has been edited; {remedy}", path.display())
    }

    /// Returns the file's next content, with `body` below the header. If the body is unchanged, the
    /// user's format and comments are kept.
    pub(crate) fn text_with(&self, body: &str) -> String {
        if self.body.as_deref() == Some(body) {
            self.text.clone()
        } else {
            format!("{}\n{body}", self.kind.header(body))
        }
    }
}

pub(crate) fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into()
}

/// Reads a regular file, without the byte order mark and the line endings that an editor or Git can
/// add. Returns an empty text for anything else, such as a symbolic link, so that it never counts as
/// weft's file.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    if !path.symlink_metadata()?.is_file() {
        return Ok(String::new());
    }
    text_file::read(path)
}
