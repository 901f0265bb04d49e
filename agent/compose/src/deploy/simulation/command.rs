//! Runs `weft compose deploy --force` on the first modelled host.
//!
//! The model supplies what that host's own Compose, Docker and agent would report before the first
//! login. The rest of the observation, the plan and its application are the real ones.

use std::{path::PathBuf, time::Duration};

use serde_json::json;
use time::OffsetDateTime;
use weft_executor::paths::dotted;
use weft_model::CollectTree as _;
use weft_terminal::output::{Format, Output};

use super::{
    cluster,
    definition::{COMPOSE_FILE, Definition, Mount, OVERRIDE_FILE, PROJECT, SELECTION_FILE},
    world::{SharedWorld, World},
};
use crate::{
    deploy::{
        apply::{Execution, apply},
        facts::{
            Facts, Options,
            source::{Review, Source},
            views::{View, Views},
            workspace::Workspace,
        },
        observe::{LocalFacts, loader::Loader, observe_hosts, observer::Observer},
        plan::{deployment::Deployment, placement, summary::Summary},
        progress::Activities,
    },
    place::placement::{Earlier, Placement},
    read::{
        host_state::HostState,
        own_file::{Kind, OwnFile},
        project::Project,
        record::Record,
    },
};

/// It exceeds the slowest start of a container.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Loads the project, of which no host has its own version.
struct ModelledLoader<'a> {
    definition: &'a Definition,
    directory: PathBuf,
}

pub(super) async fn deploy(
    world: &SharedWorld,
    definition: &Definition,
    options: Options,
) -> anyhow::Result<()> {
    let local = {
        let world = world.lock();
        LocalFacts {
            now: OffsetDateTime::from_unix_timestamp_nanos(world.now().into())?,
            options,
            source: source(&world, definition)?,
            user_mounts: Vec::new(),
            workspace: workspace(&world),
            git: None,
        }
    };
    let loader = ModelledLoader { definition, directory: local.workspace.directory.clone() };
    let (mut facts, connections) =
        observe_hosts(local, loader, world, world, &Activities::start()).await?;
    use_modelled_times(&mut facts, &world.lock());

    let layout = facts.source.layout();
    let placement =
        placement::place(&layout, &facts.source.earlier, &facts.options, facts.fleet.local())?;
    let deployment = Deployment::plan(&facts, &placement)?;

    let mut printed = Vec::new();
    Summary::new(&deployment)?.print(&mut Output::new(Format::Table, &mut printed))?;
    let plan = String::from_utf8(printed)?;
    world.lock().note(format!("the plan is:\n{plan}"));
    world.lock().command.plan = plan;

    let execution = Execution { agent: world, timeout: TIMEOUT, consent: &|_| Ok(()) };
    apply(&deployment, &connections, &execution).await
}

impl Loader for ModelledLoader<'_> {
    async fn review(&mut self, _: &Placement<'_>) -> anyhow::Result<Review> {
        Ok(Review::default())
    }

    fn views(&self, _: &Observer<'_>) -> anyhow::Result<Views> {
        let Self { definition, directory } = self;
        let local = View {
            project: Project::from_document(definition.document(directory))?,
            enabled: definition.services.iter().map(|service| service.name.clone()).collect_tree(),
            inputs: [COMPOSE_FILE, ".env"].into_iter().map(dotted).collect(),
            env_files: [directory.join(".env")].into_iter().collect(),
            variables: [].into(),
        };
        Ok(Views { local, others: [].into() })
    }
}

fn workspace(world: &World) -> Workspace {
    let directory = &world.hosts[0].directory;
    Workspace {
        project: PROJECT.into(),
        directory: directory.clone(),
        originals: vec![COMPOSE_FILE.into()],
        override_name: OVERRIDE_FILE.into(),
        selection_name: SELECTION_FILE.into(),
        remote_directories: vec![directory.display().to_string()],
        ..Workspace::default()
    }
}

fn source(world: &World, definition: &Definition) -> anyhow::Result<Source> {
    let directory = &world.hosts[0].directory;
    let state = host_state(world, definition)?;
    let mut project = Project::from_document(definition.document(directory))?;
    state.complete(&mut project);

    let override_file = OwnFile::open(Kind::Override, directory.join(OVERRIDE_FILE))?;
    let earlier_body = override_file.body.clone().unwrap_or_default();
    let record = Record::parse(&earlier_body);
    Ok(Source {
        project,
        state,
        earlier: Earlier { file: COMPOSE_FILE.into(), record, ..Earlier::default() },
        earlier_body,
        override_file,
        selection_file: OwnFile::open(Kind::Selection, directory.join(SELECTION_FILE))?,
    })
}

fn host_state(world: &World, definition: &Definition) -> anyhow::Result<HostState> {
    let here = &world.hosts[0];
    let hosts: Vec<_> = world.hosts.iter().map(cluster::member).collect();
    let mut state = HostState {
        drivers: Some(hosts[0].part.networks.clone()),
        docker_version: "28.0.0".into(),
        stored: here.volumes.keys().cloned().collect_tree(),
        cluster: Some([9; 16].into()),
        endpoints: cluster::traffic(world).endpoints,
        hosts,
        ..HostState::default()
    };
    for inspection in here.listing().inspections {
        state.containers.push(serde_json::from_value(inspection)?);
    }

    let project = Project::from_document(definition.document(&here.directory))?;
    state.add_declared_files(&project, &here.directory);

    for service in &definition.services {
        if let Some(image) = here.image(&service.tag) {
            let mut configuration = json!({});
            for target in &image.volumes {
                configuration["Volumes"][target] = json!({});
            }
            state.images.insert(service.name.clone(), configuration);
        }

        for &mount in service.mounts.iter().filter(|mount| **mount != Mount::File) {
            let Some(path) = service.bound_path(mount) else { continue };
            let path = here.directory.join(path).display().to_string();
            if state.declared_files.contains(&path) {
                continue;
            }
            if here.is_filled(&path) {
                state.stored.insert(path.clone());
            }
            state.directories.insert(path);
        }
    }
    Ok(state)
}

/// Replaces the times that the observation has read from the disk, which has the real clock.
fn use_modelled_times(facts: &mut Facts, world: &World) {
    let here = &world.hosts[0];
    let directories = facts.files.mounted.directories.iter_mut();
    for (path, changed) in directories.filter(|(_, changed)| **changed != 0) {
        let directory = here.directory.join(path);
        let files = here.files.iter().filter(|(path, _)| path.starts_with(&directory));
        *changed = files.map(|(_, file)| file.changed).max().unwrap_or(0);
    }
}
