//! The reserved ids under which a host publishes the list of its projects.
//!
//! It is the listing of an endpoint that does not exist, in a network that does not exist. Older
//! agents therefore forward it without reading it.

use crate::{EndpointId, NetworkId};

pub const NETWORK: NetworkId = NetworkId::new(*b"weft=projects\0\0\0");
pub const ENDPOINT: EndpointId = EndpointId::new(*b"weft=projects\0\0\0");
