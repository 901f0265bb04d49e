//! Validation of attach requests for macvlan networks.

use weft_model::{Endpoint, MacvlanMode, Network, command};

use crate::{
    refusal::Refusal,
    request::{Attach, Sandbox},
};

/// Rejects macvlan attachments through a container engine that moves interfaces itself. A macvlan
/// sub-interface cannot be left in the host namespace for the engine to move.
pub(super) fn check(network: &Network, request: &Attach) -> Result<(), Refusal> {
    let engine = matches!(request.sandbox, Sandbox::Engine(_));
    match network.options.macvlan.filter(|_| engine) {
        None => Ok(()),
        Some(_) => Err(Refusal::conflict(
            "network",
            format!(
                "cannot attach a Docker container to macvlan network {}: weft supports \
                 macvlan only for `weft run`, `weft attach`, CNI and Podman; use Docker's \
                 own driver with `docker network create -d macvlan`",
                network.name
            ),
        )),
    }
}

/// Rejects a MAC address that is used by an endpoint of another network on the same parent
/// interface.
pub(super) fn check_mac(
    network: &Network,
    request: &Attach,
    other: &Endpoint,
    other_network: Option<&Network>,
) -> Result<(), Refusal> {
    let parent = |network: &Network| network.options.macvlan?.parent;
    let shared = parent(network).filter(|name| other_network.and_then(parent) == Some(*name));
    match (shared, request.mac) {
        (Some(parent), Some(mac)) if mac == other.mac && other.network != network.id => {
            Err(Refusal::conflict(
                "mac",
                format!(
                    "MAC address {mac} is in use by endpoint {} on the same parent interface \
                     {parent}; choose another MAC address",
                    other.name
                ),
            ))
        }
        _ => Ok(()),
    }
}

/// Rejects a second endpoint on a `passthru` network, where one container has exclusive use of the
/// parent interface.
pub(super) fn check_against(network: &Network, other: &Endpoint) -> Result<(), Refusal> {
    let Some(macvlan) = network.options.macvlan else { return Ok(()) };
    if macvlan.mode != MacvlanMode::Passthru || other.network != network.id {
        return Ok(());
    }
    let parent =
        macvlan.parent.map_or_else(|| "its parent interface".into(), |parent| parent.to_string());
    Err(Refusal::conflict(
        "network",
        format!(
            "network {} allows only one container on {parent} (macvlan_mode=passthru), and \
             endpoint {} is already attached; run `{}` first",
            network.name,
            other.name,
            command!("weft detach {} --network {}", other.name, network.name)
        ),
    ))
}
