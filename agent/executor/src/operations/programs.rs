//! Finds the commands with which this user runs Docker and Compose.

use std::process::{Command, Stdio};

use anyhow::bail;
use serde_json::Value;

use crate::compose_plugin::{ComposePlugin, is_docker_plain};

pub(crate) struct Programs {
    /// The words before each command.
    sudo: &'static [&'static str],
    /// The words that run Compose.
    compose: Vec<String>,
    pub(super) plugin: Option<ComposePlugin>,
    /// The output of `docker version`.
    pub(super) version: Value,
    /// The output of `docker info`, or `null` if that has failed.
    pub(super) info: Value,
}

impl Default for Programs {
    fn default() -> Self {
        let compose = vec!["docker".into(), "compose".into()];
        Self { sudo: &[], compose, plugin: None, version: Value::Null, info: Value::Null }
    }
}

impl Programs {
    /// Fails, and prints Docker's message, if the user cannot reach Docker.
    pub(crate) fn find() -> anyhow::Result<Self> {
        // Compose files often refer to PWD, which sudo keeps only if its rule allows that.
        let prefixes: [&[&str]; 3] = [&[], &["sudo", "-n", "--preserve-env=PWD"], &["sudo", "-n"]];

        for (position, sudo) in prefixes.into_iter().enumerate() {
            let programs = Self { sudo, ..Self::default() };
            let is_last = position == prefixes.len() - 1;
            let errors = if is_last { Stdio::inherit() } else { Stdio::null() };

            if let Some(version) = programs.describe("version", errors) {
                return Ok(Self { version, ..programs }.with_compose());
            }
        }
        bail!(
            "cannot reach Docker; start it, add the user to the group docker, or allow `sudo docker` \
             without a password"
        )
    }

    pub(crate) fn docker(&self) -> Command {
        self.command(&["docker"])
    }

    pub(crate) fn compose(&self, directory: &str) -> Command {
        let words: Vec<_> = self.compose.iter().map(String::as_str).collect();
        let mut compose = self.command(&words);
        compose.current_dir(directory).env("PWD", directory);
        compose
    }

    fn with_compose(mut self) -> Self {
        self.info = self.describe("info", Stdio::null()).unwrap_or_default();
        self.plugin = ComposePlugin::listed_in(&self.info["ClientInfo"]);

        self.compose = match &self.plugin {
            // A rule of sudo may allow only `docker`.
            Some(plugin) if self.sudo.is_empty() && is_docker_plain() => vec![plugin.path.clone()],
            None if !self.has_compose_command() => vec!["docker-compose".into()],
            _ => return self,
        };
        self
    }

    /// Returns whether `docker compose` works. A script can provide it without a plugin.
    fn has_compose_command(&self) -> bool {
        let output = self.docker().args(["compose", "version"]).output();
        output.is_ok_and(|output| output.status.success())
    }

    /// Returns the output of `docker TOPIC`, or `None` if that fails.
    fn describe(&self, topic: &str, errors: Stdio) -> Option<Value> {
        let output = self.docker().args([topic, "--format", "{{json .}}"]).stderr(errors).output();
        let output = output.ok().filter(|output| output.status.success())?;
        Some(serde_json::from_slice(&output.stdout).unwrap_or_default())
    }

    fn command(&self, words: &[&str]) -> Command {
        let words = [self.sudo, words].concat();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]);
        command
    }
}
