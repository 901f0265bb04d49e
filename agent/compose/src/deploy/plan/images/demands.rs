//! Derives the input of the image plan from the hosts and their configurations.

use std::collections::{BTreeMap, BTreeSet};

use weft_executor::protocol::images::canonical_tag;
use weft_model::{CollectTree as _, NodeId};

use super::situation::{Build, Demand, ImageUser, PullPolicy, Situation, Store};
use crate::{
    deploy::{
        facts::{container::Container, fleet::Fleet, host::Host, recipes::Recipes, views::Views},
        plan::scope::Scope,
    },
    place::placement::Placement,
    read::{mounts::stays_on_host, project::Mount},
};

/// The facts from which a deployment derives its [`Situation`].
pub(crate) struct Demands<'a> {
    pub(crate) placement: &'a Placement<'a>,
    pub(crate) fleet: &'a Fleet,
    pub(crate) views: &'a Views,
    pub(crate) recipes: &'a Recipes,
    pub(crate) scope: &'a Scope,
    /// The services that need an image on each host.
    pub(crate) services: &'a BTreeMap<NodeId, BTreeSet<String>>,
    /// The services with data.
    pub(crate) stateful: &'a BTreeSet<String>,
    pub(crate) pulls_all: bool,
    /// The Unix time.
    pub(crate) now: i64,
}

impl Demands<'_> {
    pub(crate) fn situation(&self) -> Situation {
        let fleet = self.fleet;
        let mut demands = Vec::new();
        for (host, services) in self.services {
            demands.extend(services.iter().filter_map(|service| self.demand(service, *host)));
        }

        let tags: BTreeSet<&str> = demands.iter().map(|demand| demand.tag.as_str()).collect_tree();
        let mut hosts = BTreeMap::new();
        for host in fleet.hosts.values() {
            hosts.insert(host.id, self.store(host, &tags));
        }

        let local_builds =
            self.recipes.on(fleet.here).map(|(tag, recipe)| (tag.clone(), recipe.identity.clone()));
        let before =
            self.placement.before.iter().map(|(service, hosts)| ((*service).into(), hosts.clone()));
        Situation {
            here: fleet.here,
            hosts,
            demands,
            before: before.collect_tree(),
            after: self.placement.record.services.clone(),
            local_builds: local_builds.collect_tree(),
            remembered: fleet.local().deployment.pending.clone().unwrap_or_default().images,
            pulls_all: self.pulls_all,
            now: self.now,
        }
    }

    /// Returns `None` for a service without a container, such as one that a provider runs.
    fn demand(&self, name: &str, host: NodeId) -> Option<Demand> {
        let project = &self.views.of(host).project;
        let service = &project.services[name];
        if service.image.is_empty() && service.build.is_none() {
            return None;
        }

        // An image that is pulled regularly is built elsewhere, even if the project can build it.
        let tag = canonical_tag(&project.image_of(name));
        let policy = PullPolicy::parse(&service.pull_policy);
        let recipe =
            self.recipes.index(host, &tag).filter(|_| !matches!(policy, PullPolicy::After(_)));

        Some(Demand {
            service: name.into(),
            host,
            tag,
            platform: service.platform.clone(),
            policy,
            build: recipe.map(|recipe| Build {
                recipe,
                identity: self.recipes.all[recipe].identity.clone(),
            }),
            is_updated: self.scope.updates(name),
            has_data: self.stateful.contains(name),
        })
    }

    fn store(&self, host: &Host, tags: &BTreeSet<&str>) -> Store {
        let project = &self.fleet.workspace.project;
        let mut containers: Vec<_> =
            host.containers.iter().filter(|container| container.has_run()).collect();
        containers.retain(|container| {
            let is_foreign_user = container.project() != project
                && tags.contains(canonical_tag(&container.tag).as_str());
            container.belongs_to(project) || is_foreign_user
        });

        let images = &host.readings.images;

        let mut store = Store {
            architecture: host.system.architecture.clone(),
            built: host.images.built.clone(),
            ..Store::default()
        };
        for container in containers {
            let service = container.belongs_to(project).then(|| container.service().to_owned());
            store.containers.push(ImageUser {
                name: container.name().into(),
                has_data: service
                    .as_ref()
                    .map_or_else(|| may_have_data(container), |name| self.stateful.contains(name)),
                service,
                tag: canonical_tag(&container.tag),
                image: images.get(&container.image).cloned(),
                is_running: container.is_running(),
            });
        }
        store.tags = images.clone();
        store.tags.retain(|reference, _| tags.contains(reference.as_str()));
        store
    }
}

/// Returns whether another project's container can write to a volume, or to a path that is not the
/// host's own.
fn may_have_data(container: &Container) -> bool {
    container.mounts.iter().filter(|mount| mount.is_writable).any(|mount| {
        let bind = Mount {
            kind: mount.kind.clone(),
            source: mount.source.clone(),
            target: mount.destination.clone(),
            read_only: false,
        };
        bind.is_volume() || (bind.is_bind() && !stays_on_host(&bind))
    })
}
