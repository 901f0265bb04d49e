//! The daemon's networks and containers, and the plugin calls that it makes for them.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    time::Duration,
};

use ipnet::IpNet;
use serde_json::{Value, json};

use super::network::Network;

/// An object for which the daemon makes calls, with its index.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Subject {
    Container(usize),
    Network(usize),
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Release {
    /// Docker 20.10 to 27, which create the sandbox's namespace after `Join`.
    #[default]
    V20,
    V28,
    /// Names the container in `RequestAddress`.
    V29,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Phase {
    #[default]
    Up,
    Stopping,
    Down,
    /// Removing the endpoints of the previous run. The API accepts connections, but blocks.
    Cleaning,
    /// Restarting containers. The API still blocks.
    Starting,
}

#[derive(Default)]
pub(super) struct Daemon {
    pub(super) release: Release,
    pub(super) live_restore: bool,
    /// Whether the agent can read the daemon's process and files.
    pub(super) is_readable: bool,
    pub(super) default_binding: Option<IpAddr>,
    pub(super) phase: Phase,
    pub(super) pid: u32,
    pub(super) hung_until: Duration,
    /// Every network that has existed.
    pub(super) networks: Vec<Network>,
    /// Every container that has existed. The index is its ID.
    pub(super) containers: Vec<Container>,
    /// The container of every sandbox that has existed.
    pub(super) sandboxes: BTreeMap<String, usize>,
    pub(super) events: Vec<Value>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Container {
    pub(super) name: String,
    pub(super) service: &'static str,
    /// The value of a label that a policy selects.
    pub(super) role: &'static str,
    pub(super) restarts: bool,
    pub(super) has_check: bool,
    pub(super) has_run: bool,
    pub(super) is_running: bool,
    pub(super) is_paused: bool,
    pub(super) is_removed: bool,
    /// Whether the container has survived a restart of the daemon.
    pub(super) is_restored: bool,
    /// The daemon's default address for ports at the container's start.
    pub(super) binding: Option<IpAddr>,
    pub(super) sandbox: String,
    pub(super) endpoints: Vec<Endpoint>,
    /// The rest of a start or stop, during which the container is locked. Each step has the index of
    /// its endpoint.
    pub(super) steps: VecDeque<(Step, usize)>,
}

/// A container's connection to a network. Each start gives it a new ID.
#[derive(Clone, Debug, Default)]
pub(super) struct Endpoint {
    pub(super) network: usize,
    pub(super) fixed: Option<IpAddr>,
    pub(super) id: String,
    pub(super) address: Option<IpNet>,
    /// Whether the network lists the endpoint.
    pub(super) is_listed: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Step {
    RequestAddress,
    CreateEndpoint,
    Join,
    ProgramExternalConnectivity,
    /// Starts the container's process. The only step that is not a plugin call.
    Run,
    RevokeExternalConnectivity,
    Leave,
    DeleteEndpoint,
    ReleaseAddress,
}

const START: [Step; 4] =
    [Step::RequestAddress, Step::CreateEndpoint, Step::Join, Step::ProgramExternalConnectivity];
/// Undoes the calls of a start, the last one first.
const STOP: [Step; 4] =
    [Step::RevokeExternalConnectivity, Step::Leave, Step::DeleteEndpoint, Step::ReleaseAddress];

pub(super) fn id(container: usize) -> String {
    format!("c{container:011}")
}

impl Container {
    pub(super) fn is_starting(&self) -> bool {
        self.steps.contains(&(Step::Run, 0))
    }

    pub(super) fn next_step(&self) -> Option<(Step, &Endpoint)> {
        self.steps.front().map(|&(step, own)| (step, &self.endpoints[own]))
    }

    fn uses(&self, network: usize) -> bool {
        self.endpoints.iter().any(|it| it.network == network)
    }
}

impl Daemon {
    pub(super) fn existing(&self) -> impl Iterator<Item = (usize, &Container)> {
        self.containers.iter().enumerate().filter(|(_, it)| !it.is_removed)
    }

    /// Returns the objects that have steps left.
    pub(super) fn active(&self) -> impl Iterator<Item = Subject> {
        let containers = self.existing().filter(|(_, it)| !it.steps.is_empty());
        let networks = self.networks.iter().enumerate().filter(|(_, it)| it.is_active());
        containers
            .map(|(at, _)| Subject::Container(at))
            .chain(networks.map(|(at, _)| Subject::Network(at)))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.active().next().is_none()
    }

    pub(super) fn can_start(&self, container: &Container) -> bool {
        !container.is_running
            && container.endpoints.iter().all(|it| self.networks[it.network].is_usable())
    }

    pub(super) fn has_sandbox(&self, path: &str) -> bool {
        let container = &self.containers[self.sandboxes[path]];
        let is_early = self.release != Release::V20 && container.is_starting();
        container.sandbox == path && (container.is_running || is_early)
    }

    pub(super) fn event(&mut self, container: usize, action: &str) {
        self.events
            .push(json!({"Type": "container", "Action": action, "Actor": {"ID": id(container)}}));
    }

    pub(super) fn create(&mut self, container: Container) -> usize {
        let at = self.containers.len();
        self.containers.push(container);
        self.event(at, "create");
        at
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.containers[at].is_removed = true;
        self.event(at, "destroy");
    }

    pub(super) fn start(&mut self, at: usize) {
        let (number, container) = (self.sandboxes.len(), &mut self.containers[at]);
        container.sandbox = format!("/netns/{number}");
        (container.binding, container.is_restored) = (self.default_binding, false);
        self.sandboxes.insert(container.sandbox.clone(), at);
        for own in 0..container.endpoints.len() {
            self.containers[at].endpoints[own].id = format!("e{number:010}{own}");
            self.plan(at, own, &START);
        }
        self.containers[at].steps.push_back((Step::Run, 0));
    }

    pub(super) fn stop(&mut self, at: usize) {
        let container = &mut self.containers[at];
        // Docker 29 revokes only the connectivity that the same process has programmed.
        let skipped = usize::from(self.release == Release::V29 && container.is_restored);
        (container.is_running, container.is_paused) = (false, false);
        for own in 0..container.endpoints.len() {
            if self.containers[at].endpoints[own].is_listed {
                self.plan(at, own, &STOP[skipped..]);
            }
        }
        self.event(at, "die");
    }

    /// Appends the `steps` that apply to the endpoint `own` of a container.
    fn plan(&mut self, at: usize, own: usize, steps: &[Step]) {
        let container = &mut self.containers[at];
        let is_internal = self.networks[container.endpoints[own].network].is_internal();
        let external = [Step::ProgramExternalConnectivity, Step::RevokeExternalConnectivity];
        let steps = steps.iter().filter(|it| !(is_internal && external.contains(it)));
        container.steps.extend(steps.map(|step| (*step, own)));
    }

    pub(super) fn shut_down(&mut self) {
        self.phase = Phase::Stopping;
    }

    pub(super) fn crash(&mut self) {
        self.phase = Phase::Down;
        self.containers.iter_mut().for_each(|it| it.steps.clear());
        self.networks.iter_mut().for_each(Network::interrupt);
    }

    /// Starts the daemon. With `loses_endpoints`, it makes no calls for those of its previous run.
    pub(super) fn boot(&mut self, loses_endpoints: bool) {
        (self.phase, self.pid, self.hung_until) = (Phase::Cleaning, self.pid + 1, Duration::ZERO);
        for at in 0..self.containers.len() {
            let container = &mut self.containers[at];
            container.is_restored = true;
            if container.is_running && self.live_restore
                || container.endpoints.iter().all(|it| !it.is_listed)
            {
                continue;
            }
            self.stop(at);
            if loses_endpoints {
                self.containers[at].steps.clear();
                self.containers[at].endpoints.iter_mut().for_each(|it| it.is_listed = false);
            }
        }
    }

    /// Enters the next phase once the containers are ready for it.
    pub(super) fn advance(&mut self) {
        for network in 0..self.networks.len() {
            if self.phase == Phase::Up && self.networks[network].is_closing() {
                self.vacate(network);
            }
        }
        while self.is_idle() {
            let select = |test: &dyn Fn(&Container) -> bool| {
                Vec::from_iter(self.existing().filter(|(_, it)| test(it)).map(|(at, _)| at))
            };
            match self.phase {
                Phase::Up | Phase::Down => return,
                Phase::Stopping => match &select(&|it| it.is_running && !self.live_restore)[..] {
                    [] => self.phase = Phase::Down,
                    running => running.iter().for_each(|at| self.stop(*at)),
                },
                Phase::Cleaning => {
                    let due = select(&|it| it.restarts && it.has_run && self.can_start(it));
                    due.into_iter().for_each(|at| self.start(at));
                    self.phase = Phase::Starting;
                }
                Phase::Starting => self.phase = Phase::Up,
            }
        }
    }

    /// Stops the containers on a network, and then removes it. The containers keep its ID.
    fn vacate(&mut self, network: usize) {
        let users = self
            .existing()
            .filter(|(_, it)| it.uses(network) && (it.is_running || !it.steps.is_empty()));
        let users = Vec::from_iter(users.map(|(at, _)| at));
        if users.is_empty() {
            self.networks[network].remove();
        }
        for at in users {
            if self.containers[at].steps.is_empty() {
                self.stop(at);
            }
        }
    }

    /// Returns the method and body of the next call, or `None` for [`Step::Run`].
    pub(super) fn call(&self, subject: Subject) -> Option<(String, Value)> {
        let at = match subject {
            Subject::Container(at) => at,
            Subject::Network(at) => return self.networks[at].call(),
        };
        let Container { name, sandbox, .. } = &self.containers[at];
        let (step, Endpoint { network, fixed, id, address, .. }) =
            self.containers[at].next_step()?;
        let network = &self.networks[*network];
        let mut body = json!({"NetworkID": network.id, "EndpointID": id});
        match step {
            Step::Run => return None,
            Step::RequestAddress => {
                body = json!({"PoolID": network.pool, "Address": fixed});
                if self.release == Release::V29 {
                    body["Options"] = json!({"com.docker.network.endpoint.name": name});
                }
            }
            Step::ReleaseAddress => {
                body = json!({"PoolID": network.pool, "Address": address.map(|it| it.addr())})
            }
            Step::CreateEndpoint => body["Interface"] = json!({"Address": address}),
            Step::Join => body["SandboxKey"] = json!(sandbox),
            Step::ProgramExternalConnectivity => {
                let port = json!({"Proto": 6, "Port": 80, "HostPort": 8000 + at});
                body["Options"] = json!({"com.docker.network.portmap": [port]});
            }
            Step::RevokeExternalConnectivity | Step::Leave | Step::DeleteEndpoint => {}
        }
        let driver = if body["PoolID"].is_null() { "Network" } else { "Ipam" };
        Some((format!("{driver}Driver.{step:?}"), body))
    }

    /// Completes a step. `None` stands for a call that failed, which undoes a start.
    pub(super) fn finish_step(&mut self, subject: Subject, response: Option<&Value>) {
        let at = match subject {
            Subject::Container(at) => at,
            Subject::Network(at) => {
                return self.events.extend(self.networks[at].finish_step(response));
            }
        };
        let container = &mut self.containers[at];
        let (step, own) = container.steps.pop_front().unwrap();
        let endpoint = &mut container.endpoints[own];
        let network = &self.networks[endpoint.network];
        let event = |action| network.event(action, &id(at));
        match (step, response, START.iter().position(|it| *it == step)) {
            (_, None, Some(done)) => {
                container.steps.clear();
                self.plan(at, own, &STOP[STOP.len() - done..]);
                (0..own).for_each(|earlier| self.plan(at, earlier, &STOP));
            }
            (Step::RequestAddress, Some(body), _) => {
                endpoint.address = body["Address"].as_str().unwrap().parse().ok()
            }
            (Step::CreateEndpoint, ..) => endpoint.is_listed = true,
            (Step::Join, ..) if network.is_internal() => self.events.push(event("connect")),
            (Step::ProgramExternalConnectivity, ..) => self.events.push(event("connect")),
            (Step::Run, ..) => {
                (container.is_running, container.has_run) = (true, true);
                self.event(at, "start");
            }
            (Step::DeleteEndpoint, ..) => endpoint.is_listed = false,
            (Step::ReleaseAddress, ..) => self.events.push(event("disconnect")),
            _ => {}
        }
    }
}
