//! Logs in to the hosts, and reads their containers and records.

use anyhow::Context as _;
use serde::de::DeserializeOwned;
use weft_executor::{
    Connection,
    protocol::{
        data::ReadRecords,
        files::{FindDirectory, ReadFiles},
        system::{InspectHost, Inspection},
    },
};
use weft_model::{CollectTree as _, NodeId};
use weft_remote::Disconnected;
use weft_shell::command;
use weft_terminal::consent;

use super::remote_files;
use crate::{
    deploy::{
        connections::{Connections, Login, in_parallel, lock},
        facts::{
            container::Container,
            fleet::Fleet,
            host::{Host, Readings},
            records::{self, DataRecord},
            workspace::Workspace,
        },
    },
    read::{hosts::Host as Member, record::Nodes},
};

/// The number of logins that begin at the same time. A jump host drops more than ten.
const MAX_PARALLEL_LOGINS: usize = 8;

/// Locks and inspects this host, which is the first of `members`.
pub(crate) fn connect_here(
    access: &dyn Login,
    members: &[Member],
    workspace: Workspace,
    connections: &mut Connections,
) -> anyhow::Result<Fleet> {
    // Each host's connection stays open, and uses two descriptors.
    weft_vxlan::limits::raise();

    let member = &members[0];
    let unusable = || format!("cannot use {}", member.name);
    let connection = access.log_in(member).with_context(unusable)?;
    let connection = lock(member, connection).with_context(unusable)?;
    let host =
        inspect(access, member, &connection, &workspace, member.id).with_context(unusable)?;
    connections.insert(member.id, connection);
    Ok(Fleet {
        workspace,
        here: member.id,
        members: members.iter().map(|member| (member.id, member.name.clone())).collect_tree(),
        hosts: [(member.id, host)].into(),
        unreachable: Nodes::new(),
    })
}

/// Locks and inspects those of `nodes` that have not been tried yet, and records the unreachable
/// ones. Returns whether it has tried any.
pub(crate) fn connect(
    access: &dyn Login,
    members: &[Member],
    nodes: &Nodes,
    fleet: &mut Fleet,
    connections: &mut Connections,
) -> anyhow::Result<bool> {
    let mut untried: Vec<_> = members.iter().filter(|member| nodes.contains(&member.id)).collect();
    untried.retain(|member| {
        !fleet.hosts.contains_key(&member.id) && !fleet.unreachable.contains(&member.id)
    });

    // Log in to one host at a time if SSH can ask a question, or its prompts would mix.
    let batch_size = if consent::is_interactive() { 1 } else { MAX_PARALLEL_LOGINS };
    let mut logins = Vec::new();
    for batch in untried.chunks(batch_size) {
        logins.extend(in_parallel(batch, |member| access.log_in(member)));
    }

    let results =
        in_parallel(untried.iter().zip(logins), |(member, connection)| -> anyhow::Result<_> {
            let connection = lock(member, connection?)?;
            Ok((inspect(access, member, &connection, &fleet.workspace, fleet.here)?, connection))
        });
    for (member, result) in untried.iter().zip(results) {
        match result {
            Ok((host, connection)) => {
                fleet.hosts.insert(member.id, host);
                connections.insert(member.id, connection);
            }
            Err(error) if error.is::<Disconnected>() => drop(fleet.unreachable.insert(member.id)),
            Err(error) => return Err(error.context(format!("cannot use {}", member.name))),
        }
    }
    Ok(!untried.is_empty())
}

fn inspect(
    access: &dyn Login,
    member: &Member,
    connection: &Connection,
    workspace: &Workspace,
    here: NodeId,
) -> anyhow::Result<Host> {
    let Inspection { system, containers, volumes, networks } = connection.call(InspectHost)?;

    let project = &workspace.project;
    let cached_files = remote_files::cached_record(project, member.id, connection)?;
    let mut names =
        vec![records::DEPLOYMENT, records::DATA, records::IMAGES, records::KEPT, records::MOUNTS];
    if cached_files.is_none() {
        names.push(records::FILES);
    }
    let names = names.into_iter().map(Into::into).collect();
    let mut texts = connection.call(ReadRecords { names })?.into_iter();
    let deployment = parse_record(texts.next().flatten(), project)?;
    let recorded_copies: DataRecord = parse_record(texts.next().flatten(), project)?;

    let mut host = Host {
        id: member.id,
        name: member.name.clone(),
        member: member.clone(),
        login_words: access.login_words(member)?,
        system,
        project: project.clone(),
        directory: workspace.directory.display().to_string(),
        containers: Container::parse_all(containers)?,
        volumes: volumes.into_iter().map(|volume| (volume.name.clone(), volume)).collect_tree(),
        networks,
        override_file: None,
        selection_file: None,
        deployment,
        copies: recorded_copies.copies(),
        recorded_copies,
        images: parse_record(texts.next().flatten(), project)?,
        kept: parse_record(texts.next().flatten(), project)?,
        mounts: parse_record(texts.next().flatten(), project)?,
        files: parse_record(texts.next().flatten().or(cached_files), project)?,
        readings: Readings::default(),
    };
    if member.id != here {
        host.directory = find_directory(&host, connection, workspace)?;
    }

    let paths = vec![host.path(&workspace.override_name), host.path(&workspace.selection_name)];
    let mut files = connection.call(ReadFiles { paths })?.into_iter();
    host.override_file = files.next().flatten();
    host.selection_file = files.next().flatten();
    Ok(host)
}

fn parse_record<T: Default + DeserializeOwned>(
    text: Option<String>,
    project: &str,
) -> anyhow::Result<T> {
    let Some(text) = text else { return Ok(T::default()) };
    serde_json::from_str(&text)
        .with_context(|| format!("cannot read the records in /var/lib/weft-deploy/{project}"))
}

/// Chooses the project's directory on another host: the one that its containers use, or else the
/// recorded one, or else a default. Fails if the SSH user cannot write it.
fn find_directory(
    host: &Host,
    connection: &Connection,
    workspace: &Workspace,
) -> anyhow::Result<String> {
    let in_use = host.own_containers().map(|container| container.directory().to_owned()).next();
    let candidates = match in_use.or_else(|| host.deployment.directory.clone()) {
        Some(directory) => vec![directory],
        None => workspace.remote_directories.clone(),
    };

    let request =
        FindDirectory { file: workspace.originals[0].clone(), candidates: candidates.clone() };
    connection.call(request)?.with_context(|| {
        let user = &host.system.login_name;
        let remedy = command!("install -d -o {} {}", user, candidates[0]);
        format!("{user} cannot write {}; run `{remedy}` there as root", candidates[0])
    })
}
