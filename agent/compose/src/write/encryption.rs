//! Tests whether the hosts of a placement need encrypted networks, and whether they can use them.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use weft_api::client::{Client, TunnelScope};
use weft_model::CollectTree as _;
use weft_shell::command;
use weft_terminal::underlay::test_tunnels;

use super::networks::{is_undecided, will_encrypt};
use crate::{
    place::{layout::Layout, placement::Placement},
    read::record::{Nodes, Record},
    review::advice::{Advice, Relevance},
};

/// A path between two hosts of a network that works only through a relay, by the network's key.
pub(super) type Detours<'a> = BTreeMap<&'a str, String>;

/// Finds the unencrypted networks whose hosts a new placement connects only through a relay. VXLAN
/// cannot use one.
pub(super) async fn find_detours<'a>(
    agent: &Client,
    placement: &Placement<'a>,
) -> anyhow::Result<Detours<'a>> {
    let layout = placement.layout;
    let mut detours = Detours::new();
    if placement.is_unchanged() || layout.state.hosts.len() < 3 {
        return Ok(detours);
    }

    let mut results = BTreeMap::new();
    for key in layout.project.networks.keys() {
        let nodes = hosts_of(&layout.project.members(key), &placement.record);
        if nodes.len() < 2 || !layout.spans_hosts(key) || will_encrypt(layout, key) {
            continue;
        }

        if !results.contains_key(&nodes) {
            results.insert(nodes.clone(), find_detour(agent, &nodes).await?);
        }
        detours.extend(results[&nodes].clone().map(|detour| (key.as_str(), detour)));
    }
    Ok(detours)
}

async fn find_detour(agent: &Client, nodes: &Nodes) -> anyhow::Result<Option<String>> {
    let test = test_tunnels(agent, TunnelScope::Nodes(nodes.iter().copied().collect())).await;
    let test = test.context("cannot test the paths between the project's hosts")?;
    Ok(test.detours.into_iter().next())
}

/// Reports the networks that have a detour, and stay unencrypted.
pub(super) fn unusable_detours(layout: &Layout<'_>, detours: &Detours<'_>) -> Vec<Advice> {
    let mut advice = Vec::new();
    for (key, detour) in detours.iter().filter(|(key, _)| !will_encrypt(layout, key)) {
        let name = layout.project.networks[*key].cluster_name();
        let problem =
            format!("network {name} is not encrypted, so it cannot use a relay, and {detour}");
        let remedy = format!("or run `{}`", command!("weft network update {} --encrypted", name));
        let members = layout.project.members(key);
        advice.push(
            Advice::problem("unsupported", &members, problem, remedy)
                .relevant(Relevance::Disconnected),
        );
    }
    advice
}

/// Returns whether the generated file must encrypt the project's new networks, because they need a
/// relay. The agents' default does not cover that.
pub(super) fn needs_option(layout: &Layout<'_>, detours: &Detours<'_>) -> bool {
    let is_candidate = |key: &&str| layout.converted.contains(key) && is_undecided(layout, key);
    detours.keys().any(is_candidate)
}

/// Tests the tunnels between the hosts of the project's encrypted networks, and describes those that
/// fail. Ignores unreachable hosts, because `notes::all` already reports them.
pub(super) async fn find_faults(
    agent: &Client,
    layout: &Layout<'_>,
    placement: &Placement<'_>,
) -> anyhow::Result<Vec<String>> {
    let nodes = hosts_of(&encrypted_services(layout), &placement.record);
    if nodes.is_empty() {
        return Ok(Vec::new());
    }
    Ok(test_tunnels(agent, TunnelScope::Nodes(nodes.into_iter().collect())).await?.faults)
}

/// Reports the `faults` of the tunnels.
pub(super) fn broken_tunnels(layout: &Layout<'_>, faults: &[String]) -> Option<Advice> {
    if faults.is_empty() {
        return None;
    }

    let problem =
        format!("the project's hosts cannot exchange encrypted traffic: {}", faults.join("; "));
    let remedy = "fix that, for example in the hosts' firewalls";
    let advice = Advice::problem("unsupported", &encrypted_services(layout), problem, remedy);
    Some(advice.relevant(Relevance::Disconnected))
}

/// Fails if a tunnel is broken, and a network is new or the placement changes. A broken tunnel does
/// not block a release of the running project.
pub(crate) fn check_tunnels(
    layout: &Layout<'_>,
    placement: &Placement<'_>,
    faults: &[String],
) -> anyhow::Result<()> {
    let Some(Advice { problem, remedy, .. }) = broken_tunnels(layout, faults) else {
        return Ok(());
    };

    let mut new_networks = encrypted_networks(layout);
    new_networks.retain(|key| {
        let network = &layout.project.networks[*key];
        !network.external && layout.state.in_cluster(network).is_none()
    });
    ensure!(
        new_networks.is_empty(),
        "{problem}; {remedy}, or choose clear text with `driver_opts: {{encrypted: \"false\"}}` on \
         network {}",
        new_networks.join(", ")
    );
    ensure!(
        placement.is_unchanged(),
        "{problem}; {remedy}, or move the project to a new network with --encrypted=false"
    );
    Ok(())
}

/// Returns the keys of the encrypted networks that are in use.
fn encrypted_networks<'a>(layout: &Layout<'a>) -> Vec<&'a str> {
    let mut keys: Vec<_> = layout.project.networks.keys().map(String::as_str).collect();
    keys.retain(|key| {
        let is_used = !layout.project.members(key).is_empty();
        is_used && layout.spans_hosts(key) && will_encrypt(layout, key)
    });
    keys
}

fn encrypted_services<'a>(layout: &Layout<'a>) -> Vec<&'a str> {
    let keys = encrypted_networks(layout);
    layout
        .project
        .services_where(|_, service| keys.iter().any(|key| service.networks.contains_key(*key)))
}

fn hosts_of(services: &[&str], record: &Record) -> Nodes {
    services.iter().filter_map(|name| record.services.get(*name)).flatten().copied().collect_tree()
}
