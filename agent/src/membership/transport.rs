//! Sets up the agent's QUIC transport: its listen address and its admission check for joining
//! nodes.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{Arc, OnceLock},
};

use tokio::sync::watch;
use weft_gossip::{
    ClusterView, Liveness,
    identity::{Identity, NODE_VALIDITY},
    quic::{self, Admission, QuicCarrier, QuicConfig},
};
use weft_model::{Label, NodeId};

use crate::{config::Config, observe::diagnosis};

/// The cluster view. It is set once gossip has started, which is after the transport is bound.
pub type ViewCell = Arc<OnceLock<watch::Receiver<Arc<ClusterView>>>>;

/// The addresses and revocation lists that the QUIC transport needs.
pub struct CarrierOptions {
    pub advertise: SocketAddr,
    pub revoked: watch::Receiver<BTreeSet<NodeId>>,
    pub dismissed: watch::Receiver<quic::Dismissed>,
    pub relay: Option<quic::RelayPath>,
}

/// Binds the agent's QUIC port.
///
/// # Errors
///
/// Fails if the address is in use or does not belong to this host.
pub fn bind(
    config: &Config,
    identity: &Identity,
    options: CarrierOptions,
    view: &ViewCell,
) -> Result<QuicCarrier, quic::BindError> {
    let CarrierOptions { advertise, revoked, dismissed, relay } = options;
    let (for_names, for_seeds) = (Arc::clone(view), Arc::clone(view));
    let own = identity.name().clone();
    let admission = Admission {
        admit: Arc::new(move |name, node| {
            let view = for_names.get().map(|view| Arc::clone(&view.borrow()));
            free_name(&own, view.as_deref(), name, node)
        }),
        seeds: Arc::new(move || {
            let view = for_seeds.get().map(|view| Arc::clone(&view.borrow()));
            view.map_or_else(|| vec![advertise], |view| live_addresses(&view))
        }),
        validity: NODE_VALIDITY,
    };
    QuicCarrier::bind(QuicConfig {
        identity: identity.clone(),
        bind: config.listen.unwrap_or_else(|| own_address(advertise)),
        advertise: Some(advertise),
        clock: quic::Clock::system(),
        revoked,
        dismissed,
        admission: Some(admission),
        relay,
        read: Some(diagnosis::reader(config.socket.clone())),
        timing: quic::Timing::default(),
    })
}

/// Returns the address to bind: the advertised address, or the wildcard address if the advertised
/// one is not local, as behind a NAT.
fn own_address(advertise: SocketAddr) -> SocketAddr {
    let tried = std::net::UdpSocket::bind(SocketAddr::new(advertise.ip(), 0));
    match tried {
        Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => {
            tracing::warn!(%advertise, "advertised address is not on this host; listening on all addresses");
            let every: IpAddr = match advertise {
                SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            SocketAddr::new(every, advertise.port())
        }
        _ => advertise,
    }
}

/// Rejects a joining node whose name is already used by another member.
fn free_name(
    own: &Label,
    view: Option<&ClusterView>,
    name: &Label,
    node: NodeId,
) -> Result<(), String> {
    let members = view.into_iter().flat_map(|view| view.members.values());
    let taken = members
        .filter(|member| member.id != node && member.liveness != Liveness::Left)
        .any(|member| member.node.as_ref().is_some_and(|record| record.name == *name));
    if taken || (name == own && view.is_none()) {
        Err(format!("node name {name} is already in use; choose another with --name"))
    } else {
        Ok(())
    }
}

fn live_addresses(view: &ClusterView) -> Vec<SocketAddr> {
    let alive = view.members.values().filter(|member| member.liveness == Liveness::Alive);
    alive.filter_map(|member| member.node.as_ref()).map(|node| node.address).collect()
}
