//! Derives the input of the image plan from the hosts and their configurations.

use std::collections::{BTreeMap, BTreeSet};

use weft_executor::{paths::Paths, protocol::images::canonical_tag};
use weft_model::{CollectTree as _, NodeId};

use super::{
    refusal::Refusal,
    situation::{
        BaseBuild, Build, Demand, ImageStore, ImageUser, KeptImage, PullPolicy, Situation,
    },
};
use crate::{
    deploy::{
        facts::{Facts, container::Container, host::Host, records::KeptBuild},
        plan::{
            data::{DataPlan, planner::Action},
            workload::Workload,
        },
    },
    place::placement::Placement,
    read::{
        mounts::stays_on_host,
        project::{Mount, Project},
    },
};

/// The facts from which a deployment derives its [`Situation`].
pub(crate) struct Demands<'a> {
    pub(crate) placement: &'a Placement<'a>,
    pub(crate) facts: &'a Facts,
    pub(crate) workload: &'a Workload,
    pub(crate) data: &'a DataPlan,
}

impl Demands<'_> {
    pub(crate) fn situation(&self) -> Result<Situation, Refusal> {
        let Facts { fleet, recipes, options, observed, .. } = self.facts;
        let mut demands = Vec::new();
        for (host, services) in &self.workload.created {
            for service in services {
                demands.extend(self.demands(service, *host)?);
            }
        }

        let mut tags: BTreeSet<&str> =
            demands.iter().map(|demand| demand.tag.as_str()).collect_tree();
        let bases = recipes.all.iter().flat_map(|recipe| &recipe.bases);
        tags.extend(bases.map(|base| base.tag.as_str()));
        let mut hosts = BTreeMap::new();
        for host in fleet.hosts.values() {
            hosts.insert(host.id, self.store(host, &tags));
        }

        let local_builds =
            recipes.on(fleet.here).map(|(tag, recipe)| (tag.clone(), recipe.identity.clone()));
        let before =
            self.placement.before.iter().map(|(service, hosts)| ((*service).into(), hosts.clone()));
        let pending = fleet.local().deployment.pending.clone().unwrap_or_default();
        Ok(Situation {
            project: fleet.workspace.project.clone(),
            here: fleet.here,
            hosts,
            demands,
            before: before.collect_tree(),
            after: self.placement.record.services.clone(),
            local_builds: local_builds.collect_tree(),
            remembered: pending.images,
            superseded: pending.superseded,
            leaving: self.leaving(),
            pulls_all: options.pulls_all,
            now: observed / 1_000_000_000,
        })
    }

    /// Returns the demands for a service's own image, and for those of its hooks and mounts.
    fn demands(&self, name: &str, host: NodeId) -> Result<Vec<Demand>, Refusal> {
        let project = &self.facts.views.of(host).project;
        let service = &project.services[name];
        check_mounted_images(project, name)?;

        let own_tag = canonical_tag(&project.image_of(name));
        let demands = tags_of(project, name).into_iter().map(|tag| {
            let is_auxiliary = tag != own_tag;
            let policy = match PullPolicy::parse(&service.pull_policy) {
                PullPolicy::Build if is_auxiliary => PullPolicy::Missing,
                policy => policy,
            };
            Demand {
                service: name.into(),
                host,
                is_auxiliary,
                platform: service.platform.clone().filter(|_| !is_auxiliary),
                policy,
                build: self.build(host, &tag),
                is_updated: self.workload.scope.updates(name),
                has_data: self.data.stateful.contains(name) && !is_auxiliary,
                tag,
            }
        });
        Ok(demands.collect())
    }

    fn build(&self, host: NodeId, tag: &str) -> Option<Build> {
        let recipes = &self.facts.recipes;
        let index = recipes.index(host, tag)?;
        let recipe = &recipes.all[index];

        let bases = recipe.bases.iter().map(|base| {
            let own = recipes.index(host, &base.tag).map(|index| &recipes.all[index]);
            BaseBuild {
                tag: base.tag.clone(),
                identity: own.map(|own| own.identity.clone()),
                is_named: own.is_none_or(|own| own.is_named),
            }
        });
        Some(Build {
            recipe: index,
            identity: recipe.identity.clone(),
            is_named: recipe.is_named,
            bases: bases.collect(),
            uses_ssh: recipe.uses_ssh,
            is_remote: recipe.has_remote_context(),
            exposures: recipe.exposures.clone(),
            ignored_since: recipe.ignored_since,
            mounted_sources: recipe.mounted_sources.clone(),
        })
    }

    fn leaving(&self) -> Paths {
        let here = self.facts.fleet.here;
        let items = self.data.items.iter();
        items
            .filter(|surveyed| {
                surveyed.plan.has(here, |action| matches!(action, Action::HandOver(_)))
            })
            .map(|surveyed| &surveyed.places[&here].path)
            .collect()
    }

    fn store(&self, host: &Host, tags: &BTreeSet<&str>) -> ImageStore {
        let project = &self.facts.fleet.workspace.project;
        let mut containers: Vec<_> =
            host.containers.iter().filter(|container| container.has_run()).collect();
        containers.retain(|container| {
            let is_foreign_user = container.project() != project
                && tags.contains(canonical_tag(&container.tag).as_str());
            container.belongs_to(project) || is_foreign_user
        });

        let images = &host.readings.images;

        let mut store = ImageStore {
            architecture: host.system.architecture.clone(),
            built: host.images.built.clone(),
            ..ImageStore::default()
        };
        for container in containers {
            let service = container.belongs_to(project).then(|| container.service().to_owned());
            store.containers.push(ImageUser {
                name: container.name().into(),
                has_data: service.as_ref().map_or_else(
                    || may_have_data(container),
                    |name| self.data.stateful.contains(name),
                ),
                service,
                tag: canonical_tag(&container.tag),
                image: images.get(&container.image).cloned(),
                is_running: container.is_running(),
            });
        }
        for KeptBuild { tag, kept_tag, built } in host.kept.builds.iter().cloned() {
            let image =
                images.get(&kept_tag).filter(|image| image.fingerprint == built.fingerprint);
            store.kept.extend(image.cloned().map(|image| KeptImage { tag, built, image }));
        }
        store.tags = images.clone();
        store.tags.retain(|reference, _| tags.contains(reference.as_str()));
        store
    }
}

/// Returns the images that Compose needs to start a service. One that a provider runs has none.
pub(crate) fn tags_of(project: &Project, name: &str) -> BTreeSet<String> {
    let service = &project.services[name];
    if service.image.is_empty() && service.build.is_none() {
        return BTreeSet::new();
    }

    let own = project.image_of(name);
    let hooks = project.document["services"][name]["pre_start"].as_array().into_iter().flatten();
    let references =
        hooks.filter_map(|hook| hook["image"].as_str()).chain(mounted_images(project, name));
    references.chain([own.as_str()]).map(canonical_tag).collect_tree()
}

/// Fails if a service mounts an image by its tag. Compose would replace the container whenever that
/// tag moves, and no dry run could predict it.
fn check_mounted_images(project: &Project, name: &str) -> Result<(), Refusal> {
    match mounted_images(project, name).find(|source| !source.contains('@')) {
        Some(tag) => Err(Refusal::MountedTag { service: name.into(), tag: tag.into() }),
        None => Ok(()),
    }
}

fn mounted_images<'a>(project: &'a Project, name: &str) -> impl Iterator<Item = &'a str> {
    let mounts = project.services[name].volumes.iter();
    mounts.filter(|mount| mount.kind == "image").map(|mount| mount.source.as_str())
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

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::json;

    use super::*;
    use crate::fixture::project;

    #[test]
    fn hooks_and_mounts_need_images_and_a_mount_needs_a_digest() {
        let mount = |source: &str| json!([{"type": "image", "source": source, "target": "/a"}]);
        let project = project(json!({
            "db": {"image": "db", "pre_start": [{"image": "tools"}, {}], "volumes": mount("a@sha256:00")},
            "web": {"image": "web", "volumes": mount("assets:1")},
        }));

        let tags: Vec<_> = tags_of(&project, "db").into_iter().collect();
        assert_eq!(tags, ["a@sha256:00", "db:latest", "tools:latest"]);
        assert_eq!(check_mounted_images(&project, "db"), Ok(()));
        assert_matches!(check_mounted_images(&project, "web"), Err(Refusal::MountedTag { .. }));
    }
}
