//! Carries out the [compose requests](crate::protocol::compose).

mod preview;

use std::{
    io::Write as _,
    process::{Command, Stdio},
};

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use self::preview::Preview;
use super::{
    Operation,
    host_tools::NOT_LAUNCHED,
    step::{Host, Step, successful},
};
use crate::compose_output::is_json_failure;
use crate::protocol::{
    compose::{
        ControlServices, Dependencies, Down, DryRun, DryRunResult, Invocation, ReadComposeUser,
        ReadConfiguration, Recreate, ServiceVerb, Up,
    },
    system::User,
};

/// The start of every `up`. The deployment has provided the images, and a `pull_policy` must not
/// replace them on each host. The last option overrides `COMPOSE_REMOVE_ORPHANS` in `.env`.
const UP: [&str; 5] = ["up", "--no-build", "--pull", "never", "--remove-orphans=false"];
const QUIET: [&str; 2] = ["--progress", "quiet"];

impl Operation for ReadConfiguration {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<String> {
        let read = |format| {
            let mut compose = compose(step.host, &self.invocation);
            step.host.output(compose.args(["config", "--format", format]).args(&self.services))
        };

        let mut output = read("json")?;
        if is_json_failure(&String::from_utf8_lossy(&output.stderr)) {
            output = read("yaml")?;
        }
        if output.status.success() {
            String::from_utf8_lossy(&output.stderr).lines().for_each(|line| step.host.report(line));
        }
        Ok(String::from_utf8(successful(output)?)?)
    }
}

impl Operation for ReadComposeUser {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<User> {
        let labels = json!({"name": "${USER:-}", "home": "${HOME:-}"});
        let probe =
            json!({"name": "probe", "services": {"probe": {"image": "probe", "labels": labels}}});

        let mut compose = step.host.compose("/");
        compose.args(["-f", "-", "config", "--format", "json"]);
        compose.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = step.host.spawn(&mut compose)?;
        let written = write!(child.stdin.take().expect("stdin is piped"), "{probe}");
        let output = successful(child.wait_with_output()?)?;
        written?;

        let mut project: Value = serde_json::from_slice(&output)?;
        let labels = project.pointer_mut("/services/probe/labels").map(Value::take);
        serde_json::from_value(labels.unwrap_or_default()).context("cannot parse Compose's output")
    }
}

impl Operation for DryRun {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<DryRunResult> {
        let mut command = compose(step.host, &self.invocation);
        command.arg("--dry-run").args(UP).arg("--no-start");
        select(&mut command, self.dependencies, &self.services);

        let mut preview = None;
        if !self.new_files.is_empty() {
            let created = Preview::create(&self.invocation.directory, &self.new_files)
                .context("cannot prepare the files for Compose's dry run")?;
            command = preview.insert(created).enclose(&command, step.host)?;
        }

        let mut output = String::new();
        let status = step.host.run_merged(command, &mut |line| output.extend([line, "\n"]))?;
        match status.code() {
            Some(0) => Ok(DryRunResult::Events(output)),
            // Compose's own codes are lower, apart from 130 after a signal.
            Some(code) if code < NOT_LAUNCHED.into() => Ok(DryRunResult::Failed(output)),
            Some(_)
                if preview.is_some()
                    && super::is_on_file_server(self.invocation.directory.as_ref())? =>
            {
                Ok(DryRunResult::Unavailable)
            }
            _ => bail!("Compose's dry run has ended with {status}: {}", output.trim()),
        }
    }
}

impl Operation for Up {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let mut compose = compose(step.host, &self.invocation);
        if self.is_quiet {
            compose.args(QUIET);
        }

        compose.args(UP).arg(if self.starts { "--detach" } else { "--no-start" });
        compose.args(match self.recreate {
            Recreate::Never => Some("--no-recreate"),
            Recreate::IfChanged => None,
            Recreate::Always => Some("--force-recreate"),
        });
        select(&mut compose, self.dependencies, &self.services);
        run_with_progress(step.host, compose)
    }
}

impl Operation for ControlServices {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let host = step.host;
        // Without a service, Compose would act on all of them.
        if self.services.is_empty() {
            return Ok(());
        }

        let mut test = compose(host, &self.invocation);
        let files_load = host.run(test.args(["config", "--quiet"]).args(&self.services)).is_ok();
        let mut command = if files_load { compose(host, &self.invocation) } else { by_name(host) };

        match self.verb {
            ServiceVerb::Stop => command.arg("stop"),
            ServiceVerb::Restart => command.args(["restart", "--no-deps"]),
        };
        command.args(&self.services);
        run_with_progress(host, command)
    }
}

impl Operation for Down {
    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<()> {
        let mut compose = by_name(step.host);
        compose.args(QUIET).arg("down");
        run_with_progress(step.host, compose)
    }
}

fn compose(host: &Host, invocation: &Invocation) -> Command {
    let mut compose = host.compose(&invocation.directory);
    compose.args(&invocation.options);
    for file in &invocation.files {
        compose.args(["-f", file]);
    }
    compose
}

/// Returns Compose without any file. It acts on all containers that have the project's name.
fn by_name(host: &Host) -> Command {
    let mut compose = host.compose("/");
    compose.args(["-p", &host.project]);
    compose
}

fn select(up: &mut Command, dependencies: Dependencies, services: &[String]) {
    if dependencies == Dependencies::Omitted {
        up.arg("--no-deps");
    }
    up.args(services);
}

/// Shows Compose's events and warnings as they occur. Its other lines form the error, or else follow
/// at the end. Both streams count, because `COMPOSE_STATUS_STDOUT` moves the events.
fn run_with_progress(host: &Host, compose: Command) -> anyhow::Result<()> {
    let mut messages = Vec::new();
    let status = host.run_merged(compose, &mut |line| match Line::of(line) {
        Line::Progress => host.report(line),
        Line::Message => messages.push(line.to_owned()),
        Line::Noise => {}
    })?;

    if !status.success() {
        ensure!(!messages.is_empty(), "Compose has ended with {status}");
        bail!("{}", messages.join("\n"));
    }
    messages.iter().for_each(|line| host.report(line));
    Ok(())
}

#[derive(Debug, Eq, PartialEq)]
enum Line {
    Progress,
    Message,
    Noise,
}

impl Line {
    fn of(line: &str) -> Self {
        let is_event = [" Container ", " Image ", " Network ", " Volume "]
            .iter()
            .any(|start| line.starts_with(start));

        // Compose warns of orphans if sudo has dropped the variable that prevents it.
        if line.trim().is_empty() || line.contains("Found orphan containers") {
            Self::Noise
        } else if is_event || line.contains("level=warning ") {
            Self::Progress
        } else {
            Self::Message
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_has_composes_message_without_its_progress() {
        let mut compose = Command::new("sh");
        let script = r#"echo ' Container shop-db-1 Starting'
            echo 'time="now" level=warning msg="no variable"' >&2
            printf 'yaml: errors:\n  line 3: twice\n' >&2
            exit 1"#;
        compose.args(["-c", script]);

        let error = run_with_progress(&Host::for_test("shop"), compose).unwrap_err();

        assert_eq!(error.to_string(), "yaml: errors:\n  line 3: twice");
    }
}
