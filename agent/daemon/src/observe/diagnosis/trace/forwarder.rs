//! The trace steps for a connection that a container routes through a `weft.forward` container.

use std::net::IpAddr;

use tokio::task::spawn_blocking;
use weft_control::projection::Target;
use weft_model::{Chain, PolicyPort};
use weft_vxlan::next_hop;

use super::{Attachment, Trace};

impl Trace<'_> {
    /// Checks the policies for the forwarder through which the source routes `ip`. Returns whether
    /// there is such a forwarder.
    pub(super) async fn follow_forwarder(&mut self, ip: IpAddr, port: Option<PolicyPort>) -> bool {
        let Some(router) = self.router_for(ip).await else { return false };

        let snapshot = self.snapshot;
        for Attachment { local, network } in self.attachments() {
            let mut endpoints =
                snapshot.cluster.endpoints(network.id).map(|placed| placed.endpoint);
            let Some(forwarder) = endpoints.find(|endpoint| {
                endpoint.forwards() && endpoint.usable_ips(network).any(|own| own == router)
            }) else {
                continue;
            };

            let from = &local.endpoint;
            let evidence = format!(
                "{} routes {ip} through {name}, so the policies for connections to {name} apply",
                from.name,
                name = forwarder.name
            );
            self.steps.passed("network", evidence);
            self.policy(network, from, Target::Endpoint(forwarder), port);
            return true;
        }
        false
    }

    /// Returns the next hop of the source's route to `ip`. Adds a step if it cannot be read.
    async fn router_for(&mut self, ip: IpAddr) -> Option<IpAddr> {
        let sandbox = self.sandbox.clone();
        let cause = match spawn_blocking(move || next_hop(&sandbox, ip)).await {
            Ok(Ok(router)) => return router,
            Ok(Err(error)) => Chain(&error).to_string(),
            Err(error) => error.to_string(),
        };
        self.steps.unknown("network", format!("cannot look up the route to {ip}: {cause}"));
        None
    }
}
