//! One host of a deployment: its containers, its records and the paths that were read there.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use weft_executor::protocol::{
    compose::{DryRunResult, Invocation},
    data::{Content, Probe},
    docker::Volume,
    files::{Stamp, TextFile},
    images::Image,
    system::{System, User},
};
use weft_model::{CollectTree as _, NodeId};

use super::{
    container::Container,
    files::DescribedFiles,
    records::{
        Copies, DataRecord, DeploymentRecord, FilesRecord, ImagesRecord, Item, KeptRecord,
        MountsRecord,
    },
    workspace::Workspace,
};
use crate::read::{hosts, program::release};

/// The first Compose version whose hash of a service's settings leaves out `depends_on`.
const COMPOSE_WITHOUT_HASHED_DEPENDENCIES: &str = "2.29.3";

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Host {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    /// The host's state as its agent reports it.
    pub(crate) member: hosts::Host,
    /// The words with which the user can log in, for a message. Empty for this host.
    pub(crate) login_words: Vec<String>,
    pub(crate) system: System,
    pub(crate) project: String,
    /// The project's directory.
    pub(crate) directory: String,
    /// The containers of all projects.
    pub(crate) containers: Vec<Container>,
    pub(crate) volumes: BTreeMap<String, Volume>,
    pub(crate) networks: BTreeSet<String>,
    pub(crate) override_file: Option<TextFile>,
    pub(crate) selection_file: Option<TextFile>,

    pub(crate) deployment: DeploymentRecord,
    /// The content of `data.json`.
    pub(crate) recorded_copies: DataRecord,
    /// The same, without the copies that no longer exist, and with an entry for each declared item.
    #[serde(with = "super::by_item")]
    pub(crate) copies: BTreeMap<Item, Copies>,
    pub(crate) files: FilesRecord,
    pub(crate) images: ImagesRecord,
    #[serde(default)]
    pub(crate) kept: KeptRecord,
    pub(crate) mounts: MountsRecord,

    #[serde(default)]
    pub(crate) readings: Readings,
}

/// The answers to the questions that depend on the project.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Readings {
    /// Answers the observation's later questions. The plan uses [`super::files::HostFiles`] instead.
    #[serde(skip)]
    pub(crate) files: Arc<DescribedFiles>,
    pub(crate) probes: BTreeMap<String, Probe>,
    /// The outline of each place whose data the host has once given up.
    pub(crate) outlines: BTreeMap<String, String>,
    /// The bytes of each path whose data leaves the host.
    pub(crate) sizes: BTreeMap<String, u64>,
    /// The project's images and those of its containers, by tag or ID.
    pub(crate) images: BTreeMap<String, Image>,
    /// The mounted files. Those in the project start with `./`.
    pub(crate) stamps: BTreeMap<PathBuf, Stamp>,
    /// For each container, the checksums of the configs and secrets that Compose has copied into it,
    /// unless `mounts.json` has them.
    pub(crate) copied_contents: BTreeMap<String, BTreeMap<String, String>>,
    /// The user who runs Compose, if a mount depends on that.
    pub(crate) compose_user: Option<User>,
    /// For each bridge that a service with a port leaves, the firewall chain with a rule for it.
    pub(crate) bridge_rules: BTreeMap<String, Option<String>>,
    pub(crate) dry_runs: Vec<ServicesDryRun>,
}

/// Compose's dry run of some services, with the files that the host will have.
#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct ServicesDryRun {
    pub(crate) services: BTreeSet<String>,
    pub(crate) result: DryRunResult,
}

impl Host {
    pub(crate) fn own_containers(&self) -> impl Iterator<Item = &Container> {
        self.containers.iter().filter(|container| container.belongs_to(&self.project))
    }

    pub(crate) fn containers_of<'a>(
        &'a self,
        service: &'a str,
    ) -> impl Iterator<Item = &'a Container> {
        self.own_containers().filter(move |container| container.service() == service)
    }

    pub(crate) fn services_where(&self, test: impl Fn(&Container) -> bool) -> BTreeSet<String> {
        self.own_containers()
            .filter(|container| test(container))
            .map(|container| container.service().to_owned())
            .collect_tree()
    }

    /// Returns whether its Compose takes a container that it created with `--no-deps` for outdated.
    pub(crate) fn hashes_dependencies(&self) -> bool {
        let versions = [1, 0, 0]..release(COMPOSE_WITHOUT_HASHED_DEPENDENCIES);
        versions.contains(&release(&self.system.compose_version))
    }

    /// Returns the options with which a plain Compose command reads the project.
    pub(crate) fn invocation(&self, workspace: &Workspace) -> Invocation {
        Invocation {
            directory: self.directory.clone(),
            options: workspace.options.clone(),
            files: Vec::new(),
        }
    }

    /// Returns the path of a file of the project.
    pub(crate) fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.directory)
    }

    pub(crate) fn volume_path(&self, name: &str) -> String {
        format!("{}/volumes/{name}/_data", self.system.docker_root)
    }

    /// Fails if the observation has not included `path`.
    pub(crate) fn probe(&self, path: &str) -> anyhow::Result<&Probe> {
        let probe = self.readings.probes.get(path);
        probe.with_context(|| format!("{path} on {} has not been observed", self.name))
    }

    pub(crate) fn content_of(&self, path: &str) -> anyhow::Result<Content> {
        Ok(self.probe(path)?.content)
    }

    /// Returns whether the host has recorded its copy of `item` as current.
    pub(crate) fn has_current(&self, item: &Item) -> bool {
        self.copies.get(item).is_some_and(|copies| copies.current)
    }

    pub(crate) fn copies_mut(&mut self, item: &Item) -> &mut Copies {
        self.copies.entry(item.clone()).or_default()
    }
}
