//! Runs `compose build` with a Compose file that describes only that build.

use std::{fs, io, process::Command};

use anyhow::{Context as _, ensure};
use serde_json::json;

use super::scratch::Scratch;
use crate::{
    operations::{
        Operation,
        step::{Host, Step},
    },
    protocol::images::{BuildArchive, BuildInPlace},
};

const COMPOSE_FILE: &str = "compose.json";

impl Operation for BuildInPlace {
    const IS_CANCELLABLE: bool = true;

    fn perform(mut self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let scratch = Scratch::new()?;
        for (index, (key, content)) in self.secrets.iter().enumerate() {
            let file = scratch.path.join(format!("secret-{index}"));
            fs::write(&file, content).with_context(|| format!("cannot write the secret {key}"))?;
            self.document["secrets"][key] = json!({"file": file});
        }
        let file = scratch.path.join(COMPOSE_FILE);
        fs::write(&file, self.document.to_string()).context("cannot write the Compose file")?;

        // The project's `.env` can configure the builder.
        let directory = &self.invocation.directory;
        let mut compose = step.host.compose(directory);
        compose.args(&self.invocation.options).args(["--project-directory", directory]);
        compose.arg("-f").arg(file).arg("build").args(self.pulls.then_some("--pull"));
        run(step.host, compose, &self.service)
    }
}

impl Operation for BuildArchive {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let scratch = Scratch::new()?;
        let directory = scratch.path.to_string_lossy();

        let mut archive = tar::Archive::new(&mut *step.input);
        archive.set_preserve_permissions(true);
        archive
            .unpack(&scratch.path)
            .with_context(|| format!("cannot unpack the build's context in {directory}"))?;
        // Only the end of the input shows that the client has sent all of it.
        io::copy(step.input, &mut io::sink()).context("cannot receive the build's context")?;

        let mut compose = step.host.compose(&directory);
        compose.args(["-f", COMPOSE_FILE, "build"]).args(self.pulls.then_some("--pull"));
        run(step.host, compose, &self.service)
    }
}

fn run(host: &Host, mut compose: Command, service: &str) -> anyhow::Result<()> {
    compose.args(["--", service]);
    let status = host.run_merged(compose, &mut |line| host.report(line))?;
    ensure!(status.success(), "docker compose build failed with {status}");
    Ok(())
}
