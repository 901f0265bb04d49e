//! The builds in each host's configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_executor::{paths::Paths, protocol::images::DRAFTS};
use weft_model::NodeId;

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Recipes {
    pub(crate) all: Vec<Recipe>,
    /// The index of the recipe for each tag, on each host.
    pub(crate) by_tag: BTreeMap<NodeId, BTreeMap<String, usize>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Recipe {
    pub(crate) service: String,
    pub(crate) identity: Identity,
    /// The length of the longest chain of other builds on which this one is based.
    pub(crate) depth: usize,
    /// The services whose images the Dockerfiles name by their tags.
    pub(crate) bases: BTreeSet<String>,
    /// The Compose file for the builder.
    pub(crate) document: Value,
    /// The contexts, by their names in the builder's archive.
    pub(crate) contexts: BTreeMap<String, ContextFiles>,
    /// The contents of other files in that archive, such as a build's secrets.
    #[serde(skip)]
    pub(crate) files: BTreeMap<String, Vec<u8>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct ContextFiles {
    pub(crate) root: PathBuf,
    pub(crate) paths: Paths,
}

/// Everything that decides whether an image must be built again.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Identity {
    /// The digest of the build's settings, such as its arguments.
    pub(crate) settings: String,
    /// The digest of its files.
    pub(crate) sources: String,
    /// Whether this directory is a copy that lacks some of those files.
    pub(crate) is_incomplete: bool,
}

impl Recipes {
    /// Returns the recipes in a host's configuration, by tag.
    pub(crate) fn on(&self, host: NodeId) -> impl Iterator<Item = (&String, &Recipe)> {
        self.by_tag.get(&host).into_iter().flatten().map(|(tag, index)| (tag, &self.all[*index]))
    }

    pub(crate) fn index(&self, host: NodeId, tag: &str) -> Option<usize> {
        self.by_tag.get(&host)?.get(tag).copied()
    }
}

/// Returns the tag of a service's image until its build is complete.
pub(crate) fn draft_tag(service: &str) -> String {
    format!("{DRAFTS}:_{service}")
}
