//! The plan of a whole deployment.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, ensure};
use weft_model::NodeId;

use super::{
    data::planner::Action,
    dry_run::Prediction,
    guards,
    hazards::{self, Hazard},
    overrides::Overrides,
    release::Release,
    staging::{self, Installation},
    unit::{Role, Unit},
    units::{self, ImageChanges},
};
use crate::{
    deploy::facts::{Facts, container::Container, records::Slot, source::Finding},
    place::placement::Placement,
    review::advice::Advice,
};

pub(crate) struct Deployment<'a> {
    pub(crate) release: Release<'a>,

    pub(crate) overrides: Overrides,
    pub(crate) installation: Installation,
    /// Every service on every host, with its task.
    pub(crate) units: Vec<Unit>,
    /// The services whose update must wait for an unreachable host.
    pub(crate) held: BTreeSet<String>,
    pub(crate) hazards: Vec<Hazard>,
    pub(crate) advice: Vec<Advice>,
    predictions: BTreeMap<NodeId, Prediction>,
}

impl<'a> Deployment<'a> {
    /// Returns the plan for `placement`, or the reason to refuse it.
    pub(crate) fn plan(facts: &'a Facts, placement: &'a Placement<'a>) -> anyhow::Result<Self> {
        let Facts { fleet, views, .. } = facts;
        guards::check_tunnels(placement, &facts.review)?;
        guards::check_versions(fleet)?;
        guards::check_unreachable(placement, fleet)?;
        guards::check_placements(placement, fleet)?;
        let release = Release::plan(facts, placement)?;
        hazards::refuse(&release)?;

        let mut predictions = BTreeMap::new();
        for host in fleet.hosts.values() {
            predictions.insert(host.id, Prediction::new(placement, host, views.of(host.id))?);
        }

        let overrides = Overrides::new(&release);
        let units = units::all(&release, &predictions, &release.images.changes);

        let mut deployment = Self {
            installation: staging::installation(&release, &overrides, &predictions),
            overrides,
            held: staging::held_services(&release, &units),
            units: Vec::new(),
            hazards: Vec::new(),
            advice: facts.review.findings.iter().map(Finding::advice).collect(),
            predictions,
            release,
        };
        deployment.check_held_networks()?;
        deployment.units = deployment.units_with(&deployment.release.images.changes);
        deployment.hazards = hazards::find(&deployment.release, &deployment.units)?;
        for host in fleet.others() {
            deployment.release.leave_mounts(host, &deployment.held);
        }
        deployment.check_conflicts()?;
        Ok(deployment)
    }

    /// Returns the units once the builds and pulls have shown which `images` change. They have no task
    /// that [`Self::units`] lacks.
    pub(crate) fn units_with(&self, images: &ImageChanges) -> Vec<Unit> {
        let mut units = units::all(&self.release, &self.predictions, images);
        for unit in
            units.iter_mut().filter(|unit| self.held.contains(&unit.service) && !unit.is_leaving())
        {
            unit.task = None;
            unit.reason = None;
            unit.role = Role::Supporting;
        }
        units
    }

    /// Returns the effect that needs the operator's consent, if there is one.
    pub(crate) fn needs_consent(&self) -> Option<&'static str> {
        let breaks_connection = self.advice.iter().any(|advice| {
            hazards::breaks_connection(advice, &self.release)
                || hazards::closes_ports(advice, &self.release)
        });
        if self.moves_data() {
            Some("move data")
        } else if self.release.images.endangers_data() {
            Some("give a service with data another image")
        } else if breaks_connection || self.hazards.iter().any(|hazard| hazard.needs_consent) {
            Some(hazards::TAKES_RISKS)
        } else {
            None
        }
    }

    /// Fails if a host would miss a change to a file, because it has its own edited copy.
    fn check_conflicts(&self) -> anyhow::Result<()> {
        for (id, update) in &self.release.updates {
            let host = &self.release.facts.fleet.hosts[id];
            ensure!(
                update.conflicts.is_empty(),
                "{} would miss your changes to {}, because it has its own edited version; make the same \
                 changes in {} there, or remove that version to get this host's. If it has the changes \
                 already, any edit of it, such as a comment, confirms that",
                host.name,
                update.conflicts.describe(),
                host.directory
            );
        }
        Ok(())
    }

    /// Fails if a host must replace a network, which would also stop a replica that has to stay.
    fn check_held_networks(&self) -> anyhow::Result<()> {
        let fleet = &self.release.facts.fleet;
        for host in fleet.hosts.values().filter(|host| self.predictions[&host.id].replaces_network)
        {
            if let Some(service) =
                self.held.intersection(&host.services_where(Container::is_running)).next()
            {
                bail!(
                    "the new settings of a network would stop {service} on {}, whose other replicas are \
                     unreachable; deploy again when they are back, or name every service",
                    host.name
                );
            }
        }
        Ok(())
    }

    /// Returns whether any step copies data to another host, rejects a copy, or restores an old one.
    fn moves_data(&self) -> bool {
        let mut steps = self.release.data.items.iter().flat_map(|surveyed| &surveyed.plan.steps);
        steps.any(|step| {
            matches!(
                step.action,
                Action::Receive { .. } | Action::Reject(_) | Action::Adopt(Slot::Retired)
            )
        })
    }

    /// Returns a unique path for storing a copy of the item at `index` on `host`. It is on the same
    /// file system as the item's mounted path, so that the copy can be moved by renaming.
    pub(crate) fn store_path(&self, index: usize, host: NodeId, purpose: &str) -> String {
        let surveyed = &self.release.data.items[index];
        let name =
            surveyed.item.to_string().replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        let store = &surveyed.places[&host].probe.store;
        format!(
            "{store}/{:.100}.{}-{index}.{purpose}",
            name.trim_matches('_'),
            self.release.facts.id
        )
    }
}
