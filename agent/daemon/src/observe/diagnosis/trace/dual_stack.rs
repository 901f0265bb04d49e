//! Traces to an outside name that has both IPv4 and IPv6 addresses.
//!
//! Clients fall back from one family to the other (RFC 8305), so the trace fails only if both do.

use std::{mem, net::IpAddr};

use weft_api::types::{Outcome, Step};
use weft_control::cluster::Cluster;
use weft_host::checks::Steps;

use super::{MAX_FOLLOWED, Port, Trace};

/// Returns whether `addresses` are of both families, and outside all weft networks.
pub(super) fn is_outside_name(cluster: &Cluster, addresses: &[IpAddr]) -> bool {
    let is_inside = |ip: &IpAddr| cluster.networks().any(|network| network.pool_of(*ip).is_some());
    addresses.iter().any(IpAddr::is_ipv4)
        && addresses.iter().any(IpAddr::is_ipv6)
        && !addresses.iter().any(is_inside)
}

impl Trace<'_> {
    pub(super) async fn try_both_families(&mut self, addresses: Vec<IpAddr>, port: Option<Port>) {
        let (ipv4, ipv6) = addresses.into_iter().partition(IpAddr::is_ipv4);
        let ipv4 = self.try_family(ipv4, port).await.into_inner();
        let ipv6 = self.try_family(ipv6, port).await.into_inner();
        let fallback = match (has_failed(&ipv4), has_failed(&ipv6)) {
            (false, true) => Some("IPv4"),
            // Many sites lack IPv6, so only a reply excuses a failure of IPv4.
            (true, false) if has_reply(&ipv6) => Some("IPv6"),
            _ => None,
        };

        let mut steps = ipv4;
        steps.extend(ipv6);
        if let Some(fallback) = fallback {
            for step in steps.iter_mut().filter(|step| step.outcome == Outcome::Failed) {
                step.outcome = Outcome::Unknown;
                step.evidence += &format!("; clients fall back to {fallback}");
                step.remedy = None;
            }
        }
        self.steps.extend(steps);
    }

    /// Returns the steps for one family, apart from those of the trace so far.
    async fn try_family(&mut self, mut addresses: Vec<IpAddr>, port: Option<Port>) -> Steps {
        let earlier = mem::replace(&mut self.steps, self.diagnosis.steps(self.snapshot));
        addresses.truncate(MAX_FOLLOWED / 2);
        self.try_addresses(addresses, port).await;
        mem::replace(&mut self.steps, earlier)
    }
}

fn has_failed(steps: &[Step]) -> bool {
    steps.iter().any(|step| step.outcome == Outcome::Failed)
}

fn has_reply(steps: &[Step]) -> bool {
    steps.iter().any(|step| step.part == "probe" && step.outcome == Outcome::Passed)
}
