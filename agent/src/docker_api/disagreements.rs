//! Reports the containers that stay unlisted because their Traefik labels contradict others.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use weft_control::cluster::Cluster;
use weft_model::EndpointId;

use super::catalogue::{Catalogue, Container};
use crate::api::{
    findings::{Found, found},
    types::FindingId,
};

/// The time without progress after which a disagreement no longer counts as a deployment.
const DEPLOYMENT_PAUSE: Duration = Duration::from_secs(120);

/// The disagreements in one network, by the name of the Traefik object.
#[derive(Default)]
pub(super) struct Disagreements(BTreeMap<String, Disagreement>);

struct Disagreement {
    unlisted: BTreeSet<EndpointId>,
    /// The time at which `unlisted` last changed.
    since: Instant,
    finding: Found,
}

impl Disagreements {
    pub(super) fn update(&mut self, cluster: &Cluster, catalogue: &Catalogue) {
        let mut objects: BTreeMap<&String, (EndpointId, BTreeSet<EndpointId>)> = BTreeMap::new();
        for (id, conflict) in &catalogue.conflicts {
            let new = || (conflict.winner, BTreeSet::new());
            objects.entry(&conflict.object).or_insert_with(new).1.insert(*id);
        }
        let before = std::mem::take(&mut self.0);
        for (object, (winner, unlisted)) in objects {
            let same = before.get(object).filter(|before| before.unlisted == unlisted);
            let since = same.map_or_else(Instant::now, |same| same.since);
            let first = unlisted.first().and_then(|id| catalogue.unlisted.get(id));
            // With three versions of a site, the winner of one conflict may lose another.
            let winner =
                catalogue.containers.get(&winner).or_else(|| catalogue.unlisted.get(&winner));
            let Some((loser, winner)) = first.zip(winner) else { continue };
            let name =
                |it: &Container| format!("{} on {}", it.details.name, cluster.node_name(it.node));
            let (network, count) = (&catalogue.network.name, unlisted.len());
            let more = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
            let finding = found(
                FindingId::LabelConflict,
                format!("traefik.{object} in network {network}"),
                format!(
                    "the Docker API of network {network} omits container {}{more}, because {} \
                     defines traefik.{object} differently",
                    name(loser),
                    name(winner)
                ),
                "finish or roll back the deployment; if the containers belong to different sites, \
                 use another name in the labels of one",
            );
            self.0.insert(object.clone(), Disagreement { unlisted, since, finding });
        }
    }

    pub(super) fn findings(&self) -> impl Iterator<Item = Found> {
        let lasting = self.0.values().filter(|it| it.since.elapsed() >= DEPLOYMENT_PAUSE);
        lasting.map(|it| it.finding.clone())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
