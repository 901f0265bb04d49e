//! Starts the encrypted tunnel and the kernel reconcilers.

use std::{net::SocketAddr, sync::Arc};

use tokio::sync::watch;
use weft_host::underlay_address::LastAddress;
use weft_model::{SharedSettings, VtepAddr};
use weft_seal::Tunnel;
use weft_vxlan::{DataPlane, Desired, Parents};

use super::Environment;
use crate::{
    encryption::Encryption,
    engines::docker::stored_egress_sources,
    host::underlay::{Host, Watcher},
};

/// This host's underlay and data plane.
pub(super) struct LocalHost {
    /// Watches the underlay. The caller runs it once gossip has started.
    pub(super) watcher: Watcher,
    /// The underlay at startup.
    pub(super) observed: Host,
    pub(super) encryption: Encryption,
    pub(super) plane: DataPlane,
    pub(super) parents: Parents,
    /// Sends the desired kernel state to the reconcilers. They change nothing while it is `None`.
    pub(super) desired: watch::Sender<Option<Arc<Desired>>>,
}

impl LocalHost {
    /// Starts the data plane. The routes to `seeds` determine the initial underlay MTU.
    pub(super) fn start(env: &Environment, seeds: &[SocketAddr]) -> anyhow::Result<Self> {
        let Environment { config, identity, host, advertise, selection, tracker, stop, .. } = env;
        let peers: Vec<_> = seeds.iter().map(|seed| VtepAddr::from(seed.ip())).collect();
        let watcher =
            Watcher::new(host.clone(), identity.name().clone(), *advertise, config.resolvers());
        let settings =
            SharedSettings { vxlan_port: config.vxlan_port, domain: config.domain.clone() };
        let last = LastAddress::file(&config.state_dir).load_or_relearn();
        let watcher = watcher.selected(*selection, last).sharing(settings);
        let watcher = watcher.after(env.fallbacks.clone());

        // Read the underlay twice: first for the MTU that the tunnel needs, then for the node's
        // record, which includes the tunnel's offer.
        let mtu = watcher.look(&peers)?.node.underlay_mtu;
        let encryption =
            Encryption::start_configured(config, identity.node(), advertise.ip(), mtu, tracker);
        let watcher = watcher.offering(encryption.offer()).measured(config.metrics);
        let watcher = watcher.observing(encryption.tunnel().ok().map(Tunnel::status));
        let observed = watcher.look(&peers)?;
        let watcher = watcher.selected(*selection, Some(observed.address.clone()));

        let (desired, desired_updates) = watch::channel(None);
        let plane_config = weft_vxlan::Config {
            runtime_dir: config.runtime_dir.clone(),
            host: Some(host.clone()),
            tunnel: encryption.tunnel().cloned().map_err(Clone::clone),
            connection_limit: config.connection_limit(),
            ..weft_vxlan::Config::default()
        };
        let plane = DataPlane::start_with_fast_path(
            plane_config,
            config.fast_path,
            desired_updates,
            tracker,
            stop,
        )?;
        if config.docker {
            plane.set_egress_sources(stored_egress_sources(&config.state_dir));
        }
        let parents = Parents::new(host.clone());
        Ok(Self { watcher, observed, encryption, plane, parents, desired })
    }
}
