//! Decides whether a container may have the address of its predecessor.
//!
//! Other hosts identify a container by its address, even while their agents are stopped. A
//! successor must therefore have the predecessor's identity, and policies must treat both alike.

use std::{collections::BTreeSet, net::IpAddr};

use serde::Serialize;
use weft_ipam::{Predecessor, Previous, State};
use weft_model::{
    CollectTree as _, Endpoint, EndpointId, Family, MacAddr, Match, NetworkId, Pending,
};

use crate::{
    cluster::Cluster,
    request::{Description, OTHER_ROUTE_LABEL, Requester},
    state::LocalState,
};

const COMPOSE_SERVICE: &str = "com.docker.compose.service";
const COMPOSE_NUMBER: &str = "com.docker.compose.container-number";
const NOMAD_JOB: &str = "com.hashicorp.nomad.job_id";

impl Requester {
    /// Returns whether the IPAM state `space` has a previous address for this container. Does not
    /// check whether policies allow the address to be reused.
    pub fn is_remembered(&self, space: &State, family: Family) -> bool {
        let endpoint = self.endpoint(NetworkId::from([0; 16]));
        !space.previous(family, name(&endpoint), replica(&endpoint).as_deref()).is_empty()
    }

    /// Returns a record without addresses, against which selectors can be tested.
    fn endpoint(&self, network: NetworkId) -> Endpoint {
        let Description { name, aliases, service, labels } = self.description.clone();
        Endpoint {
            id: EndpointId::from([0; 16]),
            network,
            name,
            aliases,
            mac: MacAddr::PLACE_OF_ROUTERS,
            addresses: Vec::new(),
            sandbox: String::new(),
            seq: 0,
            service,
            labels,
            default_route: false,
            floating: Default::default(),
            must_pass_check: false,
        }
    }
}

/// Returns the MAC address of a new endpoint with the address `ip`.
///
/// The MAC address is normally derived from `ip`. If another endpoint already uses that MAC
/// address, a substitute is generated. This happens when an updater such as Watchtower copies a
/// container's MAC address to its replacement, which may have another IP address.
pub fn default_mac(
    cluster: &Cluster,
    state: &LocalState,
    network: NetworkId,
    ip: IpAddr,
) -> MacAddr {
    let is_free = |mac: &MacAddr| {
        let local = state.endpoints.of(network).map(|local| &local.endpoint);
        let mut endpoints = local.chain(cluster.endpoints(network).map(|placed| placed.endpoint));
        // Ignore an endpoint that also has the address `ip`. That endpoint is the predecessor,
        // whose record has not been removed yet.
        !endpoints.any(|other| other.mac == *mac && other.ips().all(|address| address != ip))
    };

    let substitutes = (1_u32..).filter_map(|attempt| {
        let [a, b, c, d, e, ..] = network.digest(format!("mac/{ip}/{attempt}").as_bytes());
        MacAddr::try_from([0x02, a, b, c, d, e]).ok()
    });
    let mut candidates = [MacAddr::for_address(network, ip)].into_iter().chain(substitutes);
    candidates.find(is_free).expect("there are more MAC addresses than endpoints")
}

/// Builds the summary that IPAM stores with the address of `endpoint`: its identity, a digest of
/// its description, and a digest of the results of the policies' selectors.
///
/// The description is the container's name, service, aliases and labels. With `is_partial`, its
/// digest omits the aliases and weft's own labels, which are known only after Docker has started
/// the container.
pub(crate) fn predecessor(cluster: &Cluster, endpoint: &Endpoint, is_partial: bool) -> Predecessor {
    // Leave out the labels that the agent adds after the attach, because a new container lacks them.
    let late_prefix = if is_partial { "weft." } else { "weft.engine.shared." };
    let is_late = |key: &str| key.starts_with(late_prefix) || key == OTHER_ROUTE_LABEL;
    let labels: Vec<_> = endpoint.labels.iter().filter(|(key, _)| !is_late(key)).collect();
    let aliases = (!is_partial).then_some(&endpoint.aliases);
    let description = (&endpoint.name, &endpoint.service, aliases, labels);

    Predecessor {
        name: name(endpoint).to_owned(),
        replica: replica(endpoint),
        description: digest(endpoint.network, &description),
        selectors: selectors_digest(cluster, endpoint),
    }
}

/// Returns a digest of every selector in the network's policies, and of whether it matches
/// `endpoint`. The policies treat two containers with the same digest alike.
fn selectors_digest(cluster: &Cluster, endpoint: &Endpoint) -> u64 {
    let selectors = cluster.policies(endpoint.network).flat_map(|(_, policy)| policy.selectors());

    // Include the selectors that do not match, so that adding any selector changes the digest. A
    // new selector may match the predecessor.
    let matches = selectors.filter(|selector| !selector.is_any()).map(|selector| {
        let result = selector.matches(cluster.identity(endpoint));
        (&selector.name, &selector.labels, result != Match::No, result.is_certain())
    });
    digest(endpoint.network, &matches.collect_tree::<BTreeSet<_>>())
}

/// Returns the addresses that a container may reclaim, the best first.
///
/// The caller knows only that the container is one of `requesters`. The result is therefore empty
/// unless the same policy selectors match all of them.
pub(crate) fn reclaimable<'a>(
    cluster: &Cluster,
    network: NetworkId,
    space: &'a State,
    family: Family,
    requesters: &[Requester],
) -> Vec<Previous<'a>> {
    let mut addresses = Vec::new();
    let mut selector_digests = BTreeSet::new();
    for requester in requesters {
        let pending = Pending::of(&requester.description.labels);
        let new = predecessor(cluster, &requester.endpoint(network), pending.is_some());
        // While the engine has not reported the whole description (`pending`), only a restarted
        // container counts as unchanged.
        let is_unchanged = |old: &Predecessor| match pending {
            None => old.description == new.description,
            Some(Pending::Aliases) => requester.is_restart && old.description == new.description,
            Some(Pending::All) => requester.is_restart,
        };

        // An address qualifies if policies treat both containers alike, or if the container is
        // unchanged.
        let previous = space.previous(family, &new.name, new.replica.as_deref()).into_iter();
        addresses.extend(previous.filter(|address| {
            address.predecessor.selectors == new.selectors || is_unchanged(address.predecessor)
        }));
        selector_digests.insert(new.selectors);
    }

    if selector_digests.len() == 1 { addresses } else { Vec::new() }
}

/// Returns the container's name. If that is not a valid or unique DNS label, the endpoint is named
/// after a short ID, and its first alias is the container's name.
fn name(endpoint: &Endpoint) -> &str {
    let name = endpoint.name.as_str();
    let is_id = name.len() == 12 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    match endpoint.aliases.first() {
        Some(alias) if is_id => alias.as_str(),
        _ => name,
    }
}

/// Returns the identity of a Compose replica or a Nomad allocation, which survives a change of the
/// container's name. Returns `None` for other containers.
///
/// Nomad passes no index to CNI plugins, so the allocations of a group share one identity.
fn replica(endpoint: &Endpoint) -> Option<String> {
    let project = endpoint.project()?;
    let labels = &endpoint.labels;
    if labels.contains_key(NOMAD_JOB) {
        return Some(format!("{project}/{}", endpoint.service.as_ref()?));
    }
    if endpoint.is_one_off() {
        return None;
    }

    let number = labels.get(COMPOSE_NUMBER)?;
    let service = labels.get(COMPOSE_SERVICE)?;
    Some(format!("{project}/{service}/{number}"))
}

fn digest(network: NetworkId, value: &impl Serialize) -> u64 {
    let json = serde_json::to_vec(value).expect("names and labels are serialisable");
    let [a, b, c, d, e, f, g, h, ..] = network.digest(&json);
    u64::from_be_bytes([a, b, c, d, e, f, g, h])
}
