//! The state file `peer-names`, which has one `NAME[:PORT]` on each line.
//!
//! The operator removes a name by deleting its line, so the file is read again for each use. It may
//! have blank lines, and comments that start with `#`.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use weft_host::{
    peer_name::{InvalidPeerName, PeerName},
    text_file,
};
use weft_storage::{FileError, off_worker, write_atomic};

const MAX_NAMES: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct NameFile {
    path: PathBuf,
    /// Held during a change, so that concurrent requests keep each other's names.
    changing: Arc<Mutex<()>>,
}

/// The usable names of the file, and the first reason for which any others are ignored.
#[derive(Debug, Default)]
pub(super) struct Contents {
    pub(super) names: Vec<PeerName>,
    pub(super) fault: Option<NameFileError>,
}

impl NameFile {
    pub(super) fn new(state_dir: &Path) -> Self {
        Self { path: state_dir.join("peer-names"), changing: Arc::default() }
    }

    pub(super) async fn load(&self) -> Contents {
        let file = self.clone();
        match off_worker(move || file.read()).await {
            Ok(text) => self.parse(&text),
            Err(error) => Contents { names: Vec::new(), fault: Some(error) },
        }
    }

    /// Fails if the file is damaged, or has no room for `name`.
    pub(super) async fn check(&self, name: PeerName) -> Result<(), NameFileError> {
        let file = self.clone();
        off_worker(move || file.text_with(&name).map(drop)).await
    }

    /// Appends `name`, unless the file has it. Changes nothing if it fails.
    pub(super) async fn add(&self, name: PeerName) -> Result<(), NameFileError> {
        let file = self.clone();
        off_worker(move || {
            let _changing = file.changing.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(text) = file.text_with(&name)? {
                write_atomic(&file.path, text.as_bytes())?;
            }
            Ok(())
        })
        .await
    }

    /// Returns the file's text with a line for `name`, or `None` if it already has one.
    fn text_with(&self, name: &PeerName) -> Result<Option<String>, NameFileError> {
        let text = self.read()?;
        let Contents { names, fault } = self.parse(&text);
        if let Some(fault) = fault {
            return Err(fault);
        }
        if names.contains(name) {
            return Ok(None);
        }
        if names.len() == MAX_NAMES {
            return Err(NameFileError::Full { path: self.path.clone() });
        }

        let separator = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
        Ok(Some(format!("{text}{separator}{name}\n")))
    }

    fn read(&self) -> Result<String, NameFileError> {
        match text_file::read(&self.path) {
            Ok(text) => Ok(text),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            Err(source) => Err(NameFileError::Unreadable { path: self.path.clone(), source }),
        }
    }

    fn parse(&self, text: &str) -> Contents {
        let mut names = Vec::new();
        let mut fault = None;
        for (index, line) in text.lines().enumerate() {
            let entry = line.split_once('#').map_or(line, |(entry, _comment)| entry).trim();
            if entry.is_empty() {
                continue;
            }

            match entry.parse() {
                Ok(name) if names.contains(&name) => {}
                Ok(name) if names.len() < MAX_NAMES => names.push(name),
                Ok(_) => {
                    fault.get_or_insert_with(|| NameFileError::Full { path: self.path.clone() });
                }
                Err(source) => {
                    fault.get_or_insert_with(|| NameFileError::InvalidLine {
                        path: self.path.clone(),
                        line: index + 1,
                        source,
                    });
                }
            }
        }
        Contents { names, fault }
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum NameFileError {
    #[error("failed to read {}", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("line {line} of {} is invalid", path.display())]
    InvalidLine { path: PathBuf, line: usize, source: InvalidPeerName },
    #[error("{} can hold at most {MAX_NAMES} names", path.display())]
    Full { path: PathBuf },
    #[error(transparent)]
    Unwritable(#[from] FileError),
}

#[cfg(test)]
mod tests {
    use std::{assert_matches, fs};

    use tempfile::TempDir;

    use super::*;

    #[tokio::test]
    async fn each_name_is_stored_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = NameFile::new(dir.path());

        for text in ["hub.example", "HUB.example.:6790", "hub.example:7000"] {
            file.add(name(text)).await.unwrap();
        }

        let stored = fs::read_to_string(dir.path().join("peer-names")).unwrap();
        assert_eq!(stored, "hub.example\nhub.example:7000\n");
    }

    #[tokio::test]
    async fn edited_file_reads_like_a_clean_one() {
        let (_dir, file) = file_with("\u{feff}# Rented\r\n\r\n  a.example # old\r\na.example");

        file.add(name("b.example")).await.unwrap();

        let contents = file.load().await;
        assert_eq!(contents.names, [name("a.example"), name("b.example")]);
        assert_matches!(contents.fault, None);
        assert!(fs::read_to_string(&file.path).unwrap().starts_with("# Rented\n"));
    }

    #[tokio::test]
    async fn invalid_line_spares_the_other_names() {
        let (_dir, file) = file_with("a.example\nnot a name\nb.example\n");

        let contents = file.load().await;

        assert_eq!(contents.names, [name("a.example"), name("b.example")]);
        assert_matches!(contents.fault, Some(NameFileError::InvalidLine { line: 2, .. }));
    }

    #[tokio::test]
    async fn damaged_file_is_not_overwritten() {
        for damaged in ["[1,", "\0\0\0"] {
            let (_dir, file) = file_with(damaged);

            file.add(name("hub.example")).await.unwrap_err();

            assert_matches!(file.load().await.fault, Some(_));
            assert_eq!(fs::read_to_string(&file.path).unwrap(), damaged);
        }
    }

    #[tokio::test]
    async fn names_are_limited() {
        let full: String = (0..MAX_NAMES).map(|index| format!("h{index}.example\n")).collect();
        let (_dir, file) = file_with(&full);

        file.add(name("h0.example")).await.unwrap();
        assert_matches!(file.add(name("hub.example")).await, Err(NameFileError::Full { .. }));

        fs::write(&file.path, full + "hub.example\n").unwrap();
        let contents = file.load().await;
        assert_eq!(contents.names.len(), MAX_NAMES);
        assert_matches!(contents.fault, Some(NameFileError::Full { .. }));
    }

    fn file_with(text: &str) -> (TempDir, NameFile) {
        let dir = tempfile::tempdir().unwrap();
        let file = NameFile::new(dir.path());
        fs::write(&file.path, text).unwrap();
        (dir, file)
    }

    fn name(text: &str) -> PeerName {
        text.parse().unwrap()
    }
}
