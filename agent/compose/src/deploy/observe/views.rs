//! Loads the project as each host will see it after the deployment.

use std::{fs, os::unix::fs::symlink, path::Path};

use anyhow::Context as _;
use serde_json::Value;
use weft_executor::{
    Connection,
    paths::{Paths, dotted, normalise},
    protocol::files::ReadFiles,
    tree::{self, Tree, Visit},
};
use weft_model::CollectTree as _;

use super::{inputs, observer::Observer};
use crate::{
    deploy::{
        facts::{
            files::Comparison,
            host::Host,
            views::{View, Views},
            workspace::Workspace,
        },
        plan::files::update::Action,
    },
    read::{program::Program, project::Project},
};

/// `program` must load the user's files, followed by weft's settings.
pub(super) fn read(program: &Program, observer: &Observer<'_>) -> anyhow::Result<Views> {
    let workspace = observer.workspace();
    let local = load(program, workspace, Path::new("/"))?;

    let mut wanted = Tree::new();
    for input in &local.inputs {
        wanted.extend(tree::read(&workspace.directory, input, &mut |_| Visit::Follow)?);
    }

    let views = observer.connections.read_each(
        observer.fleet.others(),
        "the configuration",
        |host, connection| {
            let edited = edited_inputs(
                host,
                observer.describe(host, local.inputs.clone())?,
                &wanted,
                workspace,
            );
            if edited.is_empty() {
                return Ok(None);
            }

            // The edits can refer to files that only the host has. Plan with this host's view then.
            // The host's own Compose checks its configuration before any service stops.
            let mirror = tempfile::tempdir().context("cannot create a temporary directory")?;
            write_mirror(mirror.path(), &edited, host, connection, workspace)?;
            Ok(load(program, workspace, mirror.path()).ok())
        },
    )?;
    let others = views.into_iter().filter_map(|(host, view)| Some((host, view?))).collect_tree();
    Ok(Views { local, others })
}

/// Loads the project from a mirror of the file system whose root directory is `root`.
fn load(program: &Program, workspace: &Workspace, root: &Path) -> anyhow::Result<View> {
    let program = program.in_mirror(root, &workspace.project)?;
    let unmirrored =
        |project: Project| Project::from_document(project.document_in(root, Path::new("/")));
    let project = unmirrored(program.project()?)?;

    // Older releases of Compose lack this option, and `inputs::find` stands in for it.
    let mut variable_files: Paths =
        workspace.env_files().map(|file| workspace.directory.join(file)).collect();
    if let Ok(unresolved) = program.parse(&["--profile", "*", "config", "--no-env-resolution"]) {
        variable_files.extend(env_files(&unmirrored(unresolved)?));
    }
    let mut inputs = inputs::find(workspace)?;
    for profile in project.services.values().filter_map(|service| service.seccomp_profile()) {
        inputs.extend(workspace.inside(&normalise(&workspace.directory.join(profile))));
    }
    inputs.extend(variable_files.iter().filter_map(|file| workspace.inside(file)));

    let definitions = [&project.secrets, &project.configs].into_iter().filter_map(Value::as_object);
    let names = definitions.flatten().filter_map(|(_, entry)| entry["environment"].as_str());
    Ok(View {
        enabled: program.run(&["config", "--services"])?.lines().map(Into::into).collect_tree(),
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

/// Returns the inputs in `remote` of which the host keeps its own version. `wanted` has this host's.
fn edited_inputs(host: &Host, remote: Tree, wanted: &Tree, workspace: &Workspace) -> Paths {
    let comparison = Comparison {
        remote,
        record: host.files.clone(),
        compose_files: workspace.originals.iter().map(dotted).collect(),
        ..Comparison::default()
    };

    let mut edited = Paths::default();
    for (path, remote) in &comparison.remote {
        let is_kept = match wanted.get(path) {
            Some(entry) => comparison.action(path, entry) == Action::Keep,
            None => !comparison.is_unedited(path, remote),
        };
        if is_kept {
            edited.insert(path);
        }
    }
    edited
}

/// Fills `mirror` with links to this host's file system, but with the host's `edited` files.
fn write_mirror(
    mirror: &Path,
    edited: &Paths,
    host: &Host,
    connection: &Connection,
    workspace: &Workspace,
) -> anyhow::Result<()> {
    let mirrored = |path: &Path| mirror.join(path.strip_prefix("/").unwrap_or(path));

    let mut directories = Paths::default();
    for path in edited {
        let absolute = normalise(&workspace.directory.join(path));
        directories.extend(absolute.ancestors().skip(1));

        let paths = vec![host.path(&path.to_string_lossy())];
        let file = connection.call(ReadFiles { paths })?.pop().flatten();
        let text = file.with_context(|| format!("{} is missing", path.display()))?.text;
        fs::create_dir_all(mirrored(&absolute.with_file_name("")))?;
        fs::write(mirrored(&absolute), text)?;
    }

    for entry in directories.iter().flat_map(fs::read_dir).flatten().flatten() {
        let link = mirrored(&entry.path());
        if !link.exists() {
            symlink(entry.path(), link)?;
        }
    }
    Ok(())
}
