//! Chooses where each host gets its images. Performs no I/O.
//!
//! Compose runs whatever image a tag names on a host, so the plan decides what each tag names. The
//! services that share a tag form a group, and get one supplier for each host:
//!
//! 1. If something asks for a new image, it is built or pulled once, for all hosts. A [kept] build
//!    from the same sources takes the place of a new one.
//! 2. Otherwise a service that is new on a host gets the image that it runs elsewhere.
//! 3. Any other host keeps its tag. If replicas differ as a result, the plan says so.

pub(crate) mod demands;
pub(crate) mod bases;
mod travel;
mod arrivals;
mod notes;
mod builds;
pub(crate) mod kept;
mod versions;
mod group;
mod published;
pub(crate) mod refusal;
pub(crate) mod situation;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use weft_executor::protocol::images::Image;
use weft_model::{CollectTree as _, NodeId};

use self::{
    bases::BaseSupplier,
    group::{Group, Suppliers},
    refusal::Refusal,
    situation::Situation,
    travel::Leaks,
};
use crate::{deploy::facts::records::Built, read::record::Nodes};

#[derive(Default)]
pub(crate) struct Plan {
    pub(crate) supplies: Vec<Supply>,
    /// The effect on the containers that a service already has on a host.
    pub(crate) changes: BTreeMap<(NodeId, String), Change>,
    pub(crate) notes: Vec<Note>,
    /// The fingerprint of the image that each service takes to a new host.
    pub(crate) kept: BTreeMap<String, String>,
    /// For each tag, the fingerprints of the images that this host's image replaces on all replicas.
    pub(crate) superseded: BTreeMap<String, BTreeSet<String>>,
}

/// An image that gets a tag on some hosts.
pub(crate) struct Supply {
    pub(crate) tag: String,
    pub(crate) platform: Option<String>,
    pub(crate) services: BTreeSet<String>,
    pub(crate) supplier: Supplier,
    /// The index of the recipe, if the project can build the image.
    pub(crate) recipe: Option<usize>,
    /// The build that the supplier needs, or that replaces a failed pull.
    pub(crate) job: Option<Job>,
    pub(crate) targets: Nodes,
    /// The targets whose tag changes, or may change.
    pub(crate) receivers: Nodes,
    /// Whether the image is an earlier build, which some host has [kept].
    pub(crate) is_reused: bool,
    /// Whether a registry may have the image.
    pub(crate) is_published: bool,
    /// The targets' record of an image that the project can build. A new one gets its fingerprint later.
    pub(crate) record: Option<Built>,
}

/// One run of a recipe.
pub(crate) struct Job {
    pub(crate) host: NodeId,
    /// The record of its image, without the fingerprint.
    pub(crate) record: Built,
    /// The supplier of each of the recipe's bases.
    pub(crate) bases: Vec<BaseSupplier>,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Supplier {
    Build {
        host: NodeId,
        reason: BuildReason,
    },
    /// The first of these hosts that can pull the tag resolves it for all.
    Pull(Vec<NodeId>),
    Existing {
        host: NodeId,
        image: Image,
    },
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum BuildReason {
    Missing,
    Unrecorded,
    Sources,
    Settings,
    /// The present image may have a service's data in it, and another host now needs it.
    HasData,
    Pull,
    Policy,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Change {
    Certain,
    /// The result of a build or a pull may equal the present image.
    Possible,
}

/// A difference from the same project on one host, or a risk.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Note {
    /// A service with data keeps an image that may not match its sources.
    Unrecorded {
        service: String,
    },
    ReplicasDiffer {
        service: String,
        tag: String,
        hosts: Nodes,
    },
    /// This host does not run the service, and has a newer image for its tag.
    NewerHere {
        service: String,
        tag: String,
    },
    /// Keeping one service's version changes that of these other users of the tag.
    MovedTag {
        host: NodeId,
        tag: String,
        users: BTreeSet<String>,
        has_data: bool,
    },
    /// No host has the image that a moving service runs, so it gets another.
    LostImage {
        service: String,
        host: NodeId,
        has_data: bool,
    },
}

impl Plan {
    pub(crate) fn new(situation: &Situation) -> Result<Self, Refusal> {
        let mut plan = Self { superseded: situation.superseded.clone(), ..Self::default() };
        let mut leaks = Leaks::default();
        for group in Group::all(situation) {
            travel::check_sources_stay(&group)?;
            let mut suppliers = match group.build() {
                Some(build) => builds::suppliers(&group, build)?,
                None => new_pulls(&group),
            };
            arrivals::add_suppliers(&group, &mut suppliers, &mut plan)?;

            notes::add(&group, &suppliers, &mut plan);
            for supply in supplies(&group, &suppliers) {
                leaks.add(&group, &supply)?;
                plan.supplies.push(supply);
            }
        }

        leaks.check()?;
        bases::arrange(&mut plan, situation);
        Ok(plan)
    }

    /// Returns whether a service with data gets another version that nothing has asked for.
    pub(crate) fn endangers_data(&self) -> bool {
        self.notes.iter().any(|note| {
            matches!(
                note,
                Note::MovedTag { has_data: true, .. } | Note::LostImage { has_data: true, .. }
            )
        })
    }
}

/// Returns one supply for the hosts of each supplier.
fn supplies(group: &Group<'_>, suppliers: &Suppliers) -> Vec<Supply> {
    let mut supplies = Vec::new();
    for (host, supplier) in suppliers {
        let targets: Nodes =
            suppliers.keys().copied().filter(|other| suppliers[other] == *supplier).collect_tree();
        // The supplier's first host stands for all of them.
        if targets.first() != Some(host) {
            continue;
        }

        let mut receivers = targets.clone();
        receivers.retain(|target| group.moves_tag(*target, supplier));
        let record = builds::record_for(group, supplier);
        if receivers.is_empty() && record.is_none() {
            continue;
        }

        let is_reused = matches!(
            supplier,
            Supplier::Existing { image, .. } if kept::record_of(group, image).is_some()
        );
        let demands = group.demands.iter().filter(|demand| targets.contains(&demand.host));
        supplies.push(Supply {
            tag: group.tag.into(),
            platform: group.demands[0].platform.clone(),
            services: demands.map(|demand| demand.service.clone()).collect_tree(),
            supplier: supplier.clone(),
            recipe: group.demands[0].build.as_ref().map(|build| build.recipe),
            job: builds::job_for(group, supplier),
            targets,
            receivers,
            is_reused,
            is_published: group.build().is_none() && !group.is_local_only(),
            record,
        });
    }
    supplies
}

/// Returns the suppliers for a tag without a build, if `--pull` or a `pull_policy` asks for the latest
/// image. For an image that must not be pulled, the latest is the one on this host.
fn new_pulls(group: &Group<'_>) -> Suppliers {
    let situation = group.situation;
    let is_due = group.demands.iter().any(|demand| situation.is_due(demand));
    if !situation.pulls_all && !is_due {
        return Suppliers::new();
    }

    let hosts = group.updated_hosts();
    let supplier = if group.is_local_only() {
        group.existing(situation.here)
    } else {
        Some(group.pull_for(&hosts))
    };
    let Some(supplier) = supplier else { return Suppliers::new() };
    hosts.into_iter().map(|host| (host, supplier.clone())).collect_tree()
}
