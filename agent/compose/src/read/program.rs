//! Runs Compose, which resolves a project's files, variables and defaults.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use serde_json::{Map, Value, json};
use weft_executor::{
    compose_output::{is_json_failure, print_new_warnings},
    compose_plugin::ComposePlugin,
};
use weft_model::CollectTree as _;
use weft_shell::{ShellCommand, command};
use weft_terminal::output;

use super::project::Project;

/// The ways to run Compose: Docker's plugin, the standalone program and Podman's provider.
const COMMANDS: [&[&str]; 3] =
    [&["docker", "compose"], &["docker-compose"], &["podman", "compose"]];
/// The files that Compose looks for, in its order.
const FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
pub(crate) const OVERRIDES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];

/// A dummy project for reading Compose's own variables. Compose interpolates their values into its
/// labels.
const VARIABLES_PROBE: &str = r#"{name: probe, services: {probe: {image: probe, labels: {
    list: "${COMPOSE_FILE:-}", separator: "${COMPOSE_PATH_SEPARATOR:-:}",
    compatibility: "${COMPOSE_COMPATIBILITY:-}"}}}}"#;
/// A dummy project for reading the separator. Compose names its image `probe-probe` or `probe_probe`.
const SEPARATOR_PROBE: &str = "{services: {probe: {build: .}}}";

/// The name of an environment variable, and its value unless it is unset.
pub(crate) type Variable<'a> = (&'a str, Option<&'a str>);

#[derive(Args, Clone, Debug)]
pub(crate) struct ProjectOptions {
    /// Compose file. Repeat it for overrides. Only `weft compose check` takes - for standard input
    /// (default: as for Compose)
    #[arg(long, short, value_name = "FILE")]
    pub(crate) file: Vec<PathBuf>,
    /// Project name (default: as for Compose)
    #[arg(long, short, value_name = "NAME")]
    pub(crate) project_name: Option<String>,
    /// File with the variables for interpolation (default: .env)
    #[arg(long, value_name = "FILE")]
    pub(crate) env_file: Vec<PathBuf>,
}

impl ProjectOptions {
    pub(crate) fn is_piped(&self) -> bool {
        self.file.iter().any(|file| file == Path::new("-"))
    }

    /// Returns the arguments that pass the files to Compose.
    fn file_arguments(&self) -> Vec<&Path> {
        let env_files = self.env_file.iter().flat_map(|file| [Path::new("--env-file"), file]);
        let files = self.file.iter().flat_map(|file| [Path::new("-f"), file]);
        env_files.chain(files).collect()
    }
}

/// The files that Compose loads when it is run without `--file`.
#[derive(Default)]
pub(crate) struct Defaults {
    pub(crate) files: Vec<PathBuf>,
    /// The override that Compose would also load if it existed.
    pub(crate) free_override: Option<PathBuf>,
    /// The overrides that Compose ignores, because it loads only the first that it finds.
    pub(crate) hidden_overrides: Vec<PathBuf>,
    /// The separator in `COMPOSE_FILE`.
    pub(crate) separator: String,
}

impl Defaults {
    /// Searches the working directory and its parents, as Compose does without `COMPOSE_FILE`.
    fn search(separator: String) -> io::Result<Self> {
        let mut defaults = Self { separator, ..Self::default() };
        for depth in 0..env::current_dir()?.components().count() {
            let directory = PathBuf::from("../".repeat(depth));
            let Some(main) = existing(&directory, &FILES).next() else { continue };

            defaults.files.push(main.clone());
            let mut overrides = existing(&directory, &OVERRIDES);
            match overrides.next() {
                Some(first) => defaults.files.push(first),
                None => {
                    let extension =
                        format!("override.{}", main.extension().unwrap_or_default().display());
                    defaults.free_override = Some(main.with_extension(extension));
                }
            }
            defaults.hidden_overrides.extend(overrides);
            break;
        }
        Ok(defaults)
    }
}

/// An installed Compose, with the options that select a project.
#[derive(Clone)]
pub(crate) struct Program {
    pub(crate) words: &'static [&'static str],
    /// The program to run in place of `words`.
    plugin: Option<ComposePlugin>,
    pub(crate) version: String,
    pub(crate) project_options: ProjectOptions,
    /// The text to send to Compose's standard input, which it reads as the file `-`.
    input: String,
    /// Whether Compose's warnings are printed, for example about unset variables. Those about a
    /// probe or a mirror would name files that the user does not have.
    prints_warnings: bool,
    /// The result of [`Self::separator`].
    separator: OnceLock<String>,
    /// Whether `COMPOSE_COMPATIBILITY` is set for the working directory, once that has been read.
    has_compatibility: OnceLock<bool>,
    pub(crate) is_docker_stopped: bool,
}

impl Program {
    /// Finds the first supported Compose command. Reads standard input if that is one of the files.
    pub(crate) fn find(project_options: ProjectOptions) -> anyhow::Result<Self> {
        let plugin = ComposePlugin::find();
        for words in COMMANDS {
            let listed = plugin.as_ref().map(|plugin| plugin.version.clone());
            let Some(version) = listed.or_else(|| supported_version(words)) else { continue };

            let input = if project_options.is_piped() {
                io::read_to_string(io::stdin())?
            } else {
                String::new()
            };
            let is_docker_stopped =
                env::var_os("DOCKER_HOST").is_none() && docker_awaits_activation();
            return Ok(Self {
                words,
                plugin,
                version,
                project_options,
                input,
                prints_warnings: true,
                separator: OnceLock::new(),
                has_compatibility: OnceLock::new(),
                is_docker_stopped,
            });
        }

        if has_only_podman() {
            bail!(
                "cannot read the project with podman-compose; install the standalone \
                 docker-compose 2 or later, which needs no Docker"
            );
        }
        bail!("cannot find Docker Compose 2 or later; install its plugin")
    }

    /// Returns the project with the services of all profiles.
    pub(crate) fn project(&self) -> anyhow::Result<Project> {
        let mut project = self.load_all_profiles()?;
        if project.needs_separator() {
            project.set_separator(self.separator()?);
        }
        Ok(project)
    }

    /// Returns the services of `project` that start only with `--profile`, or if they are named.
    pub(crate) fn disabled_services(&self, project: &Project) -> anyhow::Result<BTreeSet<String>> {
        let mut disabled = project.services_where(|_, service| !service.profiles.is_empty());
        if !disabled.is_empty() {
            let enabled = self.run(&["config", "--services"])?;
            disabled.retain(|name| enabled.lines().all(|line| line != *name));
        }
        Ok(disabled.into_iter().map(String::from).collect_tree())
    }

    fn load_all_profiles(&self) -> anyhow::Result<Project> {
        if let Ok(project) = self.parse(&["--profile", "*", "config"]) {
            return Ok(project);
        }

        // Profiles can exclude each other, or need files that only their own host has. Require only
        // the enabled services to be valid, and read the others with fewer checks.
        let enabled = self.parse(&["config"])?;
        self.parse(&["--profile", "*", "config", "--no-consistency", "--no-env-resolution"])
            .or_else(|_| self.add_each_profile(enabled))
    }

    /// Asks Compose for the separator in its names, with the variables of the project's directory.
    fn separator(&self) -> anyhow::Result<&str> {
        if let Some(separator) = self.separator.get() {
            return Ok(separator);
        }

        let directory = self.directory()?;
        if directory == Path::new(".") && self.has_compatibility.get() == Some(&false) {
            return Ok(self.separator.get_or_init(|| "-".into()));
        }

        let mut probe = self.merging(SEPARATOR_PROBE);
        probe.project_options.file = vec!["-".into()];
        probe.project_options.project_name = Some("probe".into());
        let mut command = probe.command();
        command.arg("--project-directory").arg(directory);
        let image = probe.output(command, &["config", "--images"])?;

        let separator = image.trim().strip_circumfix("probe", "probe");
        let separator = separator.context("cannot read how Compose names the project's images")?;
        Ok(self.separator.get_or_init(|| separator.into()))
    }

    /// Returns the project's directory, which can be relative.
    pub(crate) fn directory(&self) -> anyhow::Result<PathBuf> {
        let mut files = self.project_options.file.clone();
        if files.is_empty() {
            files = self.defaults()?.files;
        }
        let first = files.iter().find(|file| *file != Path::new("-"));
        Ok(first.map_or_else(|| ".".into(), |file| file.with_file_name(".")))
    }

    /// Returns the project as Compose reads it with other values of some environment `variables`.
    /// Prints no warnings, because the user has not chosen those values.
    pub(crate) fn project_with(&self, variables: &[Variable<'_>]) -> anyhow::Result<Project> {
        let quiet = Self { prints_warnings: false, ..self.clone() };
        quiet
            .parse_with(variables, &["--profile", "*", "config"])
            .or_else(|_| quiet.parse_with(variables, &["config"]))
    }

    pub(crate) fn is_for_podman(&self) -> bool {
        self.plugin.is_none() && has_only_podman()
    }

    /// Returns a program that also reads `text`, as its last file.
    pub(crate) fn merging(&self, text: &str) -> Self {
        let mut project_options = self.project_options.clone();
        if !text.is_empty() {
            project_options.file.push("-".into());
        }
        Self { project_options, input: text.into(), prints_warnings: false, ..self.clone() }
    }

    /// Returns a program that reads the project `name` from a mirror of the file system, whose root
    /// directory is `root`.
    pub(crate) fn in_mirror(&self, root: &Path, name: &str) -> io::Result<Self> {
        let mut project_options = self.project_options.clone();
        project_options.project_name = Some(name.into());
        for file in project_options
            .file
            .iter_mut()
            .chain(&mut project_options.env_file)
            .filter(|file| *file != Path::new("-"))
        {
            let directory = file.with_file_name(".").canonicalize()?;
            let absolute = directory.join(file.file_name().unwrap_or_default());
            *file = root.join(absolute.strip_prefix("/").unwrap_or(&absolute));
        }

        // The mirror can have another `.env`, and therefore another separator.
        let separator =
            if root == Path::new("/") { self.separator.clone() } else { OnceLock::new() };
        Ok(Self { project_options, prints_warnings: false, separator, ..self.clone() })
    }

    /// Returns the values that the variables in `names` have for the project.
    pub(crate) fn variables(&self, names: &[&str]) -> anyhow::Result<BTreeMap<String, String>> {
        if names.is_empty() {
            return Ok(BTreeMap::new());
        }

        // Compose prints no secret, so let it interpolate the values into a dummy service.
        let labels: Map<String, Value> =
            names.iter().map(|name| ((*name).into(), format!("${{{name}:-}}").into())).collect();
        let mut probe = self.merging(
            &json!({"services": {"weft.probe": {"image": "probe", "labels": labels}}}).to_string(),
        );
        probe.project_options.file.dedup();

        let service = probe
            .parse(&["config", "weft.probe"])?
            .services
            .remove("weft.probe")
            .unwrap_or_default();
        Ok(service
            .labels
            .into_iter()
            .map(|(name, value)| (name, value.replace("$$", "$")))
            .collect_tree())
    }

    /// Returns `texts` with the variables of the project in `directory`, even if it does not load.
    pub(crate) fn interpolate(
        &self,
        directory: &Path,
        texts: &[String],
    ) -> anyhow::Result<Vec<String>> {
        let document =
            json!({"name": "probe", "services": {"probe": {"image": "probe", "command": texts}}});
        let mut probe = self.merging(&document.to_string());
        probe.project_options.file = vec!["-".into()];

        let project =
            probe.parse(&["--project-directory", &directory.to_string_lossy(), "config"])?;
        let words =
            project.document["services"]["probe"]["command"].as_array().into_iter().flatten();
        Ok(words.filter_map(Value::as_str).map(|word| word.replace("$$", "$")).collect())
    }

    /// Returns the files that Compose reads without `--file`.
    pub(crate) fn defaults(&self) -> anyhow::Result<Defaults> {
        // Let Compose resolve the variables in a dummy project. That reads `.env` in the usual way,
        // and works even if the real project does not load.
        let mut probe = self.merging(VARIABLES_PROBE);
        probe.project_options.file = vec!["-".into()];
        let mut service = probe.parse(&["config"])?.services.remove("probe").unwrap_or_default();
        let list = service.labels.remove("list").unwrap_or_default();
        let separator = service.labels.remove("separator").unwrap_or_default();
        let compatibility = service.labels.remove("compatibility").unwrap_or_default();
        self.has_compatibility.get_or_init(|| !compatibility.is_empty());

        if list.is_empty() {
            return Ok(Defaults::search(separator)?);
        }
        let files = list.split(&separator).map(PathBuf::from).collect();
        Ok(Defaults { files, separator, ..Defaults::default() })
    }

    /// Describes where the user must set `COMPOSE_FILE`: in the environment, or in an env file.
    pub(crate) fn variables_source(&self) -> String {
        if env::var_os("COMPOSE_FILE").is_some() {
            return "the environment of every host".into();
        }
        match self.project_options.env_file.last() {
            Some(file) => file.display().to_string(),
            None => ".env".into(),
        }
    }

    /// Returns the start of a Compose command line that selects the project without `-f`, so that
    /// Compose loads its default files.
    pub(crate) fn plain_command(&self) -> ShellCommand {
        self.with_project_options(command!("{}", self.words))
    }

    /// Adds the options that select the project, apart from `-f`.
    pub(crate) fn with_project_options(&self, command: ShellCommand) -> ShellCommand {
        let ProjectOptions { project_name, env_file, .. } = &self.project_options;
        command
            .option("project-name", project_name)
            .option("env-file", env_file.iter().map(|file| file.display()).collect::<Vec<_>>())
    }

    /// Runs Compose on the project, and returns its standard output.
    pub(crate) fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.output(self.command(), arguments)
    }

    fn output(&self, mut command: Command, arguments: &[&str]) -> anyhow::Result<String> {
        let mut child = command.args(arguments).spawn().context("cannot run Compose")?;
        if let Some(mut pipe) = child.stdin.take() {
            // Ignore a broken pipe. If Compose has exited early, its own error is the better one.
            let _ = pipe.write_all(self.input.as_bytes());
        }

        let output = child.wait_with_output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "cannot read the project: {}", errors.trim());

        if self.prints_warnings {
            print_new_warnings(&errors);
        }
        Ok(String::from_utf8(output.stdout)?)
    }

    fn command(&self) -> Command {
        let words = match &self.plugin {
            Some(plugin) => &[plugin.path.as_str()],
            None => self.words,
        };
        let mut compose = Command::new(words[0]);
        compose.args(&words[1..]);
        if let Some(name) = &self.project_options.project_name {
            compose.args(["-p", name]);
        }
        compose.args(self.project_options.file_arguments());

        if self.is_docker_stopped {
            // Hide the socket, or Compose would ping the daemon and thereby start it.
            compose.env("DOCKER_HOST", "unix:///dev/null");
        }
        compose.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        compose
    }

    /// Runs a `config` command, and parses its output.
    pub(crate) fn parse(&self, arguments: &[&str]) -> anyhow::Result<Project> {
        self.parse_with(&[], arguments)
    }

    fn parse_with(
        &self,
        variables: &[Variable<'_>],
        arguments: &[&str],
    ) -> anyhow::Result<Project> {
        let print = |format: &str| {
            let mut command = self.command();
            for (name, value) in variables {
                match value {
                    Some(value) => command.env(name, value),
                    None => command.env_remove(name),
                };
            }
            self.output(command, &[arguments, &["--format", format]].concat())
        };

        match print("json") {
            Err(error) if is_json_failure(&error.to_string()) => Project::parse(&print("yaml")?),
            printed => Project::parse(&printed?),
        }
    }

    /// Adds the services of each profile to `project`. Skips a profile that does not load, with a
    /// warning.
    fn add_each_profile(&self, mut project: Project) -> anyhow::Result<Project> {
        for profile in self.run(&["config", "--profiles"])?.lines() {
            match self.parse(&["--profile", profile, "config"]) {
                Ok(part) => project = project.merged(&part)?,
                Err(error) => {
                    output::warn(format_args!("profile {profile} is not checked: {error}"))
                }
            }
        }
        Ok(project)
    }
}

/// Returns the numbers of a version such as `v2.26.1-4`. Missing ones are zero.
pub(crate) fn release(version: &str) -> [u32; 3] {
    let parts =
        version.trim_start_matches('v').split(|character: char| !character.is_ascii_digit());
    let mut numbers = [0; 3];
    for (number, part) in numbers.iter_mut().zip(parts) {
        *number = part.parse().unwrap_or(0);
    }
    numbers
}

/// Returns whether the engine is Podman, which can also provide the `docker` command.
fn has_only_podman() -> bool {
    ["docker", "podman"]
        .into_iter()
        .find_map(|program| stdout(Command::new(program).arg("--version")))
        .is_some_and(|version| version.starts_with("podman"))
}

/// Returns the version of a Compose command, unless it is missing or cannot print JSON.
fn supported_version(words: &[&str]) -> Option<String> {
    let version = stdout(Command::new(words[0]).args(&words[1..]).args(["version", "--short"]))?;
    let prints_json = !version.starts_with("1.") && !version.contains("podman");
    prints_json.then(|| version.trim().to_owned())
}

fn existing(directory: &Path, names: &[&str]) -> impl Iterator<Item = PathBuf> {
    names.iter().map(|name| directory.join(name)).filter(|path| path.exists())
}

/// Returns whether a `docker` command would start a stopped daemon. Uses `systemctl`, because
/// only root can see which process has the socket.
fn docker_awaits_activation() -> bool {
    let is_active =
        |unit: &str| stdout(Command::new("systemctl").args(["is-active", unit])).is_some();
    is_active("docker.socket") && !is_active("docker.service")
}

/// Runs a command, and returns its standard output if it succeeds.
fn stdout(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|output| output.status.success())?;
    String::from_utf8(output.stdout).ok()
}
