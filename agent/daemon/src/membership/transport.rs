//! Sets up the agent's QUIC transport: its listen address and its check of joining
//! nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::{Arc, OnceLock},
};

use anyhow::Context as _;
use socket2::{Domain, Socket, Type};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_gossip::{
    ClusterView, Gossip, Roster, Statements,
    identity::{Identity, NODE_VALIDITY},
    quic::{self, Admission, QuicCarrier, QuicConfig},
};
use weft_host::config::{AgentConfig, Config};
use weft_model::{CollectTree as _, NodeId};

use super::{local_rules::LocalRules, names::Names};
use crate::peer_reads;

/// The cluster view. It is set once gossip has started, which is after the transport is bound.
pub type ViewCell = Arc<OnceLock<watch::Receiver<Arc<ClusterView>>>>;

/// The addresses and revocation lists that the QUIC transport needs.
pub struct CarrierOptions {
    pub advertise: SocketAddr,
    pub revoked: watch::Receiver<BTreeSet<NodeId>>,
    pub dismissed: watch::Receiver<quic::Dismissed>,
    pub relay: Option<quic::RelayPath>,
}

/// Binds the agent's QUIC port for peers with a valid certificate only.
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
    let bind = config.listen.unwrap_or_else(|| own_address(options.advertise));
    QuicCarrier::bind(QuicConfig { bind, ..quic_config(config, identity, options, view) })
}

/// Binds the agent's QUIC port for the members of `roster`. The underlay address may be missing for
/// now, for example while a VPN is down.
pub(crate) fn start(quic: QuicConfig, roster: Roster) -> anyhow::Result<QuicCarrier> {
    let bind = quic.bind;
    if quic.advertise != Some(bind) {
        return Ok(QuicCarrier::bind_with_roster(quic, roster)?);
    }
    let socket = bind_freely(bind)
        .with_context(|| format!("failed to bind UDP {bind}: check that the port is free"))?;
    Ok(QuicCarrier::with_socket(quic, roster, socket)?)
}

fn bind_freely(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    match address {
        SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
        SocketAddr::V6(_) => socket.set_freebind_v6(true)?,
    }
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// Passes the members' public addresses to the transport until `stop` is cancelled.
pub(crate) async fn follow_public_addresses(
    carrier: Arc<QuicCarrier>,
    mut views: watch::Receiver<Arc<ClusterView>>,
    stop: CancellationToken,
) {
    loop {
        let view = Arc::clone(&views.borrow_and_update());
        let public = view.members.values().filter_map(|member| {
            let public: Vec<_> = member.node.as_ref()?.agent_addresses().skip(1).collect();
            (!public.is_empty()).then_some((member.id, public))
        });
        carrier.set_public_addresses(public.collect_tree());
        if !matches!(stop.run_until_cancelled(views.changed()).await, Some(Ok(()))) {
            return;
        }
    }
}

/// Returns the configuration of the agent's QUIC transport.
pub fn quic_config(
    config: &Config,
    identity: &Identity,
    options: CarrierOptions,
    view: &ViewCell,
) -> QuicConfig {
    configured(&config.into(), identity, options, view)
}

/// Like [`quic_config`], with the complete configuration.
pub(crate) fn configured(
    config: &AgentConfig,
    identity: &Identity,
    options: CarrierOptions,
    view: &ViewCell,
) -> QuicConfig {
    let CarrierOptions { advertise, revoked, dismissed, relay } = options;
    let (for_names, for_seeds) = (Arc::clone(view), Arc::clone(view));
    let own = BTreeMap::from([(identity.node(), identity.name().clone())]);
    let admission = Admission {
        admit: Arc::new(move |name, node| {
            let view = for_names.get().map(|view| Arc::clone(&view.borrow()));
            let held = if view.is_none() { own.clone() } else { BTreeMap::new() };
            Names::new(&view.unwrap_or_default(), &Statements::default(), held).check(name, node)
        }),
        seeds: Arc::new(move || {
            let view = for_seeds.get().map(|view| Arc::clone(&view.borrow()));
            view.map_or_else(|| vec![advertise], |view| live_addresses(&view))
        }),
        validity: NODE_VALIDITY,
    };
    QuicConfig {
        identity: identity.clone(),
        bind: config.listen.unwrap_or(advertise),
        advertise: Some(advertise),
        clock: quic::Clock::system(),
        revoked,
        dismissed,
        admission: Some(admission),
        relay,
        read: Some(peer_reads::reader(config.socket.clone())),
        timing: quic::Timing::default(),
    }
}

/// Returns the address to bind: the advertised address, or the wildcard address if the advertised
/// one is not local, as behind a NAT.
fn own_address(advertise: SocketAddr) -> SocketAddr {
    let tried = UdpSocket::bind(SocketAddr::new(advertise.ip(), 0));
    match tried {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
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

/// Makes `quic` check names against every member, including those that are not in the view.
pub(crate) fn check_all_names(
    quic: &mut QuicConfig,
    gossip: Arc<OnceLock<Gossip>>,
    local: Arc<LocalRules>,
) {
    if let Some(admission) = &mut quic.admission {
        admission.admit = Arc::new(move |name, node| {
            let gossip = gossip.get().ok_or("the issuer is still starting")?;
            Names::of(gossip, &local).check(name, node)
        });
    }
}

fn live_addresses(view: &ClusterView) -> Vec<SocketAddr> {
    view.running().filter_map(|member| member.node.as_ref()).map(|node| node.address).collect()
}
