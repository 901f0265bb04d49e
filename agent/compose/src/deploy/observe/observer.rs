//! The means with which the project's files are read, here and on the other hosts.

use weft_executor::{paths::Paths, tree::Tree};

use super::remote_files;
use crate::{
    deploy::{
        connections::Connections,
        facts::{fleet::Fleet, host::Host, workspace::Workspace},
    },
    read::git::Git,
};

pub(crate) struct Observer<'a> {
    pub(super) fleet: &'a Fleet,
    /// `None` unless the directory is part of a checkout.
    pub(super) git: Option<&'a Git>,
    pub(super) connections: &'a Connections,
}

impl<'a> Observer<'a> {
    pub(super) fn workspace(&self) -> &'a Workspace {
        &self.fleet.workspace
    }

    /// Returns the entries that `host` has at `paths`.
    pub(super) fn describe(&self, host: &Host, paths: Paths) -> anyhow::Result<Tree> {
        remote_files::describe(host, self.connections.to(host.id), paths)
    }
}
