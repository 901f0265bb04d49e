//! The daemon's containers, and the plugin calls that it makes for them on one network.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    time::Duration,
};

use ipnet::IpNet;
use serde_json::{Value, json};

pub(super) const NETWORK: &str = "4d4a39a0dace";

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
    pub(super) pool: String,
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
    pub(super) fixed: Option<IpAddr>,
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
    pub(super) address: Option<IpNet>,
    pub(super) endpoint: String,
    /// Whether the network lists the endpoint.
    pub(super) is_listed: bool,
    /// The rest of a start or stop, during which the container is locked.
    pub(super) steps: VecDeque<Step>,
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

const START: [Step; 5] = [
    Step::RequestAddress,
    Step::CreateEndpoint,
    Step::Join,
    Step::ProgramExternalConnectivity,
    Step::Run,
];
/// Undoes the calls of a start, the last one first.
const STOP: [Step; 4] =
    [Step::RevokeExternalConnectivity, Step::Leave, Step::DeleteEndpoint, Step::ReleaseAddress];

pub(super) fn id(container: usize) -> String {
    format!("c{container:011}")
}

impl Daemon {
    pub(super) fn existing(&self) -> impl Iterator<Item = (usize, &Container)> {
        self.containers.iter().enumerate().filter(|(_, it)| !it.is_removed)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.containers.iter().all(|it| it.steps.is_empty())
    }

    pub(super) fn has_sandbox(&self, path: &str) -> bool {
        let container = &self.containers[self.sandboxes[path]];
        let is_early = self.release != Release::V20 && container.steps.contains(&Step::Run);
        container.sandbox == path && (container.is_running || is_early)
    }

    pub(super) fn event(&mut self, container: usize, action: &str) {
        self.events.push(match action {
            "connect" | "disconnect" => {
                let attributes = json!({"container": id(container), "type": "weft", "name": "app"});
                json!({"Type": "network", "Action": action, "Actor": {"ID": NETWORK, "Attributes": attributes}})
            }
            _ => json!({"Type": "container", "Action": action, "Actor": {"ID": id(container)}}),
        });
    }

    pub(super) fn start(&mut self, at: usize) {
        let (number, container) = (self.sandboxes.len(), &mut self.containers[at]);
        container.sandbox = format!("/netns/{number}");
        container.endpoint = format!("e{number:011}");
        (container.steps, container.binding) = (START.into(), self.default_binding);
        container.is_restored = false;
        self.sandboxes.insert(container.sandbox.clone(), at);
    }

    pub(super) fn stop(&mut self, at: usize) {
        let container = &mut self.containers[at];
        // Docker 29 revokes only the connectivity that the same process has programmed.
        let skipped = usize::from(self.release == Release::V29 && container.is_restored);
        container.steps = STOP.into_iter().skip(skipped).collect();
        (container.is_running, container.is_paused) = (false, false);
        self.event(at, "die");
    }

    pub(super) fn shut_down(&mut self) {
        self.phase = Phase::Stopping;
    }

    pub(super) fn crash(&mut self) {
        self.phase = Phase::Down;
        self.containers.iter_mut().for_each(|it| it.steps.clear());
    }

    /// Starts the daemon. With `loses_endpoints`, it makes no calls for those of its previous run.
    pub(super) fn boot(&mut self, loses_endpoints: bool) {
        (self.phase, self.pid, self.hung_until) = (Phase::Cleaning, self.pid + 1, Duration::ZERO);
        for at in 0..self.containers.len() {
            let container = &mut self.containers[at];
            container.is_restored = true;
            if container.is_running && self.live_restore || !container.is_listed {
                continue;
            }
            self.stop(at);
            if loses_endpoints {
                (self.containers[at].steps, self.containers[at].is_listed) = Default::default();
            }
        }
    }

    /// Enters the next phase once the containers are ready for it.
    pub(super) fn advance(&mut self) {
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
                    let due = select(&|it| it.restarts && it.has_run && !it.is_running);
                    due.into_iter().for_each(|at| self.start(at));
                    self.phase = Phase::Starting;
                }
                Phase::Starting => self.phase = Phase::Up,
            }
        }
    }

    /// Returns the method and body of a container's next call, or `None` for [`Step::Run`].
    pub(super) fn call(&self, at: usize) -> Option<(String, Value)> {
        let Container { name, fixed, sandbox, address, endpoint, steps, .. } = &self.containers[at];
        let mut body = json!({"NetworkID": NETWORK, "EndpointID": endpoint});
        match steps[0] {
            Step::Run => return None,
            Step::RequestAddress => {
                body = json!({"PoolID": self.pool, "Address": fixed});
                if self.release == Release::V29 {
                    body["Options"] = json!({"com.docker.network.endpoint.name": name});
                }
            }
            Step::ReleaseAddress => {
                body = json!({"PoolID": self.pool, "Address": address.map(|it| it.addr())})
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
        Some((format!("{driver}Driver.{:?}", steps[0]), body))
    }

    /// Completes a container's step. `None` stands for a call that failed, which undoes a start.
    pub(super) fn finish_step(&mut self, at: usize, response: Option<&Value>) {
        let container = &mut self.containers[at];
        let step = container.steps.pop_front().unwrap();
        match (step, response, START.iter().position(|it| *it == step)) {
            (_, None, Some(done)) => {
                container.steps = STOP.into_iter().skip(STOP.len() - done).collect()
            }
            (Step::RequestAddress, Some(body), _) => {
                container.address = body["Address"].as_str().unwrap().parse().ok()
            }
            (Step::CreateEndpoint, ..) => container.is_listed = true,
            (Step::ProgramExternalConnectivity, ..) => self.event(at, "connect"),
            (Step::Run, ..) => {
                (container.is_running, container.has_run) = (true, true);
                self.event(at, "start");
            }
            (Step::DeleteEndpoint, ..) => container.is_listed = false,
            (Step::ReleaseAddress, ..) => self.event(at, "disconnect"),
            _ => {}
        }
    }
}
