//! Proves that a host has all of an image, and repairs one that came from a registry.
//!
//! The containerd store keeps each layer twice: unpacked, and as the blob in which it arrived. A pull
//! or a load skips a layer that is already unpacked, even if that came from another blob, such as
//! an uncompressed one. The image then runs, but its host cannot send it on. The classic store has
//! no such state.

use std::{
    io::{Read as _, Write as _},
    process::Stdio,
};

use anyhow::Context as _;

use super::{
    archive,
    store::{self, Store},
};
use crate::{
    operations::{
        Operation,
        step::{Host, Step},
    },
    protocol::images::{DRAFTS, Image, ProveImage},
};

impl Operation for ProveImage {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Result<Image, String>> {
        let host = step.host;
        if let Some(image) = complete_image(host, &self.id)? {
            return Ok(Ok(image));
        }

        let fault = "Docker's store lacks a layer of the image";
        let Some(repository) = &self.repository else { return Ok(Err(fault.into())) };

        // In the containerd store, an image's ID is its digest in the registry.
        let reference = format!("{repository}@{}", self.id);
        if let Err(error) = repair(host, &reference, self.platform.as_deref())? {
            return Ok(Err(format!("{fault}, and `docker buildx build` cannot fetch it: {error}")));
        }
        Ok(complete_image(host, &self.id)?.ok_or_else(|| fault.into()))
    }
}

fn complete_image(host: &Host, id: &str) -> anyhow::Result<Option<Image>> {
    let Some(image) = store::inspect(host, id)?.filter(|image| !image.layers.is_empty()) else {
        return Ok(None);
    };

    // Only the last test reads the whole image. Docker needs it before release 28.
    let is_complete = Store::of(host)? != Store::Containerd
        || begins_to_save(host, &image)?
        || matches!(archive::save(host, id, archive::layer_paths), Ok(Some(_)));
    host.check()?;
    Ok(is_complete.then_some(image))
}

/// With `--platform`, Docker checks for every blob before it writes the first byte.
fn begins_to_save(host: &Host, image: &Image) -> anyhow::Result<bool> {
    let mut docker = host.docker();
    docker.args(["save", "--platform", &image.platform, "--", &image.id]);
    docker.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = host.spawn(&mut docker)?;

    // Closing the output ends the command.
    let has_begun = child.stdout.take().expect("the output is piped").read_exact(&mut [0]).is_ok();
    child.wait()?;
    Ok(has_begun)
}

/// Makes BuildKit fetch the image's blobs, which a second pull would skip again. Returns its message
/// if it fails.
fn repair(
    host: &Host,
    reference: &str,
    platform: Option<&str>,
) -> anyhow::Result<Result<(), String>> {
    // Unlike `docker buildx build`, this ignores a selected builder that has a store of its own.
    let draft = format!("{DRAFTS}:repair");
    let mut docker = host.docker();
    docker.args(["build", "--quiet", "--tag", &draft]);
    if let Some(platform) = platform {
        docker.args(["--platform", platform]);
    }
    docker.arg("-").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = host.spawn(&mut docker)?;

    // If Docker has already ended, its own message explains why.
    let _ = writeln!(child.stdin.take().expect("the input is piped"), "FROM {reference}");
    let output = child.wait_with_output()?;
    if !output.status.success() {
        return Ok(Err(String::from_utf8_lossy(&output.stderr).trim().into()));
    }

    host.run(host.docker().args(["image", "rm", "--no-prune", &draft]))
        .context("cannot remove the tag of a repair")?;
    Ok(Ok(()))
}
