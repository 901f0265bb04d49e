//! Reads the project's directory, and refuses one that other hosts could not reproduce.

use std::{
    collections::BTreeSet,
    env,
    path::{self, Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;
use weft_model::CollectTree as _;
use weft_terminal::output::join_with_and;

use crate::{
    deploy::facts::workspace::Workspace,
    read::{
        files::Files,
        program::{Program, stdout},
        project::Project,
    },
};

/// The variables on which a project may depend, because every login sets them, or because they only
/// select the Docker client and daemon.
const LOGIN_VARIABLES: [&str; 7] =
    ["PATH", "HOME", "PWD", "USER", "LOGNAME", "DOCKER_CONFIG", "DOCKER_HOST"];

/// Resolves the project's files relative to its directory. Fails if one is outside the
/// directory, unless it is an env file with an absolute path.
pub(crate) fn read(
    program: &Program,
    files: &Files,
    project: &Project,
) -> anyhow::Result<Workspace> {
    let directory = files.directory()?;
    let inside = |file: &PathBuf| {
        relative(file, &directory).with_context(|| {
                format!("{} is outside the project's directory, so other hosts would lack it; move it there", file.display())
            })
    };

    let mut options = Vec::new();
    if let Some(name) = &program.project_options.project_name {
        options.extend(["-p".into(), name.clone()]);
    }
    for file in &program.project_options.env_file {
        let name = if file.is_absolute() {
            inside(file).unwrap_or_else(|_| file.display().to_string())
        } else {
            inside(file)?
        };
        options.extend(["--env-file".into(), name]);
    }

    let mut paths = BTreeSet::from([path::absolute(&files.originals[0])?]);
    add_paths(&project.document, &mut paths);
    let ancestors = paths.iter().flat_map(|path| path.ancestors());
    let mut aliases: BTreeSet<PathBuf> = ancestors.map(Path::to_owned).collect_tree();
    aliases.retain(|path| {
        *path != directory && path.canonicalize().is_ok_and(|real| real == directory)
    });
    paths.retain(|path| path.canonicalize().is_ok_and(|real| directory.starts_with(real)));

    let has_hooks = |name: &str| {
        ["pre_stop", "post_start"]
            .iter()
            .any(|key| !project.document["services"][name][key].is_null())
    };
    let hooked_services =
        project.service_names().filter(|name| has_hooks(name)).map(Into::into).collect_tree();

    Ok(Workspace {
        project: project.name.clone(),
        aliases,
        enclosing: paths,
        hooked_services,
        remote_directories: remote_directories(&directory),
        originals: files.originals.iter().map(inside).collect::<Result<_, _>>()?,
        override_name: inside(&files.override_file()?.path)?,
        selection_name: inside(&files.selection()?.path)?,
        options,
        directory,
    })
}

/// Adds every absolute path in a part of Compose's output.
fn add_paths(value: &Value, paths: &mut BTreeSet<PathBuf>) {
    match value {
        Value::String(text) if text.starts_with('/') => drop(paths.insert(text.into())),
        Value::Array(items) => items.iter().for_each(|item| add_paths(item, paths)),
        Value::Object(entries) => entries.values().for_each(|entry| add_paths(entry, paths)),
        _ => {}
    }
}

/// Returns the candidates for the project's directory on a new host: the same path as here, and
/// then possibly a path relative to the SSH user's home.
fn remote_directories(directory: &Path) -> Vec<String> {
    let mut candidates = vec![directory.display().to_string()];
    if let Some(path) = path_in_home(directory)
        && path.file_name().is_some()
    {
        candidates.push(path.display().to_string());
    }
    candidates
}

/// Returns the project's directory relative to the home directory that contains it, if any.
fn path_in_home(directory: &Path) -> Option<PathBuf> {
    if let Ok(below) = directory.strip_prefix("/home") {
        // Skip the user's name.
        return Some(below.components().skip(1).collect());
    }
    let home = env::home_dir()?;
    directory.strip_prefix(home).ok().map(Path::to_path_buf)
}

/// Returns the part of `path` below `directory`, or `None` if the path is outside it or is not
/// UTF-8. `directory` must be canonical, but `path` need not exist.
pub(crate) fn relative(path: &Path, directory: &Path) -> Option<String> {
    let path = path::absolute(path).ok()?;
    let base = path
        .ancestors()
        .find(|ancestor| ancestor.canonicalize().is_ok_and(|real| real == directory))?;

    let below = path.strip_prefix(base).ok()?;
    if below.starts_with("..") {
        return None;
    }
    below.to_str().map(String::from)
}

/// Fails if the project depends on this shell, whose variables the other hosts do not get.
pub(crate) fn refuse_shell_variables(program: &Program) -> anyhow::Result<()> {
    let docker_host = env::var("DOCKER_HOST").unwrap_or_default();
    ensure!(
        docker_host.is_empty() || docker_host.starts_with("unix://"),
        "DOCKER_HOST selects another machine; unset it, and run this command on a host of the cluster"
    );

    // Find the variables that matter by unsetting them, and comparing Compose's configuration.
    let all_names: Vec<String> =
        env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect();
    let names: Vec<&str> = all_names
        .iter()
        .map(String::as_str)
        .filter(|name| !LOGIN_VARIABLES.contains(name))
        .collect();
    let mut in_use = variables_in_use(program, &configuration(program, &[]), &names);

    // Check these variables directly. Unsetting them never changes the configuration above, which
    // comes from named files, has all profiles, and lacks the names of images and containers.
    for name in ["COMPOSE_FILE", "COMPOSE_PROFILES", "COMPOSE_COMPATIBILITY"] {
        if env::var_os(name).is_some_and(|value| !value.is_empty()) && !in_use.contains(&name) {
            in_use.push(name);
        }
    }

    if !in_use.is_empty() {
        bail!(
            "the project depends on {} in this shell, which other hosts do not get; move each value to .env",
            join_with_and(in_use)
        );
    }
    Ok(())
}

/// Returns the variables without which the configuration differs from `expected`, by bisection.
fn variables_in_use<'a>(
    program: &Program,
    expected: &Option<String>,
    names: &[&'a str],
) -> Vec<&'a str> {
    if names.is_empty() || configuration(program, names) == *expected {
        return Vec::new();
    }
    if names.len() == 1 {
        return names.to_vec();
    }

    let (first, second) = names.split_at(names.len() / 2);
    let found =
        [variables_in_use(program, expected, first), variables_in_use(program, expected, second)]
            .concat();
    // Unsetting both halves changes the configuration, but unsetting only one may not, as with
    // `${A:-$B}`. Report all the names in that case.
    if found.is_empty() { names.to_vec() } else { found }
}

/// Returns the output of `docker compose config` with the variables in `without` unset, or `None`
/// if the command fails.
fn configuration(program: &Program, without: &[&str]) -> Option<String> {
    let compose = program.plain_command().option(
        "file",
        program.project_options.file.iter().map(|file| file.display()).collect::<Vec<_>>(),
    );
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("{compose} --profile '*' config || {compose} config")]);
    for name in without {
        shell.env_remove(name);
    }
    stdout(&mut shell)
}
