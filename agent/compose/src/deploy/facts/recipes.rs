//! The builds in each host's configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_executor::{
    paths::{Paths, text},
    protocol::images::DRAFTS,
};
use weft_model::NodeId;

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Recipes {
    pub(crate) all: Vec<Recipe>,
    /// The index of the recipe for each tag, on each host.
    pub(crate) by_tag: BTreeMap<NodeId, BTreeMap<String, usize>>,
}

/// The build of one service, together with those that it needs.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Recipe {
    pub(crate) service: String,
    /// Whether the service has `image:`, so that a registry may have its image.
    pub(crate) is_named: bool,
    /// The values of `build.tags`.
    pub(crate) aliases: Vec<String>,
    pub(crate) identity: Identity,
    /// The built images that the Dockerfiles name by their tags. Each follows its own bases.
    pub(crate) bases: Vec<Base>,
    /// Compose's definition of each service, reduced to its build.
    pub(crate) in_place: BTreeMap<String, Value>,
    /// The same, with the names that the paths have in an archive.
    pub(crate) archived: BTreeMap<String, Value>,
    pub(crate) contexts: Vec<Context>,
    /// The Dockerfiles that are not in their contexts, and their ignore files.
    pub(crate) outside_files: Vec<OutsideFile>,
    /// The secrets that the builds mount, by their keys.
    pub(crate) secrets: BTreeMap<String, Secret>,
    /// Whether a build has `ssh`, which only this host can serve.
    pub(crate) uses_ssh: bool,
    /// Whether a Dockerfile has its own ignore file, which Docker's classic builder would not read.
    pub(crate) needs_buildkit: bool,
    pub(crate) exposures: Vec<Exposure>,
    /// The Unix time of the last edit of an ignore file whose context has data or a secret. An older
    /// image may contain what that file now leaves out.
    pub(crate) ignored_since: i64,
    /// The absolute paths that are data, and that also have some of the sources.
    pub(crate) mounted_sources: Paths,
}

/// Everything that decides whether an image must be built again.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Identity {
    /// The digest of the build's settings, such as its arguments.
    pub(crate) settings: String,
    /// The digest of its files.
    pub(crate) sources: String,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Base {
    pub(crate) service: String,
    pub(crate) tag: String,
}

/// A directory that a build reads. The paths in it start with `./`.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Context {
    /// Its name in an archive.
    pub(crate) name: String,
    pub(crate) root: PathBuf,
    /// The absolute path. An additional context has none.
    pub(crate) dockerfile: Option<PathBuf>,
    /// The paths that a service can write, in which only the `tracked` files are sources.
    pub(crate) writable: Paths,
    pub(crate) tracked: Paths,
    /// The files that weft generates.
    pub(crate) generated: Paths,
    /// The digest of the sources.
    pub(crate) digest: String,
    /// The data that the builder would get.
    pub(crate) data: Paths,
}

#[derive(Deserialize, Serialize)]
pub(crate) struct OutsideFile {
    /// Its name in an archive.
    pub(crate) name: String,
    pub(crate) path: PathBuf,
    pub(crate) checksum: String,
}

#[derive(Deserialize, Serialize)]
pub(crate) enum Secret {
    File(PathBuf),
    /// The value of a variable.
    Value(String),
}

/// Something in a context that must not reach another host.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) enum Exposure {
    /// A path that a service can write, and that Git does not track.
    Data(IgnoreLine),
    /// The file of a secret, which only its `users` mount.
    Secret { ignore: IgnoreLine, users: BTreeSet<String> },
    /// A file that a service can write, and that differs from Git's version.
    Edit(#[serde(with = "text")] PathBuf),
    /// A service can write the whole context, which has neither Git nor this ignore file.
    NoIgnoreFile(PathBuf),
}

/// The line that would leave a path out of a context.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct IgnoreLine {
    pub(crate) file: PathBuf,
    pub(crate) line: String,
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

impl Recipe {
    /// Returns whether a build reads a URL, such as that of a Git repository.
    pub(crate) fn has_remote_context(&self) -> bool {
        let mut contexts = Vec::new();
        for build in self.in_place.values().map(|definition| &definition["build"]) {
            let additional = build["additional_contexts"].as_object().into_iter().flatten();
            contexts.extend(additional.map(|(_, context)| context).chain([&build["context"]]));
        }

        let local_starts = ["/", "service:", "docker-image://"];
        let mut contexts = contexts.into_iter().filter_map(Value::as_str);
        contexts.any(|context| !local_starts.iter().any(|start| context.starts_with(start)))
    }

    /// Returns the tag under which this recipe builds the image of `service`. Two hosts can have
    /// different builds for one service, so it includes the identity.
    pub(crate) fn draft_tag(&self, service: &str) -> String {
        format!("{DRAFTS}:{:.8}{:.8}-{service}", self.identity.settings, self.identity.sources)
    }
}
