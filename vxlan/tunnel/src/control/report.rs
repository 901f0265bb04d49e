use std::{collections::BTreeMap, sync::Arc, time::Instant};

use socket2::SockAddr;
use weft_model::{CollectTree as _, Label, NodeId};

use super::keyring::Keyring;
use crate::{
    DropReason, Members, PathStatus, Peer, PeerStatus,
    key::QueueId,
    path::{self, Kind, PathTable},
    routes::{ENCAP_OVERHEAD, Hop, NextHop, Route, Routes},
};

/// Builds the workers' routing table, which has a route or a drop reason for every member.
pub(super) fn routes(
    now: Instant,
    members: &Members,
    keys: &Keyring,
    path_table: &PathTable,
) -> Routes {
    let peers = members.peers.iter();
    Routes {
        peers: peers.map(|(&id, peer)| (id, route(now, id, peer, keys, path_table))).collect_tree(),
    }
}

/// Returns the route to one peer, or the reason for dropping frames to it.
fn route(
    now: Instant,
    id: NodeId,
    peer: &Peer,
    keys: &Keyring,
    path_table: &PathTable,
) -> Result<Route, DropReason> {
    if peer.offer.is_none() {
        return Err(DropReason::NoOffer);
    }
    let suite = keys.suite(id).ok_or(DropReason::NoOffer)?;
    let root = keys.sending_root(now, id)?;
    let path_route = path_table.route(id).ok_or(DropReason::NoPath)?;
    let safe_packet = path_table.safe_packet(id).unwrap_or(path_route.packet);

    Ok(Route {
        root: Arc::clone(root),
        suite,
        next_hop: match path_route.relay {
            Some(relay) => {
                let first = path_table.route(relay).and_then(|route| route.paths.first());
                NextHop::Relay { socket: first.map_or(0, |path| usize::from(path.socket)) }
            }
            None => NextHop::Direct(hops(path_route)),
        },
        inner_mtu: usize::from(safe_packet).saturating_sub(ENCAP_OVERHEAD),
    })
}

fn hops(route: &path::Route) -> Arc<[Hop]> {
    let hop = |path: &path::UdpPath| Hop {
        socket: usize::from(path.socket),
        to: SockAddr::from(path.remote),
    };
    route.paths.iter().map(hop).collect()
}

/// Returns the status of every member.
pub(super) fn status(
    now: Instant,
    members: &Members,
    keys: &Keyring,
    path_table: &PathTable,
) -> BTreeMap<NodeId, PeerStatus> {
    let names = |id: NodeId| members.peers.get(&id).map(|peer| &peer.name);
    let peer_status = |(&id, peer): (&NodeId, &Peer)| {
        let route = path_table.route(id);
        let root = keys.sending_root(now, id).ok();
        let data_queues = || QueueId::all().filter(|queue| *queue != QueueId::CONTROL);
        let status = PeerStatus {
            name: peer.name.clone(),
            address: peer.address,
            path: route.map_or(PathStatus::Down, path_status),
            confirmed: root.is_some(),
            suite: keys.suite(id),
            rtt: route.and_then(|route| route.rtt),
            path_mtu: route.map(|route| route.path_mtu(peer.address)),
            epoch: root.map_or(0, |root| {
                data_queues().map(|queue| root.sending_epoch(queue)).max().unwrap_or(0)
            }),
            rekeys: root.map_or(0, |root| {
                data_queues().map(|queue| u64::from(root.sending_epoch(queue))).sum()
            }),
            fault: fault(now, id, peer, keys, route, &names),
        };
        (id, status)
    };
    members.peers.iter().map(peer_status).collect_tree()
}

fn path_status(route: &path::Route) -> PathStatus {
    let first = route.paths.first().map(|path| path.remote);
    match (route.relay, first) {
        _ if !route.up => PathStatus::Down,
        (Some(via), _) => PathStatus::Relay { via },
        (None, Some(remote)) if route.kind == Kind::Observed => PathStatus::Observed(remote),
        (None, Some(remote)) => PathStatus::Direct(remote),
        (None, None) => PathStatus::Down,
    }
}

/// Returns a message that explains why traffic to a peer cannot be sent, or `None` if it can.
fn fault<'a>(
    now: Instant,
    id: NodeId,
    peer: &Peer,
    keys: &Keyring,
    route: Option<&path::Route>,
    names: &impl Fn(NodeId) -> Option<&'a Label>,
) -> Option<String> {
    let name = &peer.name;
    let Some(offer) = &peer.offer else {
        return Some(format!(
            "{name} does not support encrypted networks: it runs an older version or \
             encryption is unavailable there; run `weft status` on {name}"
        ));
    };
    if keys.suite(id).is_none() {
        return Some(format!(
            "{name} and this node have no cipher suite in common: enable one of {name}'s \
             suites in the configuration"
        ));
    }

    match keys.sending_root(now, id) {
        Err(DropReason::Expired) => {
            return Some(format!(
                "the certificates of the session with {name} have expired: run `weft status` \
                 on both nodes"
            ));
        }
        Err(_) if peer.roots.is_empty() => {
            let why = peer.fault.clone().unwrap_or_else(|| "not established yet".into());
            return Some(format!("no session with {name}: {why}"));
        }
        Err(_) => {
            return Some(format!(
                "{name} has not replied to encrypted probes at {}, UDP ports {} to {}: allow \
                 these ports in the firewalls between the two nodes",
                peer.address,
                offer.port,
                offer.port.saturating_add(u16::from(offer.lanes.max(1)) - 1),
            ));
        }
        Ok(_) => {}
    }

    match route {
        Some(route) if route.up => None,
        Some(path::Route { relay: Some(via), .. }) => {
            let via = names(*via).map_or_else(|| via.short(), Label::to_string);
            Some(format!("{name} is no longer reachable through relay {via}"))
        }
        Some(_) | None => Some(format!(
            "{name} is unreachable, both directly at {}, UDP port {}, and through relays",
            peer.address, offer.port
        )),
    }
}
