//! Carries out the image plan.
//!
//! An image is first *delivered* to its hosts, which changes no tag. It is *installed* later, when
//! its service is updated there.

mod archive;
mod transfer;

use anyhow::{Context as _, anyhow};
use weft_executor::protocol::images::{BuildArchive, Image, InspectImages, TagImage};
use weft_model::NodeId;
use weft_terminal::output::join_with_and;

use super::session::{LiveHost, Session};
use crate::deploy::{
    facts::{
        fleet::Fleet,
        recipes::{Recipe, Recipes, draft_tag},
        records::Built,
    },
    plan::images::{BuildReason, Origin, Supply},
    progress::{failed, report},
};

/// An image that a host has, and the tag that it will get there.
pub(super) struct Delivery {
    pub(super) host: NodeId,
    pub(super) tag: String,
    /// The image, with its ID on that host.
    pub(super) image: Image,
    /// Whether the tag may name another image so far.
    moves_tag: bool,
    record: Option<Built>,
}

impl Delivery {
    pub(super) fn install(&self, host: &mut LiveHost<'_>) -> anyhow::Result<()> {
        let failure = failed(&host.name, &format!("tagging {}", self.tag));
        if self.moves_tag && !self.tag.contains('@') {
            host.call(TagImage { id: self.image.id.clone(), tag: self.tag.clone() })
                .context(failure.clone())?;
        }
        match self.record.clone() {
            Some(record) => host.save_built(&self.tag, record).context(failure),
            None => Ok(()),
        }
    }
}

/// Builds, pulls or copies the image of `supply`, and brings it to each target.
pub(super) fn deliver(
    supply: &Supply,
    recipes: &Recipes,
    session: &Session<'_>,
) -> anyhow::Result<Vec<Delivery>> {
    match &supply.origin {
        Origin::Existing { host, image } => {
            distribute(supply, *host, image, supply.record.as_ref(), session)
        }
        Origin::Pull(candidates) => match resolve(supply, candidates, session) {
            Ok((host, image)) => distribute(supply, host, &image, None, session),
            Err(error) => {
                let recipe = substitute_build(supply, recipes, session.fleet).ok_or(error)?;
                build_and_distribute(supply, recipe, session.fleet.here, session)
            }
        },
        Origin::Build { host, .. } => {
            let recipe = &recipes.all[supply.recipe.expect("every build has a recipe")];
            build_and_distribute(supply, recipe, *host, session)
        }
    }
}

/// Returns the build that replaces a failed pull, as in Compose, if this host can run it for all.
fn substitute_build<'a>(
    supply: &Supply,
    recipes: &'a Recipes,
    fleet: &Fleet,
) -> Option<&'a Recipe> {
    let (_, recipe) = recipes.on(fleet.here).find(|(tag, _)| **tag == supply.tag)?;
    let fits = |host: &NodeId| {
        fleet.hosts[host].system.architecture == fleet.local().system.architecture
            && recipes.on(*host).any(|(_, own)| own.identity == recipe.identity)
    };
    (!recipe.identity.is_incomplete && supply.targets.iter().all(fits)).then_some(recipe)
}

fn build_and_distribute(
    supply: &Supply,
    recipe: &Recipe,
    builder: NodeId,
    session: &Session<'_>,
) -> anyhow::Result<Vec<Delivery>> {
    let host = &session.hosts[&builder];
    let activity = format!("building the image of {}", join_with_and(&supply.services));
    report(&host.name, &activity);
    let image = build(supply, recipe, host).with_context(|| failed(&host.name, &activity))?;

    let record = Built {
        fingerprint: image.fingerprint.clone(),
        has_data: false,
        ..supply.record.clone().unwrap_or_default()
    };
    distribute(supply, builder, &image, Some(&record), session)
}

/// Pulls the tag on the first of `candidates` that can.
fn resolve(
    supply: &Supply,
    candidates: &[NodeId],
    session: &Session<'_>,
) -> anyhow::Result<(NodeId, Image)> {
    let activity = format!("pulling {}", supply.tag);
    let mut errors = Vec::new();
    for host in candidates.iter().map(|id| &session.hosts[id]) {
        report(&host.name, &activity);
        match transfer::pull(host, &supply.tag, supply) {
            Ok(image) => return Ok((host.id, image)),
            Err(error) => errors.push(format!("{}: {error}", host.name)),
        }
    }

    let remedy = "If no registry has the image, give its service `pull_policy: never`.";
    let error = anyhow!("{}\n{remedy}", errors.join("\n"));
    Err(error.context(failed(&session.fleet.name(candidates[0]), &activity)))
}

/// Builds the image under its draft tag.
fn build(supply: &Supply, recipe: &Recipe, host: &LiveHost<'_>) -> anyhow::Result<Image> {
    let pulls = matches!(supply.origin, Origin::Build { reason: BuildReason::Pull, .. });
    let request = BuildArchive { service: recipe.service.clone(), pulls };
    host.connection.call_with_input(request, &mut |input| archive::write_archive(recipe, input))?;

    let images = host.call(InspectImages { references: vec![draft_tag(&recipe.service)] })?;
    images.into_iter().flatten().next().context("the builder has not stored the image in Docker")
}

/// Gives each target the `image` that `source` has.
fn distribute(
    supply: &Supply,
    source: NodeId,
    image: &Image,
    record: Option<&Built>,
    session: &Session<'_>,
) -> anyhow::Result<Vec<Delivery>> {
    let activity = format!("fetching {}", supply.tag);
    let mut deliveries = Vec::new();
    for host in supply.targets.iter().map(|id| &session.hosts[id]) {
        let moves_tag = supply.receivers.contains(&host.id);
        let mut image = image.clone();
        if moves_tag {
            if host.id != source {
                report(&host.name, &activity);
            }
            image = transfer::obtain(supply, &image, &session.hosts[&source], host)
                .with_context(|| failed(&host.name, &activity))?;
        }
        deliveries.push(Delivery {
            host: host.id,
            tag: supply.tag.clone(),
            image,
            moves_tag,
            record: record.cloned(),
        });
    }
    Ok(deliveries)
}
