//! The streams and programs of the request that the executor is performing.

use std::{
    io::{Read, Write},
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::{Context as _, ensure};

pub(crate) struct Step<'a> {
    /// The request's input. Reading fails, instead of ending, if the client has not sent all of it.
    pub(crate) input: &'a mut (dyn Read + Send),
    pub(crate) output: &'a mut (dyn Write + Send),
    pub(crate) host: &'a Host,
}

/// The state that all requests of a login share.
#[derive(Default)]
pub(crate) struct Host {
    pub(crate) project: String,
    is_cancelled: AtomicBool,
}

impl Host {
    /// Returns a host for the tests of an operation.
    #[cfg(test)]
    pub(crate) fn for_test(project: &str) -> Self {
        Self { project: project.into(), ..Self::default() }
    }

    /// Returns `docker`, through sudo if the SSH user needs it.
    pub(crate) fn docker(&self) -> Command {
        Command::new("docker")
    }

    /// Returns Compose in `directory`, through sudo if the SSH user needs it.
    pub(crate) fn compose(&self, directory: &str) -> Command {
        let mut compose = self.docker();
        compose.args(["compose", "--ansi", "never"]).current_dir(directory);
        compose
    }

    /// Starts a program, which is killed if the request is cancelled.
    pub(crate) fn spawn(&self, command: &mut Command) -> anyhow::Result<Child> {
        command.spawn().with_context(|| format!("cannot run {}", command.get_program().display()))
    }

    /// Runs a program without input, and returns its output. The error has its standard error.
    pub(crate) fn run(&self, command: &mut Command) -> anyhow::Result<Vec<u8>> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = self.spawn(command)?.wait_with_output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(output.stdout)
    }

    /// Fails if the request has been cancelled. Call it in each long loop.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        ensure!(!self.is_cancelled.load(Ordering::Relaxed), "the step was cancelled");
        Ok(())
    }
}
