//! Reports the containers whose Traefik labels keep contradicting those of others.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use weft_api::types::FindingId;
use weft_control::cluster::Cluster;
use weft_model::EndpointId;

use super::catalogue::{Catalogue, Container};
use crate::findings::{Found, found};

/// The time without progress after which a disagreement no longer counts as a deployment.
const DEPLOYMENT_PAUSE: Duration = Duration::from_secs(120);

/// The disagreements in one network, by the name of the Traefik object.
#[derive(Default)]
pub(super) struct Disagreements(BTreeMap<String, Disagreement>);

struct Disagreement {
    losers: BTreeSet<EndpointId>,
    /// The time at which `losers` last changed.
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
        // With three versions of a site, the winner of one conflict may lose another.
        let container = |id| catalogue.containers.get(&id).or_else(|| catalogue.unlisted.get(&id));
        for (object, (winner, losers)) in objects {
            let same = before.get(object).filter(|before| before.losers == losers);
            let since = same.map_or_else(Instant::now, |same| same.since);
            let first = losers.first().copied().and_then(container);
            let Some((loser, winner)) = first.zip(container(winner)) else { continue };
            let name =
                |it: &Container| format!("{} on {}", it.details.name, cluster.node_name(it.node));
            let (network, count) = (&catalogue.network.name, losers.len());
            let more = if count > 1 { format!(" and {} more", count - 1) } else { String::new() };
            let effect = if catalogue.containers.contains_key(&loser.id) {
                format!("Traefik may drop the routers of container {}{more}", name(loser))
            } else {
                format!("the Docker API of network {network} omits container {}{more}", name(loser))
            };
            let finding = found(
                FindingId::LabelConflict,
                format!("traefik.{object} in network {network}"),
                format!("{effect}, because {} defines traefik.{object} differently", name(winner)),
                "finish or roll back the deployment; if the containers belong to different sites, \
                 use another name in the labels of one",
            );
            self.0.insert(object.clone(), Disagreement { losers, since, finding });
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
