//! Reads each host's part of a project from its agent: the project's containers, volumes and
//! networks on that host.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use weft_api::{
    client::Client,
    types::{
        EndpointStatus, MemberStatus, NodeLiveness, NodeStatus, ProjectContainer, ProjectOnHost,
    },
};
use weft_host::container::naming::{PROJECT, SERVICE, is_one_off};
use weft_model::{CollectTree as _, NodeId};
use weft_terminal::output::join_with_and;

use super::project::Project;

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Host {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) readiness: Readiness,
    /// The project's resources on the host. If the host's Docker has not responded, this has only
    /// the containers that run on weft networks.
    pub(crate) part: ProjectOnHost,
}

/// A host's ability to follow a placement.
#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Readiness {
    Ready,
    Unreachable,
    WithoutDocker,
    /// It lacks the file from which Compose reads its node ID.
    WithoutFile,
}

impl Host {
    /// Creates an unreachable host for a member whose records have not arrived here.
    pub(crate) fn absent(member: &MemberStatus) -> Self {
        Self {
            id: member.id,
            name: member.name.to_string(),
            readiness: Readiness::Unreachable,
            part: ProjectOnHost::default(),
        }
    }

    /// Returns whether `text` is the node's name or ID.
    pub(crate) fn is_named(&self, text: &str) -> bool {
        let names = [&self.name, &self.id.short(), &self.id.to_string()];
        names.iter().any(|name| name.eq_ignore_ascii_case(text))
    }

    pub(crate) fn has_containers(&self) -> bool {
        !self.part.containers.is_empty()
    }

    pub(crate) fn containers_of<'a>(
        &'a self,
        service: &str,
    ) -> impl Iterator<Item = &'a ProjectContainer> {
        self.part.containers.iter().filter(move |container| container.service == service)
    }

    /// Returns the project's containers that mount a volume or a path.
    pub(crate) fn users_of<'a>(
        &'a self,
        source: &str,
    ) -> impl Iterator<Item = &'a ProjectContainer> {
        let containers = self.part.containers.iter();
        containers
            .filter(move |container| container.mounts.values().any(|mounted| mounted == source))
    }

    pub(crate) fn runs(&self, service: &str) -> bool {
        self.containers_of(service).any(ProjectContainer::is_running)
    }

    pub(crate) fn has_run(&self, service: &str) -> bool {
        self.containers_of(service).any(ProjectContainer::has_run)
    }

    /// Returns whether any of the project's containers is on a weft network.
    pub(crate) fn is_on_weft(&self) -> bool {
        let mut networks = self.part.containers.iter().flat_map(|container| &container.networks);
        networks.any(|network| self.driver_of(network) == Some("weft"))
    }

    pub(crate) fn driver_of(&self, network: &str) -> Option<&str> {
        self.part.networks.get(network).map(String::as_str)
    }
}

/// Lists hosts for a message.
pub(crate) fn join_names(hosts: &[&Host]) -> String {
    join_with_and(hosts.iter().map(|host| &host.name))
}

/// Reads each node's part of the project. The result is in the order of `nodes`.
pub(crate) async fn read(
    agent: &Client,
    project: &Project,
    nodes: &[NodeStatus],
    endpoints: &[EndpointStatus],
) -> Vec<Host> {
    let mut responses = request_parts(agent, project, nodes).await;

    let mut hosts = Vec::new();
    for node in nodes {
        let response = responses.remove(&node.id);
        hosts.push(Host {
            id: node.id,
            name: node.name.to_string(),
            readiness: readiness(response.as_ref()),
            part: match response {
                Some(part) if part.docker => part,
                _ => part_from_gossip(&project.name, node.id, endpoints),
            },
        });
    }
    hosts
}

/// Queries all agents at once, and returns the parts of those that respond.
async fn request_parts(
    agent: &Client,
    project: &Project,
    nodes: &[NodeStatus],
) -> BTreeMap<NodeId, ProjectOnHost> {
    let mut requests = JoinSet::new();
    for node in nodes.iter().filter(|node| node.state == NodeLiveness::Alive) {
        let agent = agent.without_progress();
        let node = node.clone();
        let name = project.name.clone();

        requests.spawn(async move {
            let part = agent.project_on(&node, &name).await.ok()?;
            Some((node.id, part))
        });
    }
    requests.join_all().await.into_iter().flatten().collect_tree()
}

fn readiness(response: Option<&ProjectOnHost>) -> Readiness {
    match response {
        None => Readiness::Unreachable,
        Some(part) if !part.docker => Readiness::WithoutDocker,
        Some(part) if !part.host_file => Readiness::WithoutFile,
        Some(_) => Readiness::Ready,
    }
}

/// Returns the service of an endpoint, if it is a regular container of `project`.
pub(crate) fn service_of<'a>(endpoint: &'a EndpointStatus, project: &str) -> Option<&'a str> {
    let label = |key: &str| endpoint.labels.get(key).map_or("", String::as_str);
    (label(PROJECT) == project && !is_one_off(&endpoint.labels)).then(|| label(SERVICE))
}

/// Derives a node's part of the project from its published endpoints, for use when its agent or
/// Docker does not respond.
fn part_from_gossip(project: &str, node: NodeId, endpoints: &[EndpointStatus]) -> ProjectOnHost {
    let mut part = ProjectOnHost::default();
    for endpoint in endpoints.iter().filter(|endpoint| endpoint.node_id == node) {
        let Some(service) = service_of(endpoint, project) else { continue };

        part.networks.insert(endpoint.network.to_string(), "weft".into());
        part.containers.push(ProjectContainer {
            name: endpoint.name.to_string(),
            service: service.into(),
            state: "running".into(),
            networks: [endpoint.network.to_string()].into(),
            ..ProjectContainer::default()
        });
    }
    part
}
