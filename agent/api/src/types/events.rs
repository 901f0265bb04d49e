//! Entries of the event log.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::Label;

/// A change in the cluster, as observed by this host. `GET /v1/events` returns a list of events.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct Event {
    /// The sequence number. It restarts at 1 when the agent restarts.
    pub number: u64,
    /// The time at which this host observed the change (RFC 3339).
    pub time: String,
    /// The type of the object: `node`, `address` (of a node), `network`, `container`, `service`,
    /// `policy` or `finding`.
    pub kind: String,
    /// The name of the object, qualified with its network where necessary. For a finding, the
    /// finding ID.
    pub subject: String,
    /// The new state of the object. A node is `alive`, `not heard` (unreachable), `left` or
    /// `removed`. A network is `there` (created), `disabled`, `updated` or `removed`. A policy is
    /// `added`, `updated` or `removed`. Other objects have a free-form description, which starts
    /// with `over` for a resolved finding.
    pub state: String,
    /// The node that changed a network, a service's definition or a policy, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<Label>,
    /// The fields of a policy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}
