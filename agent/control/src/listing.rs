//! Encodes the listing that the cluster-wide Docker API serves for a container.

use std::{collections::BTreeSet, sync::Arc};

use serde::{Deserialize, Serialize};
use weft_model::{EndpointId, Label, Labels, ListingPart};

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
    /// The engine's ID for the container.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The name of a container that shares another's network namespace. The namespace's owner uses
    /// the name of its endpoint instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<Label>,
    /// The engine's name for the container, if it differs from the name in weft.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub engine_name: Option<String>,
    /// The time of creation, in seconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<u64>,
    #[serde(skip_serializing_if = "RunState::is_running")]
    pub state: RunState,
    /// The state of a paused container before its pause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before_pause: Option<RunState>,
    /// The containers that share this one's network namespace.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Self>,
}

/// The state of a container, from the most to the least usable.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    /// The container runs and has no health check.
    #[default]
    Running,
    Healthy,
    Starting,
    Unhealthy,
    /// The container is paused, has exited, or must get no requests for another reason.
    #[serde(other)]
    Stopped,
}

impl RunState {
    pub fn is_ready(self) -> bool {
        self <= Self::Healthy
    }

    fn is_running(&self) -> bool {
        *self == Self::Running
    }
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
        split(self, endpoint)
    }

    /// Joins the parts of a listing. Returns `None` if one is missing or belongs to another version.
    pub fn join(parts: &[Arc<ListingPart>]) -> Option<Self> {
        let json = join(parts)?;
        // Up to 0.8.0, agents store and publish `[null, LISTING]` if the container is not ready.
        if json.starts_with('[') {
            serde_json::from_str(&json).ok().map(|((), listing)| listing)
        } else {
            serde_json::from_str(&json).ok()
        }
    }
}

/// Serialises `listing` and splits the JSON into parts, whose version is a hash of the JSON. Fails
/// with its size in bytes if it is too large.
pub(crate) fn split(
    listing: &impl Serialize,
    endpoint: EndpointId,
) -> Result<Vec<Arc<ListingPart>>, usize> {
    let json = serde_json::to_string(listing).expect("a listing has only string map keys");
    if json.len() > Listing::MAX_BYTES {
        return Err(json.len());
    }

    let digest = endpoint.digest(json.as_bytes());
    let version = u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes"));

    // Cut the JSON into pieces of at most `PART_BYTES`, without splitting a character.
    let mut texts = Vec::new();
    let mut rest = json.as_str();
    while !rest.is_empty() {
        let (text, after) = rest.split_at(rest.floor_char_boundary(PART_BYTES));
        texts.push(text.to_owned());
        rest = after;
    }

    let count = u8::try_from(texts.len()).expect("a listing has at most 17 parts");
    let part = |(index, text)| Arc::new(ListingPart { endpoint, version, index, count, text });
    Ok((0..count).zip(texts).map(part).collect())
}

/// Concatenates the JSON in `parts`. Returns `None` if a part is missing or belongs to another
/// version.
pub(crate) fn join(parts: &[Arc<ListingPart>]) -> Option<String> {
    let first = parts.first()?;
    let mut json = String::new();
    for index in 0..first.count {
        let part = parts.get(usize::from(index))?;
        if (part.index, part.version) != (index, first.version) {
            return None;
        }
        json.push_str(&part.text);
    }
    Some(json)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_model::{Bucket, Key, Record};

    use super::*;
    use crate::limits::{MAX_RECORD_BYTES, json_bytes};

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

    #[test]
    fn state_and_members_are_read_in_both_forms() {
        let id = EndpointId::from([1; 16]);
        let members = vec![Listing { name: "app".parse().ok(), ..Listing::default() }];
        let own = Listing { state: RunState::Starting, members, ..listing("a".into()) };
        let json =
            r#"{"labels":{"traefik.rule":"a"},"state":"starting","members":[{"name":"app"}]}"#;

        let plain = own.split(id).unwrap();
        let wrapped = split(&((), &own), id).unwrap();

        assert_eq!(plain[0].text, json);
        assert_eq!(wrapped[0].text, format!("[null,{json}]"));
        assert_eq!(Listing::join(&plain), Some(own.clone()));
        assert_eq!(Listing::join(&wrapped), Some(own));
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
}
