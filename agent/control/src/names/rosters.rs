//! Decodes the rosters in which hosts list their projects' names.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::{Bucket, Key, ListingPart, Member, NodeId, reserved::roster};
use weft_zone::Roster;

use crate::records::listing::join;

/// The latest complete roster of each member.
#[derive(Debug, Default)]
pub struct Rosters(BTreeMap<NodeId, (u64, Roster)>);

impl Rosters {
    /// Decodes the rosters that have changed. Returns whether there were any.
    pub fn update<'a>(&mut self, members: impl Iterator<Item = &'a Member>) -> bool {
        let mut before = std::mem::take(&mut self.0);
        let mut has_changed = false;
        for member in members {
            let Some(version) = parts(member).next().map(|part| part.version) else {
                continue;
            };
            let known = before.remove(&member.id);
            let fresh = if known.as_ref().is_some_and(|(known, _)| *known == version) {
                None
            } else {
                decode(&Vec::from_iter(parts(member).cloned()))
            };
            has_changed |= fresh.is_some();
            let latest = fresh.map(|roster| (version, roster)).or(known);
            self.0.extend(latest.map(|latest| (member.id, latest)));
        }
        has_changed || !before.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &Roster)> {
        self.0.iter().map(|(node, (_, roster))| (*node, roster))
    }
}

pub(crate) fn key() -> Key {
    Key::Listings(roster::NETWORK, Bucket::of(roster::ENDPOINT))
}

/// Returns the parts of a member's roster that have arrived.
pub(crate) fn parts(member: &Member) -> impl Iterator<Item = &Arc<ListingPart>> {
    member.listings.get(&roster::NETWORK).into_iter().flat_map(BTreeMap::values)
}

pub(crate) fn decode(parts: &[Arc<ListingPart>]) -> Option<Roster> {
    serde_json::from_str(&join(parts)?).ok()
}
