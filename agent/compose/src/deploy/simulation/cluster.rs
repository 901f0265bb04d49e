//! Lets a command reach the modelled hosts and their agents.

use std::{io::Write, time::Duration};

use async_trait::async_trait;
use weft_api::{
    client::ClientError,
    types::{
        BackendStatus, DrainStatus, EndpointStatus, ProjectContainer, ProjectOnHost, ServiceMode,
        ServiceStatus,
    },
};
use weft_executor::{Connection, Producer, Transport, protocol::Request};
use weft_host::container::naming;
use weft_model::{CollectTree as _, EndpointId, Label, NodeId, Prefer, Spread};

use super::{
    definition::{NETWORK, PROJECT},
    host::{
        Host,
        docker::{Container, Run, State},
        volume_path,
    },
    world::{SharedWorld, World},
};
use crate::{
    deploy::{agent::Agent, connections::Login, facts::Traffic},
    read::hosts::{Host as Member, Readiness},
};

/// The time that the agent takes to report the traffic. A long one saves polls.
const LATENCY: Duration = Duration::from_secs(3);

/// A login to the host with this index.
struct ModelledLogin {
    world: SharedWorld,
    host: usize,
}

impl Login for SharedWorld {
    fn log_in(&self, member: &Member) -> anyhow::Result<Connection> {
        let host = index_of(&self.lock(), member.id);
        self.lock().check_login(host)?;
        Ok(Connection::new(ModelledLogin { world: self.clone(), host }))
    }

    fn login_words(&self, member: &Member) -> anyhow::Result<Vec<String>> {
        Ok(vec!["ssh".into(), member.name.clone()])
    }
}

impl Transport for ModelledLogin {
    fn exchange(
        &self,
        request: Request,
        input: Producer<'_>,
        output: &mut dyn Write,
    ) -> anyhow::Result<Vec<u8>> {
        // The producer can send requests itself, so it must run without the lock.
        let mut received = Vec::new();
        input(&mut received)?;

        let mut sent = Vec::new();
        let response = self.world.lock().answer(self.host, &request, &received, &mut sent)?;
        output.write_all(&sent)?;
        Ok(response)
    }

    fn reopen(&self) -> anyhow::Result<()> {
        let mut world = self.world.lock();
        world.command.lost_logins.remove(&self.host);
        world.check_login(self.host)
    }

    fn close(&self) {
        self.world.lock().command.lost_logins.insert(self.host);
    }
}

#[async_trait]
impl Agent for SharedWorld {
    async fn traffic(&self) -> Result<Traffic, ClientError> {
        tokio::time::sleep(LATENCY).await;

        let mut world = self.lock();
        world.tick();
        Ok(traffic(&world))
    }

    async fn endpoints(&self) -> Result<Vec<EndpointStatus>, ClientError> {
        Ok(traffic(&self.lock()).endpoints)
    }

    /// No client keeps a connection, so no drain has anything to wait for.
    async fn drains(&self, _: NodeId) -> Result<Vec<DrainStatus>, ClientError> {
        Ok(Vec::new())
    }

    async fn drain(&self, host: NodeId, endpoint: EndpointId) -> Result<(), ClientError> {
        change_endpoint(&mut self.lock(), host, endpoint, "Drain", |run| run.is_drained = true)
    }

    async fn undo_drain(&self, host: NodeId, endpoint: EndpointId) -> Result<(), ClientError> {
        change_endpoint(&mut self.lock(), host, endpoint, "UndoDrain", |run| run.is_drained = false)
    }
}

/// Returns the report of a host's agent on the project.
pub(super) fn member(host: &Host) -> Member {
    let mut member = Member {
        id: host.id,
        name: host.name.clone(),
        readiness: Readiness::Unreachable,
        part: ProjectOnHost::default(),
    };
    if !host.is_on {
        return member;
    }

    let named = host.volumes.keys().filter(|name| name.starts_with(PROJECT));
    let empty = named.clone().filter(|name| !host.is_filled(&volume_path(name)));
    member.readiness = Readiness::Ready;
    member.part = ProjectOnHost {
        docker: true,
        host_file: true,
        containers: host.containers.values().map(|container| report(host, container)).collect(),
        networks: host
            .network
            .iter()
            .map(|network| (NETWORK.into(), network.driver.into()))
            .collect_tree(),
        volumes: named.cloned().collect_tree(),
        empty_volumes: empty.cloned().collect_tree(),
        filled_paths: host
            .data
            .keys()
            .map(|path| (path.clone(), host.is_filled(path)))
            .collect_tree(),
        deployed: !host.records.is_empty(),
        ..ProjectOnHost::default()
    };
    member
}

fn report(host: &Host, container: &Container) -> ProjectContainer {
    let service = &container.service;
    let mut report = ProjectContainer {
        name: service.container_name(),
        service: service.name.clone(),
        state: container.status().into(),
        ..ProjectContainer::default()
    };
    if service.owner().is_none() {
        report.networks.insert(NETWORK.into());
    }
    for &mount in &service.mounts {
        let source = container.volumes.get(&mount).cloned();
        report.mounts.insert(
            mount.target().into(),
            source.unwrap_or_else(|| host.source_of(container, mount)),
        );
    }
    report
}

fn change_endpoint(
    world: &mut World,
    host: NodeId,
    endpoint: EndpointId,
    kind: &str,
    change: fn(&mut Run),
) -> Result<(), ClientError> {
    // The command treats all errors of the agent alike.
    if world.command.is_dead {
        return Err(ClientError::NotJoined);
    }

    let host = index_of(world, host);
    let result = world.step(host, kind, "", |world, _| {
        for container in world.hosts[host].containers.values_mut() {
            if let State::Running(run) = &mut container.state
                && endpoint_id(run) == endpoint
            {
                change(run);
            }
        }
        Ok(())
    });
    result.map_err(|_| ClientError::NotJoined)
}

pub(super) fn traffic(world: &World) -> Traffic {
    let mut traffic = Traffic::default();
    let is_on_weft = |host: &&Host| host.network.is_some_and(|network| network.driver == "weft");
    for host in world.hosts.iter().filter(|host| host.is_on).filter(is_on_weft) {
        for (name, container) in &host.containers {
            let Some(run) = container.run().filter(|_| container.service.owner().is_none()) else {
                continue;
            };
            let endpoint = endpoint(host, container, run);
            let backend = backend(&endpoint, host.health_of(container));
            match traffic.services.iter_mut().find(|service| service.name.as_str() == name) {
                Some(service) => service.backends.push(backend),
                None => traffic.services.push(service(name, &endpoint, backend)),
            }
            traffic.endpoints.push(endpoint);
        }
    }
    traffic
}

fn endpoint(host: &Host, container: &Container, run: &Run) -> EndpointStatus {
    let labels = [(naming::PROJECT, PROJECT), (naming::SERVICE, &container.service.name)];
    EndpointStatus {
        id: endpoint_id(run),
        name: label(&container.service.container_name()),
        aliases: Vec::new(),
        network: label(NETWORK),
        network_id: [1; 16].into(),
        node: label(&host.name),
        node_id: host.id,
        mac: [2; 6].try_into().unwrap(),
        addresses: Vec::new(),
        ifname: None,
        ports: Vec::new(),
        reachable: true,
        draining: run.is_drained,
        service: None,
        labels: labels.into_iter().map(|(key, value)| (key.into(), value.into())).collect_tree(),
        group: Default::default(),
    }
}

fn backend(endpoint: &EndpointStatus, health: &str) -> BackendStatus {
    let state = match health {
        _ if endpoint.draining => "draining",
        "healthy" => "ready",
        other => other,
    };
    BackendStatus {
        id: endpoint.id,
        name: endpoint.name.clone(),
        node: endpoint.node.clone(),
        node_id: endpoint.node_id,
        addresses: Vec::new(),
        state: state.into(),
        reason: None,
        cause: None,
        weight: 1,
        connections: None,
    }
}

fn service(name: &str, endpoint: &EndpointStatus, backend: BackendStatus) -> ServiceStatus {
    ServiceStatus {
        name: label(name),
        network: endpoint.network.clone(),
        network_id: endpoint.network_id,
        mode: ServiceMode::Implied,
        from_labels: false,
        vips: Vec::new(),
        ports: Vec::new(),
        spread: Spread::default(),
        prefer: Prefer::default(),
        affinity: None,
        check: None,
        reset_after: None,
        published: Vec::new(),
        labels: endpoint.labels.clone(),
        backends: vec![backend],
        revision: 0,
        writer: None,
        qualified_name: None,
        projects: [PROJECT.into()].into(),
    }
}

fn endpoint_id(run: &Run) -> EndpointId {
    u128::from(run.id).to_le_bytes().into()
}

fn label(text: &str) -> Label {
    text.parse().unwrap()
}

fn index_of(world: &World, id: NodeId) -> usize {
    world.hosts.iter().position(|host| host.id == id).unwrap()
}
