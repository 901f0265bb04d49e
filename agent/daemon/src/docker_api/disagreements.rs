//! Reports the containers whose Traefik labels keep contradicting those of others.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use weft_api::types::FindingId;
use weft_control::cluster::Cluster;
use weft_findings::lists::and_more;
use weft_model::EndpointId;

use super::catalogue::{Catalogue, Container};
use crate::findings::{Found, Subject, found};

/// How long a disagreement must stay unchanged before it is reported. Until then, it is assumed to
/// be a deployment in progress.
const DEPLOYMENT_PAUSE: Duration = Duration::from_mins(2);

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
    /// Rebuilds the disagreements from `catalogue`. A disagreement's timer restarts whenever its
    /// set of losing containers changes.
    pub(super) fn update(&mut self, cluster: &Cluster, catalogue: &Catalogue) {
        let mut losers_by_object: BTreeMap<&String, BTreeSet<EndpointId>> = BTreeMap::new();
        for (id, conflict) in &catalogue.conflicts {
            losers_by_object.entry(&conflict.object).or_default().insert(*id);
        }

        let before = std::mem::take(&mut self.0);
        for (object, losers) in losers_by_object {
            let Some(finding) = finding(cluster, catalogue, &losers) else { continue };
            let unchanged = before.get(object).filter(|before| before.losers == losers);
            let since = unchanged.map_or_else(Instant::now, |unchanged| unchanged.since);
            self.0.insert(object.clone(), Disagreement { losers, since, finding });
        }
    }

    pub(super) fn findings(&self) -> impl Iterator<Item = Found> {
        let lasting =
            self.0.values().filter(|disagreement| disagreement.since.elapsed() >= DEPLOYMENT_PAUSE);
        lasting.map(|disagreement| disagreement.finding.clone())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Builds the finding for one disputed Traefik object. It names the first container in `losers`
/// and counts the rest.
fn finding(
    cluster: &Cluster,
    catalogue: &Catalogue,
    losers: &BTreeSet<EndpointId>,
) -> Option<Found> {
    let loser = catalogue.get(losers.first()?)?;
    let conflict = &catalogue.conflicts[&loser.id];
    let object = &conflict.object;
    // Use `get`, which also finds unlisted containers. If three versions of the labels are
    // deployed, the winner of this conflict may be unlisted because it lost another conflict.
    let winner = catalogue.get(&conflict.winner)?;

    let name = |container: &Container| {
        format!("{} on {}", container.details.name, cluster.node_name(container.node))
    };
    let network = &catalogue.network.name;
    let more = and_more(" ", losers.len() - 1);
    let effect = if catalogue.containers.contains_key(&loser.id) {
        format!("Traefik may drop the routers of container {}{more}", name(loser))
    } else {
        format!("the Docker API of network {network} omits container {}{more}", name(loser))
    };

    Some(found(
        FindingId::LabelConflict,
        Subject::in_network(format!("traefik.{object}"), network),
        format!("{effect}, because {} defines traefik.{object} differently", name(winner)),
        "finish or roll back the deployment; if the containers belong to different sites, \
         use another name in the labels of one",
    ))
}
