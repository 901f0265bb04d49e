//! Starts the encrypted tunnel and the kernel reconcilers.

use std::{net::SocketAddr, sync::Arc};

use tokio::sync::watch;
use weft_model::VtepAddr;
use weft_vxlan::{DataPlane, Desired, Parents};

use super::Environment;
use crate::{
    encryption::Encryption,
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
    /// The reconcilers leave the kernel alone until the core sends a first desired state.
    pub(super) desired: watch::Sender<Option<Arc<Desired>>>,
}

impl LocalHost {
    /// Starts the data plane. The routes to `seeds` determine the initial underlay MTU.
    pub(super) fn start(env: &Environment, seeds: &[SocketAddr]) -> anyhow::Result<Self> {
        let Environment { config, identity, host, advertise, tracker, stop } = env;
        let peers: Vec<_> = seeds.iter().map(|seed| VtepAddr::from(seed.ip())).collect();
        let watcher =
            Watcher::new(host.clone(), identity.name().clone(), *advertise, config.resolvers());
        let mtu = watcher.look(&peers)?.node.underlay_mtu;
        let encryption = Encryption::start(config, identity.node(), advertise.ip(), mtu, tracker);
        let watcher = watcher.offering(encryption.offer()).measured(config.metrics);
        let observed = watcher.look(&peers)?;

        let (desired, desired_updates) = watch::channel(None);
        let plane_config = weft_vxlan::Config {
            runtime_dir: config.runtime_dir.clone(),
            host: Some(host.clone()),
            tunnel: encryption.tunnel().cloned().map_err(Clone::clone),
            ..weft_vxlan::Config::default()
        };
        let plane = DataPlane::start(plane_config, desired_updates, tracker, stop)?;
        let parents = Parents::new(host.clone());
        Ok(Self { watcher, observed, encryption, plane, parents, desired })
    }
}
