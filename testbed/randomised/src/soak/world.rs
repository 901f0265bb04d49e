//! A real cluster beside its model. Each step changes both.

mod containers;
mod declarations;
mod docker;
mod faults;
mod silent_faults;

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use weft_testbed::{Lab, pace};

use self::{containers::Sandbox, faults::Faults, silent_faults::SilentFaults};
use super::{
    Netns, locked,
    model::{Container, Model, NetworkId, Uid},
    node::{Node, Power},
    outcome::{Failure, Outcome, need, optional, repeat},
    server::Server,
    sockets::OUTSIDE,
    step::{Setup, Step},
    traffic::Traffic,
};
use crate::harness::{filter::Filter, site_plan::SitePlan};

pub(super) const OUTSIDE_SERVER: &str = "outside";

/// Steps take `&self`, because several can run at once. No lock is held during a request.
#[derive(Debug)]
pub(super) struct World {
    pub(super) traffic: Traffic,
    pub(super) outside: Server,
    pub(super) nodes: Vec<Node>,
    pub(super) lab: Lab,
    /// The hosts that have `fast_path = false`.
    pub(super) slow: Vec<u8>,
    pub(super) site: SitePlan,

    model: Mutex<Model>,
    sandboxes: Mutex<BTreeMap<Uid, Sandbox>>,
    faults: Mutex<Faults>,
    silent_faults: Mutex<SilentFaults>,
    /// The number of the current step. Concurrent operations share it.
    step: AtomicUsize,
}

impl World {
    /// Builds a lab and forms its cluster. `previous` is the binary of the previous release.
    pub(super) fn build(setup: &Setup, previous: Option<&Path>) -> anyhow::Result<Self> {
        anyhow::ensure!((2..=9).contains(&setup.hosts), "a lab needs 2 to 9 hosts");
        let lab = setup.site.build_lab(setup.hosts)?;
        lab.underlay_sh(&format!("ip address add {}/24 dev br0", OUTSIDE[1]))?;
        let node = |number| {
            let binary = setup.previous.contains(&number).then(|| {
                previous.context("these steps need the previous release: set WEFT_PREVIOUS")
            });
            Node::new(&lab, number, setup.docker.contains(&number), binary.transpose()?)
        };
        let nodes = (1..=setup.hosts).map(node).collect::<anyhow::Result<Vec<_>>>()?;
        let upstream = format!("dns_upstream = ['{}']", OUTSIDE[0]);
        for number in 1..=setup.hosts {
            let slow = if setup.slow.contains(&number) { "\nfast_path = false" } else { "" };
            lab.host(number).configure(&format!("{upstream}{slow}"))?;
        }
        lab.form_cluster()?;
        let world = Self {
            traffic: Traffic::start(setup.site.longest_round_trip()),
            outside: Server::start_with_dns(&lab.underlay_namespace(), OUTSIDE_SERVER)?,
            nodes,
            lab,

            slow: setup.slow.clone(),
            site: setup.site.clone(),
            model: Mutex::default(),
            sandboxes: Mutex::default(),
            faults: Mutex::default(),
            silent_faults: Mutex::default(),
            step: AtomicUsize::default(),
        };
        for node in &world.nodes {
            node.update(|state| state.power = Power::Up);
            world.record_node(node, false);
        }
        Ok(world)
    }

    /// Removes the lab.
    pub(super) fn finish(self) {
        drop((self.traffic, self.silent_faults, self.sandboxes, self.outside, self.nodes));
        self.lab.finish();
    }

    pub(super) fn model(&self) -> MutexGuard<'_, Model> {
        locked(&self.model)
    }

    /// Returns the hosts whose agent is running.
    pub(super) fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.power() == Power::Up)
    }

    pub(super) fn host_of(&self, container: &Container) -> &Node {
        &self.nodes[usize::from(container.host) - 1]
    }

    pub(super) fn netns(&self, container: &Container) -> Netns {
        locked(&self.sandboxes).get(&container.uid).map_or_default(|it| it.server.netns())
    }

    /// Performs an operation or a fault.
    pub(super) fn take(&self, step: &Step) -> Outcome {
        self.step.fetch_add(1, Ordering::Relaxed);
        let start = Instant::now();
        let outcome = self.perform(step);

        self.model().track_successors(start);
        outcome
    }

    fn perform(&self, step: &Step) -> Outcome {
        let up = |host: &u8| self.node(*host, &[Power::Up]);
        let booted = |host: &u8| self.node(*host, &BOOTED);
        match step {
            Step::CreateNetwork { host, network } => self.create_network(up(host)?, network),
            Step::RemoveNetwork { host, network } => self.remove_network(up(host)?, network),
            Step::AddToDocker { host, network } => self.add_to_docker(up(host)?, network),
            Step::AllowLabels { host, network, allowed } => {
                self.allow_labels(up(host)?, network, *allowed)
            }
            Step::Run { host, network, container } => self.run(up(host)?, network, container),
            Step::Stop { container, graceful } => self.stop(&self.container(container)?, *graceful),
            Step::Attach { container, network } => {
                self.attach(&self.container(container)?, &self.network(network)?, None)
            }
            Step::Detach { container, network } => {
                self.detach(&self.container(container)?, &self.network(network)?)
            }
            Step::SetHealth { container, sick } => {
                self.set_health(&self.container(container)?, *sick)
            }
            Step::Drain { container, draining } => {
                self.drain(&self.container(container)?, *draining)
            }
            Step::DrainHost { host, draining } => self.drain_host(up(host)?, *draining),
            Step::PutService { host, network, name, service } => {
                self.put_service(up(host)?, &self.network(network)?, name, service)
            }
            Step::RemoveService { host, network, name } => {
                self.remove_service(up(host)?, &self.network(network)?, name)
            }
            Step::AddPolicy { host, network, policy } => {
                self.add_policy(up(host)?, &self.network(network)?, policy)
            }
            Step::RemovePolicy { host, network, policy } => {
                self.remove_policy(up(host)?, &self.network(network)?, policy)
            }
            Step::Apply { host, manifest } => self.apply(up(host)?, manifest.as_ref()),
            Step::Rename { host, via } => self.rename(up(host)?, up(via)?),
            Step::Together { steps } => self.together(steps),
            Step::Kill { host, graceful } => self.kill(up(host)?, *graceful),
            Step::CrashDuring { host, after_ms, operation } => {
                self.crash_during(up(host)?, Duration::from_millis(*after_ms), operation)
            }
            Step::Freeze { host } => self.freeze(up(host)?),
            Step::PowerOff { host } => self.power_off(booted(host)?),
            Step::Cut { pairs } => self.cut(pairs),
            Step::Flush { host } => self.flush(booted(host)?),
            Step::Damage { host, network, part } => {
                self.damage(booted(host)?, &self.network(network)?, *part)
            }
            Step::Unplug { container } => self.unplug(&self.container(container)?),
            Step::Readdress { host } => {
                self.readdress(self.node(*host, &[Power::Up, Power::AgentStopped])?)
            }
            Step::Evict { host } => self.evict(up(host)?, up(&1)?),
            Step::Rejoin { host } => self.rejoin(up(host)?, up(&1)?),
            Step::Upgrade { host } => self.upgrade(up(host)?),
            Step::Start { host } => self.start(self.node(*host, &STARTABLE)?),
            Step::Mend => self.mend(),
            Step::Pause { seconds } => {
                pace(Duration::from_secs(*seconds));
                Ok(())
            }
            Step::DropTcp { host } => self.drop_tcp(up(host)?),
            Step::TakePort { host, port } => self.take_port(up(host)?, *port),
            Step::Firewall { host } => self.add_firewall(up(host)?),
            Step::Sicken { service } => self.sicken(service),
            Step::KillUpstream => {
                self.outside.set_sick(true);
                Ok(())
            }
            Step::Incident { .. }
            | Step::Check
            | Step::CheckDegraded
            | Step::CheckStatus
            | Step::CheckEmpty => Err(Failure::Skipped),
        }
    }

    /// Runs operations at the same time. Any of them may be refused.
    fn together(&self, steps: &[Step]) -> Outcome {
        self.faults().count += 1;
        self.faults().is_racing = true;
        let outcomes: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> = steps.iter().map(|it| scope.spawn(|| self.perform(it))).collect();
            threads.into_iter().map(|it| it.join().expect("steps do not panic")).collect()
        });
        self.faults().is_racing = false;
        outcomes.into_iter().try_for_each(optional)
    }

    /// Sends a valid request. Without a fault, it must succeed once earlier changes have spread.
    fn request<T>(&self, node: &Node, send: impl FnMut() -> Outcome<T>) -> Outcome<T> {
        let timeout = Duration::from_secs(if self.has_faults() { 0 } else { 45 });
        match repeat(timeout, send, |result| !matches!(result, Err(Failure::Refused(_)))) {
            // The CLI and Docker report a lost connection to the agent as an ordinary error.
            Err(Failure::Refused(why)) if self.is_crashing(node) => Err(Failure::Unanswered(why)),
            result => result,
        }
    }

    pub(super) fn node(&self, number: u8, states: &[Power]) -> Outcome<&Node> {
        let node = self.nodes.iter().find(|node| node.number == number).ok_or(Failure::Skipped)?;
        need(states.contains(&node.power())).map(|()| node)
    }

    fn container(&self, name: &str) -> Outcome<Container> {
        self.model().container(name).cloned().ok_or(Failure::Skipped)
    }

    fn network(&self, name: &str) -> Outcome<NetworkId> {
        self.model().network_id(name).ok_or(Failure::Skipped)
    }

    fn step(&self) -> usize {
        self.step.load(Ordering::Relaxed)
    }
}

/// The faults of the underlay that the step `mend` ends.
const CUTS: Filter = Filter("cuts");
const BOOTED: [Power; 3] = [Power::Up, Power::AgentStopped, Power::AgentFrozen];
const STARTABLE: [Power; 3] = [Power::AgentStopped, Power::AgentFrozen, Power::Off];

/// Returns the labels that a container has under every runtime.
fn labels(container: &Container) -> BTreeMap<&'static str, String> {
    let own = [("role", container.spec.role.clone()), ("uid", container.uid.clone())];
    // The label keeps the service's name bare, so that it spans the projects as in the model.
    let service = container.spec.service.clone().map(|service| ("weft.service", service));
    own.into_iter().chain(service).chain(container.spec.labels.pairs()).collect()
}
