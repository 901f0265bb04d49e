//! Finds the mounts whose source depends on the user who runs Compose.

use std::{env, os::unix::fs::symlink};

use anyhow::Context as _;

use crate::{
    deploy::facts::data::{USER_MARK, UserMount},
    read::{program::Program, project::Project},
};

/// Finds the mounts that change if Compose reads the project as another user.
pub(crate) fn read(project: &Project, program: &Program) -> anyhow::Result<Vec<UserMount>> {
    let mut all_mounts = project.services.values().flat_map(|service| &service.volumes);
    let Some(home) = env::home_dir().filter(|_| all_mounts.any(|mount| mount.is_bind())) else {
        return Ok(Vec::new());
    };

    // Use a link to the real home, in which Compose may need its plugins or the project's files.
    let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
    let link = directory.path().join("home");
    symlink(home, &link)?;
    let link = link.to_string_lossy();

    let variables = [("HOME", &*link), ("USER", USER_MARK), ("LOGNAME", USER_MARK)];
    let marked =
        program.project_with(&variables).or_else(|_| program.project_with(&variables[..1]))?;

    let mut mounts = Vec::new();
    for (name, service) in project.services() {
        let marked_mounts =
            marked.services.get(name).into_iter().flat_map(|service| &service.volumes);
        for (mount, marked) in service.volumes.iter().zip(marked_mounts) {
            let in_home = marked.source.strip_prefix(&*link);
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
    Ok(mounts)
}
