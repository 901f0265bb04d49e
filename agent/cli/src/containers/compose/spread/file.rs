//! The header by which weft recognises its own file, and remembers the hosts that it has proposed.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    process,
};

use anyhow::{Context as _, ensure};
use sha2::{Digest as _, Sha256};

const HOSTS: &str = "# Hosts: ";

/// The hosts of each service.
pub(super) type Hosts = BTreeMap<String, Vec<String>>;

pub(super) fn text(hosts: &Hosts, overrides: &str) -> String {
    let body = format!("{HOSTS}{}\n{overrides}", serde_json::json!(hosts));
    format!("{}\n{body}", header(&body))
}

/// Returns the file's text if it exists. Fails unless it is exactly as weft wrote it.
pub(super) fn read(path: &Path) -> anyhow::Result<Option<String>> {
    let found = match path.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        found => found.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let text = found.is_file().then(|| fs::read_to_string(path).ok()).flatten().unwrap_or_default();
    let is_own = text.split_once('\n').is_some_and(|(first, body)| first == header(body));
    ensure!(
        is_own,
        "{} is not weft's file, or has been edited; move it, or pass another name to --write",
        path.display()
    );
    Ok(Some(text))
}

pub(super) fn hosts(text: &str) -> Hosts {
    text.lines()
        .find_map(|line| serde_json::from_str(line.strip_prefix(HOSTS)?).ok())
        .unwrap_or_default()
}

/// Writes a new file beside `path`, and returns its name.
pub(super) fn write_draft(path: &Path, text: &str) -> anyhow::Result<PathBuf> {
    let draft = path.with_file_name(format!(".weft-{}.yaml", process::id()));
    let written = File::create_new(&draft).and_then(|mut file| file.write_all(text.as_bytes()));
    written.map(|()| draft).with_context(|| format!("cannot write {}", path.display()))
}

fn header(body: &str) -> String {
    format!(
        "# Written by weft compose check --write. Do not edit. Checksum: {}",
        hex::encode(&Sha256::digest(body)[..6])
    )
}
