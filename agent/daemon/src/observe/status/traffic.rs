//! Per-container traffic counters.

use weft_api::types::ContainerTraffic;
use weft_control::refusal::{Refusal, RefusalKind};
use weft_model::Chain;

use super::Report;

impl Report {
    /// Returns the traffic counters of each local container, per network.
    pub async fn traffic(&self) -> Result<Vec<ContainerTraffic>, Refusal> {
        let snapshot = self.snapshot();
        let mut containers = Vec::new();
        for id in snapshot.state.endpoints.networks() {
            let Some(network) = snapshot.cluster.network(id) else { continue };
            let ports = self.plane.traffic(id).await.map_err(|error| {
                let message = format!("network {}: {}", network.name, Chain(&error));
                Refusal::new(RefusalKind::Failed, message)
            })?;
            containers.extend(ports.into_iter().filter_map(|(id, traffic)| {
                Some(ContainerTraffic {
                    id,
                    name: snapshot.state.endpoints.get(id)?.endpoint.name.clone(),
                    network: network.name.clone(),
                    received_bytes: traffic.received.bytes,
                    received_packets: traffic.received.packets,
                    sent_bytes: traffic.sent.bytes,
                    sent_packets: traffic.sent.packets,
                })
            }));
        }
        Ok(containers)
    }
}
