//! The record that carries a container's details to the cluster-wide Docker API.
//!
//! Listings are separate from endpoint records, so their size has no effect on the labels that
//! policies match.

use serde::{Deserialize, Serialize};

use crate::EndpointId;

/// One part of an endpoint's listing. The `text` of all parts, in order, is one JSON document.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ListingPart {
    pub endpoint: EndpointId,
    /// An opaque value that changes with the document. Readers join only parts with the same
    /// version.
    pub version: u64,
    /// The position of this part, from 0.
    pub index: u8,
    /// The total number of parts.
    pub count: u8,
    pub text: String,
}
