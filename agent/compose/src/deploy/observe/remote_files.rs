//! Describes the files on a host, with messages whose size follows the change.
//!
//! One request describes every recorded path by its difference from the host's record. Later
//! questions about those paths need no further request. A large record does not travel either,
//! because this host keeps the text that it last wrote.

use std::sync::Arc;

use anyhow::Context as _;
use weft_executor::{
    Connection, cache,
    paths::{Paths, dotted, text_checksum},
    protocol::files::{ChecksumRecord, DescribeFiles, Versions, versions_checksum},
    tree::Tree,
};
use weft_model::NodeId;

use crate::deploy::{
    connections::Connections,
    facts::{files::DescribedFiles, fleet::Fleet, host::Host, records::FilesRecord},
};

/// Returns the text of the host's record, if this host has cached that version.
pub(super) fn cached_record(
    project: &str,
    host: NodeId,
    connection: &Connection,
) -> anyhow::Result<Option<String>> {
    let Some(text) = cache::read(project, &FilesRecord::cache_name(host)) else { return Ok(None) };
    Ok((connection.call(ChecksumRecord)? == text_checksum(&text)).then_some(text))
}

/// Describes each host's recorded files and Compose files. That one request usually answers all later
/// questions about the host's files.
pub(super) fn describe_hosts(fleet: &mut Fleet, connections: &Connections) -> anyhow::Result<()> {
    let paths: Paths = fleet.workspace.compose_inputs().map(dotted).collect();
    let described =
        connections.read_each(fleet.others(), "the project's files", |host, connection| {
            describe_with_record(host, connection, paths.clone())
        })?;

    for (id, files) in described {
        fleet.hosts.entry(id).and_modify(|host| host.readings.files = Arc::new(files));
    }
    Ok(())
}

fn describe_with_record(
    host: &Host,
    connection: &Connection,
    mut paths: Paths,
) -> anyhow::Result<DescribedFiles> {
    let recorded = &host.files.versions;
    paths.retain(|path| !recorded.contains_key(path));
    let request = DescribeFiles { directory: host.directory.clone(), paths, recorded: None };

    if let Some(described) = ask(connection, request.clone(), recorded)? {
        return Ok(described);
    }
    let paths = request.paths.iter().chain(recorded.keys()).collect();
    ask_in_full(host, connection, paths)
}

/// Returns the entries that `host` has at `paths`, and asks only for those that are not described.
pub(super) fn describe(host: &Host, connection: &Connection, paths: Paths) -> anyhow::Result<Tree> {
    let described = &host.readings.files;
    let mut tree = Tree::new();
    let mut unknown = Paths::default();
    for path in &paths {
        if let Some(entry) = described.tree.get(path) {
            tree.insert(path.clone(), entry.clone());
        } else if !described.paths.contains(path) {
            unknown.insert(path);
        }
    }

    if !unknown.is_empty() {
        tree.extend(ask_in_full(host, connection, unknown)?.tree);
    }
    Ok(tree)
}

/// Sends a request that does not rely on the host's record.
pub(crate) fn ask_in_full(
    host: &Host,
    connection: &Connection,
    paths: Paths,
) -> anyhow::Result<DescribedFiles> {
    let request = DescribeFiles { directory: host.directory.clone(), paths, recorded: None };
    ask(connection, request, &Versions::new())?.context("the host has not described its files")
}

fn ask(
    connection: &Connection,
    mut request: DescribeFiles,
    recorded: &Versions,
) -> anyhow::Result<Option<DescribedFiles>> {
    request.recorded = (!recorded.is_empty()).then(|| versions_checksum(recorded));
    let paths = request.paths.iter().chain(recorded.keys()).collect();

    let Some(description) = connection.call(request)? else { return Ok(None) };
    Ok(Some(DescribedFiles {
        paths,
        tree: description.entries.expand(recorded).context("cannot parse a recorded version")?,
        store: description.store,
    }))
}
