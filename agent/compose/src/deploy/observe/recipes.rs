//! Reads the builds in each host's configuration, with the digests of their sources.

mod recipe;
mod context;
mod dockerignore;

use std::{collections::BTreeSet, path::Path};

use weft_executor::{
    paths::{Paths, dotted, normalise},
    protocol::images::canonical_tag,
};

use self::{
    context::{BuildContext, NonSources, WritableDirectory},
    recipe::Reader,
};
use super::{observer::Observer, origin::DirectoryCopy};
use crate::{
    deploy::{
        facts::{Facts, recipes::Recipes, records::Item},
        plan::{
            baseline::Baseline,
            data::{DataPlan, inventory},
            workload::WorkloadInput,
        },
    },
    place::placement::Placement,
};

pub(super) fn read(
    facts: &Facts,
    placement: &Placement<'_>,
    data: &DataPlan,
    observer: &Observer<'_>,
) -> anyhow::Result<Recipes> {
    let Facts { fleet, views, .. } = facts;
    let services = services_to_read(facts, placement, data)?;
    let mut tags = BTreeSet::new();
    for project in fleet.ids().into_iter().map(|host| &views.of(host).project) {
        let names = project.services_where(|name, _| services.contains(name));
        tags.extend(names.into_iter().map(|name| canonical_tag(&project.image_of(name))));
    }

    let others = &non_sources(placement, data, observer);
    let mut recipes = Recipes::default();
    for host in fleet.ids() {
        let view = views.of(host);
        for name in view.project.service_names() {
            let tag = canonical_tag(&view.project.image_of(name));
            if !tags.contains(&tag) || recipes.index(host, &tag).is_some() {
                continue;
            }

            if host != fleet.here && !views.has_own(host) {
                let shared = recipes.index(fleet.here, &tag);
                recipes.by_tag.entry(host).or_default().extend(shared.map(|index| (tag, index)));
            } else if let Some(recipe) = (Reader { view, observer, others }).read(name)? {
                recipes.by_tag.entry(host).or_default().insert(tag, recipes.all.len());
                recipes.all.push(recipe);
            }
        }
    }
    Ok(recipes)
}

/// Includes the services outside the scope, because each copy of the directory records their sources.
fn services_to_read(
    facts: &Facts,
    placement: &Placement<'_>,
    data: &DataPlan,
) -> anyhow::Result<BTreeSet<String>> {
    let Facts { fleet, views, options, .. } = facts;
    let running = &Baseline::running_services(fleet);
    let input = WorkloadInput { placement, fleet, views, data, named: &options.services, running };

    let mut services = &views.local.enabled | running;
    services.extend(input.workload(&Recipes::default())?.created.into_values().flatten());
    Ok(services)
}

fn non_sources(placement: &Placement<'_>, plan: &DataPlan, observer: &Observer<'_>) -> NonSources {
    let workspace = observer.workspace();
    let absolute = |paths: &Paths| {
        Paths::from_iter(paths.iter().map(|path| normalise(&workspace.directory.join(path))))
    };
    let mut data = absolute(&plan.paths);
    for surveyed in &plan.items {
        if let Item::OutsidePath(path) = &surveyed.item {
            data.insert(path);
        }
    }

    let project = placement.layout.project;
    let is_writable = project
        .services
        .values()
        .any(|service| inventory::writes_directory(project, service, workspace));
    let sources = || match (observer.git, DirectoryCopy::of(observer)) {
        (Some(git), _) => Some(git.files_in(Path::new(".")).collect()),
        (None, Some(_)) => Some(observer.fleet.local().files.versions.keys().collect()),
        (None, None) => None,
    };
    let writable_directory = is_writable
        .then(|| WritableDirectory { path: workspace.directory.clone(), sources: sources() });
    NonSources { data, generated: absolute(&workspace.generated()), writable_directory }
}

/// Lists the sources in the build contexts that are subdirectories of the project. `data` is relative.
pub(super) fn sources_below(facts: &Facts, data: &Paths) -> anyhow::Result<Paths> {
    let workspace = &facts.fleet.workspace;
    let data = data.iter().map(|path| normalise(&workspace.directory.join(path))).collect();
    let others = NonSources { data, ..NonSources::default() };

    let mut sources = Paths::default();
    for build in
        facts.views.local.project.services.values().filter_map(|service| service.build.as_ref())
    {
        let main = build["context"].as_str();
        let dockerfile =
            main.zip(build["dockerfile"].as_str()).map(|(root, name)| Path::new(root).join(name));
        let additional = build["additional_contexts"].as_object().into_iter().flatten();

        for root in main.into_iter().chain(additional.filter_map(|(_, root)| root.as_str())) {
            let inside = workspace.inside(Path::new(root));
            let Some(inside) = inside.filter(|path| path != Path::new(".")) else { continue };

            let dockerfile = dockerfile.as_deref().filter(|_| Some(root) == main);
            let tree = BuildContext::open(Path::new(root), dockerfile)?.sources(&others)?;
            sources.extend(tree.keys().map(|path| dotted(inside.join(path))));
        }
    }
    Ok(sources)
}
