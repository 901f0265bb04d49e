//! Loads the project as each host will see it after the deployment.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    path::{Path, PathBuf},
};

use anyhow::anyhow;
use serde_json::Value;
use weft_executor::{
    paths::{Paths, dotted, normalise},
    protocol::files::ReadFiles,
    tree::{self, Tree, Visit},
};
use weft_model::CollectTree as _;

use super::{inputs, mirror, observer::Observer, source::WithSettings};
use crate::{
    deploy::{
        facts::{
            host::Host,
            views::{View, Views},
            workspace::Workspace,
        },
        plan::files::update::{Action, Comparison},
    },
    read::{program::Program, project::Project},
};

pub(super) fn read(with_settings: &WithSettings, observer: &Observer<'_>) -> anyhow::Result<Views> {
    let WithSettings { program, project } = with_settings;
    let workspace = observer.workspace();

    // A view has the directory's real path. The review's project can have a link to it instead.
    let is_in_link =
        env::var_os("PWD").is_some_and(|path| env::current_dir().ok() != Some(path.into()));
    let loaded = (!is_in_link && workspace.aliases.is_empty()).then_some(project);
    let local = load(program, workspace, Path::new("/"), loaded)?;

    let hosts = observer.fleet.others();
    let views = observer.connections.read_each(hosts, "the configuration", |host, _| {
        OwnFiles { host, observer, texts: BTreeMap::new(), absent: Paths::default() }
            .load_view(program, &local.inputs)
    })?;
    let others = views.into_iter().filter_map(|(host, view)| Some((host, view?))).collect_tree();
    Ok(Views { local, others })
}

/// The inputs of Compose of which another host has its own version.
struct OwnFiles<'a> {
    host: &'a Host,
    observer: &'a Observer<'a>,
    /// Each text by the absolute path that it would have here.
    texts: BTreeMap<PathBuf, String>,
    /// The paths outside the project that those files name, and that do not exist here.
    absent: Paths,
}

impl OwnFiles<'_> {
    /// Returns `None` if the host will have this host's `inputs`.
    fn load_view(mut self, program: &Program, inputs: &Paths) -> anyhow::Result<Option<View>> {
        let workspace = self.observer.workspace();
        self.fetch(&self.edited_among(inputs)?)?;
        if self.texts.is_empty() {
            return Ok(None);
        }

        // The host's files can name further ones, which may exist only there.
        loop {
            let mirror = mirror::create(&self.texts, &self.absent)?;
            let root = mirror.path();
            let found =
                inputs::find(&program.in_mirror(root, &workspace.project)?, workspace, root)
                    .map_err(|error| self.refusal(&error, root))?;

            let mut inside = found.inside;
            let mut outside = Paths::default();
            for path in &found.absent {
                match workspace.inside(&self.absolute(path)) {
                    Some(path) => inside.insert(path),
                    None => outside.insert(path),
                };
            }
            self.absent.extend(&outside);

            let known = self.texts.len();
            self.fetch(&self.edited_among(&inside)?)?;
            self.fetch(&outside)?;
            if self.texts.len() == known {
                let view = load(program, workspace, root, None);
                return view.map(Some).map_err(|error| self.refusal(&error, root));
            }
        }
    }

    /// Returns those of `paths` of which the host will keep its own version.
    fn edited_among(&self, paths: &Paths) -> anyhow::Result<Paths> {
        let workspace = self.observer.workspace();
        let mut wanted = Tree::new();
        for path in paths {
            wanted.extend(tree::read(&workspace.directory, path, &mut |_| Visit::Follow)?);
        }
        let comparison = Comparison {
            remote: self.observer.describe(self.host, paths.clone())?,
            record: self.host.files.clone(),
            compose_files: workspace.originals.iter().map(dotted).collect(),
            ..Comparison::default()
        };

        let mut edited = Paths::default();
        for (path, remote) in comparison.remote.iter().filter(|(_, entry)| !entry.is_directory()) {
            let is_kept = match wanted.get(path) {
                Some(entry) => comparison.action(path, entry) == Action::Keep,
                // A deployment removes only the files that it has sent as the project's.
                None => {
                    !comparison.is_unedited(path, remote)
                        || !self.host.files.versions.contains_key(path)
                }
            };
            if is_kept {
                edited.insert(path);
            }
        }
        Ok(edited)
    }

    /// Adds those of `paths` that the host has. A relative one is in the project's directory.
    fn fetch(&mut self, paths: &Paths) -> anyhow::Result<()> {
        let mut new = paths.clone();
        new.retain(|path| !self.texts.contains_key(&self.absolute(path)));
        if new.is_empty() {
            return Ok(());
        }

        let on_host = new.iter().map(|path| Path::new(&self.host.directory).join(path));
        let request = ReadFiles { paths: on_host.map(|path| path.display().to_string()).collect() };
        let files = self.observer.connections.to(self.host.id).call(request)?;
        for (path, file) in new.iter().zip(files) {
            if let Some(file) = file {
                self.texts.insert(self.absolute(path), file.text);
            }
        }
        Ok(())
    }

    fn absolute(&self, path: &Path) -> PathBuf {
        normalise(&self.observer.workspace().directory.join(path))
    }

    /// Explains why the project does not load from the mirror at `root`.
    fn refusal(&self, error: &anyhow::Error, root: &Path) -> anyhow::Error {
        let workspace = self.observer.workspace();
        let files: Paths = self.texts.keys().filter_map(|path| workspace.inside(path)).collect();
        let reason = format!("{error:#}").replace(&*root.to_string_lossy(), "");
        anyhow!(
            "the project does not load with its edited {}; correct that in {} there, or remove it to \
             get this host's version\n{reason}",
            files.describe(),
            self.host.directory
        )
    }
}

/// Loads the project from a mirror of the file system whose root directory is `root`, unless it is
/// already `loaded`.
fn load(
    program: &Program,
    workspace: &Workspace,
    root: &Path,
    loaded: Option<&Project>,
) -> anyhow::Result<View> {
    let program = program.in_mirror(root, &workspace.project)?;
    let unmirrored =
        |project: &Project| Project::from_document(project.document_in(root, Path::new("/")));
    let project = match loaded {
        Some(project) => unmirrored(project)?,
        None => unmirrored(&program.project()?)?,
    };
    let found = inputs::find(&program, workspace, root)?;

    // Older releases of Compose lack this option, and `inputs::find` stands in for it.
    let mut variable_files: Paths =
        workspace.env_files().map(|file| workspace.directory.join(file)).collect();
    if found.names_files
        && let Ok(unresolved) = program.parse(&["--profile", "*", "config", "--no-env-resolution"])
    {
        variable_files.extend(env_files(&unmirrored(&unresolved)?));
    }
    let mut inputs = found.inside;
    for profile in project.services.values().filter_map(|service| service.seccomp_profile()) {
        inputs.extend(workspace.inside(&normalise(&workspace.directory.join(profile))));
    }
    inputs.extend(variable_files.iter().filter_map(|file| workspace.inside(file)));

    let definitions = [&project.secrets, &project.configs].into_iter().filter_map(Value::as_object);
    let names = definitions.flatten().filter_map(|(_, entry)| entry["environment"].as_str());
    let services: BTreeSet<String> = project.service_names().map(Into::into).collect_tree();
    Ok(View {
        enabled: &services - &program.disabled_services(&project)?,
        variables: program.variables(&names.into_iter().collect::<Vec<_>>())?,
        inputs,
        env_files: variable_files,
        project,
    })
}

fn env_files(project: &Project) -> impl Iterator<Item = &Path> {
    let services = project.document["services"].as_object().into_iter().flatten();
    let entries = services.filter_map(|(_, service)| service["env_file"].as_array()).flatten();
    entries.filter_map(|entry| entry.get("path").unwrap_or(entry).as_str()).map(Path::new)
}
