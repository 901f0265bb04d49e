//! Holds the files and tags that each host has yet to get, and installs them as the
//! [plan](crate::deploy::plan::staging) says.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use anyhow::Context as _;
use weft_executor::{paths::Paths, protocol::images::canonical_tag};
use weft_model::{CollectTree as _, NodeId};

use super::{
    configuration,
    images::Delivery,
    install,
    session::{LiveHost, Session},
};
use crate::deploy::{
    facts::container::Container,
    plan::{
        deployment::Deployment,
        files::update::Update,
        images::{Change, demands},
        units::ImageChanges,
    },
    progress::failed,
};

pub(crate) struct Staging<'a> {
    deployment: &'a Deployment<'a>,
    /// The hosts take their parts in threads of their own.
    remaining: BTreeMap<NodeId, Mutex<Remainder>>,
    image_changes: ImageChanges,
}

/// The part of a release that one host has yet to get.
#[derive(Default)]
struct Remainder {
    files: Option<Update>,
    images: Vec<Delivery>,
    /// Whether Compose's inputs are installed and checked.
    has_inputs: bool,
}

impl<'a> Staging<'a> {
    pub(super) fn new(deployment: &'a Deployment<'a>) -> Self {
        let release = &deployment.release;
        let mut remaining = BTreeMap::new();
        for &host in release.facts.fleet.hosts.keys() {
            let files = release.updates.get(&host).cloned();
            remaining.insert(host, Mutex::new(Remainder { files, ..Remainder::default() }));
        }
        Self { deployment, remaining, image_changes: release.images.changes.clone() }
    }

    /// Adds the images that hosts have received, and notes which containers they change.
    pub(super) fn add_images(&mut self, deliveries: Vec<Delivery>) {
        let facts = self.deployment.release.facts;
        for delivery in deliveries {
            let host = &facts.fleet.hosts[&delivery.host];
            let is_new_for = |container: &Container| {
                host.readings
                    .images
                    .get(&container.image)
                    .is_none_or(|old| !old.is_same(&delivery.image))
            };

            for service in
                host.services_where(|container| canonical_tag(&container.tag) == delivery.tag)
            {
                let key = (host.id, service);
                if self.image_changes.remove(&key).is_some()
                    && host.containers_of(&key.1).any(is_new_for)
                {
                    self.image_changes.insert(key, Change::Certain);
                }
            }
            self.remainder(host.id).images.push(delivery);
        }
    }

    pub(super) fn image_changes(&self) -> ImageChanges {
        self.image_changes.clone()
    }

    /// Checks the configuration of the hosts that already have all of Compose's inputs.
    pub(super) fn check_unchanged_inputs(&self, session: &mut Session<'_>) -> anyhow::Result<()> {
        session.on_each(|host| {
            let inputs = self.inputs(host.id);
            let mut remainder = self.remainder(host.id);
            let files = remainder.files.as_ref();
            let lacks_input =
                files.is_some_and(|files| inputs.iter().any(|path| files.changes(path)));
            if remainder.has_inputs || lacks_input {
                return Ok(());
            }
            self.check_inputs(host, &mut remainder)
        })
    }

    /// Installs Compose's inputs, which the caller must check. Also installs the mounts that no running
    /// service uses, because a plain `up` would create directories in their place.
    pub(super) fn install_with_override(&self, host: &mut LiveHost<'_>) -> anyhow::Result<()> {
        let release = &self.deployment.release;
        let in_use = release.mounted_paths(host.id, &host.services_where(Container::is_running));
        let mut paths = release.mounted_paths(host.id, &release.placed_on(host.id));
        paths.retain(|path| !in_use.overlaps(path));
        paths.extend(&self.inputs(host.id));

        let mut remainder = self.remainder(host.id);
        remainder.has_inputs = true;
        self.install_files(host, &mut remainder, &paths)
    }

    /// Installs Compose's inputs, and the mounts and tags of `services`.
    pub(super) fn install_for(
        &self,
        host: &mut LiveHost<'_>,
        services: &[String],
    ) -> anyhow::Result<()> {
        let release = &self.deployment.release;
        let mut remainder = self.remainder(host.id);
        if !remainder.has_inputs {
            self.install_files(host, &mut remainder, &self.inputs(host.id))?;
            self.check_inputs(host, &mut remainder)?;
        }

        let services: BTreeSet<String> = services.iter().cloned().collect_tree();
        self.install_files(host, &mut remainder, &release.mounted_paths(host.id, &services))?;

        let tags = self.tags(host.id, &services);
        install_images(host, &mut remainder, |delivery| tags.contains(&delivery.tag))
    }

    /// Installs everything that remains, apart from the tags of the services that must stay as they are.
    pub(super) fn install_rest(&self, session: &mut Session<'_>) -> anyhow::Result<()> {
        let facts = self.deployment.release.facts;
        session.on_each(|host| {
            let mut remainder = self.remainder(host.id);
            remainder.has_inputs = true;
            if let Some(files) = remainder.files.take() {
                install::apply(files, host, &facts.id)?;
            }

            let held = self.tags(host.id, &self.deployment.held);
            install_images(host, &mut remainder, |delivery| !held.contains(&delivery.tag))
        })
    }

    /// Returns the mounts of a service on `host` that already have the release's changes.
    pub(super) fn changed_mounts(&self, host: NodeId, service: &str) -> Paths {
        let release = &self.deployment.release;
        let Some(planned) = release.updates.get(&host) else { return Paths::default() };
        let remainder = self.remainder(host);

        let mut paths = release.mounted_paths(host, &[service.into()].into());
        paths.retain(|path| {
            let changes = planned.copied.keys().chain(&planned.removed);
            let mut below = changes.filter(|changed| changed.starts_with(path));
            below
                .any(|changed| remainder.files.as_ref().is_none_or(|files| !files.changes(changed)))
        });
        paths
    }

    fn check_inputs(&self, host: &LiveHost<'_>, remainder: &mut Remainder) -> anyhow::Result<()> {
        configuration::check(&self.deployment.release, host, &host.workspace.override_name)
            .with_context(|| failed(&host.name, "checking the configuration"))?;
        remainder.has_inputs = true;
        Ok(())
    }

    /// Installs the changes to `paths`, and to the directories that lead to them.
    fn install_files(
        &self,
        host: &mut LiveHost<'_>,
        remainder: &mut Remainder,
        paths: &Paths,
    ) -> anyhow::Result<()> {
        let Some(files) = &mut remainder.files else { return Ok(()) };
        let mut rest = files.clone();
        let part = rest.split_off(&host.files, &|path| paths.overlaps(path));

        // Keep the part until it is installed, because the rollout continues after a failure.
        install::apply(part, host, &self.deployment.release.facts.id)?;
        *files = rest;

        // Keep the versions that were sent, which can differ from the planned ones.
        files.record.adopt(&host.files, &|path| paths.overlaps(path));
        Ok(())
    }

    /// Returns the files that Compose reads on `host`, with the targets of the links among them.
    fn inputs(&self, host: NodeId) -> Paths {
        let facts = self.deployment.release.facts;
        facts.files.directory.with_targets(facts.views.of(host).inputs.clone())
    }

    fn tags(&self, host: NodeId, services: &BTreeSet<String>) -> BTreeSet<String> {
        let project = &self.deployment.release.facts.views.of(host).project;
        let known = services.iter().filter(|name| project.services.contains_key(*name));
        known.flat_map(|name| demands::tags_of(project, name)).collect_tree()
    }

    fn remainder(&self, host: NodeId) -> MutexGuard<'_, Remainder> {
        self.remaining[&host].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn install_images(
    host: &mut LiveHost<'_>,
    remainder: &mut Remainder,
    test: impl Fn(&Delivery) -> bool,
) -> anyhow::Result<()> {
    for delivery in remainder.images.iter().filter(|delivery| test(delivery)) {
        delivery.install(host)?;
    }
    remainder.images.retain(|delivery| !test(delivery));
    Ok(())
}
