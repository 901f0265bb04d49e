//! The response types of `weft why`, which explains how a DNS name resolves.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::Label;

/// An explanation of how a DNS name resolves: the response to `GET /v1/why`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
pub struct Why {
    pub name: String,
    /// All containers and services with this name, across all networks.
    pub records: Vec<NameRecord>,
    /// The DNS answer that a container on this host gets, for each network.
    pub answers: Vec<NetworkAnswer>,
}

/// A container or service that has the queried name.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct NameRecord {
    pub network: Label,
    /// `container`, or `service` for a declared service.
    pub kind: String,
    /// The primary name of the container or service. The queried name may be an alias.
    pub owner: Label,
    /// The node that published the record.
    pub node: Label,
    pub addresses: Vec<IpAddr>,
    /// The reason why DNS omits the record. Absent if DNS returns it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden: Option<String>,
}

/// The DNS answer for containers on one network.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct NetworkAnswer {
    pub network: Label,
    pub addresses: Vec<IpAddr>,
    /// The outcome of the query if the answer has no addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instead: Option<String>,
}
