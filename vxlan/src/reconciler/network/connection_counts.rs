//! Stops dead connections from counting towards the [connection limit].
//!
//! Conntrack keeps a TCP connection that was never closed for five days, and cannot distinguish it
//! from an idle one. The agent therefore empties the nftables sets that count connections
//! periodically, and deletes an address's counts when it leaves. The connections stay in conntrack
//! and keep working.
//!
//! [connection limit]: crate::rules::connection_limit

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use super::NetworkKernel;
use crate::{
    OverlayNetwork,
    rules::{
        connection_limit::{LIMITED, LISTS},
        has_egress,
    },
    sys::{
        nft::{address_of, flush_elements},
        reconcile::KernelError,
    },
};

impl NetworkKernel {
    /// Deletes all counts after [`MAX_AGE`].
    pub(super) fn expire_counts(&mut self, network: &OverlayNetwork) -> Result<(), KernelError> {
        if has_egress(network) && self.counted_since.elapsed() >= MAX_AGE {
            self.nft.commit(&LISTS.map(|(table, set)| flush_elements(table, set)))?;
            self.counted_since = Instant::now();
        }
        Ok(())
    }

    /// Deletes the counts of departed addresses, and the record that they reached the limit.
    pub(super) fn delete_counts(
        &mut self,
        has_left: impl Fn(IpAddr) -> bool,
    ) -> Result<(), KernelError> {
        let sets = [LISTS, LIMITED].into_iter().flat_map(|sets| sets.into_iter().zip([4, 16]));
        // Each key starts with an IPv4 or IPv6 address of `width` bytes.
        for (set, width) in sets {
            let mut stale = self.nft.keys(set)?;
            stale.retain(|key| key.get(..width).and_then(address_of).is_some_and(&has_left));
            self.nft.delete_expiring(set, stale)?;
        }
        Ok(())
    }
}

/// The longest time for which a connection counts.
const MAX_AGE: Duration = Duration::from_hours(12);
