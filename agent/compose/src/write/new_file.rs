//! Replaces weft's files in the project's directory, all or none.

use std::path::PathBuf;

use weft_storage::{Draft, FileError};

use crate::read::own_file::{OwnFile, read};

/// Every user of the project must be able to read weft's files, and they have no secrets.
const MODE: u32 = 0o644;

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
    pub(crate) fn write_all(files: &[Self]) -> Result<(), FileError> {
        let changed = files.iter().filter(|file| file.is_changed());
        let drafts = changed.map(Self::draft).collect::<Result<Vec<_>, _>>()?;
        drafts.into_iter().try_for_each(Draft::commit)
    }

    pub(crate) fn is_changed(&self) -> bool {
        !read(&self.path).is_ok_and(|text| text == self.text)
    }

    /// Writes the text to a temporary file in the same directory.
    pub(crate) fn draft(&self) -> Result<Draft, FileError> {
        Draft::new(&self.path, self.text.as_bytes(), MODE)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::read::own_file::Kind;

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
