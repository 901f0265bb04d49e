//! Operations on containers.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::{Value, json};
use weft_testbed::items;

use super::{World, docker, labels};
use crate::soak::{
    declarations::Protocol,
    listing, locked,
    model::{Container, Doubt, Key},
    node::{Node, Power},
    outcome::{Failure, Outcome, need, optional, repeat, wait_until},
    server::Server,
    sockets::{Dial, OUTSIDE},
    step::{NewContainer, Runtime},
};

/// The real counterpart of a [`Container`].
#[derive(Debug)]
pub(super) struct Sandbox {
    pub(super) server: Server,
    /// The PID on the host. A named namespace has no process.
    pid: Option<u32>,
}

impl World {
    pub(super) fn run(&self, node: &Node, network_name: &str, spec: &NewContainer) -> Outcome {
        let network = self.network(network_name)?;
        let mut container = self.new_container(node, &network, spec)?;
        let (uid, port) = (container.uid.clone(), container.spec.port);
        // A container that fails to start still gives its project these names.
        let names = [Some(spec.name.clone()), spec.service.clone()];
        self.model()
            .deployed
            .extend(names.into_iter().filter_map(|it| spec.project.clone().zip(it)));
        let pid = match spec.runtime {
            Runtime::Netns => {
                node.host.sh(&format!("ip netns add {uid}; ip -n {uid} link set lo up"))?;
                None
            }
            Runtime::WeftRun => Some(self.weft_run(node, &network, &container)?),
            Runtime::Docker => {
                Some(self.request(node, || docker::run(node, network_name, &container))?)
            }
        };
        let namespace = match pid {
            Some(pid) => node.process(pid)?.join("ns/net"),
            None => node.host.root()?.join("run/netns").join(&uid),
        };
        let sandbox = Sandbox { server: Server::start(&namespace, &uid)?, pid };
        locked(&self.sandboxes).insert(uid.clone(), sandbox);
        // Except under Docker, the port belongs to the endpoint.
        container.spec.port = port.filter(|_| container.is_docker());
        self.model().containers.insert(uid, container.clone());
        match spec.runtime {
            Runtime::Netns => self.attach(&container, &network, port),
            Runtime::WeftRun | Runtime::Docker => self.adopt_endpoint(&container, &network, port),
        }
    }

    /// Returns the model of a new container, without a host port that is in use.
    fn new_container(&self, node: &Node, network: &str, spec: &NewContainer) -> Outcome<Container> {
        let (model, mut spec) = (self.model(), spec.clone());
        need(model.container(&spec.name).is_none())?;
        let is_in_docker =
            node.docker.is_some() && model.network(network).is_some_and(|it| it.docker);
        need(spec.runtime != Runtime::Docker || is_in_docker)?;
        if model.containers.values().any(|it| it.host == node.number && it.spec.port == spec.port) {
            spec.port = None;
        }
        if model.contests_port(&spec, network) {
            spec.labels.publish = None;
        }
        let uid = format!("{}-{}", spec.name, self.step());
        Ok(Container {
            uid,
            host: node.number,
            spec,
            port_network: None,
            sick: false,
            stranded: false,
        })
    }

    fn weft_run(&self, node: &Node, network: &str, container: &Container) -> Outcome<u32> {
        let NewContainer { name, service, port, address, .. } = &container.spec;
        let mut args = vec![format!("run -d --network {network} --name {name}")];
        args.extend(labels(container).iter().map(|(key, value)| format!("--label {key}={value}")));
        args.extend(service.as_ref().map(|service| format!("--service {service}")));
        args.extend(port.map(|port| format!("-p {port}:80")));
        let address = address.and_then(|byte| self.free_address(network, byte));
        args.extend(address.map(|address| format!("--ip {address}")));
        let args = args.join(" ") + " -- sleep 1000000";
        Ok(self.request(node, || node.cli(&args))?.parse()?)
    }

    /// Returns the network's IPv4 address that ends in `byte`, if it is certainly unused.
    fn free_address(&self, network: &str, byte: u8) -> Option<IpAddr> {
        let model = self.model();
        let (prefix, _) = model.network(network)?.subnets.first()?.rsplit_once('.')?;
        let address = format!("{prefix}.{byte}").parse().ok()?;
        let is_own = |key: &Key| matches!(key, Key::Service(id, _) if id == network);
        let is_used = model.writes.keys().any(is_own)
            || model.vips.iter().any(|(key, vips)| is_own(key) && vips.contains(&address))
            || model
                .members(network)
                .iter()
                .any(|it| model.addresses(network, it).contains(&address));
        (!is_used).then_some(address)
    }

    /// Records the endpoint that `weft run` or Docker has attached.
    fn adopt_endpoint(&self, container: &Container, network: &str, port: Option<u16>) -> Outcome {
        self.await_restart(self.host_of(container))?;
        // The network's removal may have overtaken the attach. Docker's labels can arrive late.
        let may_be_gone = self.faults().is_racing || self.model().network(network).is_none();
        let timeout = Duration::from_secs(if may_be_gone { 2 } else { 45 });
        let read = || self.read_endpoint(container, network, port);
        if repeat(timeout, read, |found| !matches!(found, Ok(false)))? {
            return Ok(());
        }
        if may_be_gone || container.is_docker() && !self.model().removed.is_empty() {
            let mut model = self.model();
            model
                .containers
                .entry(container.uid.clone())
                .and_modify(|it| it.stranded |= it.is_docker());
            return Ok(());
        }
        let detail =
            format!("h{} does not list {} after its attach", container.host, container.uid);
        Err(Failure::violation("endpoint-lost", detail))
    }

    /// Records the container's endpoint if its host lists it, and returns whether it does.
    fn read_endpoint(
        &self,
        container: &Container,
        network: &str,
        port: Option<u16>,
    ) -> Outcome<bool> {
        let (listed, key) =
            (self.host_of(container).get("endpoints?here=true")?, container.endpoint(network));
        let found = items(&listed).iter().find(|status| listing::endpoint_key(status) == key);
        Ok(found.inspect(|status| self.record_endpoint(status, port)).is_some())
    }

    fn record_endpoint(&self, status: &Value, port: Option<u16>) {
        let addresses = listing::addresses(&status["addresses"]);
        self.model().attach(listing::endpoint_key(status), addresses, port, self.step());
    }

    /// Returns the address from which the container reaches the outside, which shows the network
    /// that has its default route.
    pub(in crate::soak) fn default_source(&self, container: &Container) -> Option<IpAddr> {
        let to = (OUTSIDE[0], 80).into();
        let dial = Dial { from: self.netns(container), bind: None, to, protocol: Protocol::Udp };
        let local = dial.connect().and_then(|socket| socket.local_addr()).ok()?;
        local.as_socket().map(|address| address.ip())
    }

    pub(super) fn attach(
        &self,
        container: &Container,
        network: &str,
        port: Option<u16>,
    ) -> Outcome {
        let node = self.node(container.host, &[Power::Up])?;
        let model = self.model().clone();
        let new = model.network(network).ok_or(Failure::Skipped)?;
        need(!model.contests_port(&container.spec, network))?;
        // A container cannot have two routes to one subnet.
        let own = model.networks_of(container);
        let mut own = own.iter().filter_map(|id| model.network(id));
        need(!own.any(|old| old.subnets.iter().any(|subnet| new.subnets.contains(subnet))))?;
        if container.is_docker() {
            need(new.docker && !container.stranded)?;
            let old_source = self.default_source(container);
            self.request(node, || docker::connect(node, &new.name, container))?;
            // Docker may give the default route to the new network.
            if self.default_source(container) != old_source {
                self.traffic.excuse_default_route(&container.uid);
            }
            return self.adopt_endpoint(container, network, None);
        }
        let sandbox = match self.pid(container) {
            Some(pid) => json!({"pid": pid}),
            None => json!({"path": format!("/run/netns/{}", container.uid)}),
        };
        let ports: Vec<_> =
            port.map(|port| json!({"host_port": port, "container_port": 80})).into_iter().collect();
        let body = json!({
            "network": network, "name": container.spec.name, "sandbox": sandbox,
            "service": container.spec.service, "labels": labels(container), "ports": ports,
        });
        let result = self.request(node, || node.call("POST", "endpoints", &body));
        match &result {
            Ok(status) => self.record_endpoint(status, port),
            Err(Failure::Unanswered(_)) => {
                self.await_restart(node)?;
                // The restarted agent may complete the attach or undo it.
                if self.read_endpoint(container, network, port)? {
                    let (mut model, key) = (self.model(), container.endpoint(network));
                    let options = vec![model.facts.get(&key).cloned(), None];
                    model.doubts.insert(key, Doubt::either(options));
                }
            }
            Err(_) => {}
        }
        result.map(drop)
    }

    pub(super) fn detach(&self, container: &Container, network: &str) -> Outcome {
        let (node, key) = (self.node(container.host, &[Power::Up])?, container.endpoint(network));
        need(matches!(self.model().options(&key)[..], [Some(_)]) && !container.stranded)?;
        let name = self.model().network(network).ok_or(Failure::Skipped)?.name.clone();
        self.traffic.excuse_container(&container.uid);
        let send = || match container.spec.runtime {
            Runtime::Docker => docker::disconnect(node, &name, container),
            Runtime::WeftRun | Runtime::Netns => node
                .delete(&format!("endpoints/{}?network={network}", container.spec.name))
                .map(drop),
        };
        match self.request(node, send) {
            // Repeat the request, as a container engine would.
            Err(Failure::Unanswered(_)) if self.is_crashing(node) => {
                self.await_restart(node)?;
                optional(send())?;
            }
            result => result?,
        }
        self.model().write(node.number, key, None);
        Ok(())
    }

    pub(in crate::soak) fn stop(&self, container: &Container, graceful: bool) -> Outcome {
        let (node, uid) = (self.host_of(container), &container.uid);
        self.traffic.excuse_container(uid);
        if let Some(pid) = self.pid(container) {
            match graceful && !self.has_faults() {
                true if container.is_docker() => docker::stop(node, container)?,
                true => node.signal(pid, Signal::TERM)?,
                false => {
                    node.signal(pid, Signal::KILL)?;
                    let service = container.spec.service.clone();
                    self.model().lost.extend(service.map(|name| (container.host, name)));
                }
            }
            wait_until(&format!("{uid} exits"), || !node.is_running(pid))?;
        }
        self.forget(container);
        if container.spec.runtime == Runtime::Netns {
            node.host.sh(&format!("ip netns del {uid}"))?;
        }
        Ok(())
    }

    /// Closes the test's sockets in a container that has exited, and removes it from the model.
    pub(super) fn forget(&self, container: &Container) {
        locked(&self.sandboxes).remove(&container.uid);
        self.model().remove_container(&container.uid);
    }

    pub(super) fn set_health(&self, container: &Container, sick: bool) -> Outcome {
        need(container.sick != sick)?;
        locked(&self.sandboxes).get(&container.uid).ok_or(Failure::Skipped)?.server.set_sick(sick);
        self.model().containers.entry(container.uid.clone()).and_modify(|it| it.sick = sick);
        Ok(())
    }

    pub(super) fn drain(&self, container: &Container, draining: bool) -> Outcome {
        let node = self.node(container.host, &[Power::Up])?;
        need(!self.model().networks_of(container).is_empty())?;
        self.send_drain(node, &container.spec.name, draining)?;
        self.model().drain(container, draining);
        Ok(())
    }

    pub(super) fn drain_host(&self, node: &Node, draining: bool) -> Outcome {
        self.send_drain(node, &node.state().name, draining)?;
        self.model().withdrawals.drains.insert(node.number, Instant::now());
        self.model().update_drains(node.number, draining);
        Ok(())
    }

    fn send_drain(&self, node: &Node, target: &str, draining: bool) -> Outcome {
        need(!self.model().doubts.keys().any(|key| matches!(key, Key::Endpoint(..))))?;
        let path = if draining { "drain" } else { "drain/undo" };
        self.request(node, || node.call("POST", path, &json!({"target": target}))).map(drop)
    }

    fn pid(&self, container: &Container) -> Option<u32> {
        locked(&self.sandboxes).get(&container.uid)?.pid
    }
}
