//! Reads each host's part of a project from its agent.

use tokio::task::JoinSet;
use weft_api::types::{
    EndpointStatus, MemberStatus, NodeLiveness, NodeStatus, ProjectContainer, ProjectOnHost,
};
use weft_host::container::naming::{PROJECT, SERVICE};
use weft_model::{Capability, NodeId};

use crate::{Client, client::encode};

pub(super) struct Host {
    pub(super) id: NodeId,
    pub(super) name: String,
    /// Whether it is alive and not drained.
    pub(super) is_available: bool,
    pub(super) readiness: Readiness,
    /// Unless Docker has responded, it has only the containers that run on weft.
    pub(super) part: ProjectOnHost,
}

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Readiness {
    Ready,
    Outdated,
    Unreachable,
    WithoutDocker,
    WithoutFile,
}

impl Host {
    /// Returns a member whose records this host lacks.
    pub(super) fn absent(member: &MemberStatus) -> Self {
        let (name, part) = (member.name.to_string(), ProjectOnHost::default());
        Self { id: member.id, name, is_available: false, readiness: Readiness::Unreachable, part }
    }

    pub(super) fn containers_of<'a>(
        &'a self,
        service: &str,
    ) -> impl Iterator<Item = &'a ProjectContainer> {
        self.part.containers.iter().filter(move |it| it.service == service)
    }

    pub(super) fn runs(&self, service: &str) -> bool {
        self.containers_of(service).any(ProjectContainer::is_running)
    }

    pub(super) fn has_run(&self, service: &str) -> bool {
        self.containers_of(service).any(ProjectContainer::has_run)
    }

    pub(super) fn is_on_weft(&self) -> bool {
        let mut networks = self.part.containers.iter().flat_map(|it| &it.networks);
        networks.any(|name| self.part.networks.get(name).is_some_and(|it| it == "weft"))
    }
}

/// Returns the members in the order of `nodes`.
pub(super) async fn read(
    agent: &Client,
    project: &str,
    nodes: &[NodeStatus],
    endpoints: &[EndpointStatus],
) -> Vec<Host> {
    let mut requests = JoinSet::new();
    for node in nodes.iter().filter(|it| is_capable(it) && it.state == NodeLiveness::Alive) {
        let (agent, id) = (agent.without_progress(), node.id);
        let via = if node.this { String::new() } else { format!("/nodes/{id}") };
        let path = format!("/v1{via}/docker/project?name={}", encode(project));
        requests.spawn(async move { (id, agent.get::<ProjectOnHost>(&path).await.ok()) });
    }
    let mut parts = requests.join_all().await;
    let host = |node: &NodeStatus| {
        let part = parts.iter_mut().find(|it| it.0 == node.id).and_then(|it| it.1.take());
        let readiness = match &part {
            None if is_capable(node) => Readiness::Unreachable,
            None => Readiness::Outdated,
            Some(part) if !part.docker => Readiness::WithoutDocker,
            Some(part) if !part.host_file => Readiness::WithoutFile,
            Some(_) => Readiness::Ready,
        };
        Host {
            id: node.id,
            name: node.name.to_string(),
            is_available: node.state == NodeLiveness::Alive && !node.draining,
            readiness,
            part: part
                .filter(|it| it.docker)
                .unwrap_or_else(|| gossiped(project, node.id, endpoints)),
        }
    };
    nodes.iter().map(host).collect()
}

fn is_capable(node: &NodeStatus) -> bool {
    node.capabilities.iter().any(|it| it == Capability::ComposePlacement.as_str())
}

fn gossiped(project: &str, node: NodeId, endpoints: &[EndpointStatus]) -> ProjectOnHost {
    let mut part = ProjectOnHost::default();
    for endpoint in endpoints.iter().filter(|it| it.node_id == node) {
        let label = |key: &str| endpoint.labels.get(key).map_or("", String::as_str);
        if label(PROJECT) == project && label("com.docker.compose.oneoff") != "True" {
            part.networks.insert(endpoint.network.to_string(), "weft".into());
            part.containers.push(ProjectContainer {
                name: endpoint.name.to_string(),
                service: label(SERVICE).into(),
                state: "running".into(),
                networks: [endpoint.network.to_string()].into(),
                ..ProjectContainer::default()
            });
        }
    }
    part
}
