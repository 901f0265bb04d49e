//! The image of the containers in which the executor runs a second copy of itself.
//!
//! It has nothing but links to the host's own programs and libraries, so it needs no registry. Each
//! login imports it under a tag of its own, so that none removes the image of another.

use std::{
    io::{self, Write as _},
    process::{self, Stdio},
    sync::{Mutex, PoisonError},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, ensure};
use tar::{Builder, EntryType, Header};

use super::programs::Programs;

pub(crate) const REPOSITORY: &str = "weft.invalid/host-tools";
/// The age at which an image without a container is taken for the remains of a killed login.
const MAX_AGE: Duration = Duration::from_hours(24);

#[derive(Default)]
pub(crate) struct ToolsImage {
    /// The image's name, once it has been imported.
    name: Mutex<Option<String>>,
}

impl ToolsImage {
    /// Returns the image's name. The first call imports it.
    pub(crate) fn name(&self, programs: &Programs) -> anyhow::Result<String> {
        let mut name = self.name.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(name) = &*name {
            return Ok(name.clone());
        }

        let imported = import(programs).context("cannot import the image that reads volumes")?;
        Ok(name.insert(imported).clone())
    }

    /// Removes the image, and those that killed logins have left. A failure leaves only a few links
    /// behind, so it is ignored.
    pub(crate) fn remove(&self, programs: &Programs) {
        let Some(own) = self.name.lock().unwrap_or_else(PoisonError::into_inner).take() else {
            return;
        };

        let mut names = vec![own];
        let listing = ["image", "ls", "--format", "{{.Tag}}", REPOSITORY];
        if let Ok(output) = programs.docker().args(listing).output() {
            let tags = String::from_utf8_lossy(&output.stdout);
            names.extend(
                tags.lines().filter(|tag| is_old(tag)).map(|tag| format!("{REPOSITORY}:{tag}")),
            );
        }
        let _ = programs.docker().args(["image", "rm"]).args(names).output();
    }
}

fn import(programs: &Programs) -> anyhow::Result<String> {
    let name = format!("{REPOSITORY}:{}-{}", unix_time().as_secs(), process::id());
    let mut docker = programs.docker();
    docker.args(["import", "-", &name]);
    docker.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());

    let mut child = docker.spawn().context("cannot run docker")?;
    let written = child.stdin.take().expect("stdin is piped").write_all(&archive()?);
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    written?;
    Ok(name)
}

fn archive() -> io::Result<Vec<u8>> {
    let mut archive = Builder::new(Vec::new());
    for name in ["bin", "lib", "lib64", "sbin", "usr"] {
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::Symlink);
        header.set_mode(0o777);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(0);
        // Give each login a layer of its own too.
        header.set_mtime(unix_time().as_secs());
        archive.append_link(&mut header, name, format!("host/{name}"))?;
    }
    archive.into_inner()
}

fn is_old(tag: &str) -> bool {
    let seconds = tag.split_once('-').and_then(|(seconds, _)| seconds.parse().ok());
    seconds
        .is_some_and(|seconds| unix_time().saturating_sub(Duration::from_secs(seconds)) > MAX_AGE)
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
