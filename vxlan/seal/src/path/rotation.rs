//! The probe budget for peers without traffic.

use std::time::Duration;

use super::{action::Config, candidate::IDLE_PROBE_INTERVAL};

/// The lower bounds on the probe intervals of a peer without traffic.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Rotation {
    pub(super) small: Duration,
    pub(super) full_size: Duration,
}

impl Rotation {
    /// No bounds, for a peer that is probed at the full rate.
    pub(super) const NONE: Self = Self { small: Duration::ZERO, full_size: Duration::ZERO };

    /// Returns the intervals at which the probes to `peers` peers fit the budget.
    pub(super) fn of(peers: usize, config: &Config) -> Self {
        if peers <= MAX_FULL_RATE_PEERS {
            return Self::NONE;
        }
        let peers = u32::try_from(peers).unwrap_or(u32::MAX);
        let small_per_peer = PATH_TURN * u32::from(config.sockets);
        let full_size_per_peer =
            Duration::from_secs(config.underlay_mtu.into()) / FULL_SIZE_BYTES_PER_SECOND;

        // Cap the interval of small probes, because only this host's own packets keep the mappings
        // open in a NAT or firewall in front of it.
        let max_small = IDLE_PROBE_INTERVAL.max(LARGE_CLUSTER_TURN.saturating_mul(peers));
        Self {
            small: small_per_peer.saturating_mul(peers).min(max_small),
            full_size: full_size_per_peer.saturating_mul(peers),
        }
    }
}

const MAX_FULL_RATE_PEERS: usize = 4;
/// The average interval between small probes, across all peers and sockets.
const PATH_TURN: Duration = Duration::from_millis(400);
/// The minimum average time between probing one peer and the next. In a large cluster, it stretches
/// the probe interval beyond [`IDLE_PROBE_INTERVAL`].
const LARGE_CLUSTER_TURN: Duration = Duration::from_millis(100);
const FULL_SIZE_BYTES_PER_SECOND: u32 = 400;
