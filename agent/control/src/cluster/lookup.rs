//! Resolves the names and ids that users type. Every command and filter goes through this module,
//! so all of them accept the same spellings.

use std::sync::Arc;

use weft_model::{Endpoint, Member, Network, NetworkId, NodeId, parse};

pub use super::reference::{Id, Reference};
use crate::{
    cluster::{Cluster, Placed},
    refusal::{Refusal, RefusalKind},
};

/// Finds a network as [`Cluster::find_network`] does.
///
/// # Errors
///
/// Fails if no network matches, or if an id prefix matches several.
pub fn network<'a>(cluster: &'a Cluster, text: &str) -> Result<&'a Arc<Network>, Refusal> {
    cluster.find_network(text).ok_or_else(|| {
        let wanted = Reference::new(text);
        let ids = cluster.networks().map(|network| network.id).filter(|id| wanted.is_id(*id));
        match ids.map(|id| id.short()).collect::<Vec<_>>().as_slice() {
            [] => Refusal::missing(format!(
                "network {text} not found; run `weft network ls` to list networks"
            )),
            several => ambiguous("networks", text, several),
        }
    })
}

/// Finds a node by its name, id or id prefix.
///
/// # Errors
///
/// Fails if no node matches, or if several do.
pub fn node<'a>(cluster: &'a Cluster, text: &str) -> Result<&'a Member, Refusal> {
    optional_node(cluster, text)?.ok_or_else(|| unknown_node(text))
}

/// Finds a node for an argument that may also name something else, such as a container.
///
/// # Errors
///
/// Fails if several nodes match.
pub fn optional_node<'a>(cluster: &'a Cluster, text: &str) -> Result<Option<&'a Member>, Refusal> {
    let wanted = Reference::new(text);
    let matching = cluster.members().filter(|member| {
        wanted.is_id(member.id)
            || member.node.as_ref().is_some_and(|node| wanted.is_name(&node.name))
    });
    match matching.collect::<Vec<_>>().as_slice() {
        [] => Ok(None),
        [one] => Ok(Some(*one)),
        several => {
            let ids: Vec<_> = several.iter().map(|member| member.id.short()).collect();
            Err(ambiguous("nodes", text, &ids))
        }
    }
}

/// Returns the endpoints on all nodes that match `text`, each with its network. `text` is a name,
/// alias, `SERVICE.PROJECT`, id prefix or IP address. A name may be qualified as `NAME.NETWORK`.
pub fn endpoints<'a>(cluster: &'a Cluster, text: &str) -> Vec<(&'a Network, Placed<'a>)> {
    let whole = Reference::new(text);
    let address = parse::address(text).ok();
    // If the text contains a dot, it may also mean `NAME.NETWORK`.
    let qualified = whole.as_str().rsplit_once('.');
    let qualified =
        qualified.map(|(name, network)| (Reference::new(name), Reference::new(network)));

    let mut matching = Vec::new();
    for network in cluster.networks() {
        let unqualified_name = match &qualified {
            Some((name, suffix)) if suffix.matches(&network.name, network.id) => Some(name),
            _ => None,
        };

        for placed in cluster.endpoints(network.id) {
            let is_match = is_called(placed.endpoint, &whole)
                || unqualified_name.is_some_and(|name| is_called(placed.endpoint, name))
                || placed.endpoint.ips().any(|ip| Some(ip) == address);
            if is_match {
                matching.push((network.as_ref(), placed));
            }
        }
    }
    matching
}

/// Returns whether `wanted` is the name, ID, alias or `SERVICE.PROJECT` of `endpoint`.
fn is_called(endpoint: &Endpoint, wanted: &Reference) -> bool {
    wanted.matches(&endpoint.name, endpoint.id)
        || endpoint.aliases.iter().any(|alias| alias.as_str() == wanted.as_str())
        || wanted.is_service_of(endpoint)
}

/// Returns the node of an endpoint that matches `text`. If the endpoint is not on this host, the
/// caller uses the result to name the right host in its error message.
pub fn endpoint_node(cluster: &Cluster, text: &str, network: Option<NetworkId>) -> Option<NodeId> {
    let wanted = Reference::new(text);
    let networks =
        cluster.networks().filter(|candidate| network.is_none_or(|id| id == candidate.id));
    let mut endpoints = networks.flat_map(|candidate| cluster.endpoints(candidate.id));
    let is_wanted = |Placed { endpoint, .. }: &Placed<'_>| {
        wanted.matches(&endpoint.name, endpoint.id) || wanted.is_service_of(endpoint)
    };
    endpoints.find(is_wanted).map(|placed| placed.node)
}

/// Returns the error for text that matches no node.
pub fn unknown_node(text: &str) -> Refusal {
    Refusal::missing(format!("node {text} not found; run `weft node ls` to list nodes"))
}

fn ambiguous(kind: &str, text: &str, ids: &[String]) -> Refusal {
    let message = format!("{text} matches several {kind} ({}); specify the ID", ids.join(", "));
    Refusal::new(RefusalKind::Conflict, message)
}
