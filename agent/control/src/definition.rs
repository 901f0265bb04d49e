//! Turns a [`CreateNetwork`] request into a validated [`Network`] definition.
//!
//! These pure functions choose the network's id, subnets, VNI and block owners. The controller
//! stores the result and publishes it through gossip.

mod macvlan;
pub(crate) use macvlan::reserve_host_addresses;
mod options;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use ipnet::{IpNet, Ipv4Net};
use weft_model::{
    Capability, DockerMode, Driver, Family, Network, NetworkId, NodeId, Pool, Subnet, Vni,
};

use crate::{
    cluster::Cluster,
    limits::{label_bytes, refuse_bulk},
    refusal::{Refusal, refuse},
    request::CreateNetwork,
};
use options::{check_ipv6_mtu, options};

/// The range from which overlay networks get an automatic IPv4 subnet. Host-local networks use
/// the separate `LOCAL_POOL`, because other hosts cannot see which subnets they occupy.
const DEFAULT_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 32, 0, 0), 12);
const LOCAL_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 48, 0, 0), 12);
/// The prefix lengths of automatic subnets.
const LARGE_PREFIX: u8 = 20;
const SMALL_PREFIX: u8 = 24;
/// The maximum number of block owners among which a network's address space is divided.
const MAX_BLOCK_OWNERS: usize = 5;

/// Builds the definition of the network that `request` describes.
///
/// An overlay network's id is a hash of its definition, so hosts that concurrently create the same
/// network end up with one network. A host-local network gets the id `fresh`. `now` is the creation
/// time in Unix seconds and is used only for display.
///
/// # Errors
///
/// Fails if the name is taken, if the request is inconsistent, or if a subnet overlaps a host's
/// routes or DNS resolvers. The error names the offending field.
pub fn define(
    request: &CreateNetwork,
    fresh: NetworkId,
    me: NodeId,
    cluster: &Cluster,
    now: u64,
) -> Result<Network, Refusal> {
    if let Some(what) = predefined(request.name.as_str()) {
        return Err(Refusal::conflict(
            "name",
            format!("network name {} is reserved for {what}; choose another name", request.name),
        ));
    }
    if request.driver.is_local() {
        return define_as(request, fresh, me, cluster, now);
    }
    let text = serde_json::to_vec(request).expect("a request has only string map keys");
    let mut attempt: u64 = 0;
    loop {
        let seed = derived_id(&[&text, &attempt.to_be_bytes()]);
        let network = define_as(request, seed, me, cluster, now)?;
        // Hash the chosen subnets and block owners too, because hosts may choose differently before
        // gossip converges.
        let picked = serde_json::to_vec(&(&network.pools, &network.lenders));
        let id = derived_id(&[seed.as_bytes(), &picked.expect("pools have only string map keys")]);
        if !cluster.is_removed(id) && cluster.network(id).is_none() {
            return Ok(Network { id, vni: free_vni(id, cluster), ..network });
        }
        attempt += 1;
    }
}

fn derived_id(parts: &[&[u8]]) -> NetworkId {
    let digest = NetworkId::from([0; 16]).digest(&parts.concat());
    NetworkId::from(*digest.first_chunk::<16>().expect("a SHA-256 digest has 32 bytes"))
}

/// The name of the predefined host-local network, which is created on first use.
pub(crate) const DEFAULT_BRIDGE: &str = "bridge";

/// Returns the purpose of a reserved network name, or `None` if `name` is not reserved.
fn predefined(name: &str) -> Option<&'static str> {
    match name {
        DEFAULT_BRIDGE => Some("each host's default bridge network"),
        "host" => Some("host networking"),
        "none" => Some("containers without a network"),
        _ => None,
    }
}

/// Builds the definition of this host's predefined `bridge` network.
///
/// # Errors
///
/// Fails in the same cases as [`define`].
pub fn define_default_bridge(
    id: NetworkId,
    me: NodeId,
    cluster: &Cluster,
    now: u64,
) -> Result<Network, Refusal> {
    let request = CreateNetwork {
        name: DEFAULT_BRIDGE.parse().expect("the default bridge name is a valid label"),
        driver: Driver::Bridge,
        subnets: Vec::new(),
        gateways: Vec::new(),
        ip_ranges: Vec::new(),
        aux_addresses: BTreeMap::new(),
        internal: false,
        encrypted: false,
        ipv6: false,
        labels: BTreeMap::new(),
        options: BTreeMap::new(),
    };
    define_as(&request, id, me, cluster, now)
}

fn define_as(
    request: &CreateNetwork,
    id: NetworkId,
    me: NodeId,
    cluster: &Cluster,
    now: u64,
) -> Result<Network, Refusal> {
    let taken = cluster.find_network(request.name.as_str());
    if let Some(network) = taken.filter(|network| network.name == request.name) {
        let kind = match (network.driver, network.encrypted) {
            (Driver::Bridge | Driver::Macvlan, _) => "local to this host",
            (Driver::Overlay, true) => "encrypted",
            (Driver::Overlay, false) => "not encrypted",
        };
        let Network { name, id, .. } = &**network;
        let has_docker = DockerMode::of(&cluster.with_docker_labels(network).labels);
        let wanted = DockerMode::of(&request.labels).min(Some(DockerMode::full(network.internal)));
        // The update would drop any other option of the request.
        let mut labels = request.labels.clone();
        DockerMode::unmark(&mut labels);
        let is_same = !network.driver.is_local()
            && (labels.is_empty() && request.options.is_empty() && request.subnets.is_empty())
            && (network.encrypted || !request.encrypted)
            && (network.internal || !request.internal);
        let remedy = if wanted > has_docker && is_same {
            format!("add it to Docker with `weft network update {name} --docker`")
        } else {
            format!("remove it with `weft network rm {name}`")
        };
        let id = id.short();
        let message = format!(
            "network {name} already exists ({kind}, id {id}); choose another name, or {remedy}"
        );
        return Err(Refusal::conflict("name", message));
    }
    let chosen = options(request)?;
    refuse_bulk("labels", label_bytes(&request.labels))?;
    refuse_bulk("aux_addresses", request.aux_addresses.keys().map(String::len).sum())?;
    let pools = pools(request, id, me, cluster)?;
    check_ipv6_mtu(&chosen.options, &pools)?;
    if let Some(macvlan) = &chosen.options.macvlan {
        macvlan::check_shared_parent(request, macvlan, &pools, cluster)?;
    }
    // As in Docker, a macvlan network without a parent interface is internal.
    let alone = chosen.options.macvlan.is_some_and(|macvlan| macvlan.parent.is_none());
    let network = Network {
        id,
        name: request.name.clone(),
        driver: request.driver,
        vni: free_vni(id, cluster),
        pools,
        internal: request.internal || alone,
        encrypted: chosen.encrypted,
        labels: request.labels.clone(),
        options: chosen.options,
        creator: me,
        lenders: match request.driver {
            Driver::Overlay => lenders(id, me, cluster),
            Driver::Bridge | Driver::Macvlan => vec![me],
        },
        created: now,
    };
    network.checked().map_err(|error| Refusal::field("subnets", error.to_string()))
}

fn pools(
    request: &CreateNetwork,
    id: NetworkId,
    me: NodeId,
    cluster: &Cluster,
) -> Result<Vec<Pool>, Refusal> {
    let carriers = match request.driver {
        Driver::Overlay => Carriers::All,
        Driver::Bridge | Driver::Macvlan => Carriers::Only(me),
    };
    let mut subnets: BTreeMap<Family, Subnet> = BTreeMap::new();
    for subnet in &request.subnets {
        if let Some(other) = subnets.insert(subnet.family(), *subnet) {
            return refuse(
                "subnets",
                format!(
                    "subnets {other} and {subnet} are both {}; specify at most one subnet per IP \
                     family",
                    subnet.family()
                ),
            );
        }
        // Skip the overlap check for macvlan networks, which normally share the subnet of a host
        // link.
        if request.driver.has_gateway() {
            check_host_overlap(*subnet, carriers, cluster)?;
        }
    }
    if subnets.is_empty() {
        subnets.insert(Family::V4, free_subnet(carriers, cluster, &[])?);
    }
    if request.ipv6 {
        subnets.entry(Family::V6).or_insert_with(|| unique_local(id));
    }

    let mut pools = Vec::new();
    for (&family, &subnet) in &subnets {
        let inside = |ip: &IpAddr| subnet.contains(*ip);
        let gateway =
            at_most_one("gateways", family, request.gateways.iter().copied().filter(inside))?;
        let ranges = request.ip_ranges.iter().copied();
        let ranges = ranges.filter(|range| subnet.net().contains(range));
        let range = at_most_one("ip_ranges", family, ranges)?;
        let pool = Pool {
            subnet,
            gateway: gateway.unwrap_or_else(|| subnet.first_host()),
            range,
            aux: request
                .aux_addresses
                .iter()
                .filter(|(_, ip)| inside(ip))
                .map(|(name, ip)| (name.clone(), *ip))
                .collect(),
        };
        pools.push(pool.checked().map_err(|error| Refusal::field("subnets", error.to_string()))?);
    }
    check_inside_subnets(request, &pools)?;
    Ok(pools)
}

/// Rejects gateways, ranges and auxiliary addresses outside every subnet, which would otherwise be
/// silently ignored. Also rejects an auxiliary address that equals a gateway.
fn check_inside_subnets(request: &CreateNetwork, pools: &[Pool]) -> Result<(), Refusal> {
    let subnets = pools.iter().map(|pool| pool.subnet.to_string()).collect::<Vec<_>>().join(", ");
    let stray = |net: IpNet| !pools.iter().any(|pool| pool.subnet.net().contains(&net));
    let outside = |value: String| {
        format!(
            "{value} is outside the network's subnets ({subnets}); choose a value inside a subnet, \
     or set --subnet"
        )
    };
    if let Some(ip) = request.gateways.iter().find(|ip| stray(IpNet::from(**ip))) {
        return refuse("gateways", outside(ip.to_string()));
    }
    if let Some(range) = request.ip_ranges.iter().find(|range| stray(**range)) {
        return refuse("ip_ranges", outside(range.to_string()));
    }
    if let Some((name, ip)) = request.aux_addresses.iter().find(|(_, ip)| stray(IpNet::from(**ip)))
    {
        return refuse("aux_addresses", outside(format!("{name}={ip}")));
    }
    let gateways: BTreeSet<_> = pools.iter().map(|pool| pool.gateway).collect();
    if let Some((name, ip)) = request.aux_addresses.iter().find(|(_, ip)| gateways.contains(ip)) {
        return refuse(
            "aux_addresses",
            format!(
                "auxiliary address {name}={ip} is the network's gateway; choose another address"
            ),
        );
    }
    Ok(())
}

fn at_most_one<T: ToString>(
    field: &'static str,
    family: Family,
    values: impl Iterator<Item = T>,
) -> Result<Option<T>, Refusal> {
    let mut values = values.collect::<Vec<_>>();
    match values.len() {
        0 | 1 => Ok(values.pop()),
        _ => refuse(
            field,
            format!(
                "{} and {} are both {family}; specify at most one per IP family",
                values[0].to_string(),
                values[1].to_string()
            ),
        ),
    }
}

/// The nodes that may participate in a network.
#[derive(Clone, Copy, Debug)]
pub enum Carriers {
    All,
    Only(NodeId),
}

impl Carriers {
    /// Returns the range of automatic subnets.
    fn pool(self) -> Ipv4Net {
        match self {
            Self::All => DEFAULT_POOL,
            Self::Only(_) => LOCAL_POOL,
        }
    }
}

/// The shortest prefix length at which a host route blocks overlapping subnets.
pub(crate) const MIN_ROUTE_PREFIX_LEN: u8 = 8;

/// Rejects a subnet that overlaps a route or contains a DNS resolver of a participating host,
/// because that host's containers could no longer reach those addresses.
fn check_host_overlap(
    subnet: Subnet,
    carriers: Carriers,
    cluster: &Cluster,
) -> Result<(), Refusal> {
    let carries = |node| match carriers {
        Carriers::All => true,
        Carriers::Only(only) => node == only,
    };
    for member in cluster.members().filter(|member| carries(member.id)) {
        let Some(node) = &member.node else { continue };
        // Wider routes act as default routes (such as 0.0.0.0/1) and would block every subnet.
        let mut routes =
            node.routes.iter().filter(|route| route.prefix_len() >= MIN_ROUTE_PREFIX_LEN);
        if let Some(route) = routes.find(|route| subnet.overlaps(**route)) {
            return refuse(
                "subnets",
                format!(
                    "subnet {subnet} overlaps route {route} on host {}; choose another subnet, or \
                     change uplink_pool there if it is the range of weft's NAT aliases",
                    node.name
                ),
            );
        }
        if let Some(resolver) = node.resolvers.iter().find(|ip| subnet.contains(**ip)) {
            return refuse(
                "subnets",
                format!(
                    "subnet {subnet} contains DNS resolver {resolver} of host {}; choose \
                     another subnet",
                    node.name
                ),
            );
        }
    }
    Ok(())
}

/// Returns the first subnet in the automatic range that does not overlap `besides`, an existing
/// network, or a route or DNS resolver of a participating host.
///
/// An overlay network gets a /20 while more than half of the range's /20s are free, and any other
/// network a /24. The subnet is part of the network's ID, so a /20 also needs every node to choose
/// one, including those that have stopped.
pub fn free_subnet(
    carriers: Carriers,
    cluster: &Cluster,
    besides: &[Subnet],
) -> Result<Subnet, Refusal> {
    let mut nodes = cluster.members().filter_map(|member| member.node.as_ref());
    let half = 1 << (LARGE_PREFIX - DEFAULT_POOL.prefix_len() - 1);
    let is_large = matches!(carriers, Carriers::All)
        && nodes.all(|node| node.supports(Capability::LargeSubnets))
        && free_subnets(carriers, cluster, besides, LARGE_PREFIX).nth(half).is_some();
    let len = if is_large { LARGE_PREFIX } else { SMALL_PREFIX };
    free_subnet_of_size(carriers, cluster, besides, len)
}

/// Like [`free_subnet`], for the prefix length `len`.
#[doc(hidden)]
pub fn free_subnet_of_size(
    carriers: Carriers,
    cluster: &Cluster,
    besides: &[Subnet],
    len: u8,
) -> Result<Subnet, Refusal> {
    let pool = carriers.pool();
    if !(pool.prefix_len()..=29).contains(&len) {
        let lengths = format!("the prefix length must be {} to 29", pool.prefix_len());
        return refuse("subnets", format!("cannot choose a /{len} subnet in {pool}: {lengths}"));
    }
    free_subnets(carriers, cluster, besides, len).next().ok_or_else(|| {
        Refusal::conflict(
            "subnets",
            format!(
                "cannot choose a subnet: every /{len} in {pool} overlaps a network or a host \
                 route; specify one with --subnet"
            ),
        )
    })
}

fn free_subnets(
    carriers: Carriers,
    cluster: &Cluster,
    besides: &[Subnet],
    len: u8,
) -> impl Iterator<Item = Subnet> {
    let taken: Vec<IpNet> = cluster
        .networks()
        .flat_map(|network| network.pools.iter().map(|pool| pool.subnet.net()))
        .chain(besides.iter().map(|subnet| subnet.net()))
        .collect();
    let candidates = carriers.pool().subnets(len).into_iter().flatten();
    candidates.filter_map(|net| Subnet::try_from(IpNet::V4(net)).ok()).filter(move |subnet| {
        !taken.iter().any(|other| subnet.overlaps(*other))
            && check_host_overlap(*subnet, carriers, cluster).is_ok()
    })
}

/// Derives a unique local IPv6 /64 (RFC 4193 §3.2.2) from the network id.
pub fn unique_local(id: NetworkId) -> Subnet {
    let [a, b, c, d, e, f, g, ..] = id.digest(b"ula");
    let prefix = [0xfd, a, b, c, d, e, f, g, 0, 0, 0, 0, 0, 0, 0, 0];
    let net = ipnet::Ipv6Net::new(prefix.into(), 64).expect("64 is a valid IPv6 prefix length");
    Subnet::try_from(IpNet::V6(net)).expect("a /64 in fd00::/8 is a valid subnet")
}

fn free_vni(id: NetworkId, cluster: &Cluster) -> Vni {
    let taken: BTreeSet<Vni> = cluster.networks().map(|network| network.vni).collect();
    (0..)
        .map(|attempt| Vni::derive(id, attempt))
        .find(|vni| !taken.contains(vni))
        .expect("the candidates are unbounded")
}

/// Chooses a network's block owners from this node and the running agents. Hashing with the network
/// id spreads networks over nodes and gives the same result on every node.
fn lenders(id: NetworkId, me: NodeId, cluster: &Cluster) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = cluster.running().map(|member| member.id).chain([me]).collect();
    nodes.sort_by_cached_key(|node| id.digest(node.as_bytes()));
    nodes.dedup();
    nodes.truncate(MAX_BLOCK_OWNERS);
    nodes
}

#[cfg(test)]
mod tests;
