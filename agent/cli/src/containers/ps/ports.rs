//! The published ports in `weft ps`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use tokio::{sync::Semaphore, task::JoinSet, time::timeout};
use weft_api::types::{EndpointStatus, NodeLiveness, NodeStatus, PublishedPort};
use weft_model::{EndpointId, NodeId};

use crate::{Client, common::output};

/// The time for all hosts to list their containers' ports, which peers do not replicate.
const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_REQUESTS: usize = 32;

#[derive(Default)]
pub(super) struct Ports {
    by_endpoint: BTreeMap<EndpointId, Vec<PublishedPort>>,
    /// The hosts whose containers' own ports are known.
    known: BTreeSet<NodeId>,
}

impl Ports {
    pub(super) async fn read(
        agent: &Client,
        nodes: &[NodeStatus],
        endpoints: &[EndpointStatus],
    ) -> anyhow::Result<Self> {
        let (mut ports, mut requests) = (Self::default(), JoinSet::new());
        let slots = Arc::new(Semaphore::new(MAX_REQUESTS));
        for node in nodes.iter().filter(|node| endpoints.iter().any(|it| it.node_id == node.id)) {
            if node.this {
                ports.add(node.id, endpoints);
            } else if node.state == NodeLiveness::Alive {
                let agent = agent.without_progress();
                let slots = Arc::clone(&slots);
                let node = node.clone();
                requests.spawn(timeout(TIMEOUT, async move {
                    let _slot = slots.acquire().await;
                    agent.endpoints_on(&node).await.map(|there| (node.id, there))
                }));
            }
        }
        for (node, there) in requests.join_all().await.into_iter().flatten().flatten() {
            ports.add(node, &there);
        }
        for service in agent.services(None).await? {
            let published = service.published.iter().flat_map(|it| {
                let (host_ip, protocol) = (it.publication.host_ip, it.publication.protocol);
                let pairs = it.publication.pairs();
                pairs.map(move |(host_port, container_port)| PublishedPort {
                    host_ip,
                    host_port,
                    container_port,
                    protocol,
                })
            });
            let published: Vec<_> = published.collect();
            for backend in &service.backends {
                ports.by_endpoint.entry(backend.id).or_default().extend(&published);
            }
        }
        Ok(ports)
    }

    /// Returns the table cell for `endpoint`.
    pub(super) fn of(&self, endpoint: &EndpointStatus) -> String {
        let mut all = ranges(self.by_endpoint.get(&endpoint.id).cloned().unwrap_or_default());
        all.extend((!self.known.contains(&endpoint.node_id)).then(|| "?".to_owned()));
        output::list(all)
    }

    fn add(&mut self, node: NodeId, endpoints: &[EndpointStatus]) {
        self.known.insert(node);
        let own = endpoints.iter().filter(|it| it.node_id == node);
        self.by_endpoint.extend(own.map(|it| (it.id, it.ports.clone())));
    }
}

/// Formats `ports` as `docker ps` does, with consecutive ones as a range.
fn ranges(mut ports: Vec<PublishedPort>) -> Vec<String> {
    ports.sort_by_key(|it| (it.protocol, it.host_ip, it.host_port));
    ports.dedup();
    let runs = ports.chunk_by(|a, b| {
        (a.protocol, a.host_ip) == (b.protocol, b.host_ip)
            && a.host_port.checked_add(1) == Some(b.host_port)
            && a.container_port.checked_add(1) == Some(b.container_port)
    });
    let describe = |run: &[PublishedPort]| {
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
    };
    runs.map(describe).collect()
}
