//! Compares what the agents' APIs list with the model.

use std::collections::{BTreeMap, BTreeSet};
use weft_testbed::items;

use super::{Active, Differences, describe};
use crate::soak::{
    declarations::{Prefer, SERVICES},
    listing::Listing,
    model::{Container, Fact, Key, Model},
    node::{Node, text},
    outcome::{Outcome, Violation},
    world::World,
};

/// Checks that nothing acknowledged is lost, nothing removed is back, and no address is used twice.
/// If so, the model adopts the outcome of its doubts.
pub(super) fn settle(world: &World) -> Differences {
    let read = |node| Listing::read(node, &world.nodes);
    let listings = world.running().map(read).collect::<Outcome<Vec<_>>>()?;
    let (mut model, first, mut differences) = (world.model(), &listings[0], Vec::new());
    for (node, listing) in world.running().zip(&listings) {
        let own = facts(&model, listing, first).into_iter().chain(vips(&model, listing, first));
        differences
            .extend(own.map(|(kind, it)| Violation::new(kind, format!("h{} {it}", node.number))));
    }
    differences.extend(duplicate_addresses(first));
    if differences.is_empty() {
        model.settle(&first.facts, first.vips.clone());
    }
    Ok(differences)
}

fn facts(model: &Model, listing: &Listing, first: &Listing) -> Vec<(String, String)> {
    let keys = listing.facts.keys().chain(model.facts.keys()).chain(model.doubts.keys());
    let difference = |key: &Key| {
        let (found, options) = (listing.facts.get(key), model.options(key));
        let kind = match found {
            _ if model.permits(key, found) => {
                if options.len() == 1 || found == first.facts.get(key) {
                    return None;
                }
                "unsettled"
            }
            None => "lost",
            Some(_) if options == [None] => "returned",
            Some(_) => "differs",
        };
        Some((
            format!("{}-{kind}", key.noun()),
            format!("has {key:?} = {found:?}, not {options:?}"),
        ))
    };
    keys.collect::<BTreeSet<_>>().into_iter().filter_map(difference).collect()
}

fn vips(model: &Model, listing: &Listing, first: &Listing) -> Vec<(String, String)> {
    let mut differences = Vec::new();
    for (key, vips) in &listing.vips {
        let expected = model.vips.get(key).or_else(|| first.vips.get(key));
        if Some(vips) != expected {
            differences.push((
                "vip-differs".into(),
                format!("has {vips:?} for {key:?}, not {expected:?}"),
            ));
        }
        let network = key.network().and_then(|id| model.network(id));
        if matches!(listing.facts.get(key), Some(Fact::Service(service)) if service.vip)
            && network.is_some_and(|network| network.subnets.len() != vips.len())
        {
            differences.push(("vip-missing".into(), format!("has {vips:?} for {key:?}")));
        }
    }
    differences
}

fn duplicate_addresses(listing: &Listing) -> Vec<Violation> {
    let endpoints = listing.facts.iter().filter_map(|(key, fact)| match fact {
        Fact::Endpoint { addresses, .. } => Some((key, addresses)),
        _ => None,
    });
    let (mut users, mut differences) = (BTreeMap::new(), Vec::new());
    for (key, addresses) in endpoints.chain(&listing.vips) {
        for address in addresses {
            if let Some(other) = users.insert((key.network(), address), key) {
                let detail = format!("{key:?} and {other:?} have {address}");
                differences.push(Violation::new("address-twice", detail));
            }
        }
    }
    differences
}

/// Checks that all hosts list the same ready backends, and stores those in `active`.
pub(super) fn backends(world: &World, model: &Model, active: &mut Active) -> Differences {
    active.clear();
    let mut differences = Vec::new();
    for node in world.running() {
        let listed = node.get("services")?;
        for (network, name) in model.networks().flat_map(|(id, _)| SERVICES.map(|name| (id, name)))
        {
            let service = items(&listed)
                .iter()
                .find(|it| it["network_id"] == **network && it["name"] == name);
            let backends = service.map_or_default(|it| items(&it["backends"]));
            let states: BTreeSet<_> =
                backends.iter().map(|it| (text(&it["name"]), text(&it["state"]))).collect();
            let ready: BTreeSet<_> =
                states.iter().filter(|it| it.1 == "ready").map(|it| &it.0).collect();
            let expected = active.entry((network.clone(), name.to_owned()));
            let expected = expected.or_insert_with(|| choose_active(model, network, name, &ready));
            let expected: BTreeSet<_> = expected.iter().map(|backend| &backend.spec.name).collect();
            if ready != expected {
                let (host, network) = (node.number, describe(model, network));
                let detail = format!(
                    "h{host} has {states:?} for {name} on {network}, but {expected:?} are ready"
                );
                differences.push(Violation::new("backend-state", detail));
            }
        }
    }
    Ok(differences)
}

/// Returns the active backends. If the model cannot tell which standby is the oldest, the first
/// host's choice in `listed` decides.
fn choose_active(
    model: &Model,
    network: &str,
    name: &str,
    listed: &BTreeSet<&String>,
) -> Vec<Container> {
    let mut active = Vec::new();
    for group in model.groups(network, name) {
        if group.prefer == Prefer::Standby {
            let candidates = model.oldest(network, &group.ready).into_iter();
            let is_cut_off = |backend: &Container| model.is_cut_off(network, backend.host);
            // A backend that is cut off may have won if no other is listed.
            let elected = candidates
                .max_by_key(|backend| (listed.contains(&backend.spec.name), is_cut_off(backend)));
            active.extend(elected.filter(|backend| !is_cut_off(backend)));
        } else {
            active.extend(group.ready);
        }
    }
    active.into_iter().cloned().collect()
}

/// Checks that `weft status` reports exactly the problems that the model has.
pub(super) fn findings(world: &World, model: &Model) -> Differences {
    let mut differences = Vec::new();
    for node in world.running() {
        let status = node.get("status")?;
        let expected = model.findings(node.number, &world.site).0;
        let unknown = &node.get("findings")?["unknown_nodes"];
        let gap = |it| Violation::new("status-unknown-node", format!("h{}: {it}", node.number));
        differences.extend(items(unknown).iter().map(gap));
        let mut found: BTreeMap<_, _> =
            expected.keys().map(|id| ((*id).to_owned(), Vec::new())).collect();
        for finding in items(&status["findings"]) {
            found.entry(text(&finding["id"])).or_default().push(text(&finding["problem"]));
        }
        for (id, problems) in found {
            let (least, most) = expected.get(id.as_str()).copied().unwrap_or_default();
            if !(least..=most).contains(&problems.len()) {
                let verdict = if problems.len() < least { "lacks" } else { "false" };
                let detail = format!("h{} reports {problems:?}", node.number);
                differences.push(Violation::new(format!("status-{verdict}-{id}"), detail));
            }
        }
    }
    Ok(differences)
}

/// Checks that every running agent reports that it cannot reach a peer.
pub(super) fn outage_findings(world: &World) -> Differences {
    let mut differences = Vec::new();
    for node in world.running() {
        let status = node.get("status")?;
        let mut ids = items(&status["findings"]).iter().map(|finding| &finding["id"]);
        if !ids.any(|id| id == "node-silent" || id == "agent-unreachable") && !has_left(node)? {
            differences.push(Violation::new(
                "status-silent",
                format!("h{} reports no outage", node.number),
            ));
        }
    }
    Ok(differences)
}

/// Returns whether a peer has announced that it is leaving, which an idle host does.
fn has_left(node: &Node) -> Outcome<bool> {
    Ok(items(&node.get("nodes")?).iter().any(|peer| peer["state"] == "left"))
}
