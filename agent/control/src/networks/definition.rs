//! Turns a [`CreateNetwork`] request into a validated [`Network`] definition.
//!
//! These pure functions choose the network's id, subnets, VNI and block owners. The controller
//! stores the result and publishes it through gossip.

mod macvlan;
pub(crate) use macvlan::reserve_host_addresses;
mod options;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use weft_model::{
    CollectTree as _, DockerMode, Driver, Family, Network, NetworkId, NodeId, Pool, Subnet, Vni,
};
use weft_shell::command;

pub use crate::addresses::plan::Carriers;
use crate::{
    addresses::plan::{self as address_plan, AddressPlan},
    cluster::Cluster,
    limits::{label_bytes, refuse_bulk, refuse_reserved},
    refusal::{Refusal, refuse},
    request::CreateNetwork,
};
use options::{check_ipv6_mtu, options};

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

    // Derive the id in two steps. First hash the request to get a seed, from which the automatic
    // choices (subnets and block owners) are made. Then hash the seed and those choices to get the
    // id. Try again with another seed if the id belongs to an existing or removed network.
    let text = hashed_text(request);
    let mut attempt: u64 = 0;
    loop {
        let seed = derived_id(&[&text, &attempt.to_be_bytes()]);
        let network = define_as(request, seed, me, cluster, now)?;
        // The choices are part of the id, because two hosts with different records may choose
        // differently. Their networks must then not share an id.
        let picked = serde_json::to_vec(&(&network.pools, &network.lenders));
        let id = derived_id(&[seed.as_bytes(), &picked.expect("pools have only string map keys")]);

        if !cluster.is_removed(id) && cluster.network(id).is_none() {
            let is_gateway = DockerMode::of(&request.labels) == Some(DockerMode::Gateway);
            let host_access = (request.host_access || is_gateway) && !network.internal;
            return Ok(Network { id, vni: free_vni(id, cluster), host_access, ..network });
        }
        attempt += 1;
    }
}

/// Returns the text from which the network's id is derived. It omits a choice of clear text, so that
/// hosts which create the same network with and without that choice derive one id.
fn hashed_text(request: &CreateNetwork) -> Vec<u8> {
    let mut request = request.clone();
    if request.encryption_choice() == Some(false) {
        request.options.remove("encrypted");
    }
    serde_json::to_vec(&request).expect("a request has only string map keys")
}

pub(super) fn derived_id(parts: &[&[u8]]) -> NetworkId {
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
        host_access: false,
    };
    define_as(&request, id, me, cluster, now)
}

/// Validates `request` and builds its definition under the given `id`.
fn define_as(
    request: &CreateNetwork,
    id: NetworkId,
    me: NodeId,
    cluster: &Cluster,
    now: u64,
) -> Result<Network, Refusal> {
    let taken = cluster.find_network(request.name.as_str());
    if let Some(network) = taken.filter(|network| network.name == request.name) {
        return Err(already_exists(request, network, cluster));
    }

    let chosen = options(request)?;
    refuse_reserved("labels", &request.labels)?;
    refuse_bulk("labels", label_bytes(&request.labels))?;
    refuse_bulk("aux_addresses", request.aux_addresses.keys().map(String::len).sum())?;
    let pools = pools(request, id, me, cluster)?;
    check_ipv6_mtu(&chosen.options, &pools)?;
    if let Some(macvlan) = &chosen.options.macvlan {
        macvlan::check_shared_parent(request, macvlan, &pools, cluster)?;
    }

    let mut labels = request.labels.clone();
    labels.retain(|key, value| !(key == Network::ENCRYPTED_LABEL && value == "false"));

    // As in Docker, a macvlan network without a parent interface is internal.
    let lacks_parent = chosen.options.macvlan.is_some_and(|macvlan| macvlan.parent.is_none());
    let network = Network {
        id,
        name: request.name.clone(),
        driver: request.driver,
        vni: free_vni(id, cluster),
        pools,
        internal: request.internal || lacks_parent,
        encrypted: chosen.encrypted,
        clear_text: request.encryption_choice() == Some(false) && !request.driver.is_local(),
        host_access: false,
        labels,
        options: chosen.options,
        creator: me,
        lenders: match request.driver {
            Driver::Overlay => block_owners(id, me, cluster),
            Driver::Bridge | Driver::Macvlan => vec![me],
        },
        created: now,
    };
    network.checked().map_err(|error| Refusal::field("subnets", error.to_string()))
}

/// Builds the error for a `request` whose name belongs to the existing `network`. The message
/// suggests `weft network update` if that would achieve what the request asks for.
fn already_exists(request: &CreateNetwork, network: &Network, cluster: &Cluster) -> Refusal {
    let name = &network.name;
    let kind = match (network.driver, network.encrypted) {
        (Driver::Bridge | Driver::Macvlan, _) => "local to this host",
        (Driver::Overlay, true) => "encrypted",
        (Driver::Overlay, false) => "not encrypted",
    };

    let remedy = if only_adds_docker(request, network, cluster) {
        format!("add it to Docker with `{}`", command!("weft network update {} --docker", name))
    } else if request.encrypted && !network.encrypted && !network.driver.is_local() {
        format!("encrypt it with `{}`", command!("weft network update {} --encrypted", name))
    } else {
        format!("remove it with `{}`", command!("weft network rm {}", name))
    };

    let id = network.id.short();
    let message = format!(
        "network {name} already exists ({kind}, id {id}); choose another name, or {remedy}"
    );
    Refusal::conflict("name", message)
}

/// Returns whether `request` matches the existing `network`, except that it asks for more Docker
/// integration (a higher `DockerMode`).
fn only_adds_docker(request: &CreateNetwork, network: &Network, cluster: &Cluster) -> bool {
    let current = DockerMode::of(&cluster.with_docker_labels(network).labels);
    let wanted = DockerMode::of(&request.labels).min(Some(DockerMode::full(network.internal)));

    let mut labels = request.labels.clone();
    DockerMode::unmark(&mut labels);
    let adds_fields =
        !labels.is_empty() || !request.options.is_empty() || !request.subnets.is_empty();
    let adds_encryption = request.encrypted && !network.encrypted;
    let adds_internal = request.internal && !network.internal;
    let adds_more = adds_fields || adds_encryption || adds_internal;

    wanted > current && !adds_more && !network.driver.is_local()
}

/// Returns the network's subnet for each IP family: the requested one, or else an automatic one.
fn subnets_by_family(
    request: &CreateNetwork,
    id: NetworkId,
    me: NodeId,
    cluster: &Cluster,
) -> Result<BTreeMap<Family, Subnet>, Refusal> {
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
            address_plan::check_explicit(*subnet, carriers, cluster)?;
        }
    }

    if subnets.is_empty() {
        subnets.insert(Family::V4, free_subnet(carriers, cluster, &[])?);
    }
    if request.ipv6 {
        subnets.entry(Family::V6).or_insert_with(|| unique_local(id));
    }
    Ok(subnets)
}

/// Builds one address pool for each subnet, with the gateway, range and auxiliary addresses in it.
fn pools(
    request: &CreateNetwork,
    id: NetworkId,
    me: NodeId,
    cluster: &Cluster,
) -> Result<Vec<Pool>, Refusal> {
    let mut pools = Vec::new();
    for (family, subnet) in subnets_by_family(request, id, me, cluster)? {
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
                .collect_tree(),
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
    let is_outside = |net: IpNet| !pools.iter().any(|pool| pool.subnet.net().contains(&net));
    let outside = |value: String| {
        format!(
            "{value} is outside the network's subnets ({subnets}); choose a value inside a subnet, \
     or set --subnet"
        )
    };

    if let Some(ip) = request.gateways.iter().find(|ip| is_outside(IpNet::from(**ip))) {
        return refuse("gateways", outside(ip.to_string()));
    }
    if let Some(range) = request.ip_ranges.iter().find(|range| is_outside(**range)) {
        return refuse("ip_ranges", outside(range.to_string()));
    }
    if let Some((name, ip)) =
        request.aux_addresses.iter().find(|(_, ip)| is_outside(IpNet::from(**ip)))
    {
        return refuse("aux_addresses", outside(format!("{name}={ip}")));
    }

    let gateways: BTreeSet<_> = pools.iter().map(|pool| pool.gateway).collect_tree();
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

/// Returns the automatic subnet that fits the participating hosts best, and overlaps neither
/// `besides` nor an existing network. It is a /20 or a /24.
pub fn free_subnet(
    carriers: Carriers,
    cluster: &Cluster,
    besides: &[Subnet],
) -> Result<Subnet, Refusal> {
    let plan = AddressPlan::of(cluster, carriers).besides(besides);
    plan.subnet(carriers, 0).ok_or_else(|| no_free_subnet(carriers))
}

/// Like [`free_subnet`], for the prefix length `len`.
pub fn free_subnet_of_size(
    carriers: Carriers,
    cluster: &Cluster,
    besides: &[Subnet],
    len: u8,
) -> Result<Subnet, Refusal> {
    let [pool, ..] = carriers.pools();
    if !(pool.prefix_len()..=29).contains(&len) {
        let lengths = format!("the prefix length must be {} to 29", pool.prefix_len());
        return refuse("subnets", format!("cannot choose a /{len} subnet in {pool}: {lengths}"));
    }
    let plan = AddressPlan::of(cluster, carriers).besides(besides);
    plan.subnet_of_size(carriers, len, 0).ok_or_else(|| no_free_subnet(carriers))
}

fn no_free_subnet(carriers: Carriers) -> Refusal {
    let pools = carriers.pools().map(|pool| pool.to_string()).join(", ");
    let message = format!(
        "cannot choose a subnet: every candidate in {pools} overlaps a network or a host route; \
         specify one with --subnet"
    );
    Refusal::conflict("subnets", message)
}

/// Returns `request` with a subnet that is [derived from its name](address_plan::subnet_by_name),
/// if it creates a new overlay network and specifies no subnet.
pub(crate) fn with_subnet_by_name(request: &CreateNetwork, cluster: &Cluster) -> CreateNetwork {
    let is_new = cluster.networks().all(|network| network.name != request.name);
    let mut request = request.clone();
    if is_new && request.driver == Driver::Overlay && request.subnets.is_empty() {
        request.subnets.extend(address_plan::subnet_by_name(cluster, &request.name));
    }
    request
}

/// Derives a unique local IPv6 /64 (RFC 4193 §3.2.2) from the network id.
pub fn unique_local(id: NetworkId) -> Subnet {
    let [a, b, c, d, e, f, g, ..] = id.digest(b"ula");
    let prefix = [0xfd, a, b, c, d, e, f, g, 0, 0, 0, 0, 0, 0, 0, 0];
    let net = ipnet::Ipv6Net::new(prefix.into(), 64).expect("64 is a valid IPv6 prefix length");
    Subnet::try_from(IpNet::V6(net)).expect("a /64 in fd00::/8 is a valid subnet")
}

fn free_vni(id: NetworkId, cluster: &Cluster) -> Vni {
    (0..)
        .map(|attempt| Vni::derive(id, attempt))
        .find(|vni| cluster.networks().all(|network| network.vni != *vni))
        .expect("the candidates are unbounded")
}

/// Chooses a network's block owners from this node and the running agents. Hashing with the network
/// id spreads networks over nodes and gives the same result on every node.
fn block_owners(id: NetworkId, me: NodeId, cluster: &Cluster) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = cluster.running().map(|member| member.id).chain([me]).collect();
    nodes.sort_by_cached_key(|node| id.digest(node.as_bytes()));
    nodes.dedup();
    nodes.truncate(MAX_BLOCK_OWNERS);
    nodes
}

#[cfg(test)]
mod tests;
