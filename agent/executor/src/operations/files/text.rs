//! Reads and writes small text files, such as the override.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path};

use anyhow::Context as _;
use weft_storage::{Draft, FileError};

use crate::{
    operations::{Operation, step::Step},
    protocol::files::{ReadFiles, RemoveFiles, TextFile, WriteFiles},
    tree::if_present,
};

impl Operation for ReadFiles {
    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<Vec<Option<TextFile>>> {
        let mut files = Vec::new();
        for path in &self.paths {
            files.push(if_present(read(path)).with_context(|| format!("cannot read {path}"))?);
        }
        Ok(files)
    }
}

impl Operation for WriteFiles {
    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<()> {
        for file in &self.files {
            replace(Path::new(&file.path), &file.text)?;
        }
        Ok(())
    }
}

impl Operation for RemoveFiles {
    fn perform(self, _: &mut Step<'_>) -> anyhow::Result<()> {
        for path in &self.paths {
            if_present(fs::remove_file(path)).with_context(|| format!("cannot remove {path}"))?;
        }
        Ok(())
    }
}

fn read(path: &str) -> io::Result<TextFile> {
    let modified = fs::metadata(path)?.mtime();
    Ok(TextFile { modified, text: String::from_utf8_lossy(&fs::read(path)?).into() })
}

fn replace(path: &Path, text: &str) -> Result<(), FileError> {
    if fs::read(path).is_ok_and(|present| present == text.as_bytes()) {
        return Ok(());
    }
    Draft::new(path, text.as_bytes(), 0o644)?.commit()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{operations::files::perform, protocol::files::FileText};

    #[test]
    fn file_is_replaced_only_if_its_text_differs() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("override.yaml").display().to_string();
        let write = |text: &str| {
            let files = vec![FileText { path: path.clone(), text: text.into() }];
            perform(WriteFiles { files }, io::empty()).unwrap();
            fs::metadata(&path).unwrap().ino()
        };

        let first_inode = write("a");
        assert_eq!(write("a"), first_inode);
        assert_ne!(write("b"), first_inode);

        let paths = vec![path.clone(), format!("{path}/missing")];
        let files = perform(ReadFiles { paths }, io::empty()).unwrap();
        assert_eq!(files[0].as_ref().unwrap().text, "b");
        assert!(files[1].is_none());
    }
}
