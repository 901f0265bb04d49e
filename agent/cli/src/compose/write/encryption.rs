//! Tests whether the hosts of a placement can use encrypted networks.

use weft_model::{Chain, CollectTree as _};

use super::networks::{is_undecided, will_encrypt};
use crate::{
    Client,
    client::TunnelScope,
    common::underlay::test_tunnels,
    compose::{
        place::layout::Layout,
        read::record::{Nodes, Record},
        review::advice::Advice,
    },
};

/// Returns whether to encrypt the project's new networks, after testing the tunnels between its
/// hosts.
///
/// If the test fails, the error is advice for the operator. It has the level "problem" if a tunnel
/// is broken and a network will be encrypted anyway, because that network would not work. In any
/// other case it is only a note.
pub(super) async fn decide(
    agent: &Client,
    layout: &Layout<'_>,
    record: &Record,
) -> Result<bool, Advice> {
    // `encrypted` has the networks that will be encrypted in any case. `candidates` has the new
    // networks that will be encrypted only if the test passes.
    let mut candidates = Vec::new();
    let mut encrypted = Vec::new();
    for key in layout.project.networks.keys().map(String::as_str) {
        if will_encrypt(layout, key) {
            encrypted.push(key);
        } else if is_candidate(layout, key) {
            candidates.push(key);
        }
    }

    // Test the tunnels between all hosts that have a service on one of these networks.
    let services = candidates.iter().chain(&encrypted).flat_map(|key| layout.project.members(key));
    let nodes: Nodes =
        services.filter_map(|name| record.services.get(name)).flatten().copied().collect_tree();
    if nodes.is_empty() {
        return Ok(false);
    }

    let scope = TunnelScope::Nodes(nodes.into_iter().collect());
    let test = match test_tunnels(agent, scope).await {
        Ok(test) => test,
        Err(_) if candidates.is_empty() => return Ok(false),
        Err(error) => return Err(unencrypted_note(&Chain(error.as_ref()).to_string())),
    };

    // An unreachable host cannot be tested, which prevents encrypting a new network. Without such
    // a network, ignore unreachable hosts, because `notes::all` already reports them.
    let ignores_unreachable = candidates.is_empty();
    match test.obstacles(ignores_unreachable) {
        None => Ok(!candidates.is_empty()),
        Some(reason) if !encrypted.is_empty() && !test.faults.is_empty() => {
            Err(broken_tunnels_problem(&reason))
        }
        Some(reason) => Err(unencrypted_note(&reason)),
    }
}

/// Returns whether the network should be encrypted if the hosts can do that.
fn is_candidate(layout: &Layout<'_>, key: &str) -> bool {
    layout.state.has_public_paths && layout.converted.contains(key) && is_undecided(layout, key)
}

fn broken_tunnels_problem(reason: &str) -> Advice {
    Advice::problem("unsupported", &[], failure(reason), "fix that before you start the project")
}

fn unencrypted_note(reason: &str) -> Advice {
    let remedy = "fix that, and repeat this command before the first start";
    Advice::note("unsupported", &[], failure(reason), remedy)
}

fn failure(reason: &str) -> String {
    format!("the project's hosts cannot exchange encrypted traffic: {reason}")
}
