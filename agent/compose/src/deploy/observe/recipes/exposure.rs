//! Finds the services' data and secrets in a build context.
//!
//! In a writable mount, a file is data unless it matches Git's version. Without Git, a mount in
//! the context is data as a whole, unless it is declared as files. If the mount has the whole context, only the operator's ignore
//! file can tell the two apart.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use weft_executor::paths::{Paths, dotted, normalise};

use super::context::{Filter, Survey};
use crate::{
    deploy::{
        facts::{
            recipes::{Context, Exposure, Recipe},
            records::Item,
            views::View,
            workspace::Workspace,
        },
        observe::observer::Observer,
        plan::data::{DataPlan, inventory},
    },
    read::git::Git,
};

/// The absolute paths on this host that belong to services.
pub(super) struct Holdings<'a> {
    pub(super) view: &'a View,
    workspace: &'a Workspace,
    /// The paths in which a service can keep files of its own.
    data: Paths,
    /// The project's directory, if a service can write all of it.
    directory: Option<&'a Path>,
    /// The services that mount each secret's file.
    secrets: BTreeMap<PathBuf, BTreeSet<String>>,
    /// The files that Compose reads, which every host gets.
    inputs: Paths,
}

impl<'a> Holdings<'a> {
    pub(super) fn new(view: &'a View, plan: &DataPlan, observer: &'a Observer<'a>) -> Self {
        let workspace = observer.workspace();
        let mut data = absolute(&plan.paths, workspace);
        // Only Git can tell what a service has written among the declared files.
        if observer.git.is_some() {
            data.extend(&absolute(&plan.declared_files, workspace));
        }
        for surveyed in &plan.items {
            if let Item::OutsidePath(path) = &surveyed.item {
                data.insert(resolved(Path::new(path)));
            }
        }

        let project = &view.project;
        let mut secrets = BTreeMap::new();
        for file in project.secret_files().chain(ssh_keys(view)) {
            let users = project.services_where(|name, _| {
                view.mounted_by(name).iter().any(|path| file.starts_with(path))
            });
            secrets.insert(resolved(&file), users.into_iter().map(Into::into).collect());
        }

        let mut services = project.services.values();
        let is_writable =
            services.any(|service| inventory::writes_directory(project, service, workspace));
        let directory = is_writable.then_some(workspace.directory.as_path());
        let inputs = absolute(&view.inputs, workspace);
        Self { view, workspace, data, directory, secrets, inputs }
    }

    /// Completes `context`, and adds what it exposes to `recipe`.
    pub(super) fn survey(
        &self,
        context: &mut Context,
        filter: &Filter,
        recipe: &mut Recipe,
    ) -> anyhow::Result<Survey> {
        let root = &resolved(&context.root);
        let workspace = self.workspace;
        let generated = absolute(&workspace.generated(), workspace);
        context.generated = generated.iter().filter_map(|file| below(root, file)).collect();

        let writable = self.data.iter().map(PathBuf::as_path).chain(self.directory);
        context.writable = writable.filter_map(|path| overlap(root, path)).collect();
        let has_secret = self.secrets.keys().any(|file| file.starts_with(root));
        if (has_secret || !context.writable.is_empty())
            && let Ok(metadata) = filter.file.metadata()
        {
            recipe.ignored_since = recipe.ignored_since.max(metadata.mtime());
        }
        context.writable.retain(|path| filter.reaches(path));

        // A context outside the project can have a repository of its own.
        let needs_git = !context.writable.is_empty() && root.is_dir();
        let git = if needs_git { Git::open(root)? } else { None };
        context.tracked = git.iter().flat_map(|git| git.files_in(Path::new("."))).collect();
        context.tracked.retain(|file| context.writable.covers(file));
        if git.is_none() && self.leave_to_rules(context, root) && !filter.file.exists() {
            recipe.exposures.push(Exposure::NoIgnoreFile(filter.file.clone()));
        }

        let survey = filter.survey(context)?;
        context.data = survey.data.clone();
        context.digest = survey.digest(context);

        let is_input = |path: &Path| self.inputs.contains(&normalise(&root.join(path)));
        for path in survey.data.iter().filter(|path| !is_input(path)) {
            if !self.secrets.contains_key(&normalise(&root.join(path))) {
                recipe.exposures.push(Exposure::Data(filter.line_for(path)));
            }
        }
        for path in &edits(git.as_ref(), context, &survey)? {
            if !is_input(path) && !filter.required.contains(path) {
                recipe.exposures.push(Exposure::Edit(normalise(&root.join(path))));
            }
        }
        recipe.exposures.extend(self.exposed_secrets(root, filter));
        recipe.mounted_sources.extend(self.mounts_with_sources(root, &survey));
        Ok(survey)
    }

    /// Makes sources of the files that are writable only through a mount of the whole context, or of
    /// the project's directory. Returns whether there is such a mount.
    fn leave_to_rules(&self, context: &mut Context, root: &Path) -> bool {
        let directory = self.directory.and_then(|directory| overlap(root, directory));
        let is_whole = |path: &Path| path == Path::new(".") || Some(path) == directory.as_deref();

        let has_whole = context.writable.iter().any(|path| is_whole(path));
        context.writable.retain(|path| !is_whole(path));
        has_whole
    }

    fn exposed_secrets(&self, root: &Path, filter: &Filter) -> Vec<Exposure> {
        let mut exposures = Vec::new();
        for (file, users) in &self.secrets {
            if let Some(path) = below(root, file)
                && file.exists()
                && filter.includes(&path)
                && !self.inputs.contains(file)
            {
                exposures.push(Exposure::Secret {
                    ignore: filter.line_for(&path),
                    users: users.clone(),
                });
            }
        }
        exposures
    }

    fn mounts_with_sources(&self, root: &Path, survey: &Survey) -> Vec<PathBuf> {
        let sources: Paths = survey.sources.keys().collect();
        let has_sources =
            |mount: &&PathBuf| overlap(root, mount).is_some_and(|path| sources.has_within(&path));
        self.data.iter().filter(has_sources).cloned().collect()
    }
}

/// Returns the tracked sources that a service may have changed.
fn edits(git: Option<&Git>, context: &Context, survey: &Survey) -> anyhow::Result<Paths> {
    let Some(git) = git else { return Ok(Paths::default()) };
    let mut edits = context.tracked.clone();
    edits.retain(|file| survey.sources.get(file).is_some_and(|entry| !entry.is_directory()));

    for mount in &context.writable {
        let clean = git.clean_files(mount)?;
        edits.retain(|file| !clean.contains(file));
    }
    Ok(edits)
}

/// Returns the files in `build.ssh`, whose entries have the form `ID: PATH`.
fn ssh_keys(view: &View) -> Vec<PathBuf> {
    let builds = view.project.services.values().filter_map(|service| service.build.as_ref());
    let entries = builds.filter_map(|build| build["ssh"].as_array()).flatten();
    entries
        .filter_map(|entry| Some(entry.as_str()?.split_once(": ")?.1.replace("$$", "$").into()))
        .collect()
}

fn absolute(paths: &Paths, workspace: &Workspace) -> Paths {
    paths.iter().map(|path| normalise(&workspace.directory.join(path))).collect()
}

/// Follows the symbolic links in `path`, unless it does not exist.
fn resolved(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.into())
}

fn below(root: &Path, path: &Path) -> Option<PathBuf> {
    path.strip_prefix(root).ok().map(dotted)
}

/// Returns the part of the context at `root` that is in `directory`.
fn overlap(root: &Path, directory: &Path) -> Option<PathBuf> {
    if root.starts_with(directory) { Some(dotted("")) } else { below(root, directory) }
}
