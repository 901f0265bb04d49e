//! Formats containers, networks and events as the Docker Engine API does.

use std::net::IpAddr;

use serde_json::{Map, Value, json};
use weft_model::Network;

use super::catalogue::{Catalogue, Container, Event};

pub(super) const API_VERSION: &str = "1.47";

pub(super) fn version() -> Value {
    json!({
        "Platform": {"Name": "weft"},
        "Version": crate::VERSION,
        "ApiVersion": API_VERSION,
        "MinAPIVersion": "1.24",
        "Os": "linux",
    })
}

pub(super) fn info(catalogue: &Catalogue) -> Value {
    let count = catalogue.containers.len();
    json!({
        "ID": catalogue.network.id,
        "Name": catalogue.network.name,
        "ServerVersion": crate::VERSION,
        "OSType": "linux",
        "Containers": count,
        "ContainersRunning": count,
        "Swarm": {"LocalNodeState": "inactive"},
    })
}

/// Returns an entry of `GET /containers/json`.
pub(super) fn summary(network: &Network, container: &Container) -> Value {
    let ports = ports(container).map(|(port, kind)| json!({"PrivatePort": port, "Type": kind}));
    json!({
        "Id": container.id,
        "Names": [format!("/{}", container.name)],
        "Image": "",
        "State": "running",
        "Status": "Up",
        "Labels": container.listing.labels,
        "Ports": ports.collect::<Vec<_>>(),
        "HostConfig": {"NetworkMode": network.name},
        "NetworkSettings": {"Networks": attachments(network, container)},
    })
}

/// Returns the response to `GET /containers/ID/json`.
pub(super) fn inspection(network: &Network, container: &Container) -> Value {
    let by_port = |value: Value| -> Map<String, Value> {
        ports(container).map(|(port, kind)| (format!("{port}/{kind}"), value.clone())).collect()
    };
    json!({
        "Id": container.id,
        "Name": format!("/{}", container.name),
        "State": {"Status": "running", "Running": true},
        "Config": {"Labels": container.listing.labels, "ExposedPorts": by_port(json!({}))},
        "HostConfig": {"NetworkMode": network.name},
        "NetworkSettings": {
            "Ports": by_port(Value::Null),
            "Networks": attachments(network, container),
        },
    })
}

fn ports(container: &Container) -> impl Iterator<Item = (u16, &'static str)> {
    let tcp = container.listing.tcp.iter().map(|port| (*port, "tcp"));
    tcp.chain(container.listing.udp.iter().map(|port| (*port, "udp")))
}

fn attachments(network: &Network, container: &Container) -> Value {
    let family = |is_member: fn(&IpAddr) -> bool| {
        let ip = container.ips.iter().copied().find(is_member);
        let found = ip.and_then(|ip| Some((ip, network.pool_of(ip)?)));
        found.map_or_else(Default::default, |(ip, pool)| {
            (ip.to_string(), pool.subnet.net().prefix_len(), pool.gateway.to_string())
        })
    };
    let (v4, v6) = (family(IpAddr::is_ipv4), family(IpAddr::is_ipv6));
    json!({network.name.as_str(): {
        "NetworkID": network.id,
        "EndpointID": container.id,
        "MacAddress": container.mac,
        "IPAddress": v4.0,
        "IPPrefixLen": v4.1,
        "Gateway": v4.2,
        "GlobalIPv6Address": v6.0,
        "GlobalIPv6PrefixLen": v6.1,
        "IPv6Gateway": v6.2,
    }})
}

pub(super) fn network(network: &Network) -> Value {
    let pools = network.pools.iter();
    let pools = pools.map(|pool| json!({"Subnet": pool.subnet, "Gateway": pool.gateway}));
    json!({
        "Id": network.id,
        "Name": network.name,
        "Driver": "weft",
        "Scope": "local",
        "Internal": network.internal,
        "EnableIPv6": network.pools.iter().any(|pool| pool.gateway.is_ipv6()),
        "IPAM": {"Driver": "weft", "Config": pools.collect::<Vec<_>>()},
        "Labels": {},
    })
}

pub(super) fn event(Event { action, time, container }: &Event) -> Value {
    let mut attributes = container.listing.labels.clone();
    attributes.insert("name".to_owned(), container.name.to_string());
    json!({
        "Type": "container",
        "Action": action,
        "Actor": {"ID": container.id, "Attributes": attributes},
        "scope": "local",
        "time": time.as_secs(),
        "timeNano": u64::try_from(time.as_nanos()).unwrap_or(u64::MAX),
        // Older clients read these two fields instead of `Action` and `Actor`.
        "status": action,
        "id": container.id,
    })
}
