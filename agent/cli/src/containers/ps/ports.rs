//! The published ports in `weft ps`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use tokio::{sync::Semaphore, task::JoinSet, time::timeout};
use weft_api::types::{EndpointStatus, NodeLiveness, NodeStatus, PublishedPort, ServiceStatus};
use weft_model::{EndpointId, NodeId, Publication};

use crate::{Client, common::output};

/// The time that the hosts get to list their containers' ports. Each host must be queried, because
/// these ports are not replicated.
const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REQUESTS: usize = 32;

#[derive(Default)]
pub(super) struct Ports {
    by_endpoint: BTreeMap<EndpointId, Vec<PublishedPort>>,
    /// The hosts that have reported their containers' ports.
    known: BTreeSet<NodeId>,
}

impl Ports {
    pub(super) async fn read(
        agent: &Client,
        nodes: &[NodeStatus],
        endpoints: &[EndpointStatus],
    ) -> anyhow::Result<Self> {
        let mut ports = Self::default();
        ports.read_hosts(agent, nodes, endpoints).await;
        for service in agent.services(None).await? {
            ports.add_service(&service);
        }
        Ok(ports)
    }

    /// Adds the containers' own ports, from each host that responds in time.
    async fn read_hosts(
        &mut self,
        agent: &Client,
        nodes: &[NodeStatus],
        endpoints: &[EndpointStatus],
    ) {
        let slots = Arc::new(Semaphore::new(MAX_REQUESTS));
        let mut requests = JoinSet::new();
        for node in nodes {
            if !endpoints.iter().any(|endpoint| endpoint.node_id == node.id) {
                continue;
            }

            if node.this {
                self.add(node.id, endpoints);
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
                self.add(node, &endpoints);
            }
        }
    }

    /// Adds the published ports of `service` to each of its backends.
    fn add_service(&mut self, service: &ServiceStatus) {
        let mut published = Vec::new();
        for port in &service.published {
            let Publication { host_ip, protocol, .. } = port.publication;
            for (host_port, container_port) in port.publication.pairs() {
                published.push(PublishedPort { host_ip, host_port, container_port, protocol });
            }
        }

        for backend in &service.backends {
            self.by_endpoint.entry(backend.id).or_default().extend(&published);
        }
    }

    /// Returns the table cell for `endpoint`.
    pub(super) fn of(&self, endpoint: &EndpointStatus) -> String {
        let mut entries = ranges(self.by_endpoint.get(&endpoint.id).cloned().unwrap_or_default());
        if !self.known.contains(&endpoint.node_id) {
            entries.push("?".to_owned());
        }
        output::list(entries)
    }

    fn add(&mut self, node: NodeId, endpoints: &[EndpointStatus]) {
        self.known.insert(node);
        let hosted = endpoints.iter().filter(|endpoint| endpoint.node_id == node);
        self.by_endpoint.extend(hosted.map(|endpoint| (endpoint.id, endpoint.ports.clone())));
    }
}

/// Formats `ports` as `docker ps` does, with consecutive ones as a range.
fn ranges(mut ports: Vec<PublishedPort>) -> Vec<String> {
    ports.sort_by_key(|port| (port.protocol, port.host_ip, port.host_port));
    ports.dedup();
    let runs = ports.chunk_by(|a, b| {
        (a.protocol, a.host_ip) == (b.protocol, b.host_ip)
            && a.host_port.checked_add(1) == Some(b.host_port)
            && a.container_port.checked_add(1) == Some(b.container_port)
    });
    runs.map(describe_run).collect()
}

fn describe_run(run: &[PublishedPort]) -> String {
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
    format!("{address}{}->{}/{protocol}", span(host_port), span(container_port))
}
