//! Reads the project's directory and all of its hosts into [`Facts`].
//!
//! An unreachable host is a fact, and any other failed reading is an error. Only the marker that
//! detects shared storage is written, and the temporary inputs of Compose's dry run.
//!
//! Later readings depend on earlier ones. This module asks the pure functions of
//! [`plan`](super::plan) what to read next, and stops early if one of them already refuses.

pub(super) mod loader;
mod dry_run;
mod firewall;
mod release;
pub(super) mod mounts;
mod images;
mod files;
pub(super) mod recipes;
mod views;
mod inputs;
mod mirror;
mod accounts;
mod data;
mod environment;
pub(super) mod observer;
pub(super) mod hosts;
pub(super) mod remote_files;
mod source;
pub(super) mod workspace;

use time::{OffsetDateTime, macros::format_description};
use weft_api::client::Client;
use weft_executor::{index, protocol::compose::ReadComposeUser};

use self::{loader::Loader, observer::Observer, source::Compose};
use super::{
    agent::Agent,
    connections::{Access, Connections, Login},
    facts::{
        Facts, Options, data::UserMount, files::FileFacts, host::Readings, recipes::Recipes,
        records::ReleaseRecord, source::Source, workspace::Workspace,
    },
    logins::Logins,
    plan::{
        data::{DataPlan, classes::Classes, survey},
        files::refuse_copy,
        guards, hazards,
        overrides::Overrides,
        placement,
        release::Release,
        scope::Scope,
    },
    progress::Activities,
};
use crate::read::{git::Git, program::Program};

/// The part of an observation that needs no login.
pub(crate) struct LocalFacts {
    /// The time at which the observation began.
    pub(crate) now: OffsetDateTime,
    pub(crate) options: Options,
    pub(crate) source: Source,
    pub(crate) user_mounts: Vec<UserMount>,
    pub(crate) workspace: Workspace,
    pub(crate) git: Option<Git>,
}

/// Returns the facts, and the logins that hold the hosts' locks.
pub(crate) async fn observe(
    agent: &Client,
    mut program: Program,
    logins: &Logins,
    options: Options,
) -> anyhow::Result<(Facts, Connections)> {
    let now = OffsetDateTime::now_utc();
    let activities = Activities::start();

    activities.begin("reading the project");
    let files = source::find_files(&mut program)?;
    let project = program.project()?;
    let user_mounts = environment::check(&program, &project)?;
    let compose = Compose { agent, program: &program, files: &files, with_settings: None };
    let source = compose.read(project).await?;
    Scope::new(&source.project, &options.services)?;
    let workspace = workspace::read(&program, &files, &source.project)?;
    let git = Git::open(&workspace.directory)?;
    index::load(&workspace.project);

    logins.check(&source.state.hosts)?;
    let access = Access { logins, nodes: agent.nodes().await?, project: workspace.project.clone() };
    let local = LocalFacts { now, options, source, user_mounts, workspace, git };
    observe_hosts(local, compose, &access, agent, &activities).await
}

/// Logs in to the hosts, and reads the rest of the facts.
pub(crate) async fn observe_hosts(
    local: LocalFacts,
    mut loader: impl Loader,
    access: &dyn Login,
    agent: &dyn Agent,
    activities: &Activities,
) -> anyhow::Result<(Facts, Connections)> {
    let LocalFacts { now, options, mut source, user_mounts, workspace, git } = local;
    let members = &source.state.hosts;
    let mut connections = Connections::default();
    let mut fleet = hosts::connect_here(access, members, workspace, &mut connections)?;
    if git.is_none() {
        refuse_copy(fleet.local())?;
    }

    placement::enable_named(&mut source.state.disabled, &options, fleet.local());
    let layout = source.layout();
    // A faulty declaration can tie services, so report it before the placement does.
    Classes::new(&layout, &fleet.workspace)?;
    let placement = placement::place(&layout, &source.earlier, &options, fleet.local())?;
    let review = loader.review(&placement).await?;

    guards::check_tunnels(&placement, &review)?;

    activities.begin("logging in to the hosts");
    let involved = placement::involved_hosts(&placement, fleet.local());
    hosts::connect(access, members, &involved, &mut fleet, &mut connections)?;
    guards::check_versions(&fleet)?;
    guards::check_unreachable(&placement, &fleet)?;
    guards::check_placements(&placement, &fleet)?;

    // Load the views first, because a file that Compose reads is never data.
    activities.begin("reading each host's configuration");
    remote_files::describe_hosts(&mut fleet, &connections)?;
    let observer = Observer { fleet: &fleet, git: git.as_ref(), connections: &connections };
    let mut views = loader.views(&observer)?;
    fleet.workspace.inputs.clone_from(&views.local.inputs);

    activities.begin("locating the data");
    let locator =
        data::Locator { placement: &placement, git: git.as_ref(), is_dry_run: options.is_dry_run };
    let mut data = locator.locate(&mut fleet, &connections)?;
    // If some data is not located yet, search the other hosts that may have it.
    let holders = survey::possible_holders(&placement, &survey::survey(&placement, &fleet, &data)?);
    if hosts::connect(access, members, &holders, &mut fleet, &mut connections)? {
        guards::check_placements(&placement, &fleet)?;
        remote_files::describe_hosts(&mut fleet, &connections)?;
        let observer = Observer { fleet: &fleet, git: git.as_ref(), connections: &connections };
        views = loader.views(&observer)?;
        data = locator.locate(&mut fleet, &connections)?;
    }
    data.user_mounts = user_mounts;

    let time = now.format(format_description!("[year][month][day]T[hour][minute][second]Z"))?;
    let mut facts = Facts {
        id: format!("{time}-{:04x}", rand::random::<u16>()),
        observed: now.unix_timestamp_nanos().try_into()?,
        options,
        review,
        traffic: agent.traffic().await?,
        views,
        data,
        recipes: Recipes::default(),
        files: FileFacts::default(),
        release: ReleaseRecord::default(),
        ancestry: None,
        fleet,
        source,
    };
    release::read(&mut facts, git.as_ref())?;
    observe_release(&mut facts, git.as_ref(), &connections, activities)?;
    Ok((facts, connections))
}

/// Adds the facts that depend on where the data is.
fn observe_release(
    facts: &mut Facts,
    git: Option<&Git>,
    connections: &Connections,
    activities: &Activities,
) -> anyhow::Result<()> {
    let layout = facts.source.layout();
    let placement =
        placement::place(&layout, &facts.source.earlier, &facts.options, facts.fleet.local())?;
    let data = DataPlan::new(facts, &placement)?;
    let observer = Observer { fleet: &facts.fleet, git, connections };

    activities.begin("reading the sources of the images");
    facts.recipes = recipes::read(facts, &placement, &data, &observer)?;

    activities.begin("comparing the files");
    facts.files = files::read(facts, &placement, &data, &observer)?;
    facts.files.mounted = mounts::read_directory(facts, &placement, &data, git)?;

    activities.begin("inspecting the images");
    let readings =
        connections.read_each(facts.fleet.hosts.values(), "the images", |host, connection| {
            let compose_user = if facts.data.user_mounts.is_empty() {
                None
            } else {
                Some(connection.call(ReadComposeUser)?)
            };
            Ok(Readings {
                images: images::read(facts, host, connection)?,
                compose_user,
                ..host.readings.clone()
            })
        })?;
    facts.fleet.set_readings(readings);

    activities.begin("asking Compose what would change");
    let release = Release::plan(facts, &placement)?;
    let overrides = Overrides::new(&release);
    let readings = connections.read_each(
        facts.fleet.hosts.values(),
        "the containers' state",
        |host, connection| {
            let mut readings = host.readings.clone();
            data::probe(host, connection, hazards::paths_to_probe(&release, host), &mut readings)?;
            readings.sizes = data::measure(&release.data, host, connection)?;
            readings.stamps = mounts::read_stamps(&release, host, connection)?;
            readings.copied_contents = mounts::read_copied_contents(&release, host, connection)?;
            readings.bridge_rules = firewall::read(&release, host, connection)?;
            readings.dry_runs = dry_run::read(&release, &overrides, host, connection)?;
            Ok(readings)
        },
    )?;
    facts.fleet.set_readings(readings);
    Ok(())
}
