//! Encodes container listings, and selects the containers that the Docker API lists.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};
use weft_model::{EndpointId, Labels, ListingPart, NetworkId, Pending};

use super::{Cluster, Placed};

/// The maximum size of one part's text. JSON escaping at most doubles it, so a part fits in a record.
const PART_BYTES: usize = 16 << 10;

/// The details of a container that the Docker API serves in addition to its endpoint record.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Listing {
    /// All labels of the container that have one of the network's prefixes.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// The exposed TCP ports.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub tcp: BTreeSet<u16>,
    /// The exposed UDP ports.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub udp: BTreeSet<u16>,
}

impl Listing {
    /// The maximum size of a listing as JSON.
    pub const MAX_BYTES: usize = 256 << 10;

    /// Removes the labels that have none of `prefixes`.
    pub fn retain_labels(&mut self, prefixes: &BTreeSet<String>) {
        self.labels.retain(|key, _| prefixes.iter().any(|prefix| key.starts_with(prefix)));
    }

    /// Splits the listing into parts that each fit in a record.
    ///
    /// # Errors
    ///
    /// Returns the listing's size if it exceeds [`MAX_BYTES`](Self::MAX_BYTES).
    pub fn split(&self, endpoint: EndpointId) -> Result<Vec<Arc<ListingPart>>, usize> {
        let json = serde_json::to_string(self).expect("a listing has only string map keys");
        if json.len() > Self::MAX_BYTES {
            return Err(json.len());
        }
        let digest = endpoint.digest(json.as_bytes());
        let version = u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes"));
        let (mut texts, mut rest) = (Vec::new(), json.as_str());
        while !rest.is_empty() {
            let end = (1..=PART_BYTES.min(rest.len())).rfind(|end| rest.is_char_boundary(*end));
            let (text, after) = rest.split_at(end.unwrap_or(rest.len()));
            texts.push(text.to_owned());
            rest = after;
        }
        let count = u8::try_from(texts.len()).expect("a listing has at most 17 parts");
        let part = |(index, text)| Arc::new(ListingPart { endpoint, version, index, count, text });
        Ok((0..count).zip(texts).map(part).collect())
    }

    /// Joins the parts of a listing. Returns `None` if one is missing or belongs to another version.
    pub fn join(parts: &[Arc<ListingPart>]) -> Option<Self> {
        let first = parts.first()?;
        let mut json = String::new();
        for index in 0..first.count {
            let part = parts.get(usize::from(index))?;
            if (part.index, part.version) != (index, first.version) {
                return None;
            }
            json.push_str(&part.text);
        }
        serde_json::from_str(&json).ok()
    }
}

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

    use proptest::prelude::*;
    use weft_model::{Bucket, Condition, Key, Liveness, Record, Service, Verdict};

    use super::*;
    use crate::{
        fixture::{Builder, endpoint, network},
        limits::{MAX_RECORD_BYTES, json_bytes},
    };

    fn listing(value: String) -> Listing {
        Listing { labels: [("traefik.rule".to_owned(), value)].into(), ..Listing::default() }
    }

    #[test]
    fn listing_matches_wire_format() {
        let id = EndpointId::from([1; 16]);
        let listing = Listing { tcp: [80].into(), udp: [53].into(), ..listing("a".into()) };
        let mut parts = listing.split(id).unwrap();
        Arc::make_mut(&mut parts[0]).version = 7;
        let text = r#"{\"labels\":{\"traefik.rule\":\"a\"},\"tcp\":[80],\"udp\":[53]}"#;
        assert_eq!(
            serde_json::to_string(&Record::Listings(parts)).unwrap(),
            format!(r#"[{{"endpoint":"{id}","version":7,"index":0,"count":1,"text":"{text}"}}]"#)
        );
        let key = Key::Listings([0xab; 16].into(), Bucket::of(id));
        assert_eq!(key.to_string(), format!("list/{}/01", "ab".repeat(16)));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn listing_is_joined_whole_or_not_at_all(unit in "[\"\\\\\u{1}aé😀]{1,4}", n in 0..10_000usize) {
            let id = EndpointId::from([1; 16]);
            let (one, other) = (listing(unit.repeat(n)), listing("b".repeat(100_000)));
            let (parts, others) = (one.split(id).unwrap(), other.split(id).unwrap());
            prop_assert!(parts.iter().all(|part| json_bytes(part) < MAX_RECORD_BYTES));
            prop_assert_eq!(Listing::join(&parts), Some(one));
            for at in 0..parts.len() {
                let mut changed = parts.clone();
                changed[at] = Arc::clone(&others[at % others.len()]);
                prop_assert_eq!(Listing::join(&changed), None);
                changed.remove(at);
                prop_assert_eq!(Listing::join(&changed), None);
            }
        }
    }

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
