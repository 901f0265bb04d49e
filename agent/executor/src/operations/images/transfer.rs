//! Sends and receives an image, without the layers that the receiver has, and without a tag.

use std::{io, path::PathBuf, process::Stdio};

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
    protocol::images::{Image, LoadImage, ProveImage, SaveImage},
};

impl Operation for SaveImage {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        if self.omitted_layers == 0 {
            return archive::save(step.host, &self.id, |archive| {
                io::copy(archive, step.output)?;
                Ok(())
            });
        }

        let layers = layer_paths(step.host, &self.id)?;
        archive::save(step.host, &self.id, |archive| {
            archive::trim(archive, &layers, self.omitted_layers, step.output)
        })
    }
}

impl Operation for LoadImage {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Result<Image, String>> {
        let mut docker = step.host.docker();
        docker.args(["load", "--quiet"]);
        docker.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = step.host.spawn(&mut docker)?;

        let copied = io::copy(step.input, &mut child.stdin.take().expect("the input is piped"));
        let output = child.wait_with_output()?;
        step.host.check()?;
        match copied {
            // Docker has stopped reading, and its output says why.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            copied => drop(copied.context("cannot receive the image")?),
        }

        let messages = [output.stdout, output.stderr].concat();
        let messages = String::from_utf8_lossy(&messages);
        match loaded_id(&messages).filter(|_| output.status.success()) {
            Some(id) => {
                ProveImage { id: id.into(), repository: None, platform: None }.perform(step)
            }
            None => Ok(Err(format!("docker load failed: {}", messages.trim()))),
        }
    }
}

/// Returns the path of each layer in the image's archive, lowest first.
fn layer_paths(host: &Host, id: &str) -> anyhow::Result<Vec<PathBuf>> {
    match Store::of(host)? {
        Store::Classic => {
            let image = store::inspect(host, id)?.context("Docker no longer has the image")?;
            let paths =
                image.layers.iter().map(|layer| format!("blobs/{}", layer.replace(':', "/")));
            Ok(paths.map(Into::into).collect())
        }
        // The manifest follows the layers, so finding their names takes a pass of its own.
        Store::Containerd | Store::Legacy => archive::save(host, id, archive::layer_paths)?
            .context("Docker's store lacks a layer of the image"),
    }
}

/// Returns the ID in the output of `docker load`. The containerd store also prints one, and
/// succeeds, if it cannot unpack the image.
fn loaded_id(messages: &str) -> Option<&str> {
    if messages.contains("Error unpacking") {
        return None;
    }
    messages.lines().find_map(|line| line.strip_prefix("Loaded image ID: "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_that_was_not_unpacked_is_not_loaded() {
        let loaded = "Loaded image ID: sha256:00\n";

        assert_eq!(loaded_id(loaded), Some("sha256:00"));
        assert_eq!(loaded_id(&format!("{loaded}Error unpacking image sha256:00: not found")), None);
    }
}
