//! Decides which of a network's settings weft can keep. Performs no I/O.

use weft_host::container::labels::BINDING_OPTION;

use super::project::{Network, Project};

pub(super) const MTU_OPTION: &str = "com.docker.network.driver.mtu";
pub(super) const NAME_OPTION: &str = "com.docker.network.bridge.name";

#[derive(Eq, PartialEq)]
pub(super) enum Fate {
    Kept,
    /// The option repeats a default, or does not affect who reaches the containers.
    Dropped,
    Unsupported,
}

pub(super) fn fate(network: &Network, key: &str, value: &str) -> Fate {
    let short = key.strip_prefix("com.docker.network.").unwrap_or_default();
    let needs_gateway = key == BINDING_OPTION || ["host_ipv4", "host_ipv6"].contains(&short);
    match (short, value) {
        _ if key == NAME_OPTION || needs_gateway && network.internal => Fate::Dropped,
        _ if needs_gateway
            || [MTU_OPTION, "encrypted"].contains(&key)
            || key.starts_with("weft.") =>
        {
            Fate::Kept
        }
        ("enable_ipv4" | "enable_ipv6" | "advertise_addr_nmsgs" | "advertise_addr_ms", _) => {
            Fate::Kept
        }
        ("bridge.enable_icc" | "bridge.enable_ip_masquerade", "true" | "1")
        | ("bridge.gateway_mode_ipv4" | "bridge.gateway_mode_ipv6", "nat")
        | ("bridge.default_bridge", "false") => Fate::Dropped,
        _ => Fate::Unsupported,
    }
}

/// Returns the settings for which the network `key` must keep its driver.
pub(super) fn obstacles(project: &Project, key: &str) -> Vec<String> {
    let network = &project.networks[key];
    let options = network
        .driver_opts
        .iter()
        .filter(|(key, value)| fate(network, key, value) == Fate::Unsupported);
    let mut all = Vec::from_iter(options.map(|(key, _)| format!("the option {key}")));
    let ipam = network.ipam.driver.as_deref().filter(|it| !["default", "weft"].contains(it));
    all.extend(ipam.map(|it| format!("the IPAM driver {it}")));
    let (v4, v6): (Vec<_>, Vec<_>) =
        network.subnets().into_iter().partition(|it| it.addr().is_ipv4());
    all.extend((v4.len().max(v6.len()) > 1).then(|| "several subnets of one family".into()));
    for name in project.members(key).into_iter().filter(|_| !network.internal) {
        let ports = &project.services[name].ports;
        let needs_proxy = !network.enable_ipv6 && ports.iter().any(|it| it.host_ip.contains(':'));
        all.extend(needs_proxy.then(|| format!("the IPv6 port of {name} without `enable_ipv6`")));
        all.extend(
            ports
                .iter()
                .any(|it| it.protocol == "sctp")
                .then(|| format!("the SCTP port of {name}")),
        );
    }
    all
}
