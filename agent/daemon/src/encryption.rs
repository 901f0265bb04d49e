//! Encrypted networks on this host: the tunnel, its session keys, its status and metrics.
//!
//! The tunnel from `weft-tunnel` carries the frames of encrypted networks between hosts. This module
//! starts the tunnel, supplies it with peers from the core's snapshots and keys from the QUIC
//! sessions, and turns its state into status, findings and metrics.

mod metrics;
mod relay_path;
mod report;
mod sessions;
mod faults;
mod keyring;
mod split;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use nix::sched::{CloneFlags, unshare};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_control::projection::SealedPorts;
use weft_gossip::quic::{self, QuicCarrier};
use weft_host::config::Config;
use weft_model::{Chain, NodeId, Sealing, VtepAddr};
use weft_tunnel::{
    Counters, Members, OffloadSwitches, PathLoss, Tap, Tunnel, TunnelConfig, TunnelStatus,
    key::{Limits, offer},
};
use weft_vxlan::Missing;

use crate::control::Snapshots;
pub(crate) use metrics::Reading;
pub(crate) use report::{Readings, findings as findings_of};

/// A handle to the encrypted tunnel, or the reason why this host has none. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Encryption {
    tunnel: Result<Tunnel, Missing>,
    me: NodeId,
    local: VtepAddr,
    members: watch::Sender<Arc<Members>>,
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Encryption {
    /// Starts the tunnel on `address`. It runs until [`stop`](Self::stop) is called.
    ///
    /// If the tunnel cannot start, the agent runs without it. Unencrypted networks are unaffected.
    pub(crate) fn start(
        config: &Config,
        me: NodeId,
        address: IpAddr,
        underlay_mtu: u16,
        tracker: &TaskTracker,
    ) -> Self {
        let stop = CancellationToken::new();
        let (members, followed) = watch::channel(Arc::default());
        let is_enabled = config.encryption;
        let config = tunnel_config(config, me, address, underlay_mtu);

        let tunnel = if is_enabled {
            probe().and_then(|()| {
                Tunnel::start(config, followed, tracker, &stop).map_err(|error| not_started(&error))
            })
        } else {
            Err(disabled())
        };
        match &tunnel {
            Err(missing) if is_enabled => {
                tracing::warn!(error = %missing, "failed to start the encrypted tunnel");
            }
            Err(_) => tracing::info!("encrypted networks are disabled in the configuration"),
            Ok(tunnel) => tracing::info!(offer = ?tunnel.offer(), "encrypted tunnel started"),
        }

        let local = VtepAddr::from(address);
        let tracker = tracker.clone();
        Self { tunnel, me, local, members, tracker, stop }
    }

    /// Stops the tunnel. Call this last, so that traffic keeps flowing while the rest of the agent
    /// shuts down.
    pub fn stop(&self) {
        self.stop.cancel();
    }

    pub fn tunnel(&self) -> Result<&Tunnel, &Missing> {
        self.tunnel.as_ref()
    }

    /// Returns the encryption settings that this node advertises to peers, or `None` without a
    /// tunnel.
    pub fn offer(&self) -> Option<Sealing> {
        self.tunnel.as_ref().ok().map(Tunnel::offer)
    }

    /// Returns the UDP ports on which this host receives encrypted packets.
    pub fn ports(&self) -> Option<SealedPorts> {
        self.offer().map(|offer| SealedPorts { first: offer.port, lanes: offer.lanes })
    }

    /// Returns a path that carries the agent's QUIC datagrams through a relay node, for peers that
    /// are not directly reachable. Returns `None` without a tunnel, and on every call after the
    /// first.
    pub fn relay_path(&self) -> Option<quic::RelayPath> {
        let path = self.tunnel.as_ref().ok()?.relay_path()?;
        Some(relay_path::connect(path, &self.tracker, self.stop.clone()))
    }

    /// Keeps the tunnel's peers and keys up to date until `stop` is cancelled. Does nothing without
    /// a tunnel.
    pub fn follow(
        &self,
        carrier: Arc<QuicCarrier>,
        snapshots: Snapshots,
        revoked: watch::Receiver<BTreeSet<NodeId>>,
        stop: CancellationToken,
    ) {
        if self.tunnel.is_err() {
            return;
        }
        let sessions = sessions::Sessions {
            me: self.me,
            local: self.local,
            carrier,
            snapshots,
            revoked,
            members: self.members.clone(),
        };
        self.tracker.spawn(sessions.run(stop));
    }

    /// Returns the tunnel's status for each peer and network. The status is empty without a tunnel.
    pub fn status(&self) -> Arc<TunnelStatus> {
        match &self.tunnel {
            Ok(tunnel) => Arc::clone(&tunnel.status().borrow()),
            Err(_) => Arc::default(),
        }
    }

    /// Returns the loss on the path to each peer that responds.
    pub(crate) fn loss(&self) -> Arc<BTreeMap<NodeId, PathLoss>> {
        self.tunnel.as_ref().map_or_default(Tunnel::loss)
    }

    /// Returns the tunnel's traffic counters since the agent started.
    pub fn counters(&self) -> Counters {
        self.tunnel.as_ref().map_or_default(Tunnel::counters)
    }
}

fn tunnel_config(config: &Config, me: NodeId, address: IpAddr, underlay_mtu: u16) -> TunnelConfig {
    TunnelConfig {
        own: me,
        bind: address,
        port: config.sealed_port,
        queues: config.queues(),
        limits: Limits {
            bytes: config.sealed_rekey_bytes.get(),
            age: Duration::from_secs(u64::from(config.sealed_rekey_seconds.get())),
            ..Limits::default()
        },
        suites: match config.sealed_suites.as_slice() {
            [] => offer(has_aes()),
            chosen => chosen.to_vec(),
        },
        offloads: config.sealed_offloads,
        underlay_mtu,
        relay: config.relay,
    }
}

/// Returns whether the CPU has AES and carry-less multiplication instructions, which accelerate
/// AES-GCM.
fn has_aes() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("aes")
        && std::arch::is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes")
        && std::arch::is_aarch64_feature_detected!("pmull");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    return false;
}

/// Checks that this host can create TAP devices, using a temporary network namespace.
fn probe() -> Result<(), Missing> {
    let attempt = || {
        unshare(CloneFlags::CLONE_NEWNET).map_err(|errno| errno.to_string())?;
        let tap = Tap::ensure("probe0", 1, OffloadSwitches::ALL_OFF);
        tap.map(drop).map_err(|error| Chain(&error).to_string())
    };
    // Use a separate thread, so that the namespace is deleted when the thread exits.
    let tried = std::thread::scope(|scope| {
        scope.spawn(attempt).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    tried.map_err(|reason| Missing {
        feature: FEATURE,
        remedy: "give the agent access to /dev/net/tun, then run `systemctl restart weft`",
        reason,
    })
}

fn disabled() -> Missing {
    Missing {
        feature: FEATURE,
        remedy: "set encryption = true, then run `systemctl restart weft`",
        reason: "encryption = false in the configuration".into(),
    }
}

fn not_started(error: &weft_tunnel::StartError) -> Missing {
    Missing {
        feature: FEATURE,
        remedy: "fix this, then run `systemctl restart weft`",
        reason: Chain(error).to_string(),
    }
}

const FEATURE: &str = "encryption";

#[cfg(test)]
mod tests {
    use weft_control::fixture::node_id;

    use super::*;

    fn start(config: &Config) -> Encryption {
        let address = IpAddr::from([127, 0, 0, 1]);
        Encryption::start(config, node_id(1), address, 65_535, &TaskTracker::new())
    }

    #[tokio::test]
    async fn disabled_encryption_is_reported_and_not_offered() {
        let config = Config { encryption: false, ..Config::default() };
        let encryption = start(&config);
        assert_eq!(encryption.offer(), None);
        let missing = encryption.tunnel().unwrap_err().to_string();
        assert!(missing.contains("encryption = false in the configuration"), "{missing}");
    }

    #[tokio::test]
    #[ignore = "needs root: run `make test`"]
    async fn port_in_use_disables_encryption() {
        let taken = std::net::UdpSocket::bind(("127.0.0.1", 0)).unwrap();
        let port = taken.local_addr().unwrap().port();
        let config = Config { sealed_port: port, sealed_queues: Some(1), ..Config::default() };
        let encryption = start(&config);
        assert_eq!(encryption.offer(), None);
        let missing = encryption.tunnel().unwrap_err().to_string();
        assert!(missing.contains(&format!("127.0.0.1:{port}")), "{missing}");
    }
}
