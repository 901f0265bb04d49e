//! Runs this host's Docker client, and tells a missing object from a failed request.

use std::process::Command;

use anyhow::{Context as _, ensure};
use serde_json::Value;

/// The parts of the errors for an object that does not exist, from Docker and from Podman. No image
/// can have an invalid name, which an unset variable can leave in a disabled service.
const MISSING: [&str; 4] = ["no such ", " not found", "not known", "invalid reference format"];

#[derive(Clone, Copy)]
pub(super) struct Docker {
    words: &'static [&'static str],
}

impl Docker {
    pub(super) const PLAIN: Self = Self { words: &["docker"] };
    const THROUGH_SUDO: Self = Self { words: &["sudo", "-n", "docker"] };

    /// Reaches Docker as a deployment does on every host: directly, or else through sudo. Also
    /// returns its version.
    pub(super) fn for_deployment() -> anyhow::Result<(Self, String)> {
        let reach = |docker: Self| docker.version().map(|version| (docker, version));
        reach(Self::PLAIN).or_else(|error| reach(Self::THROUGH_SUDO).map_err(|_| error))
    }

    pub(super) fn version(self) -> anyhow::Result<String> {
        Ok(self.run(&["version", "--format", "{{.Server.Version}}"])?.trim().into())
    }

    /// Returns the result of [`Self::inspect`] for each of `names`. That takes one command, unless
    /// an object is missing.
    pub(super) fn inspect_all(
        self,
        kind: &str,
        names: &[&str],
    ) -> anyhow::Result<Vec<Option<Value>>> {
        if names.len() > 1
            && let Ok(text) = self.run(&[&[kind, "inspect", "--"], names].concat())
        {
            return Ok(serde_json::from_str(&text)?);
        }
        names.iter().map(|name| self.inspect(kind, name)).collect()
    }

    /// Returns the output of `docker KIND inspect`, or `None` if there is no such object.
    fn inspect(self, kind: &str, name: &str) -> anyhow::Result<Option<Value>> {
        match self.run(&[kind, "inspect", "--", name]) {
            Ok(text) => Ok(serde_json::from_str::<Vec<Value>>(&text)?.pop()),
            Err(error) if is_missing(&error.to_string()) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn run(self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(self.words[0]);
        let output =
            command.args(&self.words[1..]).args(arguments).output().context("cannot run docker")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8(output.stdout)?)
    }
}

fn is_missing(error: &str) -> bool {
    // A missing socket is "no such file or directory".
    let error = error.to_lowercase().replace("no such file", "");
    MISSING.iter().any(|part| error.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_object_is_no_error() {
        for (error, expected) in [
            ("Error response from daemon: No such image: shop-web:latest", true),
            ("Error response from daemon: network shop_default not found", true),
            ("Error: shop-web: image not known", true),
            ("dial unix /var/run/docker.sock: connect: no such file or directory", false),
            ("permission denied while trying to connect to the docker API", false),
        ] {
            assert_eq!(is_missing(error), expected, "{error}");
        }
    }
}
