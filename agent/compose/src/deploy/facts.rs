//! The plain data from which a deployment is planned. It can be stored as JSON.
//!
//! [`observe`](super::observe) reads the facts, and [`plan`](super::plan) decides from them alone.

pub(super) mod source;
pub(super) mod fleet;
pub(super) mod host;
pub(super) mod data;
pub(super) mod files;
pub(super) mod recipes;
pub(super) mod views;
mod by_item;
mod document;
pub(super) mod workspace;
pub(super) mod container;
pub(super) mod claims;
pub(super) mod records;

use serde::{Deserialize, Serialize};
use weft_api::types::{EndpointStatus, ServiceStatus};

use self::{
    data::DataFacts,
    files::FileFacts,
    fleet::Fleet,
    recipes::Recipes,
    records::ReleaseRecord,
    source::{Review, Source},
    views::Views,
};
use crate::{place::request::Request, read::git::history::Ancestry};

#[derive(Deserialize, Serialize)]
pub(crate) struct Facts {
    /// The deployment's unique ID: its start time in UTC, followed by a random suffix.
    pub(crate) id: String,
    /// The Unix time at which the observation began, in nanoseconds.
    pub(crate) observed: i64,
    pub(crate) options: Options,
    pub(crate) source: Source,
    pub(crate) review: Review,
    pub(crate) fleet: Fleet,
    pub(crate) traffic: Traffic,
    pub(crate) views: Views,
    pub(crate) data: DataFacts,
    pub(crate) recipes: Recipes,
    pub(crate) files: FileFacts,
    /// The record of this deployment's release.
    #[serde(default)]
    pub(crate) release: ReleaseRecord,
    /// The relation of its commit to that of the last deployment, if both have one.
    pub(crate) ancestry: Option<Ancestry>,
}

/// The operator's options.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Options {
    /// The services to pull, build and update. Empty for the whole project.
    pub(crate) services: Vec<String>,
    pub(crate) place: Vec<Request>,
    /// Whether the command has `--pull`.
    pub(crate) pulls_all: bool,
    pub(crate) removes_orphans: bool,
    pub(crate) is_dry_run: bool,
    /// The start of a suggested `weft compose deploy` command for the project.
    pub(crate) deploy_command: String,
    /// The same for `weft compose restart`.
    pub(crate) restart_command: String,
    /// The same for `weft compose down`.
    pub(crate) down_command: String,
    /// The same for Compose itself, on any host.
    pub(crate) compose_command: String,
}

/// The agents' view of the endpoints and services of all projects.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Traffic {
    pub(crate) endpoints: Vec<EndpointStatus>,
    pub(crate) services: Vec<ServiceStatus>,
}
