//! Stores a project's records, so that a crash leaves either the old or the new version.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use weft_storage::write_atomic;

use super::directories;
use crate::tree::unreadable;

pub(super) fn directory(project: &str) -> PathBuf {
    Path::new("/var/lib/weft-deploy").join(project)
}

pub(super) fn read(directory: &Path, name: &str) -> anyhow::Result<Option<String>> {
    let path = directory.join(name);
    let bytes = weft_storage::read(&path)?;
    bytes.map(String::from_utf8).transpose().with_context(|| unreadable(&path))
}

pub(super) fn write(directory: &Path, name: &str, json: &str) -> anyhow::Result<()> {
    directories::create_private(directory)?;
    Ok(write_atomic(&directory.join(name), json.as_bytes())?)
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::MetadataExt as _};

    use super::*;

    #[test]
    fn record_is_replaced_in_a_private_directory() {
        let root = tempfile::tempdir().unwrap();
        let records = root.path().join("weft-deploy/shop");
        assert_eq!(read(&records, "data.json").unwrap(), None);

        write(&records, "data.json", "[1, 2]").unwrap();
        write(&records, "data.json", "[]").unwrap();

        assert_eq!(read(&records, "data.json").unwrap().as_deref(), Some("[]"));
        assert_eq!(records.metadata().unwrap().mode() & 0o777, 0o700);
    }

    #[test]
    fn unreadable_record_is_an_error() {
        let records = tempfile::tempdir().unwrap();
        fs::create_dir(records.path().join("data.json")).unwrap();

        assert!(read(records.path(), "data.json").is_err());
    }
}
