//! Per-container traffic counters.

use weft_api::types::ContainerTraffic;

use super::Report;

impl Report {
    /// Returns the traffic counters of each local container, per network.
    pub async fn traffic(&self) -> Vec<ContainerTraffic> {
        let snapshot = self.snapshot();
        let mut containers = Vec::new();
        for id in snapshot.state.endpoints.networks() {
            let Some(network) = snapshot.cluster.network(id) else { continue };
            // Ignore a failure to read the counters, because kernel errors are reported as
            // findings.
            let ports = self.plane.traffic(id).await.unwrap_or_default();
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
        containers
    }
}
