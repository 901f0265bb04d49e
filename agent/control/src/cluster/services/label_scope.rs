//! Decides where a check from a label can run, and when it starts to count.
//!
//! Releases up to 0.8.0 ignored the label on a network without label ports. A container that has run
//! since then may have a forgotten check that cannot pass, and lacks [`Endpoint::must_pass_check`].
//! Its check is *dormant*: it runs, but counts only from its first success. Until then, the
//! container's host publishes no result, and the container serves as if it had no check.

use weft_model::{Check, Endpoint, Label, Network, Probe};

use super::Cluster;

/// Returns whether a label's `check` can run on `network`. weft's own probes come from the gateway.
pub(super) fn can_run(check: &Check, network: &Network) -> bool {
    network.driver.has_gateway() || check.probe == Probe::Engine
}

impl Cluster {
    /// Returns whether the check of `endpoint` in `service` is dormant unless it has a result.
    pub(crate) fn may_have_dormant_check(&self, endpoint: &Endpoint, service: &Label) -> bool {
        let service = self.service(endpoint.network, service);
        service.is_some_and(|service| service.is_from_labels()) && !endpoint.must_pass_check
    }
}
