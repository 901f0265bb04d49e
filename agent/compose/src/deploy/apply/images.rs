//! Carries out the image plan.
//!
//! An image is first *delivered* to its hosts, which changes no tag. It is *installed* later, when
//! its service is updated there.

mod build;
mod archive;
pub(super) mod kept;
mod snapshot;
mod transfer;

use anyhow::{Context as _, anyhow};
use weft_executor::protocol::images::{Image, TagImage};
use weft_model::NodeId;
use weft_remote::Disconnected;
use weft_terminal::{interrupt, output::join_with_and};

use self::build::Builder;
use super::session::{LiveHost, Session};
use crate::deploy::{
    facts::{Facts, records::Built},
    plan::images::{Job, Supplier, Supply, bases::BaseSupplier},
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
    /// The values of `build.tags`, on the host that has built the image.
    aliases: Vec<String>,
    record: Option<Built>,
}

impl Delivery {
    pub(super) fn install(&self, host: &mut LiveHost<'_>) -> anyhow::Result<()> {
        let failure = failed(&host.name, &format!("tagging {}", self.tag));
        if let Some(record) = &self.record {
            kept::keep(host, &self.tag, record).context(failure.clone())?;
        }

        let own_tag = (self.moves_tag && !self.tag.contains('@')).then_some(&self.tag);
        for tag in own_tag.into_iter().chain(&self.aliases) {
            host.call(TagImage { id: self.image.id.clone(), tag: tag.clone() })
                .context(failure.clone())?;
        }

        match self.record.clone() {
            Some(record) => host.save_built(&self.tag, record).context(failure),
            None => Ok(()),
        }
    }
}

/// Builds, pulls or copies the image of each supply, and brings it to its targets.
pub(super) fn deliver(
    supplies: &[Supply],
    facts: &Facts,
    session: &Session<'_>,
) -> anyhow::Result<Vec<Delivery>> {
    let mut courier = Courier { facts, session, deliveries: Vec::new() };
    for supply in supplies {
        courier.deliver(supply)?;
    }
    Ok(courier.deliveries)
}

struct Courier<'a> {
    facts: &'a Facts,
    session: &'a Session<'a>,
    deliveries: Vec<Delivery>,
}

/// An image on the host from which the targets get it.
struct Original {
    host: NodeId,
    image: Image,
    aliases: Vec<String>,
    record: Option<Built>,
}

impl Courier<'_> {
    fn deliver(&mut self, supply: &Supply) -> anyhow::Result<()> {
        let original = match (&supply.supplier, &supply.job) {
            (Supplier::Existing { host, image }, _) => {
                let recipe = supply.recipe.filter(|_| supply.is_reused);
                let aliases =
                    recipe.map_or_default(|index| self.facts.recipes.all[index].aliases.clone());
                Original { aliases, ..Original::found(supply, *host, image.clone()) }
            }
            (Supplier::Build { .. }, job) => {
                self.build(supply, job.as_ref().expect("every build has a job"))?
            }
            (Supplier::Pull(candidates), job) => match (self.pull(supply, candidates)?, job) {
                (Ok(original), _) => original,
                (Err(_), Some(job)) => self.build(supply, job)?,
                (Err(error), None) => return Err(error),
            },
        };

        for &target in &supply.targets {
            let delivery = self.bring(supply, &original, &self.session.hosts[&target])?;
            self.deliveries.push(delivery);
        }
        Ok(())
    }

    /// Pulls the tag on the first of `candidates` that can. The inner error means that none can.
    fn pull(
        &self,
        supply: &Supply,
        candidates: &[NodeId],
    ) -> anyhow::Result<anyhow::Result<Original>> {
        let activity = format!("pulling {}", supply.tag);
        let mut errors = Vec::new();
        for host in candidates.iter().map(|id| &self.session.hosts[id]) {
            report(&host.name, &activity);
            match transfer::pull(host, &supply.tag, supply) {
                Ok(image) => return Ok(Ok(Original::found(supply, host.id, image))),
                // The registry has not answered, so a build must not take the image's place.
                Err(error) if error.is::<Disconnected>() || interrupt::check().is_err() => {
                    return Err(error.context(failed(&host.name, &activity)));
                }
                Err(error) => errors.push(format!("{}: {error}", host.name)),
            }
        }

        let remedy = "If no registry has the image, give its service `pull_policy: never`.";
        let error = anyhow!("{}\n{remedy}", errors.join("\n"));
        Ok(Err(error.context(failed(&self.session.fleet.name(candidates[0]), &activity))))
    }

    fn build(&self, supply: &Supply, job: &Job) -> anyhow::Result<Original> {
        let host = &self.session.hosts[&job.host];
        let activity = format!("building the image of {}", join_with_and(&supply.services));
        report(&host.name, &activity);

        let recipe = &self.facts.recipes.all[supply.recipe.expect("every job has a recipe")];
        let builder = Builder { facts: self.facts, supply, job, recipe, host };
        let product = self
            .fetch_bases(&builder)
            .and_then(|()| builder.build())
            .with_context(|| failed(&host.name, &activity))?;

        let has_data = job.record.has_data || product.has_new_data;
        let record = Built { has_data, ..job.record.clone() };
        let aliases = recipe.aliases.clone();
        Ok(Original { host: job.host, image: product.image, aliases, record: Some(record) })
    }

    /// Gives the builder a draft of each base that an earlier supply has delivered.
    fn fetch_bases(&self, builder: &Builder<'_>) -> anyhow::Result<()> {
        let Builder { supply, job, recipe, host: to, .. } = *builder;
        for (base, supplier) in recipe.bases.iter().zip(&job.bases) {
            let BaseSupplier::Supplied { host } = *supplier else { continue };
            let mut deliveries = self.deliveries.iter();
            let delivery =
                deliveries.find(|earlier| earlier.host == host && earlier.tag == base.tag);
            let image = &delivery.expect("the plan supplies each base first").image;

            let id = if host == to.id {
                image.id.clone()
            } else {
                transfer::copy(image, &self.session.hosts[&host], to)?.id
            };
            to.call(TagImage { id, tag: recipe.draft_tag(&base.service) })
                .with_context(|| format!("cannot use {} as a base of {}", base.tag, supply.tag))?;
        }
        Ok(())
    }

    fn bring(
        &self,
        supply: &Supply,
        original: &Original,
        to: &LiveHost<'_>,
    ) -> anyhow::Result<Delivery> {
        let activity = format!("fetching {}", supply.tag);
        let moves_tag = supply.receivers.contains(&to.id);
        let is_source = to.id == original.host;
        if moves_tag && !is_source {
            report(&to.name, &activity);
        }

        let image = if moves_tag {
            transfer::obtain(supply, &original.image, &self.session.hosts[&original.host], to)
                .with_context(|| failed(&to.name, &activity))?
        } else {
            to.readings.images[&supply.tag].clone()
        };
        let fingerprint = image.fingerprint.clone();
        Ok(Delivery {
            host: to.id,
            tag: supply.tag.clone(),
            image,
            moves_tag,
            aliases: if is_source { original.aliases.clone() } else { Vec::new() },
            record: original.record.clone().map(|record| Built { fingerprint, ..record }),
        })
    }
}

impl Original {
    /// Describes an image that the deployment has not built.
    fn found(supply: &Supply, host: NodeId, image: Image) -> Self {
        Self { host, image, aliases: Vec::new(), record: supply.record.clone() }
    }
}
