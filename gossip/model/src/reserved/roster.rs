//! The place of the record that lists the projects of a host.
//!
//! It is the listing of an endpoint that does not exist, in a network that does not exist. Older
//! agents therefore forward it without reading it.

use std::sync::Arc;

use crate::{Bucket, EndpointId, Key, ListingPart, Member, NetworkId};

pub const NETWORK: NetworkId = NetworkId::new(*b"weft=projects\0\0\0");
pub const ENDPOINT: EndpointId = EndpointId::new(*b"weft=projects\0\0\0");

pub fn key() -> Key {
    Key::Listings(NETWORK, Bucket::of(ENDPOINT))
}

/// Returns the parts of a member's roster that have arrived.
pub fn parts(member: &Member) -> impl Iterator<Item = &Arc<ListingPart>> {
    member.listings.get(&NETWORK).into_iter().flat_map(|parts| parts.values())
}
