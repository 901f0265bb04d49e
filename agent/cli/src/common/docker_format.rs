//! Formats a network as `docker network inspect` does.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use time::OffsetDateTime;
use weft_api::{
    text::rfc3339,
    types::{EndpointStatus, NetworkState, NetworkStatus, NodeStatus},
};
use weft_control::cluster::lookup::Reference;
use weft_model::{Family, Network, Pool};

/// Describes a network in Docker's format. `nodes` lists all cluster nodes, including this node.
///
/// The `Weft` key holds weft's full network status. `verbose` adds `Peers` (the nodes with
/// endpoints on the network) and `Services` (all endpoints, grouped by service). Endpoints without
/// a service are listed under the empty name.
pub(crate) fn describe(status: &NetworkStatus, nodes: &[NodeStatus], verbose: bool) -> Value {
    let network = &status.network;
    let created = i64::try_from(network.created).ok();
    let created = created.and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());

    let mut shown = json!({
        "Name": network.name,
        "Id": network.id,
        "Created": created.map(rfc3339),
        "Scope": network.driver.scope(),
        "Driver": network.driver,
        "EnableIPv4": network.pool(Family::V4).is_some(),
        "EnableIPv6": network.pool(Family::V6).is_some(),
        "IPAM": {"Driver": "weft", "Config": network.pools.iter().map(pool).collect::<Vec<_>>()},
        "Internal": network.internal,
        "Attachable": true,
        "Ingress": false,
        "Containers": containers(status, nodes),
        "Options": options(network),
        "Labels": network.labels,
        "Weft": status,
    });
    if verbose {
        shown["Peers"] = peers(status, nodes);
        shown["Services"] = services(status, nodes);
    }
    shown
}

/// Describes a predefined network in Docker's format. Returns `None` for any other name.
///
/// The description of `bridge` is a placeholder until its first use creates it as a weft network.
pub(crate) fn predefined(name: &str) -> Option<Value> {
    let wanted = Reference::new(name);
    let name = wanted.as_str();
    matches!(name, "bridge" | "host" | "none").then(|| {
        json!({
            "Name": name,
            "Scope": "local",
            "Driver": name,
            "IPAM": {"Driver": "weft", "Config": []},
            "Internal": name == "none",
            "Attachable": false,
            "Ingress": false,
            "Containers": {},
            "Options": {},
            "Labels": {},
        })
    })
}

/// Describes a predefined network in the agent's API format, without an ID.
pub(crate) fn predefined_status(name: &str) -> Value {
    json!({
        "name": name,
        "driver": name,
        "internal": name == "none",
        "encrypted": false,
        "pools": [],
        "labels": {},
        "endpoints": [],
        "state": NetworkState::Ready,
    })
}

fn pool(pool: &Pool) -> Value {
    let mut config = Map::new();
    config.insert("Subnet".into(), json!(pool.subnet));
    if let Some(range) = pool.range {
        config.insert("IPRange".into(), json!(range));
    }
    config.insert("Gateway".into(), json!(pool.gateway));
    if !pool.aux.is_empty() {
        config.insert("AuxiliaryAddresses".into(), json!(pool.aux));
    }
    Value::Object(config)
}

/// Lists the local endpoints, because Docker also lists only local containers.
fn containers(status: &NetworkStatus, nodes: &[NodeStatus]) -> Value {
    let this = nodes.iter().find(|node| node.this).map(|node| node.id);
    let here = status.endpoints.iter().filter(|endpoint| Some(endpoint.node_id) == this);
    let containers = here.map(|endpoint| {
        let container = json!({
            "Name": endpoint.name,
            "EndpointID": endpoint.id,
            "MacAddress": endpoint.mac,
            "IPv4Address": address(endpoint, Family::V4),
            "IPv6Address": address(endpoint, Family::V6),
        });
        (endpoint.id.to_string(), container)
    });
    Value::Object(containers.collect())
}

/// Returns the endpoint's address in CIDR notation or, as in Docker, an empty string if it has
/// none.
fn address(endpoint: &EndpointStatus, family: Family) -> String {
    let mut addresses = endpoint.addresses.iter();
    let found = addresses.find(|net| Family::of(net.addr()) == family);
    found.map_or_default(ToString::to_string)
}

fn options(network: &Network) -> BTreeMap<&'static str, String> {
    let options = &network.options;
    let mut shown = BTreeMap::new();
    if let Some(mtu) = options.mtu {
        shown.insert("mtu", mtu.to_string());
    }
    if options.multicast {
        shown.insert("multicast", "true".into());
    }
    if network.encrypted || network.clear_text {
        shown.insert("encrypted", network.encrypted.to_string());
    }
    if options.isolated {
        shown.insert("icc", "false".into());
    }

    if let Some(macvlan) = options.macvlan {
        shown.insert("macvlan_mode", macvlan.mode.to_string());
        if let Some(parent) = macvlan.parent {
            shown.insert("parent", parent.to_string());
        }
    }
    shown
}

fn peers(status: &NetworkStatus, nodes: &[NodeStatus]) -> Value {
    let has_endpoints =
        |node: &&NodeStatus| status.endpoints.iter().any(|endpoint| endpoint.node_id == node.id);
    let peers = nodes.iter().filter(has_endpoints);
    peers.map(|node| json!({"Name": node.name, "IP": node.vtep})).collect()
}

fn services(status: &NetworkStatus, nodes: &[NodeStatus]) -> Value {
    let mut services: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for endpoint in &status.endpoints {
        let node = nodes.iter().find(|node| node.id == endpoint.node_id);
        let service = endpoint.service.as_ref().map_or_default(ToString::to_string);
        services.entry(service).or_default().push(json!({
            "Name": endpoint.name,
            "EndpointID": endpoint.id,
            "EndpointIP": endpoint.addresses.first().map(|net| net.addr()),
            "Info": {"Host": endpoint.node, "Host IP": node.map(|node| node.vtep)},
        }));
    }

    let services = services
        .into_iter()
        .map(|(service, tasks)| (service, json!({"Ports": [], "Tasks": tasks})));
    Value::Object(services.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(n: u8, name: &str, service: Option<&str>) -> Value {
        json!({
            "id": format!("{n:02}").repeat(16), "name": name, "aliases": [], "network": "app",
            "network_id": "09".repeat(16), "node": format!("h{n}"),
            "node_id": format!("{n:02}").repeat(16), "mac": "02:00:00:00:00:07",
            "addresses": [format!("10.32.0.{n}/24")], "reachable": true, "service": service,
        })
    }

    fn node(n: u8) -> NodeStatus {
        serde_json::from_value(json!({
            "id": format!("{n:02}").repeat(16), "name": format!("h{n}"), "state": "alive",
            "this": n == 1, "address": format!("192.0.2.{n}:6790"), "vtep": format!("192.0.2.{n}"),
            "version": "0", "underlay_mtu": 1500, "endpoints": 1,
        }))
        .unwrap()
    }

    #[test]
    fn output_matches_docker_inspect() {
        let status: NetworkStatus = serde_json::from_value(json!({
            "id": "09".repeat(16), "name": "app", "vni": 5000,
            "pools": [{"subnet": "10.32.0.0/24", "gateway": "10.32.0.254",
                "range": "10.32.0.0/25", "aux": {"nas": "10.32.0.9"}}],
            "options": {"mtu": 1400}, "creator": "01".repeat(16), "lenders": ["01".repeat(16)],
            "created": 1_700_000_000, "state": "ready", "mtu": 1400, "addresses": [],
            "endpoints": [endpoint(1, "web", Some("www")), endpoint(2, "far", None)],
        }))
        .unwrap();
        let nodes = [node(1), node(2), node(3)];
        let mut shown = describe(&status, &nodes, true);
        let peers = shown["Peers"].take();
        assert_eq!(
            peers,
            json!([{"Name": "h1", "IP": "192.0.2.1"}, {"Name": "h2", "IP": "192.0.2.2"}])
        );
        let services = shown["Services"].take();
        assert_eq!(services["www"]["Tasks"][0]["Name"], "web");
        assert_eq!(services[""]["Tasks"][0]["Info"]["Host IP"], "192.0.2.2");

        let quiet = describe(&status, &nodes, false);
        assert!(quiet.get("Peers").is_none() && quiet.get("Services").is_none(), "{quiet}");
        let containers = quiet["Containers"].as_object().unwrap();
        assert_eq!(containers.len(), 1, "{containers:?}");
        assert_eq!(containers["01".repeat(16).as_str()]["IPv4Address"], "10.32.0.1/24");
        assert_eq!(containers["01".repeat(16).as_str()]["IPv6Address"], "");
        let config = json!({"Subnet": "10.32.0.0/24", "IPRange": "10.32.0.0/25",
            "Gateway": "10.32.0.254", "AuxiliaryAddresses": {"nas": "10.32.0.9"}});
        assert_eq!(quiet["IPAM"]["Config"], json!([config]));
        assert_eq!(quiet["Options"], json!({"mtu": "1400"}));
        assert_eq!((&quiet["Driver"], &quiet["Scope"]), (&json!("overlay"), &json!("global")));
        assert_eq!(quiet["Created"], "2023-11-14T22:13:20Z");
        assert_eq!(quiet["Weft"]["vni"], 5000);
    }

    #[test]
    fn predefined_networks_are_described() {
        for name in ["bridge", "host", "none"] {
            assert_eq!(predefined(name).unwrap()["Driver"], name);
        }
        assert!(predefined("app").is_none());
    }
}
