//! Finds the parts of a project that depend on this shell, or on the user who runs Compose.
//!
//! Compose loads the project with other variables, and the result is compared with the real one.

use std::{env, os::unix::fs::symlink};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_terminal::output::join_with_and;

use crate::{
    deploy::facts::data::{USER_MARK, UserMount},
    read::{program::Program, project::Project},
};

/// The variables on which a project may depend, because every login sets them, or because they only
/// select the Docker client and daemon.
const LOGIN_VARIABLES: [&str; 7] =
    ["PATH", "HOME", "PWD", "USER", "LOGNAME", "DOCKER_CONFIG", "DOCKER_HOST"];
/// The variables whose effect the comparison misses. It loads named files with all profiles, and
/// its result lacks the names of images and containers.
const UNCOMPARED_VARIABLES: [&str; 3] =
    ["COMPOSE_FILE", "COMPOSE_PROFILES", "COMPOSE_COMPATIBILITY"];

/// Fails if the project depends on this shell, whose variables the other hosts do not get. Returns
/// the mounts that change if Compose reads it as another user.
pub(super) fn check(program: &Program, project: &Project) -> anyhow::Result<Vec<UserMount>> {
    let docker_host = env::var("DOCKER_HOST").unwrap_or_default();
    ensure!(
        docker_host.is_empty() || docker_host.starts_with("unix://"),
        "DOCKER_HOST selects another machine; unset it, and run this command on a host of the cluster"
    );

    let all_names: Vec<String> =
        env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect();
    let mut names: Vec<&str> = all_names.iter().map(String::as_str).collect();
    names.retain(|name| !LOGIN_VARIABLES.contains(name));

    // Use a link to the real home, in which Compose may need its plugins or the project's files.
    let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
    let home = directory.path().join("home");
    symlink(env::home_dir().unwrap_or_else(|| "/".into()), &home)?;
    let home = home.to_string_lossy();
    let user = [("HOME", Some(&*home)), ("USER", Some(USER_MARK)), ("LOGNAME", Some(USER_MARK))];

    // Most projects depend on neither, which a single run of Compose shows.
    let stranger: Vec<_> = names.iter().map(|name| (*name, None)).chain(user).collect();
    if program.project_with(&stranger).is_ok_and(|other| other.equals(project)) {
        return refuse_variables(Vec::new()).map(|()| Vec::new());
    }

    refuse_variables(variables_in_use(program, &configuration(program, &[]), &names))?;
    if !project.services.values().flat_map(|service| &service.volumes).any(|mount| mount.is_bind())
    {
        return Ok(Vec::new());
    }
    let marked = program.project_with(&user).or_else(|_| program.project_with(&user[..1]))?;
    Ok(user_mounts(project, &marked, &home))
}

fn refuse_variables(mut in_use: Vec<&str>) -> anyhow::Result<()> {
    for name in UNCOMPARED_VARIABLES {
        if env::var_os(name).is_some_and(|value| !value.is_empty()) && !in_use.contains(&name) {
            in_use.push(name);
        }
    }

    ensure!(
        in_use.is_empty(),
        "the project depends on {} in this shell, which other hosts do not get; move each value to .env",
        join_with_and(in_use)
    );
    Ok(())
}

/// Returns the variables without which the configuration differs from `expected`, by bisection.
fn variables_in_use<'a>(
    program: &Program,
    expected: &Option<Value>,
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

/// Returns the project's document with the variables in `without` unset, or `None` if it does not
/// load then.
fn configuration(program: &Program, without: &[&str]) -> Option<Value> {
    let variables: Vec<_> = without.iter().map(|name| (*name, None)).collect();
    program.project_with(&variables).ok().map(|project| project.document)
}

/// `marked` is the project of the user [`USER_MARK`], whose home directory is `home`.
fn user_mounts(project: &Project, marked: &Project, home: &str) -> Vec<UserMount> {
    let mut mounts = Vec::new();
    for (name, service) in project.services() {
        let marked_mounts =
            marked.services.get(name).into_iter().flat_map(|service| &service.volumes);
        for (mount, marked) in service.volumes.iter().zip(marked_mounts) {
            let in_home = marked.source.strip_prefix(home);
            if mount.is_bind() && (in_home.is_some() || marked.source.contains(USER_MARK)) {
                mounts.push(UserMount {
                    service: name.into(),
                    target: mount.target.clone(),
                    source: mount.source.clone(),
                    pattern: in_home.unwrap_or(&marked.source).into(),
                    is_in_home: in_home.is_some(),
                });
            }
        }
    }
    mounts
}
