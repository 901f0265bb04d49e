//! Tracks floating addresses, which containers move between themselves, as keepalived does.

use weft_desired::Status;

use super::Controller;
use crate::{
    addresses::floating_claim::{ASSIGNED, FloatingReading},
    records::merge::next_revision,
};

impl Controller {
    /// Makes the claims of local endpoints match the addresses on their interfaces.
    pub(super) fn correct_floating_claims(&mut self, readings: &[FloatingReading]) {
        for reading in readings.iter().filter(|reading| reading.contradicts_claim()) {
            let FloatingReading { endpoint: id, ip, claim, is_assigned } = *reading;
            let Some(local) = self.state().endpoints.get(id) else { continue };
            // An announcement since the reading is the newer evidence.
            if local.endpoint.floating.get(&ip).copied() != claim {
                continue;
            }
            let corrected = if is_assigned {
                ASSIGNED
            } else {
                let all = self.cache.cluster.endpoints(local.endpoint.network);
                let claims = all.filter_map(|placed| placed.endpoint.floating.get(&ip).copied());
                let last = claims.filter(|claim| *claim < ASSIGNED).max();
                next_revision(last, 0).min(ASSIGNED - 1)
            };
            let (name, network) = self.log_names(id);
            tracing::info!(
                name, network, endpoint = %id, %ip, is_assigned,
                "floating address changed on the endpoint's interface"
            );
            self.local_mut(id).endpoint.floating.insert(ip, corrected);
        }
    }

    /// Records claims for the floating addresses that local endpoints have announced since the
    /// status `before`. Returns whether any claim was recorded.
    pub(super) fn record_floating_claims(&mut self, before: &Status) -> bool {
        let mut taken = Vec::new();
        for (id, status) in &self.host.data_plane.networks {
            let Some(network) = self.cache.cluster.network(*id) else { continue };
            let old = before.networks.get(id).map(|status| &status.seen.floating);
            let is_new = |ip, mac| old.is_none_or(|old| old.get(ip) != Some(mac));
            for (ip, mac) in status.seen.floating.iter().filter(|(ip, mac)| is_new(*ip, *mac)) {
                let mut own = self.state().endpoints.of(*id).map(|local| &local.endpoint);
                let by = own.find(|endpoint| {
                    endpoint.mac == *mac && endpoint.may_take(network).any(|own| own == *ip)
                });
                let Some(endpoint) = by else { continue };
                let holder = self.cache.cluster.floating(network).remove(ip).flatten();
                // An announcement in the first status after start-up may predate another endpoint's
                // claim, so it never displaces a holder.
                if holder.is_some_and(|holder| old.is_none() || holder.endpoint == endpoint.id) {
                    continue;
                }
                // Claims on unreachable nodes count too, because those nodes may return.
                let all = self.cache.cluster.endpoints(*id);
                let claims = all.filter_map(|placed| placed.endpoint.floating.get(ip).copied());
                let latest = claims.fold(ASSIGNED, u64::max);
                taken.push((endpoint.id, *ip, next_revision(Some(latest), self.now.unix)));
            }
        }
        for (id, ip, at) in &taken {
            let (name, network) = self.log_names(*id);
            tracing::info!(name, network, endpoint = %id, %ip, "endpoint claimed a floating address");
            self.local_mut(*id).endpoint.floating.insert(*ip, *at);
        }
        !taken.is_empty()
    }
}
