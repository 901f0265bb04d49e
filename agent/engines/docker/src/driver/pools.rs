//! Chooses the subnet of a Docker IPAM pool.
//!
//! Docker requests a pool before it identifies the network, and records the response as the
//! network's subnet. If the user specifies no subnet and exactly one weft network is not yet in the
//! local Docker daemon, weft offers that network's subnet. Otherwise it offers a free subnet.
//! The IPAM option `weft.network` names the network in advance, so that all hosts offer one subnet.
//! Containers always get addresses from the weft network's real subnet, whatever Docker recorded.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use weft_control::{
    cluster::Cluster,
    networks::{
        definition::{Carriers, free_subnet, free_subnet_of_size, unique_local},
        named_pool::NamedPool,
    },
    refusal::{Refusal, RefusalKind, refuse},
};
use weft_model::{CollectTree as _, Driver, Family, Label, Network, NetworkId, Subnet};

use crate::{
    desired::{Range, network_name},
    protocol::RequestPool,
    registry::{Pool, RegistryState},
};

/// The maximum number of pools without a network. Docker keeps requesting pools while the result
/// overlaps a host route, so each request gets a different subnet and this limit ends the loop.
const MAX_UNUSED_POOLS: usize = 64;
/// The number of unused pools within one address range at which weft stops picking subnets from
/// that range. Docker is then probably declining them because they overlap a new host route, which
/// weft has not noticed yet.
const MAX_UNUSED_IN_RANGE: usize = 24;
/// The time after which a pool without a network expires, in seconds.
const UNUSED_POOL_TTL_SECS: u64 = 600;

/// Allocates a pool and returns its ID and subnet. `random` must be fresh for each call.
///
/// # Errors
///
/// Fails if the requested subnet is invalid or too many pools are unused.
pub(super) fn grant(
    known: &mut RegistryState,
    cluster: &Cluster,
    req: &RequestPool,
    random: [u8; 16],
    now: u64,
) -> Result<(String, Subnet), Refusal> {
    // Expire the old pools that never got a network, and limit the number of those that remain.
    known.pools.retain(|_, pool| pool.network.is_some() || now < pool.since + UNUSED_POOL_TTL_SECS);
    let unused = known.pools.values().filter(|pool| pool.network.is_none()).count();
    if unused >= MAX_UNUSED_POOLS {
        return Err(Refusal::new(
            RefusalKind::Unavailable,
            format!(
                "Docker requested {unused} pools without using any, probably because each \
                 overlaps a route on this host; specify --subnet"
            ),
        ));
    }

    let name = named_network(&req.options)?;
    let range = choose_range(known, cluster, req, name.as_ref(), random)?;

    // Give this pool a later timestamp than any unused pool with the same subnet. `CreateNetwork`
    // identifies a pool only by its subnet, and takes the newest match.
    let subnet = range.subnet;
    let rivals =
        known.pools.values().filter(|pool| pool.network.is_none() && pool.range.subnet == subnet);
    let since = rivals.map(|pool| pool.since + 1).fold(now, u64::max);

    let id = format!("weft/{}", NetworkId::from(random).short());
    known.pools.insert(id.clone(), Pool { range, name, network: None, since });
    Ok((id, subnet))
}

/// Returns the range with the subnet that the user has specified, or else with one that weft picks.
fn choose_range(
    known: &RegistryState,
    cluster: &Cluster,
    req: &RequestPool,
    name: Option<&Label>,
    random: [u8; 16],
) -> Result<Range, Refusal> {
    if let Some(net) = req.pool.filter(|net| !net.addr().is_unspecified()) {
        let subnet =
            Subnet::try_from(net).map_err(|error| Refusal::field("subnets", error.to_string()))?;
        return Ok(range(subnet, req));
    }
    if req.sub_pool.is_some() {
        return refuse("ip_ranges", "--ip-range requires --subnet");
    }

    // From Docker 29, a subnet such as `0.0.0.0/22` requests any subnet of that size.
    let len = req.pool.map(|net| net.prefix_len());
    let family = if req.v6 { Family::V6 } else { Family::V4 };
    let subnet = pick(known, cluster, name, family, len, random)?;
    Ok(Range { picked: true, sized: len.is_some(), ..range(subnet, req) })
}

/// Returns the weft network with exactly this name, ignoring ID matches.
pub(super) fn by_name<'a>(
    cluster: &'a Cluster,
    name: &Label,
) -> Option<&'a std::sync::Arc<Network>> {
    cluster.find_network(name.as_str()).filter(|network| network.name == *name)
}

/// Returns a subnet that no weft network or Docker pool uses, with the prefix length `len` if that
/// is given. If possible, it is derived from the network's `name`.
pub(super) fn fresh(
    known: &RegistryState,
    cluster: &Cluster,
    name: Option<&Label>,
    family: Family,
    len: Option<u8>,
    random: [u8; 16],
) -> Result<Subnet, Refusal> {
    let pooled = known.pools.values().map(|pool| pool.range.subnet);
    let pooled: Vec<Subnet> = pooled.chain(declined_ranges(known)).collect();
    let named = name.and_then(|name| NamedPool::new(cluster, name));

    match family {
        Family::V4 => {
            // Make the choice without a name first, because it validates `len` and explains a failure.
            let first_free = match len {
                None => free_subnet(Carriers::All, cluster, &pooled)?,
                Some(len) => free_subnet_of_size(Carriers::All, cluster, &pooled, len)?,
            };
            Ok(named.and_then(|named| named.ipv4(&pooled, len)).unwrap_or(first_free))
        }
        Family::V6 => {
            let subnet = named.and_then(|named| named.ipv6(&pooled));
            resize(subnet.unwrap_or_else(|| unique_local(NetworkId::from(random))), len)
        }
    }
}

/// Gives `subnet` the prefix length `len`. Keeps its size if `len` is missing or not a prefix length.
fn resize(subnet: Subnet, len: Option<u8>) -> Result<Subnet, Refusal> {
    let resized = len.and_then(|len| IpNet::new(subnet.net().addr(), len).ok());
    let Some(net) = resized else { return Ok(subnet) };
    Subnet::try_from(net.trunc()).map_err(|error| Refusal::field("subnets", error.to_string()))
}

/// Returns the ranges of automatic subnets to avoid. Many unused pools in one range show that
/// Docker keeps declining its subnets.
fn declined_ranges(known: &RegistryState) -> impl Iterator<Item = Subnet> {
    let ranges = Carriers::All.pools().into_iter().filter(|range| {
        let unused = known.pools.values().filter(|pool| pool.network.is_none());
        unused.filter(|pool| pool.range.subnet.overlaps((*range).into())).count()
            >= MAX_UNUSED_IN_RANGE
    });
    ranges.filter_map(|range| Subnet::try_from(IpNet::V4(range)).ok())
}

fn range(subnet: Subnet, req: &RequestPool) -> Range {
    Range {
        subnet,
        picked: false,
        sized: false,
        part: req.sub_pool,
        gateway: None,
        aux: BTreeMap::new(),
    }
}

/// Returns the network from `--ipam-opt weft.network`, if set. Fails on any other IPAM option.
fn named_network(options: &BTreeMap<String, String>) -> Result<Option<Label>, Refusal> {
    let mut name = None;
    for (key, value) in options {
        match key.as_str() {
            "weft.network" => name = Some(network_name(value)?),
            _ => {
                return refuse(
                    "options",
                    format!("unknown --ipam-opt {key}={value}: weft supports only weft.network"),
                );
            }
        }
    }
    Ok(name)
}

/// Chooses a subnet when the user has specified none.
///
/// If the weft network `name` exists, this is its subnet. Without a name, if exactly one weft
/// network is missing from Docker, the user probably means that one. Otherwise it is a free subnet.
fn pick(
    known: &RegistryState,
    cluster: &Cluster,
    name: Option<&Label>,
    family: Family,
    len: Option<u8>,
    random: [u8; 16],
) -> Result<Subnet, Refusal> {
    let matching_subnet = |network: &Network| {
        let subnet = network.pool(family).map(|pool| pool.subnet);
        subnet.filter(|subnet| len.is_none_or(|len| len == subnet.prefix_len()))
    };

    if let Some(network) = name.and_then(|name| by_name(cluster, name)) {
        return matching_subnet(network).ok_or_else(|| {
            let name = &network.name;
            let size = len.map_or_default(|len| format!(" of size /{len}"));
            Refusal::field(
                "subnets",
                format!("network {name} has no {family} subnet{size}; do not request one for the Docker network"),
            )
        });
    }

    let bound = known.bound();
    // A pool with a user-specified subnet counts as taken only once its network exists.
    let pools = known.pools.values().filter(|pool| pool.range.picked || pool.network.is_some());
    let pooled: BTreeSet<Subnet> = pools.map(|pool| pool.range.subnet).collect_tree();
    // Find the subnets of the weft networks that Docker does not have yet.
    let mut candidates = cluster
        .networks()
        .filter(|network| network.driver == Driver::Overlay && !bound.contains(&network.id))
        .filter(|network| cluster.conflict(network.id).is_none())
        .filter_map(|network| matching_subnet(network))
        .filter(|subnet| !pooled.contains(subnet));

    match (candidates.next(), candidates.next()) {
        (Some(only), None) if name.is_none() => Ok(only),
        _ => fresh(known, cluster, name, family, len, random),
    }
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, network};

    use super::*;

    fn ask(json: serde_json::Value) -> RequestPool {
        serde_json::from_value(json).unwrap()
    }

    fn any() -> RequestPool {
        ask(
            serde_json::json!({"AddressSpace": "weft", "Pool": "", "SubPool": "", "Options": null, "V6": false}),
        )
    }

    fn named(name: &str, pool: &str) -> RequestPool {
        let options = serde_json::json!({"weft.network": name});
        ask(serde_json::json!({"Pool": pool, "V6": pool.contains(':'), "Options": options}))
    }

    /// Returns the subnets that a new host grants for `requests`, in order.
    fn offers<const N: usize>(cluster: &Cluster, requests: [RequestPool; N]) -> [String; N] {
        let mut known = RegistryState::default();
        let mut random = 0;
        requests.map(|request| {
            random += 1;
            grant(&mut known, cluster, &request, [random; 16], 0).unwrap().1.to_string()
        })
    }

    /// Hosts that create one name at once must agree, so these subnets are wire format.
    #[test]
    fn named_pool_is_the_same_in_any_order() {
        let cluster = Builder::default().node(1).node(2).build();
        for (pool, front, back) in [
            ("", "10.36.160.0/20", "10.38.176.0/20"),
            ("0.0.0.0/24", "10.32.74.0/24", "10.32.107.0/24"),
            ("::/64", "fd0c:4964:f4c1:3581::/64", "fdca:5da0:28d:7644::/64"),
        ] {
            let request = |name| named(name, pool);
            assert_eq!(offers(&cluster, ["front", "back"].map(request)), [front, back]);
            assert_eq!(offers(&cluster, ["back", "front"].map(request)), [back, front]);
        }
    }

    #[test]
    fn declined_named_pool_is_not_offered_again() {
        let cluster = Builder::default().node(1).node(2).build();
        for pool in ["", "0.0.0.0/24", "::/64"] {
            let [declined, next] = offers(&cluster, [named("front", pool), named("front", pool)]);
            assert_ne!(declined, next);
        }
    }

    #[test]
    fn first_free_subnet_is_offered_without_a_name_or_a_peer() {
        for (cluster, request) in [
            (Builder::default().node(1).node(2), any()),
            (Builder::default().node(1), named("front", "")),
        ] {
            assert_eq!(offers(&cluster.build(), [request]), ["10.32.0.0/20"]);
        }
    }

    #[test]
    fn repeated_requests_hit_pool_limit() {
        let cluster = Builder::default().node(1).build();
        let mut known = RegistryState::default();
        let mut subnets = BTreeSet::new();
        for n in 0..64 {
            let (_, subnet) = grant(&mut known, &cluster, &any(), [n; 16], 100).unwrap();
            assert!(subnets.insert(subnet), "{subnet} twice");
        }
        let refusal = grant(&mut known, &cluster, &any(), [99; 16], 100).unwrap_err();
        assert!(refusal.message.contains("--subnet"), "{refusal}");
        assert!(grant(&mut known, &cluster, &any(), [99; 16], 701).is_ok());
        assert_eq!(known.pools.len(), 1);
    }

    #[test]
    fn every_range_is_offered_before_the_pool_limit() {
        let cluster = Builder::default().node(1).build();
        let mut known = RegistryState::default();
        let offer = |n| grant(&mut known, &cluster, &any(), [n; 16], 100).unwrap().1;
        let offers: Vec<_> = (0..64).map(offer).collect();
        for range in Carriers::All.pools() {
            assert!(offers.iter().any(|offer| offer.overlaps(range.into())), "{range}: {offers:?}");
        }
    }

    #[test]
    fn sole_unbound_network_subnet_is_offered() {
        let (app, db) = (network(1, "app"), network(2, "db"));
        let one = Builder::default().node(1).network(1, &app).build();
        let two = Builder::default().node(1).network(1, &app).network(1, &db).build();
        let mut known = RegistryState::default();
        let first = grant(&mut known, &one, &any(), [1; 16], 0).unwrap().1;
        assert_eq!(first, app.pools[0].subnet);
        // The subnet is offered only once, because concurrent requests are for different networks.
        let second = grant(&mut known, &one, &any(), [2; 16], 0).unwrap().1;
        assert_ne!(second, first);
        let unsure = grant(&mut RegistryState::default(), &two, &any(), [3; 16], 0).unwrap().1;
        assert!(unsure != app.pools[0].subnet && unsure != db.pools[0].subnet);
        let named = ask(serde_json::json!({"Pool": "", "Options": {"weft.network": "db"}}));
        let offered = grant(&mut RegistryState::default(), &two, &named, [4; 16], 0).unwrap().1;
        assert_eq!(offered, db.pools[0].subnet);
    }

    #[test]
    fn subnet_has_the_requested_size() {
        let app = network(1, "app");
        let cluster = Builder::default().node(1).network(1, &app).build();
        for (pool, v6, len) in
            [("0.0.0.0/22", false, 22), ("0.0.0.0/28", false, 28), ("::/96", true, 96)]
        {
            let request = ask(serde_json::json!({"Pool": pool, "V6": v6}));
            let mut known = RegistryState::default();
            let [one, other] = [1, 2].map(|n| grant(&mut known, &cluster, &request, [n; 16], 0));
            let (one, other) = (one.unwrap().1, other.unwrap().1);
            assert_eq!((one.prefix_len(), one.overlaps(other.net())), (len, false), "{pool}");
        }
    }

    #[test]
    fn invalid_pool_requests_are_rejected() {
        let cluster = Builder::default().node(1).build();
        for (json, word) in [
            (serde_json::json!({"Pool": "10.1.0.0/30"}), "10.1.0.0/30"),
            (serde_json::json!({"Pool": "0.0.0.0/8"}), "/8"),
            (serde_json::json!({"Pool": "0.0.0.0/30"}), "/30"),
            (serde_json::json!({"Pool": "::/128", "V6": true}), "prefix length"),
            (serde_json::json!({"Pool": "", "SubPool": "10.1.0.0/25"}), "--subnet"),
            (serde_json::json!({"Pool": "", "Options": {"io": "1"}}), "io=1"),
        ] {
            let refusal =
                grant(&mut RegistryState::default(), &cluster, &ask(json), [1; 16], 0).unwrap_err();
            assert!(refusal.message.contains(word), "{refusal}");
        }
    }
}
