//! The input of the [image plan](super): the images that services need, and those that the
//! hosts have. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use weft_executor::{paths::Paths, protocol::images::Image};
use weft_model::NodeId;

use crate::deploy::facts::{
    recipes::{Exposure, Identity},
    records::{Assignment, Built},
};

pub(crate) struct Situation {
    pub(crate) project: String,
    pub(crate) here: NodeId,
    pub(crate) hosts: BTreeMap<NodeId, ImageStore>,
    pub(crate) demands: Vec<Demand>,
    /// The hosts of each service before the deployment.
    pub(crate) before: Assignment,
    pub(crate) after: Assignment,
    /// The builds in this host's own configuration, by tag.
    pub(crate) local_builds: BTreeMap<String, Identity>,
    /// The fingerprint of the image that each moving service ran before an interrupted deployment.
    pub(crate) remembered: BTreeMap<String, String>,
    /// The [superseded images](super::Plan::superseded) of an unfinished deployment.
    pub(crate) superseded: BTreeMap<String, BTreeSet<String>>,
    /// The absolute paths whose data moves away from this host.
    pub(crate) leaving: Paths,
    /// Whether the command has `--pull`.
    pub(crate) pulls_all: bool,
    /// The Unix time.
    pub(crate) now: i64,
}

/// The images on one host.
#[derive(Default)]
pub(crate) struct ImageStore {
    /// The host's architecture, such as `amd64`.
    pub(crate) architecture: String,
    pub(crate) tags: BTreeMap<String, Image>,
    /// The project's containers, and those of other projects that have one of its tags.
    pub(crate) containers: Vec<ImageUser>,
    /// The host's record of its built images, by tag.
    pub(crate) built: BTreeMap<String, Built>,
    pub(crate) kept: Vec<KeptImage>,
}

/// An earlier build for `tag`, which the host still has.
pub(crate) struct KeptImage {
    pub(crate) tag: String,
    pub(crate) built: Built,
    pub(crate) image: Image,
}

/// A container that has run.
#[derive(Clone, Default)]
pub(crate) struct ImageUser {
    pub(crate) name: String,
    /// `None` for a container of another project.
    pub(crate) service: Option<String>,
    pub(crate) tag: String,
    /// `None` if the host no longer has the image, because its tag has moved.
    pub(crate) image: Option<Image>,
    pub(crate) is_running: bool,
    pub(crate) has_data: bool,
}

/// A service's need for an image on one host.
#[derive(Clone)]
pub(crate) struct Demand {
    pub(crate) service: String,
    pub(crate) host: NodeId,
    pub(crate) tag: String,
    /// Whether a hook or a mount needs the image. The service's container then shows no version of it.
    pub(crate) is_auxiliary: bool,
    /// The service's `platform`, such as `linux/arm64`.
    pub(crate) platform: Option<String>,
    pub(crate) policy: PullPolicy,
    pub(crate) build: Option<Build>,
    /// Whether the deployment may give the service a new image.
    pub(crate) is_updated: bool,
    pub(crate) has_data: bool,
}

/// The parts of a [recipe](crate::deploy::facts::recipes::Recipe) that affect the plan.
#[derive(Clone, Default)]
pub(crate) struct Build {
    /// The recipe's index.
    pub(crate) recipe: usize,
    pub(crate) identity: Identity,
    pub(crate) is_named: bool,
    pub(crate) bases: Vec<BaseBuild>,
    pub(crate) uses_ssh: bool,
    /// Whether a context is a URL.
    pub(crate) is_remote: bool,
    pub(crate) exposures: Vec<Exposure>,
    pub(crate) ignored_since: i64,
    pub(crate) mounted_sources: Paths,
}

/// The build of an image that a Dockerfile names by its tag.
#[derive(Clone, Default)]
pub(crate) struct BaseBuild {
    pub(crate) tag: String,
    /// `None` if the directory lacks its context, so that only a registry can have the image.
    pub(crate) identity: Option<Identity>,
    pub(crate) is_named: bool,
}

/// A service's `pull_policy`.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
pub(crate) enum PullPolicy {
    #[default]
    Missing,
    Never,
    Build,
    /// Pulls if the image has had its tag for this many seconds.
    After(i64),
}

impl PullPolicy {
    pub(crate) fn parse(text: &str) -> Self {
        match text {
            "never" => Self::Never,
            "build" => Self::Build,
            "always" => Self::After(i64::MIN),
            "daily" => Self::parse("every_1d"),
            "weekly" => Self::parse("every_1w"),
            _ => text.strip_prefix("every_").and_then(seconds).map_or(Self::Missing, Self::After),
        }
    }
}

/// Parses a duration such as `1w2d12h`.
fn seconds(text: &str) -> Option<i64> {
    let mut total: i64 = 0;
    for part in text.split_inclusive(char::is_alphabetic) {
        let (number, unit) = part.split_at_checked(part.len() - 1)?;
        let unit_seconds = match unit {
            "w" => 7 * 86_400,
            "d" => 86_400,
            "h" => 3_600,
            "m" => 60,
            "s" => 1,
            _ => return None,
        };
        total = total.checked_add(number.parse::<i64>().ok()?.checked_mul(unit_seconds)?)?;
    }
    Some(total)
}

impl Situation {
    /// Returns whether the demand's `pull_policy` asks for a pull now.
    pub(crate) fn is_due(&self, demand: &Demand) -> bool {
        let PullPolicy::After(seconds) = demand.policy else { return false };
        let image = self.hosts[&demand.host].tags.get(&demand.tag);
        demand.is_updated && self.now - image.map_or(0, |image| image.tagged) >= seconds
    }
}

impl Build {
    /// Returns whether `built` has this build's settings and sources.
    pub(crate) fn matches(&self, built: &Built) -> bool {
        built.settings == self.identity.settings && built.sources == self.identity.sources
    }
}

impl ImageStore {
    pub(crate) fn containers_of<'a>(
        &'a self,
        service: &str,
    ) -> impl Iterator<Item = &'a ImageUser> {
        self.containers
            .iter()
            .filter(move |container| container.service.as_deref() == Some(service))
    }

    /// Returns the record of the image at `tag`, unless something else has moved the tag since.
    pub(crate) fn record_of(&self, tag: &str) -> Option<&Built> {
        self.built.get(tag).filter(|built| {
            self.tags.get(tag).is_some_and(|image| image.fingerprint == built.fingerprint)
        })
    }
}

impl ImageUser {
    pub(crate) fn runs(&self, image: &Image) -> bool {
        self.image.as_ref().is_some_and(|own| own.is_same(image))
    }
}
