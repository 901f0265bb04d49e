//! Reads and writes the files that weft recognises as its own by the checksum in their header.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process,
};

use anyhow::{Context as _, bail};
use sha2::{Digest as _, Sha256};

use super::{record::Record, restore};

#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Kind {
    Profiles,
    Override,
    /// The file that selects each host's services. The override includes it.
    Selection,
}

impl Kind {
    /// Returns the start of the header. Each kind has its own title, so that release 0.5.0
    /// recognises and replaces only the file with profiles.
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

/// A path that weft may write.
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
    pub(crate) fn with_body(&self, body: &str) -> NewFile {
        let text = if self.body.as_deref() == Some(body) {
            self.text.clone()
        } else {
            format!("{}\n{body}", self.kind.header(body))
        };
        NewFile { path: self.path.clone(), text }
    }
}

/// The next content of an [`OwnFile`], with its header.
pub(crate) struct NewFile {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
}

impl NewFile {
    /// Replaces the files whose content has changed. Writes all of them to temporary files first,
    /// so that a full disk leaves every original intact.
    pub(crate) fn write_all(files: &[Self]) -> anyhow::Result<()> {
        let drafts = files.iter().map(Self::draft).collect::<anyhow::Result<Vec<_>>>()?;
        for (file, draft) in files.iter().zip(drafts) {
            if !read(&file.path).is_ok_and(|text| text == file.text) {
                fs::rename(&draft.path, &file.path).with_context(|| file.write_error())?;
            }
        }
        Ok(())
    }

    /// Writes the text to a temporary file in the same directory.
    pub(crate) fn draft(&self) -> anyhow::Result<Draft> {
        let name = format!("{DRAFT_PREFIX}{}-{}", process::id(), file_name(&self.path));
        Draft::create(self.path.with_file_name(name), &self.text)
            .with_context(|| self.write_error())
    }

    fn write_error(&self) -> String {
        format!("cannot write {}", self.path.display())
    }
}

/// The start of the name of a [`Draft`].
pub(crate) const DRAFT_PREFIX: &str = ".weft-";

/// A temporary file, which is removed unless it has been renamed.
pub(crate) struct Draft {
    pub(crate) path: PathBuf,
}

impl Draft {
    fn create(path: PathBuf, text: &str) -> io::Result<Self> {
        let mut file = File::create_new(&path)?;
        let draft = Self { path };

        // Set the mode regardless of the umask. Every user of the project must be able to read the
        // file, and it has no secrets.
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(text.as_bytes())?;
        Ok(draft)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // Ignore the error, because a renamed draft is already gone.
        let _ = fs::remove_file(&self.path);
    }
}

pub(crate) fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into()
}

/// Reads a regular file. Returns an empty text for anything else, such as a symbolic link, so that
/// it never counts as weft's file.
fn read(path: &Path) -> io::Result<String> {
    if !path.symlink_metadata()?.is_file() {
        return Ok(String::new());
    }

    // Remove the byte order mark and the line endings that an editor or Git can add.
    let bytes = fs::read(path)?;
    Ok(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').replace("\r\n", "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unedited_file_of_the_same_kind_may_be_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.yaml");
        let open = |kind| OwnFile::open(kind, path.clone());
        let body = "include: [\"a\"]\n";
        NewFile::write_all(&[open(Kind::Override).unwrap().with_body(body)]).unwrap();
        assert!(open(Kind::Profiles).is_err());
        let written = fs::read_to_string(&path).unwrap();

        for reformatted in [
            written.replace('\n', "\r\n"),
            written.replace('"', "'"),
            format!("\u{feff}{written}"),
            format!("# licence\n\n---\n{written}# mine\n"),
        ] {
            fs::write(&path, &reformatted).unwrap();
            assert!(Kind::Override.matches(&path), "{reformatted}");

            NewFile::write_all(&[open(Kind::Override).unwrap().with_body(body)]).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), reformatted);
        }

        for edited in
            [format!("{written}name: mine\n"), format!("name: mine\n{written}"), String::new()]
        {
            fs::write(&path, &edited).unwrap();
            assert!(open(Kind::Override).is_err(), "{edited}");
        }
    }
}
