//! Selects the containers that the Docker API lists.

use std::{collections::BTreeSet, sync::Arc};

use weft_model::{ListingPart, NetworkId, Pending};

use super::{Cluster, Placed};

impl Cluster {
    /// Returns the ready containers of `network`, each with the parts of its listing that have
    /// arrived.
    ///
    /// A container is ready if its node is alive, it is not draining, and every service that it
    /// backs would send it connections. Its node publishes no listing while the container engine's
    /// health check has not passed.
    pub fn ready_containers(
        &self,
        network: NetworkId,
    ) -> impl Iterator<Item = (Placed<'_>, Vec<Arc<ListingPart>>)> {
        let backends = self.services(network).flat_map(|service| service.backends());
        let unready = backends.filter(|backend| !backend.state.is_ready());
        let unready: BTreeSet<_> = unready.map(|one| (one.node, one.endpoint.id)).collect();
        let ready = self.endpoints(network).filter(move |placed| {
            placed.alive
                && Pending::of(&placed.endpoint.labels).is_none()
                && !self.condition(placed).is_some_and(|condition| condition.draining)
                && !unready.contains(&(placed.node, placed.endpoint.id))
        });
        ready.filter_map(move |placed| {
            let (all, id) = (self.member(placed.node)?.listings.get(&network)?, placed.endpoint.id);
            let parts = all.range((id, 0)..=(id, u8::MAX)).map(|(_, part)| Arc::clone(part));
            Some((placed, parts.collect()))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use weft_model::{Bucket, Condition, Key, Liveness, Record, Service, Verdict};

    use crate::{
        fixture::{Builder, endpoint, network},
        listing::Listing,
    };

    #[test]
    fn only_ready_containers_are_listed() {
        let (app, ip) = (network(1, "app"), "10.1.0.8");
        let id = endpoint(&app, "web", ip).id;
        let bare =
            || Builder::default().node(1).node(2).network(1, &app).endpoint(2, &app, "web", ip);
        let start = || {
            let record = Record::Listings(Listing::default().split(id).unwrap());
            bare().change(2, |member| member.add(Key::Listings(app.id, Bucket::FIRST), &record))
        };
        let check = serde_json::json!({
            "probe": "engine", "interval": 1000, "timeout": 1000, "rise": 1, "fall": 1,
        });
        let service: Service = serde_json::from_value(serde_json::json!({
            "name": "web", "network": app.id, "check": check,
        }))
        .unwrap();
        let checked = |verdict: Option<Verdict>| {
            let verdicts = verdict.map(|one| (service.name.clone(), one)).into_iter().collect();
            let condition = Condition { endpoint: id, draining: false, verdicts };
            start().service(1, 1, &service).condition(2, &app, condition)
        };
        let draining = Condition { endpoint: id, draining: true, verdicts: BTreeMap::new() };
        for (case, cluster, expected) in [
            ("listed", start(), 1),
            ("healthy", checked(Some(Verdict::Healthy)), 1),
            ("no listing", bare(), 0),
            ("starting", checked(None), 0),
            ("unhealthy", checked(Some(Verdict::Unhealthy("refused".into()))), 0),
            ("draining", start().condition(2, &app, draining), 0),
            ("suspect", start().change(2, |member| member.liveness = Liveness::Suspect), 0),
        ] {
            assert_eq!(cluster.build().ready_containers(app.id).count(), expected, "{case}");
        }
    }
}
