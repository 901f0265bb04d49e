//! Reports this node's records that have not reached its peers.

use weft_api::types::FindingId;
use weft_control::Snapshot;
use weft_model::Key;

use crate::findings::{Found, found};

pub(super) fn unpublished(snapshot: &Snapshot) -> impl Iterator<Item = Found> {
    snapshot.unpublished.iter().map(|(key, reason)| {
        let network = key.network().map_or_default(|id| {
            let name = snapshot.cluster.network(id).map(|network| network.name.to_string());
            format!(" of network {}", name.unwrap_or_else(|| id.short()))
        });
        found(
            FindingId::RecordUnpublished,
            format!("record {key}"),
            format!("other hosts lack changes to the {}{network}: {reason}", contents(*key)),
            "remove or shrink the largest objects of that kind; the agent keeps retrying",
        )
    })
}

fn contents(key: Key) -> &'static str {
    match key {
        Key::Node => "addresses and routes of this host",
        Key::Network(_) => "definition",
        Key::Endpoints(..) => "containers",
        Key::Loan(_) | Key::Hold(_) | Key::Want(_) => "address allocations",
        Key::Services(..) => "services",
        Key::Conditions(..) => "health check results",
        _ if key.network() == Some(weft_model::project_list::NETWORK) => "names of projects",
        Key::Listings(..) => "Docker API listings",
        Key::Drained(_) => "drain acks",
        Key::Policies(_) => "policies",
        Key::Part(..) => contents(key.whole()),
    }
}
