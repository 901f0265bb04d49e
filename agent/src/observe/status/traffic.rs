//! What is told of the containers' traffic.

use super::Report;
use crate::api::types::ContainerTraffic;

impl Report {
    /// What each container of this host has received and sent, by network.
    pub async fn traffic(&self) -> Vec<ContainerTraffic> {
        let snapshot = self.snapshot();
        let mut found = Vec::new();
        for id in snapshot.state.endpoints.networks() {
            let Some(network) = snapshot.cluster.network(id) else { continue };
            // Where the kernel cannot be read, the findings say so.
            let ports = self.plane.traffic(id).await.unwrap_or_default();
            found.extend(ports.into_iter().filter_map(|(id, traffic)| {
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
        found
    }
}
