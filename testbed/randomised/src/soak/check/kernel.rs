//! Checks that the kernel has the interfaces, addresses and forwarding entries of live objects, and
//! no others.

use std::{collections::BTreeSet, fs, net::IpAddr};

use serde_json::Value;
use weft_testbed::items;

use super::{Differences, describe};
use crate::soak::{
    Netns,
    declarations::Mode,
    model::{Container, Model, Network, NetworkId},
    node::{Node, text},
    outcome::{Outcome, Violation},
    world::World,
};

/// Reports the attached containers that have no default route.
pub(super) fn default_routes(world: &World, model: &Model) -> Differences {
    let mut differences = Vec::new();
    for container in model.containers.values() {
        let is_attached = !model.networks_of(container).is_empty();
        if is_attached && next_hop(world, container)?.is_none() {
            let detail = format!("{} on h{}", container.uid, container.host);
            differences.push(Violation::new("no-default-route", detail));
        }
    }
    Ok(differences)
}

/// Returns the network that has the IPv4 default route of `container`.
pub(super) fn routed_network(
    world: &World,
    model: &Model,
    container: &Container,
) -> Outcome<Option<NetworkId>> {
    let Some(next_hop) = next_hop(world, container)? else { return Ok(None) };
    let has_next_hop = |id: &NetworkId| {
        let mut subnets = model.network(id).into_iter().flat_map(|network| &network.subnets);
        subnets.any(|subnet| gateway(subnet) == Some(next_hop))
    };
    Ok(model.networks_of(container).into_iter().find(has_next_hop))
}

/// Returns the gateway of the IPv4 default route of `container`.
fn next_hop(world: &World, container: &Container) -> Outcome<Option<IpAddr>> {
    for route in read_proc(&world.netns(container), "route")?.lines() {
        // The columns start with the interface, the destination and the gateway.
        let columns: Vec<_> = route.split('\t').collect();
        if let [_, "00000000", gateway, ..] = columns[..] {
            let octets = u32::from_str_radix(gateway, 16)?.to_ne_bytes();
            return Ok(Some(octets.into()));
        }
    }
    Ok(None)
}

pub(super) fn compare(world: &World, model: &Model) -> Differences {
    let mut differences = Vec::new();
    for container in model.containers.values() {
        let links = links(&world.netns(container))?;
        // Docker does not report its interface names, so a recreated interface starts with `wfp`.
        let is_endpoint =
            |it: &&String| it.starts_with("eth") || container.is_docker() && it.starts_with("wfp");
        if links.iter().filter(is_endpoint).count() != model.networks_of(container).len() {
            differences.push(Violation::new(
                "container-links",
                format!("{} has {links:?}", container.uid),
            ));
        }
    }
    for node in world.running() {
        for short in networks_in_kernel(node)? {
            let Some((id, network)) = model.networks().find(|(id, _)| id.starts_with(&short))
            else {
                let detail = format!("h{} has a namespace or an uplink for {short}", node.number);
                differences.push(Violation::new("stale-network", detail));
                continue;
            };
            let ports = model.services().flat_map(|(.., service)| &service.published);
            let mut listeners = ports.flat_map(|port| model.listeners(port.host_port()));
            let has_ingress =
                listeners.any(|it| it.network == id && it.publication.mode == Mode::Ingress);
            // An idle network stays for a while, without being updated.
            if has_ingress || model.members(id).iter().any(|member| member.host == node.number) {
                differences.extend(compare_network(node, model, id, network)?);
            }
        }
    }
    Ok(differences)
}

/// Returns the shortened IDs of the networks that have a namespace or a link on a host.
fn networks_in_kernel(node: &Node) -> anyhow::Result<BTreeSet<String>> {
    let mut names = links(&node.netns())?;
    for entry in fs::read_dir(node.host.root()?.join("run/netns"))? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    let ids = names
        .iter()
        .filter_map(|it| ["weft-", "wfu", "wft"].iter().find_map(|prefix| it.strip_prefix(prefix)));
    Ok(ids.filter(|id| *id != PROBE_NETWORK).map(str::to_owned).collect())
}

fn compare_network(node: &Node, model: &Model, id: &str, network: &Network) -> Differences {
    let netns = format!("weft-{}", &id[..12]);
    let output = node.host.sh(&format!(
        "ip -n {netns} -j address; bridge -n {netns} -j fdb show; ip -n {netns} -j neigh show nud permanent"
    ))?;
    let tables = output.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    let [links, fdb, neighbours] = &tables[..] else {
        return Err(anyhow::anyhow!("unexpected output from iproute2: {output}").into());
    };
    let members = model.members(id);
    let local = members.iter().filter(|member| member.host == node.number).count();
    let remote = if network.encrypted { 0 } else { members.len() - local };
    let is_port = |name: String| name.len() == 13 && name.starts_with('v');
    let ports = items(links).iter().filter(|link| is_port(text(&link["ifname"]))).count();
    let macs = items(fdb).iter().filter(|it| it["dst"].is_string()).map(|it| text(&it["mac"]));
    let macs: BTreeSet<_> =
        macs.filter(|it| !it.starts_with(GATEWAY_MAC) && !it.starts_with("00:00")).collect();

    let bridge = items(links).iter().filter(|link| link["ifname"] == "br0");
    let on_bridge =
        bridge.flat_map(|link| items(&link["addr_info"])).filter(|it| it["scope"] == "global");
    let mut vips: BTreeSet<IpAddr> =
        on_bridge.filter_map(|it| text(&it["local"]).parse().ok()).collect();
    vips.retain(|address| !network.subnets.iter().any(|subnet| gateway(subnet) == Some(*address)));
    let expected = model.vips.iter().filter(|(key, _)| key.network() == Some(id));
    let expected: BTreeSet<_> = expected.flat_map(|(_, vips)| vips).copied().collect();

    let is_container = |it: &&Value| {
        (it["dev"] == "br0" || it["dev"] == "vx0") && !text(&it["lladdr"]).starts_with(GATEWAY_MAC)
    };
    let stale = items(neighbours)
        .iter()
        .filter(is_container)
        .filter_map(|it| text(&it["dst"]).parse().ok());
    let stale: Vec<IpAddr> =
        stale.filter(|ip| !members.iter().any(|it| model.addresses(id, it).contains(ip))).collect();

    let comparisons = [
        ("ports", ports == local, format!("{ports} ports, not {local}")),
        (
            "fdb",
            macs.len() == remote,
            format!("FDB entries for {macs:?}, but {remote} remote containers"),
        ),
        ("vips", vips == expected, format!("the VIPs {vips:?}, not {expected:?}")),
        ("neighbours", stale.is_empty(), format!("stale neighbour entries for {stale:?}")),
    ];
    let violation = |(table, _, detail)| {
        Violation::new(
            format!("kernel-{table}"),
            format!("{} on h{} has {detail}", describe(model, id), node.number),
        )
    };
    Ok(comparisons.into_iter().filter(|(_, is_equal, _)| !is_equal).map(violation).collect())
}

/// Returns the first host address of a subnet.
fn gateway(subnet: &str) -> Option<IpAddr> {
    Some(match subnet.split_once('/')?.0.parse().ok()? {
        IpAddr::V4(base) => IpAddr::V4((base.to_bits() + 1).into()),
        IpAddr::V6(base) => IpAddr::V6((base.to_bits() + 1).into()),
    })
}

fn links(netns: &Netns) -> std::io::Result<Vec<String>> {
    let table = read_proc(netns, "dev")?;
    Ok(table.lines().filter_map(|line| Some(line.split_once(':')?.0.trim().to_owned())).collect())
}

fn read_proc(netns: &Netns, table: &str) -> std::io::Result<String> {
    netns.enter(|| fs::read_to_string(format!("/proc/thread-self/net/{table}")))
}

/// The shortened ID of the internal network for path probes, which is `weft-p` in hexadecimal.
const PROBE_NETWORK: &str = "776566742d70";
/// The prefix of the MAC addresses that weft's gateways have.
const GATEWAY_MAC: &str = "0e:57";
