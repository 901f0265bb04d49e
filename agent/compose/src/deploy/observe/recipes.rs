//! Reads the builds in each host's configuration, with the digests of their sources.

mod recipe;
mod exposure;
pub(crate) mod context;
mod dockerfile;
mod dockerignore;

use std::collections::BTreeSet;

use weft_executor::protocol::images::canonical_tag;
use weft_model::{CollectTree as _, NodeId};

use self::exposure::Holdings;
use super::observer::Observer;
use crate::{
    deploy::{
        facts::{Facts, recipes::Recipes},
        plan::{baseline::Baseline, data::DataPlan, images::demands, workload::WorkloadInput},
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
        tags.extend(names.into_iter().flat_map(|name| demands::tags_of(project, name)));
    }

    let mut recipes = Recipes::default();
    for host in fleet.ids() {
        if host != fleet.here && !views.has_own(host) {
            let shared = recipes.by_tag.get(&fleet.here).cloned().unwrap_or_default();
            recipes.by_tag.insert(host, shared);
            continue;
        }

        let holdings = Holdings::new(views.of(host), data, observer);
        add(&holdings, &tags, host, &mut recipes)?;

        // A base may belong to a service that runs nowhere.
        let bases = recipes.on(host).flat_map(|(_, recipe)| &recipe.bases);
        add(&holdings, &bases.map(|base| base.tag.clone()).collect_tree(), host, &mut recipes)?;
    }
    Ok(recipes)
}

/// Adds the recipes for those of `tags` that a host's configuration builds.
fn add(
    holdings: &Holdings<'_>,
    tags: &BTreeSet<String>,
    host: NodeId,
    recipes: &mut Recipes,
) -> anyhow::Result<()> {
    let project = &holdings.view.project;
    for name in project.service_names() {
        let tag = canonical_tag(&project.image_of(name));
        if tags.contains(&tag)
            && recipes.index(host, &tag).is_none()
            && let Some(recipe) = recipe::read(holdings, name)?
        {
            recipes.by_tag.entry(host).or_default().insert(tag, recipes.all.len());
            recipes.all.push(recipe);
        }
    }
    Ok(())
}

/// Includes the services outside the scope, because a move can take their images to other hosts.
fn services_to_read(
    facts: &Facts,
    placement: &Placement<'_>,
    data: &DataPlan,
) -> anyhow::Result<BTreeSet<String>> {
    let running = &Baseline::running_services(&facts.fleet);
    let input = WorkloadInput { placement, facts, data, running };

    let mut services = &facts.views.local.enabled | running;
    services.extend(input.workload(&Recipes::default())?.created.into_values().flatten());
    Ok(services)
}
