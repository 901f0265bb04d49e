//! Writes the override file with which an unedited project runs on several hosts.
//!
//! Compose creates the project's networks with weft's driver under their own names, so the settings in
//! the original files keep applying. Each service gets a profile, so it runs only where it is selected.

mod plan;
mod overrides;
mod placement;
mod layout;
mod file;
#[cfg(test)]
mod tests;

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};

use self::layout::Layout;
pub(super) use self::plan::Plan;
use super::{
    program::{Program, has_only_podman, release},
    project::Project,
    surroundings::Surroundings,
};

const DEFAULT_FILE: &str = "compose.weft.yaml";
/// The first Compose with `!override`.
const MIN_COMPOSE: &str = "2.24.4";

/// Makes `program` read exactly the original files, and returns the path to write.
pub(super) fn prepare(program: &mut Program, path: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    // Some builds have the version `dev`. The merged project shows whether they have the tags.
    ensure!(
        !([1, 0, 0]..release(MIN_COMPOSE)).contains(&release(&program.version)),
        "Compose {} lacks !override and !reset; install {MIN_COMPOSE} or later on every host",
        program.version
    );
    ensure!(
        !has_only_podman(),
        "--write supports only Docker; omit it to list the changes for Podman"
    );
    if program.sources.file.is_empty() {
        program.sources.file = program.default_files()?;
    }
    let files = &mut program.sources.file;
    ensure!(
        files.iter().all(|it| it != Path::new("-")),
        "--write cannot use standard input, because each host needs the file"
    );
    let earlier = files.extract_if(.., |it| file::read(it).is_ok_and(|it| it.is_some())).last();
    let first =
        files.first().context("--write needs the project's own files; add them with --file")?;
    Ok(path.or(earlier).unwrap_or_else(|| first.with_file_name(DEFAULT_FILE)))
}

/// Writes the file if Compose accepts it, and replaces `project` with the merged one.
pub(super) fn write(
    program: &mut Program,
    path: &Path,
    project: &mut Project,
    surroundings: &Surroundings,
) -> anyhow::Result<Plan> {
    let (earlier, enabled) = (file::read(path)?, program.run(&["config", "--services"])?);
    ensure!(
        !enabled.trim().is_empty(),
        "every service has a profile; set COMPOSE_PROFILES to those that you use"
    );
    let layout = Layout::new(project, surroundings, &Vec::from_iter(enabled.lines()));
    let mut hosts = earlier.as_deref().map(file::hosts).unwrap_or_default();
    let placement = placement::choose(&layout, &hosts)?;
    if surroundings.hosts.len() > 1 && surroundings.drivers.is_some() {
        hosts = placement.by_service(&layout);
    }
    let text = file::text(&hosts, &overrides::of(&layout));

    let draft = file::write_draft(path, &text)?;
    program.sources.file.push(draft.clone());
    let merged = program.project().and_then(|merged| {
        ensure!(
            layout.is_applied_in(&merged),
            "Compose ignores !override or !reset; install {MIN_COMPOSE} or later"
        );
        if earlier.as_ref() != Some(&text) {
            fs::rename(&draft, path)?;
        }
        Ok(merged)
    });
    // The draft is gone if it was renamed.
    let _ = fs::remove_file(&draft);
    let merged = merged.with_context(|| format!("cannot write {}", path.display()))?;
    program.sources.file.pop();
    let original = program.command_line(&project.name);
    program.sources.file.push(path.into());
    let directory = std::path::absolute(&program.sources.file[0])?.with_file_name("");
    let plan = Plan::new(
        &layout,
        &placement,
        (path, &directory),
        [original, program.command_line(&project.name)],
    );
    *project = merged;
    surroundings.complete(project);
    Ok(plan)
}
