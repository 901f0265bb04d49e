//! Replaces weft's files in the project's directory, all or none.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::PathBuf,
    process,
};

use anyhow::Context as _;

use crate::compose::read::own_file::{DRAFT_PREFIX, OwnFile, file_name, read};

/// The next content of an [`OwnFile`], with its header.
pub(crate) struct NewFile {
    pub(crate) path: PathBuf,
    pub(crate) text: String,
}

impl NewFile {
    pub(crate) fn new(file: &OwnFile, body: &str) -> Self {
        Self { path: file.path.clone(), text: file.text_with(body) }
    }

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::read::own_file::Kind;

    #[test]
    fn only_an_unedited_file_of_the_same_kind_may_be_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.yaml");
        let open = |kind| OwnFile::open(kind, path.clone());
        let body = "include: [\"a\"]\n";
        NewFile::write_all(&[NewFile::new(&open(Kind::Override).unwrap(), body)]).unwrap();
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

            NewFile::write_all(&[NewFile::new(&open(Kind::Override).unwrap(), body)]).unwrap();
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
