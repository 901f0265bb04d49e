//! Runs Docker, Podman and containerd on lab hosts.
//!
//! Engine tests drive weft's plugins through these engines, as a user would. The [`Engine`] trait
//! holds the commands and checks that Docker and Podman have in common.

mod containerd;
mod docker;
mod podman;
mod image;
mod programs;
mod tree;

use std::{net::IpAddr, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};

use crate::{Host, eventually, lab::command::Ran};

pub use containerd::Containerd;
pub use docker::Docker;
pub use image::{IMAGE, make as make_image};
pub use podman::Podman;
pub use programs::current_program;

/// Timeout for DNS changes, and for cleanup after an engine removes a container.
const TIMEOUT: Duration = Duration::from_mins(1);

/// A container engine with a Docker-compatible CLI, running on one host.
pub trait Engine {
    fn host(&self) -> &Arc<Host>;

    /// Runs the engine's client with `args` and returns the result, whatever the exit code.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    fn try_run_args(&self, args: &[&str]) -> anyhow::Result<Ran>;

    /// Runs the client with `args` and returns its stdout.
    ///
    /// # Errors
    ///
    /// Fails if the command fails.
    fn run_args(&self, args: &[&str]) -> anyhow::Result<String> {
        self.try_run_args(args)?.ok()
    }

    /// Runs the client with `line`, split at whitespace, and returns the result, whatever the exit
    /// code.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    fn try_run(&self, line: &str) -> anyhow::Result<Ran> {
        self.try_run_args(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Runs the client with `line`, split at whitespace, and returns its stdout.
    ///
    /// # Errors
    ///
    /// Fails if the command fails.
    fn run(&self, line: &str) -> anyhow::Result<String> {
        self.try_run(line)?.ok()
    }

    /// Runs the client with `line` and checks that it fails with all of `words` in stderr.
    ///
    /// # Errors
    ///
    /// Fails if the command succeeds or a word is missing.
    fn refuses(&self, line: &str, words: &[&str]) -> anyhow::Result<()> {
        let ran = self.try_run(line)?;
        ensure!(ran.code != 0, "{ran}");
        for word in words {
            ensure!(ran.stderr.contains(word), "stderr does not contain {word:?}: {ran}");
        }
        Ok(())
    }

    /// Runs a shell script in a container and returns its stdout.
    ///
    /// # Errors
    ///
    /// Fails if the script fails.
    fn sh(&self, container: &str, script: &str) -> anyhow::Result<String> {
        self.run_args(&["exec", container, "sh", "-ec", script])
    }

    /// Resolves `name` with the container's libc and returns the sorted addresses.
    ///
    /// # Errors
    ///
    /// Fails if the name does not resolve.
    fn resolve(&self, container: &str, name: &str) -> anyhow::Result<Vec<IpAddr>> {
        let text = self.run_args(&["exec", container, "getent", "ahosts", name])?;
        let mut found = Vec::new();
        for line in text.lines() {
            found.push(
                line.split_whitespace().next().context("getent printed an empty line")?.parse()?,
            );
        }
        found.sort();
        found.dedup();
        Ok(found)
    }

    /// Pings a name or an address once from a container.
    ///
    /// # Errors
    ///
    /// Fails if no reply arrives within a second.
    fn ping(&self, container: &str, target: &str) -> anyhow::Result<()> {
        self.run_args(&["exec", container, "ping", "-n", "-c", "1", "-W", "1", target]).map(drop)
    }

    /// Pings a name or an address from a container until it replies.
    ///
    /// # Errors
    ///
    /// Times out after 60 s.
    fn reaches(&self, container: &str, target: &str) -> anyhow::Result<()> {
        let what = format!("{container} on {} reaches {target}", self.host().name());
        eventually(TIMEOUT, &what, || self.ping(container, target))
    }

    /// Waits until `container` resolves `name` to exactly the `expected` addresses.
    ///
    /// # Errors
    ///
    /// Times out after 60 s.
    fn finds(&self, container: &str, name: &str, expected: &[IpAddr]) -> anyhow::Result<()> {
        let mut expected = expected.to_vec();
        expected.sort();
        let what = format!("{container} on {} resolves {name}", self.host().name());
        eventually(TIMEOUT, &what, || {
            let found = self.resolve(container, name)?;
            ensure!(found == expected, "got {found:?}, expected {expected:?}");
            Ok(())
        })
    }

    /// Checks once that `container` cannot resolve `name`.
    ///
    /// # Errors
    ///
    /// Fails if the name resolves.
    fn misses(&self, container: &str, name: &str) -> anyhow::Result<()> {
        match self.resolve(container, name) {
            Ok(found) => anyhow::bail!("{container} unexpectedly resolves {name} to {found:?}"),
            Err(_) => Ok(()),
        }
    }

    /// Waits until `container` no longer resolves `name`.
    ///
    /// # Errors
    ///
    /// Times out after 60 s.
    fn loses(&self, container: &str, name: &str) -> anyhow::Result<()> {
        let what = format!("{container} on {} no longer resolves {name}", self.host().name());
        eventually(TIMEOUT, &what, || self.misses(container, name))
    }

    /// Waits until weft has removed all its endpoints, interfaces and namespaces from a host that
    /// has no containers left.
    ///
    /// # Errors
    ///
    /// Times out after 60 s.
    fn leaves_nothing(&self) -> anyhow::Result<()> {
        let host = self.host();
        eventually(TIMEOUT, &format!("weft has cleaned up on {}", host.name()), || {
            let endpoints = host.weft_json("ps")?;
            let name = host.name();
            let own =
                endpoints.as_array().into_iter().flatten().filter(|e| e["node"] == name).count();
            let links = host.sh("ip -o link")?;
            let namespaces = host.sh("ls /run/netns")?;
            ensure!(
                own == 0 && !links.contains("wfp") && namespaces.is_empty(),
                "{endpoints} {links} {namespaces}"
            );
            Ok(())
        })
    }
}
