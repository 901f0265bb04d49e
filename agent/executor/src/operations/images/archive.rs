//! Reads the output of `docker save` as a stream. Nothing is written to disk.

use std::{
    collections::BTreeSet,
    io::{self, Read, Write},
    path::PathBuf,
    process::Stdio,
};

use anyhow::{Context as _, ensure};
use serde::Deserialize;
use weft_model::CollectTree as _;

use crate::operations::step::Host;

/// An entry of an archive's `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Manifest {
    config: PathBuf,
    layers: Option<Vec<PathBuf>>,
}

/// Runs `docker save`, and passes its output to `read`. Docker's own error takes precedence over
/// that of a reader which has seen only a part.
pub(super) fn save<T>(
    host: &Host,
    id: &str,
    read: impl FnOnce(&mut dyn Read) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut docker = host.docker();
    docker.args(["save", "--", id]);
    docker.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = host.spawn(&mut docker)?;

    // Docker ends when its output closes, so a reader must take the padding after the last entry.
    let mut archive = child.stdout.take().expect("the output is piped");
    let result = read(&mut archive).and_then(|value| {
        io::copy(&mut archive, &mut io::sink())?;
        Ok(value)
    });
    drop(archive);

    let output = child.wait_with_output()?;
    let message = String::from_utf8_lossy(&output.stderr);
    let is_readers_fault = result.is_err() && message.trim().is_empty();
    ensure!(output.status.success() || is_readers_fault, "docker save failed: {}", message.trim());
    result
}

/// Returns the path of each layer, lowest first, or `None` if the archive lacks a part of the image.
pub(super) fn layer_paths(archive: &mut dyn Read) -> anyhow::Result<Option<Vec<PathBuf>>> {
    let mut present = BTreeSet::new();
    let mut manifests: Option<Vec<Manifest>> = None;
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        let path = entry.path()?.into_owned();
        if path.as_os_str() == "manifest.json" {
            manifests = serde_json::from_reader(io::BufReader::new(entry))
                .context("cannot parse the image's manifest")?;
        }
        present.insert(path);
    }

    let Some(manifest) = manifests.into_iter().flatten().next() else { return Ok(None) };
    let Some(layers) = manifest.layers else { return Ok(None) };
    let is_complete = layers.iter().chain([&manifest.config]).all(|path| present.contains(path));
    Ok(is_complete.then_some(layers))
}

/// Copies the archive without the lowest `count` of its `layers`. A layer that also occurs higher up
/// stays.
pub(super) fn trim(
    archive: &mut dyn Read,
    layers: &[PathBuf],
    count: usize,
    output: &mut dyn Write,
) -> anyhow::Result<()> {
    let (lower, upper) = layers.split_at(count.min(layers.len()));
    let omitted: BTreeSet<_> = lower.iter().filter(|path| !upper.contains(path)).collect_tree();

    let mut trimmed = tar::Builder::new(output);
    for entry in tar::Archive::new(archive).entries()? {
        let entry = entry?;
        if omitted.contains(&entry.path()?.into_owned()) {
            continue;
        }

        // The size of a large layer is in an extended header, which is not copied.
        let mut header = entry.header().clone();
        header.set_size(entry.size());
        header.set_cksum();
        trimmed.append(&header, entry)?;
    }
    Ok(trimmed.finish()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANIFEST: &str = r#"[{"Config": "config", "Layers": ["base", "empty", "app", "empty"]}]"#;

    #[test]
    fn trimming_keeps_the_layers_that_occur_higher_up() {
        let whole = archive(&["base", "empty", "app", "config"], MANIFEST);
        let layers = layer_paths(&mut &whole[..]).unwrap().unwrap();

        let mut trimmed = Vec::new();
        trim(&mut &whole[..], &layers, 2, &mut trimmed).unwrap();

        assert_eq!(trimmed, archive(&["empty", "app", "config"], MANIFEST));
    }

    #[test]
    fn archive_without_a_part_is_incomplete() {
        for incomplete in [
            archive(&["empty", "app", "config"], MANIFEST),
            archive(&["base", "empty", "app"], MANIFEST),
            archive(&["config"], "null"),
        ] {
            assert_eq!(layer_paths(&mut &incomplete[..]).unwrap(), None);
        }
    }

    fn archive(blobs: &[&str], manifest: &str) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        let files = blobs.iter().map(|name| (*name, *name)).chain([("manifest.json", manifest)]);
        for (name, content) in files {
            let mut header = tar::Header::new_ustar();
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, name, content.as_bytes()).unwrap();
        }
        archive.into_inner().unwrap()
    }
}
