//! Writes the YAML of the override file. Its values are in JSON's syntax. Performs no I/O.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::{Map, Value, json};
use weft_dns::LINKS_LABEL;
use weft_host::container::labels::BINDING_OPTION;

use super::layout::Layout;
use crate::containers::compose::{
    conversion::{Fate, fate},
    ports::traefik_label,
    project::Service,
};

pub(super) fn of(layout: &Layout<'_>) -> String {
    let services = layout.project.services().map(|(name, it)| (name, service(layout, name, it)));
    section("services", services)
        + &section("networks", layout.converted.iter().map(|key| (*key, network(layout, key))))
}

fn section<'a>(title: &str, entries: impl Iterator<Item = (&'a str, Vec<String>)>) -> String {
    let entries = entries.filter(|(_, lines)| !lines.is_empty());
    let text = Vec::from_iter(
        entries.map(|(name, lines)| format!("  {}:\n    {}\n", json!(name), lines.join("\n    "))),
    )
    .concat();
    if text.is_empty() { text } else { format!("{title}:\n{text}") }
}

fn service(layout: &Layout<'_>, name: &str, service: &Service) -> Vec<String> {
    let (mut lines, mut labels) = (Vec::new(), Map::new());
    if layout.enabled.contains(name) {
        lines.push(format!("profiles: !override {}", json!(layout.profiles(name))));
    }
    // An optional dependency keeps its order on one host, and starts nothing that is not selected.
    let is_separate = |other: &String| {
        layout.enabled.contains(other.as_str()) && layout.group_of(other) != layout.group_of(name)
    };
    let drops_links = !service.links.is_empty() && layout.replaces_links(service);
    if drops_links || service.depends_on.keys().any(is_separate) {
        lines.push("depends_on: !override".into());
        for (other, it) in &service.depends_on {
            let required = it.required != Some(false) && !is_separate(other);
            let restart = if it.restart { ", restart: true" } else { "" };
            lines.push(format!(
                "  {}: {{condition: {}, required: {required}{restart}}}",
                json!(other),
                it.condition
            ));
        }
    }
    if drops_links {
        lines.push("links: !reset []".into());
        let aliases = service.link_pairs().filter(|(target, alias)| target != alias);
        let aliases =
            Vec::from_iter(aliases.map(|(target, alias)| format!("{alias}={target}"))).join(",");
        labels.extend((!aliases.is_empty()).then(|| (LINKS_LABEL.into(), aliases.into())));
    }
    if let Some((key, Some(port))) = traefik_label(layout.project, name, layout.surroundings) {
        labels.insert(key, port.to_string().into());
    }
    lines.extend((!labels.is_empty()).then(|| format!("labels: {}", json!(labels))));
    lines
}

fn network(layout: &Layout<'_>, key: &str) -> Vec<String> {
    let network = &layout.project.networks[key];
    let kept =
        network.driver_opts.iter().filter(|(key, value)| fate(network, key, value) == Fate::Kept);
    let (tag, mut options) =
        match Map::from_iter(kept.map(|(key, value)| (key.clone(), json!(value)))) {
            kept if kept.len() == network.driver_opts.len() => ("", Map::new()),
            kept => ("!override ", kept),
        };
    if !network.internal {
        options.insert("weft.gateway".into(), "true".into());
        // The daemons of other hosts may have another default.
        let inherited = layout
            .surroundings
            .binding_of(network)
            .filter(|_| !network.driver_opts.contains_key(BINDING_OPTION));
        options.extend(inherited.map(|address| (BINDING_OPTION.into(), address.into())));
    }
    let mut lines = vec![
        "driver: weft".into(),
        format!("driver_opts: {tag}{}", json!(options)),
        "ipam:".into(),
        "  driver: weft".into(),
    ];
    lines.extend(pools(layout, key).map(|all| format!("  config: !override {all}")));
    lines
}

/// Returns the network's pools if they need a change. A bridge allocates its lowest addresses, but hosts
/// take blocks from anywhere, so they could take the fixed address of a service that starts later.
fn pools(layout: &Layout<'_>, key: &str) -> Option<Value> {
    let network = &layout.project.networks[key];
    let fixed = Vec::from_iter(layout.project.fixed_addresses(key).into_iter().map(|it| it.1));
    let mut all = Vec::new();
    for pool in &network.ipam.config {
        let (subnet, mut value): (IpNet, _) = (pool.subnet.as_ref()?.parse().ok()?, json!(pool));
        if let Some(range) =
            free_range(subnet, &fixed).filter(|it| *it != subnet && pool.ip_range.is_none())
        {
            value["ip_range"] = json!(range);
        }
        // Docker ignores an IPv6 subnet without `enable_ipv6`.
        all.extend((subnet.addr().is_ipv4() || network.enable_ipv6).then_some(value));
    }
    Some(json!(all)).filter(|all| *all != json!(network.ipam.config))
}

/// Returns the largest part of `subnet` without a fixed address, if it has room for several hosts.
fn free_range(subnet: IpNet, fixed: &[IpAddr]) -> Option<IpNet> {
    let lengths = (subnet.prefix_len()..=subnet.max_prefix_len() - 5).take(4);
    lengths
        .flat_map(|length| subnet.subnets(length))
        .flatten()
        .find(|part| !fixed.iter().any(|ip| part.contains(ip)))
}
