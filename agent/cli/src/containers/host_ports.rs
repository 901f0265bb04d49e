//! The ports that containers publish with `-p`. They are not replicated, so each host is queried.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use serde::Serialize;
use serde_json::{Value, json};
use tokio::{sync::Semaphore, task::JoinSet, time::timeout};
use weft_api::types::{EndpointStatus, NodeLiveness, NodeStatus, PublishedPort};
use weft_model::{EndpointId, NodeId, Protocol};

use crate::Client;

/// The time that the hosts get to list their containers' ports.
const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REQUESTS: usize = 32;

#[derive(Default)]
pub(super) struct HostPorts {
    by_endpoint: BTreeMap<EndpointId, Vec<PublishedPort>>,
    /// The hosts that have reported their containers' ports.
    known: BTreeSet<NodeId>,
}

impl HostPorts {
    /// Reads the ports of `endpoints` from each of their hosts that responds in time.
    pub(super) async fn read(
        agent: &Client,
        nodes: &[NodeStatus],
        endpoints: &[EndpointStatus],
    ) -> Self {
        let mut ports = Self::default();
        let slots = Arc::new(Semaphore::new(MAX_REQUESTS));
        let mut requests = JoinSet::new();
        for node in nodes {
            if !endpoints.iter().any(|endpoint| endpoint.node_id == node.id) {
                continue;
            }

            if node.this {
                ports.add(node.id, endpoints);
            } else if node.state == NodeLiveness::Alive {
                let agent = agent.without_progress();
                let slots = Arc::clone(&slots);
                let node = node.clone();
                requests.spawn(timeout(TIMEOUT, async move {
                    let _slot = slots.acquire().await;
                    agent.endpoints_on(&node).await.map(|endpoints| (node.id, endpoints))
                }));
            }
        }

        for response in requests.join_all().await {
            if let Ok(Ok((node, endpoints))) = response {
                ports.add(node, &endpoints);
            }
        }
        ports
    }

    /// Returns the ports of `endpoint`, or `None` if its host has not responded.
    pub(super) fn of(&self, endpoint: &EndpointStatus) -> Option<&[PublishedPort]> {
        let ports = self.by_endpoint.get(&endpoint.id).map_or_default(Vec::as_slice);
        self.known.contains(&endpoint.node_id).then_some(ports)
    }

    /// Returns the JSON of `endpoint` with the field `host_ports`. The field `ports` stays as it is,
    /// because scripts may take it for the ports of this host.
    pub(super) fn describe(&self, endpoint: &EndpointStatus) -> Value {
        let mut entry = json!(endpoint);
        entry["host_ports"] = json!(self.of(endpoint));
        entry
    }

    fn add(&mut self, node: NodeId, endpoints: &[EndpointStatus]) {
        self.known.insert(node);
        let hosted = endpoints.iter().filter(|endpoint| endpoint.node_id == node);
        self.by_endpoint.extend(hosted.map(|endpoint| (endpoint.id, endpoint.ports.clone())));
    }
}

/// Consecutive published ports, with the field names of a service's publication.
#[derive(Serialize)]
pub(super) struct Run {
    host_ip: Option<IpAddr>,
    port: u16,
    target: u16,
    count: usize,
    protocol: Protocol,
    text: String,
}

/// Formats `ports` as `docker ps` does, with consecutive ones as a range.
pub(super) fn ranges(ports: Vec<PublishedPort>) -> Vec<String> {
    runs(ports).into_iter().map(|run| run.text).collect()
}

pub(super) fn runs(mut ports: Vec<PublishedPort>) -> Vec<Run> {
    ports.sort_by_key(|port| (port.protocol, port.host_ip, port.host_port));
    ports.dedup();
    let runs = ports.chunk_by(|a, b| {
        (a.protocol, a.host_ip) == (b.protocol, b.host_ip)
            && a.host_port.checked_add(1) == Some(b.host_port)
            && a.container_port.checked_add(1) == Some(b.container_port)
    });
    runs.map(describe_run).collect()
}

fn describe_run(run: &[PublishedPort]) -> Run {
    let PublishedPort { host_ip, host_port, container_port, protocol } = run[0];
    let span = |first: u16| match run.len() {
        1 => first.to_string(),
        count => format!("{first}-{}", usize::from(first) + count - 1),
    };
    let address = match host_ip {
        None => String::new(),
        Some(IpAddr::V4(ip)) => format!("{ip}:"),
        Some(IpAddr::V6(ip)) => format!("[{ip}]:"),
    };

    let text = format!("{address}{}->{}/{protocol}", span(host_port), span(container_port));
    Run { host_ip, port: host_port, target: container_port, count: run.len(), protocol, text }
}
