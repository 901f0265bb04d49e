//! Reads the project's directory, and refuses one that other hosts could not reproduce.

use std::{
    collections::BTreeSet,
    env,
    path::{self, Path, PathBuf},
};

use anyhow::Context as _;
use serde_json::Value;
use weft_executor::{ancestors, paths::Paths};
use weft_model::CollectTree as _;

use crate::{
    deploy::facts::workspace::Workspace,
    read::{files::Files, program::Program, project::Project},
};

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
        modes: ancestors::modes(&directory)
            .with_context(|| format!("cannot read {}", directory.display()))?,
        inputs: Paths::default(),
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
