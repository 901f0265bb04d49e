//! Runs Compose, which resolves a project's files, variables and defaults.

use std::{
    env,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::atomic::{AtomicBool, Ordering},
};

use anyhow::{Context as _, ensure};
use clap::Args;
use weft_model::{command, shell::ShellCommand};

use super::project::Project;
use crate::common::output;

/// The files that Compose looks for, in its order.
const FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

#[derive(Args, Clone, Debug)]
pub(super) struct Sources {
    /// Compose file, or - for standard input. Repeat it for overrides (default: as for Compose)
    #[arg(long, short, value_name = "FILE")]
    pub(super) file: Vec<PathBuf>,
    /// Project name (default: as for Compose)
    #[arg(long, short, value_name = "NAME")]
    project_name: Option<String>,
    /// File with the variables for interpolation (default: .env)
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
}

impl Sources {
    fn is_piped(&self) -> bool {
        self.file.iter().any(|it| it == Path::new("-"))
    }
}

/// The files of a Compose command without `--file`.
#[derive(Default)]
pub(super) struct Defaults {
    pub(super) files: Vec<PathBuf>,
    /// The override that Compose would also load if it existed.
    pub(super) free_override: Option<PathBuf>,
    /// The separator in `COMPOSE_FILE`.
    pub(super) separator: String,
}

pub(super) struct Program {
    words: &'static [&'static str],
    pub(super) version: String,
    pub(super) sources: Sources,
    /// The content of the file `-`.
    input: String,
    /// Whether Compose's warnings, such as those of unset variables, have been printed.
    has_warned: AtomicBool,
    pub(super) is_docker_stopped: bool,
}

impl Program {
    /// Finds Docker's plugin, the standalone program or Podman's provider. Version 1 and podman-compose
    /// cannot print JSON.
    pub(super) fn find(sources: Sources) -> anyhow::Result<Self> {
        let all: [&[&str]; 3] =
            [&["docker", "compose"], &["docker-compose"], &["podman", "compose"]];
        let found = all.into_iter().find_map(|words| {
            let version =
                stdout(Command::new(words[0]).args(&words[1..]).args(["version", "--short"]))?;
            (!version.starts_with("1.") && !version.contains("podman"))
                .then(|| (words, version.trim().to_owned()))
        });
        let (words, version) = found.with_context(|| if has_only_podman() {
            "cannot read the project with podman-compose; install the standalone docker-compose 2 or \
             later, which needs no Docker"
} else { "cannot find Docker Compose 2 or later; install its plugin" })?;
        let input =
            if sources.is_piped() { io::read_to_string(io::stdin())? } else { String::new() };
        let is_docker_stopped = env::var_os("DOCKER_HOST").is_none() && docker_awaits_activation();
        Ok(Self { words, version, sources, input, has_warned: false.into(), is_docker_stopped })
    }

    /// Returns the project with the services of all profiles.
    pub(super) fn project(&self) -> anyhow::Result<Project> {
        self.parse(&["--profile", "*", "config"]).or_else(|_| {
            // Profiles can exclude each other, or need files that only their own host has.
            let enabled = self.parse(&["config"])?;
            let all = self.parse(&[
                "--profile",
                "*",
                "config",
                "--no-consistency",
                "--no-env-resolution",
            ]);
            all.or_else(|_| self.add_each_profile(enabled))
        })
    }

    pub(super) fn is_piped(&self) -> bool {
        self.sources.is_piped()
    }

    /// Returns a program that also reads `text`, as its last file.
    pub(super) fn merging(&self, text: &str) -> Self {
        let mut sources = self.sources.clone();
        sources.file.extend((!text.is_empty()).then(|| "-".into()));
        let version = self.version.clone();
        Self { version, sources, input: text.into(), has_warned: true.into(), ..*self }
    }

    /// Returns the files that Compose reads without `--file`.
    pub(super) fn defaults(&self) -> anyhow::Result<Defaults> {
        // A project of its own shows the variables of `.env`, even if the real one does not load.
        let mut probe = self.merging(
            r#"{name: a, services: {a: {image: a, labels: {
                list: "${COMPOSE_FILE:-}", separator: "${COMPOSE_PATH_SEPARATOR:-:}"}}}}"#,
        );
        probe.sources.file = vec!["-".into()];
        let mut labels = probe.parse(&["config"])?.services.remove("a").unwrap_or_default().labels;
        let [list, separator] =
            ["list", "separator"].map(|it| labels.remove(it).unwrap_or_default());
        if !list.is_empty() {
            let files = list.split(&separator).map(PathBuf::from).collect();
            return Ok(Defaults { files, free_override: None, separator });
        }
        let found = (0..env::current_dir()?.components().count()).find_map(|up| {
            let first = |names: [&str; 4]| {
                names.iter().map(|it| PathBuf::from("../".repeat(up) + it)).find(|it| it.exists())
            };
            Some([first(FILES)?].into_iter().chain(first(OVERRIDES)).collect())
        });
        let files: Vec<PathBuf> = found.unwrap_or_default();
        let free_override = match &files[..] {
            [only] => {
                only.extension().map(|it| only.with_extension(format!("override.{}", it.display())))
            }
            _ => None,
        };
        Ok(Defaults { files, free_override, separator })
    }

    /// Returns the place from which Compose takes `COMPOSE_FILE`.
    pub(super) fn variables_source(&self) -> String {
        match self.sources.env_file.last() {
            _ if env::var_os("COMPOSE_FILE").is_some() => "the environment of every host".into(),
            Some(file) => file.display().to_string(),
            None => ".env".into(),
        }
    }

    /// Returns the start of a command line without `-f`.
    pub(super) fn plain_command(&self) -> ShellCommand {
        let Sources { project_name, env_file, .. } = &self.sources;
        command!("{}", self.words)
            .option("project-name", project_name)
            .option("env-file", Vec::from_iter(env_file.iter().map(|it| it.display())))
    }

    /// Returns the start of a command line for the project `name`, with the further file `last`.
    pub(super) fn command_line(&self, name: &str, last: Option<&PathBuf>) -> ShellCommand {
        let mut words =
            Vec::from_iter(self.words.iter().chain(&["-p", name]).map(ToString::to_string));
        words.extend(
            self.files()
                .chain(last.map(|it| ("-f", it)))
                .flat_map(|(option, file)| [option.into(), file.display().to_string()]),
        );
        command!("{}", words)
    }

    pub(super) fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut compose = Command::new(self.words[0]);
        compose
            .args(&self.words[1..])
            .args(self.sources.project_name.iter().flat_map(|it| ["-p", it]));
        for (option, file) in self.files() {
            compose.arg(option).arg(file);
        }
        if self.is_docker_stopped {
            // Compose would ping the daemon, and thereby start it.
            compose.env("DOCKER_HOST", "unix:///dev/null");
        }
        compose.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = compose.spawn().context("cannot run Compose")?;
        // If Compose has exited early, its own error is the better one.
        let _ = child.stdin.take().map(|mut pipe| pipe.write_all(self.input.as_bytes()));
        let ran = child.wait_with_output()?;
        let errors = String::from_utf8_lossy(&ran.stderr);
        ensure!(ran.status.success(), "cannot read the project: {}", errors.trim());
        if arguments.contains(&"json") && !self.has_warned.swap(true, Ordering::Relaxed) {
            io::stderr().write_all(&ran.stderr)?;
        }
        Ok(String::from_utf8(ran.stdout)?)
    }

    fn files(&self) -> impl Iterator<Item = (&'static str, &PathBuf)> {
        let Sources { file, env_file, .. } = &self.sources;
        env_file.iter().map(|it| ("--env-file", it)).chain(file.iter().map(|it| ("-f", it)))
    }

    fn parse(&self, arguments: &[&str]) -> anyhow::Result<Project> {
        let text = self.run(&[arguments, &["--format", "json"]].concat())?;
        serde_json::from_str(&text).context("cannot parse the output of `docker compose config`")
    }

    fn add_each_profile(&self, mut all: Project) -> anyhow::Result<Project> {
        for profile in self.run(&["config", "--profiles"])?.lines() {
            match self.parse(&["--profile", profile, "config"]) {
                Ok(own) => {
                    all.services.extend(own.services);
                    all.networks.extend(own.networks);
                    all.volumes.extend(own.volumes);
                }
                Err(error) => {
                    output::warn(format_args!("profile {profile} is not checked: {error}"))
                }
            }
        }
        Ok(all)
    }
}

/// Returns the numbers of a version such as `v2.26.1-4`.
pub(super) fn release(version: &str) -> [u32; 3] {
    let mut parts = version.trim_start_matches('v').split(|it: char| !it.is_ascii_digit());
    [(); 3].map(|()| parts.next().and_then(|it| it.parse().ok()).unwrap_or(0))
}

/// Podman can provide a `docker` command.
pub(super) fn has_only_podman() -> bool {
    let version = |program| stdout(Command::new(program).arg("--version"));
    version("docker").or_else(|| version("podman")).is_some_and(|it| it.starts_with("podman"))
}

/// Returns whether a `docker` command would start a stopped daemon. Uses `systemctl`, because
/// only root can see which process has the socket.
fn docker_awaits_activation() -> bool {
    let is_active =
        |unit: &str| stdout(Command::new("systemctl").args(["is-active", unit])).is_some();
    is_active("docker.socket") && !is_active("docker.service")
}

pub(super) fn stdout(command: &mut Command) -> Option<String> {
    let ran = command.output().ok().filter(|ran| ran.status.success())?;
    String::from_utf8(ran.stdout).ok()
}
