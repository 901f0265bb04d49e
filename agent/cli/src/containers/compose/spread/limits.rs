//! Reports the differences that no written file can remove. Performs no I/O.

use std::collections::BTreeSet;

use ipnet::IpNet;
use weft_model::CollectTree as _;

use super::{layout::Layout, networks::is_new, record::Hosts};
use crate::containers::compose::{
    advice::{Advice, Level, some},
    conversion::NAME_OPTION,
    program::release,
};

const DOCKER_RANGE: &str = "172.16.0.0/12";
const AUTOMATIC_RANGE: &str = "10.32.0.0/12";

pub(super) fn all(layout: &Layout<'_>, hosts: &Hosts) -> Vec<Advice> {
    let used: BTreeSet<&String> = hosts.values().flatten().collect_tree();
    networks(layout)
        .into_iter()
        .chain(ranges(layout, &used))
        .chain(docker_faults(layout, used.len() > 1))
        .collect()
}

/// Names the ranges outside Docker's that the new networks bring.
fn ranges(layout: &Layout<'_>, hosts: &BTreeSet<&String>) -> Option<Advice> {
    let new = layout.converted.iter().filter(|key| is_new(layout, key));
    let new = Vec::from_iter(new.map(|key| &layout.project.networks[*key]));
    let docker: IpNet = DOCKER_RANGE.parse().ok()?;
    let used = layout.surroundings.hosts.iter().filter(|it| hosts.contains(&it.name));
    let sources = used.filter_map(|it| it.part.source_range).filter(|it| !docker.contains(it));
    let sources = Vec::from_iter(sources.map(|it| it.to_string()).collect_tree::<BTreeSet<_>>());
    let mut changes = Vec::new();
    if new.iter().any(|it| !it.subnets().iter().any(|it| it.addr().is_ipv4())) {
        changes
            .push(format!("containers get addresses from {AUTOMATIC_RANGE} if that range is free"));
    }
    if !sources.is_empty() && new.iter().any(|it| !it.internal) {
        changes.push(format!("a host sees its containers in {}", sources.join(" or ")));
    }
    let remedy = format!(
        "add this to the firewall rules and application settings that trust only {DOCKER_RANGE}"
    );
    (!changes.is_empty())
        .then(|| Level::Note.advice("fixed-address", &[], changes.join(", and "), remedy))
}

fn networks(layout: &Layout<'_>) -> Vec<Advice> {
    let mut all = Vec::new();
    for (key, network) in layout.project.networks.iter().filter(|(_, it)| !it.external) {
        let (members, strangers) = (layout.project.members(key), layout.strangers(network));
        if !strangers.is_empty() && !layout.spans_hosts(key) {
            let problem = format!(
                "network {key} keeps its driver, because a network named {} also has {}",
                network.name,
                some(&strangers)
            );
            all.push(Level::Problem.advice(
                "network-not-weft",
                &members,
                problem,
                "disconnect them or rename the network, and repeat this command",
            ));
        }
        if let Some(name) = network.driver_opts.get(NAME_OPTION).filter(|_| layout.spans_hosts(key))
        {
            let problem = format!(
                "network {key} loses the interface {name}, so firewall rules with that name stop applying"
            );
            all.push(Level::Problem.advice(
                "unsupported",
                &members,
                problem,
                "replace such rules with weft's policies before you start the project",
            ));
        }
    }
    all
}

fn docker_faults(layout: &Layout<'_>, is_spread: bool) -> Vec<Advice> {
    let version = &layout.surroundings.docker_version;
    let [major, minor, _] = release(version);
    let faults = [
        (
            (1..29).contains(&major) && is_spread,
            "changes addresses when it restarts, which a proxy on another host may have cached",
            "give the proxy's backends a VIP",
        ),
        (
            (major, minor) == (28, 5),
            "makes `hostname -i` print ::ffff:ADDRESS, which misleads start scripts",
            "use `hostname -I`",
        ),
    ];
    let present = faults.into_iter().filter(|it| it.0);
    present
        .map(|(_, fault, remedy)| {
            Level::Note.advice(
                "unsupported",
                &[],
                format!("Docker {version} {fault}"),
                format!("upgrade to Docker 29, or {remedy}"),
            )
        })
        .collect()
}
