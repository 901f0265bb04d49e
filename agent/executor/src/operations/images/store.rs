//! Reads Docker's images, and changes their tags.
//!
//! These commands are short, and a cancelled pull needs them to restore its tag. So they do not run
//! through [`Host::spawn`], which would kill them.

use std::{
    collections::BTreeSet,
    process::{Command, Output, Stdio},
};

use anyhow::{Context as _, ensure};
use serde::Deserialize;
use serde_json::Value;
use weft_model::CollectTree as _;

use super::scratch;
use crate::{
    operations::{
        Operation,
        step::{Host, Step, successful},
    },
    protocol::images::{
        DRAFTS, Image, InspectImages, ListImages, RemoveDrafts, TagImage, UntagImage, canonical_tag,
    },
};

/// The number of references on one command line, which the kernel limits.
const BATCH_SIZE: usize = 500;

/// The way in which Docker keeps its images.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Store {
    /// Can hold an image without some of its layers. Its archives name a layer by its compressed form.
    Containerd,
    /// Its archives name a layer by the checksum that an inspection shows.
    Classic,
    /// The classic store before Docker 25, whose archives have other names.
    Legacy,
}

impl Store {
    pub(super) fn of(host: &Host) -> anyhow::Result<Self> {
        let format = "{{.ServerVersion}} {{json .DriverStatus}}";
        Ok(Self::parse(&run(host.docker().args(["info", "--format", format]))?))
    }

    fn parse(info: &str) -> Self {
        let major: Option<u32> = info.split('.').next().and_then(|major| major.parse().ok());
        if info.contains("io.containerd.snapshotter") {
            Self::Containerd
        } else if major.is_some_and(|major| major >= 25) {
            Self::Classic
        } else {
            Self::Legacy
        }
    }
}

impl Operation for InspectImages {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Vec<Option<Image>>> {
        inspect_all(step.host, &self.references)
    }
}

impl Operation for ListImages {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Vec<Image>> {
        let listing = run(step.host.docker().args(["image", "ls", "-aq", "--no-trunc"]))?;
        let ids: BTreeSet<String> = listing.lines().map(Into::into).collect_tree();

        let images = inspect_all(step.host, &ids.into_iter().collect::<Vec<_>>())?;
        Ok(images.into_iter().flatten().filter(|image| !image.layers.is_empty()).collect())
    }
}

impl Operation for TagImage {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        tag(step.host, &self.id, &self.tag)
    }
}

impl Operation for UntagImage {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<bool> {
        match run(step.host.docker().args(["image", "rm", "--no-prune", "--", &self.tag])) {
            Err(error) if error.to_string().contains("conflict:") => Ok(false),
            Err(error) if !error.to_string().contains("No such image") => Err(error),
            _ => Ok(true),
        }
    }
}

impl Operation for RemoveDrafts {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        scratch::remove_abandoned();

        let format = "{{.Repository}}:{{.Tag}}";
        let listing = run(step.host.docker().args(["image", "ls", "--format", format, DRAFTS]))?;
        let drafts: BTreeSet<&str> =
            listing.lines().filter(|draft| !draft.ends_with(":<none>")).collect_tree();
        if !drafts.is_empty() {
            run(step.host.docker().args(["image", "rm", "--no-prune"]).args(drafts))?;
        }
        Ok(())
    }
}

pub(super) fn tag(host: &Host, id: &str, tag: &str) -> anyhow::Result<()> {
    run(host.docker().args(["tag", "--", id, tag])).map(drop)
}

/// Returns `None` if the host lacks the image.
pub(super) fn inspect(host: &Host, reference: &str) -> anyhow::Result<Option<Image>> {
    Ok(Inspection::run(host, &[reference.into()])?.images.pop())
}

fn inspect_all(host: &Host, references: &[String]) -> anyhow::Result<Vec<Option<Image>>> {
    let mut images = Vec::new();
    for batch in references.chunks(BATCH_SIZE) {
        match Inspection::run(host, batch)?.assign_to(batch) {
            Some(assigned) => images.extend(assigned),
            None => {
                for reference in batch {
                    images.push(inspect(host, reference)?);
                }
            }
        }
    }
    Ok(images)
}

/// The result of `docker image inspect`, which prints the images that it finds in the order of its
/// arguments, and an error for each of the others.
struct Inspection {
    images: Vec<Image>,
    /// The references that those errors name.
    missing: BTreeSet<String>,
}

impl Inspection {
    fn run(host: &Host, references: &[String]) -> anyhow::Result<Self> {
        let mut docker = host.docker();
        docker.args(["image", "inspect", "--format", "{{json .}}", "--"]).args(references);
        let output = output(&mut docker)?;
        Self::parse(&output.stdout, &String::from_utf8_lossy(&output.stderr), references.len())
    }

    /// Fails unless Docker has described each of `count` images, or reported it as missing.
    fn parse(stdout: &[u8], stderr: &str, count: usize) -> anyhow::Result<Self> {
        let mut images = Vec::new();
        for inspection in serde_json::Deserializer::from_slice(stdout).into_iter::<Value>() {
            let inspection = inspection.context("cannot parse Docker's description of an image")?;
            String::deserialize(&inspection["Id"]).context("Docker reports no ID for an image")?;
            images.push(Image::from(inspection));
        }

        let mut missing = Vec::new();
        for error in stderr.lines().filter(|line| line.starts_with("Error")) {
            if let Some((_, reference)) = error.split_once("No such image: ") {
                missing.push(canonical_tag(reference.trim()));
            } else if error.contains("content digest") && error.ends_with("not found") {
                // The containerd store has a name, but not the image's manifest or configuration.
                missing.push(String::new());
            }
        }

        ensure!(images.len() + missing.len() == count, "cannot inspect images: {}", stderr.trim());
        Ok(Self { images, missing: missing.into_iter().collect_tree() })
    }

    /// Returns the result for each reference, unless the errors do not show which ones are missing.
    fn assign_to(self, references: &[String]) -> Option<Vec<Option<Image>>> {
        let mut images = self.images.into_iter();
        let mut assigned = Vec::new();
        for reference in references {
            let is_missing = self.missing.contains(&canonical_tag(reference));
            assigned.push(if is_missing { None } else { Some(images.next()?) });
        }
        images.next().is_none().then_some(assigned)
    }
}

fn run(docker: &mut Command) -> anyhow::Result<String> {
    successful(output(docker)?).map(String::from_utf8_lossy_owned)
}

fn output(docker: &mut Command) -> anyhow::Result<Output> {
    docker.stdin(Stdio::null()).output().context("cannot run docker")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TWO_IMAGES: &[u8] = b"{\"Id\": \"first\"}\n{\"Id\": \"second\"}\n";

    #[test]
    fn missing_image_keeps_its_position() {
        let stderr =
            "WARNING: a plugin is outdated\nError response from daemon: No such image: b:latest\n";
        let inspection = Inspection::parse(TWO_IMAGES, stderr, 3).unwrap();

        let images = inspection.assign_to(&["a", "docker.io/library/b", "c"].map(Into::into));
        let ids: Vec<_> = images.unwrap().into_iter().map(|image| Some(image?.id)).collect();
        assert_eq!(ids, [Some("first".into()), None, Some("second".into())]);
    }

    #[test]
    fn error_without_a_known_reference_assigns_nothing() {
        let stderr = "Error response from daemon: content digest sha256:00: not found";
        let inspection = Inspection::parse(TWO_IMAGES, stderr, 3).unwrap();

        assert_eq!(inspection.assign_to(&["a", "b", "c"].map(Into::into)), None);
    }

    #[test]
    fn failed_reading_is_no_missing_image() {
        for stderr in [
            "Cannot connect to the Docker daemon at unix:///var/run/docker.sock.",
            "Error response from daemon: input/output error",
            "sudo: docker: command not found",
            "",
        ] {
            assert!(Inspection::parse(b"\n", stderr, 1).is_err(), "{stderr}");
        }
    }

    #[test]
    fn store_follows_the_driver_and_the_release() {
        for (info, store) in [
            (r#"28.5.2 [["driver-type","io.containerd.snapshotter.v1"]]"#, Store::Containerd),
            (r#"28.5.2+dfsg4 [["Backing Filesystem","extfs"]]"#, Store::Classic),
            ("20.10.24 null", Store::Legacy),
        ] {
            assert_eq!(Store::parse(info), store);
        }
    }
}
