//! Finds the commands with which this user runs Docker and Compose.

use std::process::{Command, Stdio};

use anyhow::bail;

#[derive(Clone, Copy, Default)]
pub(crate) struct Programs {
    /// The words before each command.
    sudo: &'static [&'static str],
    /// Whether Compose is the program `docker-compose`, because Docker lacks the plugin.
    is_standalone: bool,
}

impl Programs {
    /// Fails, and prints Docker's message, if the user cannot reach Docker.
    pub(crate) fn find() -> anyhow::Result<Self> {
        // Compose files often refer to PWD, which sudo keeps only if its rule allows that.
        let prefixes: [&[&str]; 3] = [&[], &["sudo", "-n", "--preserve-env=PWD"], &["sudo", "-n"]];

        for (position, sudo) in prefixes.into_iter().enumerate() {
            let programs = Self { sudo, is_standalone: false };
            let is_last = position == prefixes.len() - 1;
            let errors = if is_last { Stdio::inherit() } else { Stdio::null() };

            if succeeds(programs.docker().arg("version").stderr(errors)) {
                let has_plugin =
                    succeeds(programs.compose("/").arg("version").stderr(Stdio::null()));
                return Ok(Self { sudo, is_standalone: !has_plugin });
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
        let words: &[&str] =
            if self.is_standalone { &["docker-compose"] } else { &["docker", "compose"] };
        let mut compose = self.command(words);
        compose.current_dir(directory).env("PWD", directory);
        compose
    }

    fn command(&self, words: &[&str]) -> Command {
        let words = [self.sudo, words].concat();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]);
        command
    }
}

fn succeeds(command: &mut Command) -> bool {
    command.stdin(Stdio::null()).stdout(Stdio::null()).status().is_ok_and(|status| status.success())
}
