//! Runs `weft apply` with one file on several hosts at once.
//!
//! The decisions come from the real [`Run`] and [`DryRun`]. This module replaces only the file's
//! parser and the HTTP client.

use std::{collections::VecDeque, time::Duration};

use serde_json::{Value, from_value, json};
use weft_control::{
    DryRun, KernelResult, KernelWork,
    apply::{
        Change, Current, Existing, Manifest, NetworkEntry, Next, Options, Place, RETRY_DELAY, Run,
        Step,
    },
    cluster::{Cluster, ServiceView},
    refusal::{Refusal, RefusalKind},
    request::{Answer, RequestId, Vip},
};
use weft_model::{DockerMode, NetworkId};

use crate::{
    host::{Host, address},
    log::note,
    mutant::Mutant,
    simulation::{Fault, Simulation},
    world::World,
};

/// One `weft apply` process.
pub(crate) struct Client {
    host: usize,
    run: Run,
    /// The time of the next action.
    due: Duration,
    queue: VecDeque<Step>,
    /// The step that awaits its response, with the agent's start count and the request.
    sent: Option<(Step, u32, RequestId)>,
    /// The removals of the objects that this run created, for [`Mutant::UndoesApply`].
    undo: Vec<Change>,
    outcome: Option<Outcome>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    /// The run reported that this network matches the file.
    Applied(NetworkId),
    Failed,
}

impl Simulation {
    /// Applies a file, and then a second version that prunes some of its objects and adds the
    /// network to Docker.
    pub(crate) fn apply_files(&mut self) -> Result<(), Fault> {
        self.apply_concurrently(&manifest(["web", "db"]))?;
        let mut second = manifest(["web", "cache"]);
        DockerMode::Gateway.mark(&mut second.networks[0].request.labels);
        self.apply_concurrently(&second)
    }

    fn apply_concurrently(&mut self, manifest: &Manifest) -> Result<(), Fault> {
        let present = self.hosts.iter().filter(|host| host.is_present());
        let mut hosts: Vec<_> = present.map(|host| host.index).collect();
        let mut clients = Vec::new();
        while clients.len() < 3 && !hosts.is_empty() {
            let host = hosts.swap_remove(self.world.below(hosts.len()));
            let due = self.world.now + self.world.millis(0, 60);
            clients.push(Client::new(host, manifest, due));
        }
        let has_faults = self.world.chance(0.7);
        self.run_clients(manifest, clients, has_faults)
    }

    /// Runs `clients` to their end, and checks that the cluster matches each one that succeeded.
    pub(crate) fn run_clients(
        &mut self,
        manifest: &Manifest,
        mut clients: Vec<Client>,
        has_faults: bool,
    ) -> Result<(), Fault> {
        let mut faults = if has_faults { 3 } else { 0 };
        // A run that sees the work of the others completes despite a refusal, so cut one off.
        if has_faults && self.world.chance(0.6) {
            note!(self.world, clients[0].host, "partitioned from the rest");
            self.world.network.isolate([address(clients[0].host)]);
        }
        let end = self.world.now + TIMEOUT;
        while clients.iter().any(|client| client.outcome.is_none()) && self.world.now < end {
            if faults > 0 && self.world.chance(0.1) {
                faults -= 1;
                self.inject_fault();
                self.lose_requests();
            }
            for client in clients.iter_mut().filter(|client| client.outcome.is_none()) {
                self.advance(client, has_faults);
            }
            self.pass(Duration::from_millis(5))?;
        }
        // A client that still waits is interrupted.
        for client in &clients {
            if let Some((_, start, id)) = client.sent
                && self.hosts[client.host].starts == start
            {
                self.hosts[client.host].cancel(&mut self.world, id);
            }
        }
        self.clear_faults();
        self.settle_until(|cluster| {
            clients.iter().try_for_each(|client| {
                let checked = match client.outcome {
                    Some(Outcome::Applied(network)) => cluster.check_applied(manifest, network),
                    _ if has_faults => Ok(()),
                    _ => Err("it failed without any fault".to_owned()),
                };
                checked.map_err(|what| format!("apply on n{}: {what}", client.host))
            })
        })
    }

    /// Lets `client` take its next action, if that is due.
    fn advance(&mut self, client: &mut Client, has_faults: bool) {
        let Self { hosts, world, users } = self;
        let host = &mut hosts[client.host];
        if host.agent.is_none() || client.sent.as_ref().is_some_and(|it| it.1 != host.starts) {
            client.outcome = Some(Outcome::Failed);
        } else if let Some((_, _, id)) = &client.sent {
            if let Some(answer) = users.other_answers.remove(&(host.index, *id)) {
                client.receive(answer, world);
            }
        } else if client.due > world.now {
            return;
        } else if let Some(step) = client.queue.pop_front() {
            if has_faults && world.chance(0.1) {
                // For example, another program has bound a port since the dry run.
                client.fail(step, false, world);
            } else if let Some(id) = host.ask(world, step.change.clone().into()) {
                users.other_answers.remove(&(host.index, id));
                client.sent = Some((step, host.starts, id));
            }
        } else {
            client.decide(host, world);
        }
        users.take_answers(hosts, world);
    }

    /// Checks that every host has the services and policies of `manifest`.
    fn check_applied(&self, manifest: &Manifest, id: NetworkId) -> Result<(), String> {
        let entry = &manifest.networks[0];
        for host in self.hosts.iter().filter(|host| host.is_present()) {
            let cluster = &host.agent.as_ref().expect("the cluster has converged").cluster;
            let lost = |what| Err(format!("it succeeded, but n{} lacks its {what}", host.index));
            let Some(network) = cluster.network(id) else { return lost("network".to_owned()) };
            let mode = DockerMode::of(&cluster.with_docker_labels(network).labels);
            if mode < DockerMode::of(&entry.request.labels) {
                return lost("Docker setting".to_owned());
            }
            for (_, service) in &entry.services {
                if cluster.service(id, &service.name).and_then(|it| it.definition()).is_none() {
                    return lost(format!("service {}", service.name));
                }
            }
            for (_, policy) in &entry.policies {
                if !cluster.policies(id).any(|(_, other)| *other == policy.to_policy()) {
                    return lost(format!("{} policy", policy.action.as_str()));
                }
            }
        }
        Ok(())
    }
}

impl Client {
    pub(crate) fn new(host: usize, manifest: &Manifest, due: Duration) -> Self {
        let run = Run::new(manifest.clone(), Options { prune: true, adopt: false });
        Self { host, run, due, queue: VecDeque::new(), sent: None, undo: Vec::new(), outcome: None }
    }

    /// Reads the declarations of `host`, and starts the run's next stage.
    fn decide(&mut self, host: &mut Host, world: &mut World) {
        let Some(cluster) = host.agent.as_ref().map(|agent| agent.cluster.clone()) else { return };
        self.due = world.now + world.millis(0, 20);
        match self.run.next(&current(&cluster)) {
            Ok(Next::Check(plan)) => self.check(plan.steps, host, world),
            Ok(Next::Send(steps)) => self.queue = steps.into(),
            Ok(Next::Done(_)) => {
                note!(world, host.index, "apply succeeded");
                let network = cluster.find_network(NETWORK).expect("the run has verified it");
                self.outcome = Some(Outcome::Applied(network.id));
            }
            Err(failure) => {
                note!(world, host.index, "apply failed: {failure:?}");
                self.outcome = Some(Outcome::Failed);
                if world.is(Mutant::UndoesApply) {
                    for change in self.undo.drain(..).rev() {
                        host.ask(world, change.into());
                    }
                }
            }
        }
    }

    fn check(&mut self, steps: Vec<Step>, host: &mut Host, world: &World) {
        let Some(agent) = &mut host.agent else { return };
        let mut copy = DryRun::new(agent.core.fork());
        let inspect = |_: KernelWork| None::<KernelResult>;
        match steps.into_iter().find(|step| copy.change(step.change.clone(), &inspect).is_err()) {
            Some(step) => self.fail(step, true, world),
            None => self.run.checked(),
        }
    }

    fn receive(&mut self, answer: Result<Answer, Refusal>, world: &mut World) {
        let Some((step, ..)) = self.sent.take() else { return };
        let network = NETWORK.parse().expect("the network name is valid");
        match answer {
            Ok(answer) => {
                self.undo.extend(match (&step.change, answer) {
                    (Change::AddPolicy { .. }, Answer::Policy(name)) => {
                        Some(Change::RemovePolicy { network, name })
                    }
                    (Change::CreateService(_), Answer::Service(key)) => {
                        Some(Change::RemoveService { network, service: key.name })
                    }
                    _ => None,
                });
                self.run.sent(step);
                self.due = world.now + world.millis(0, 20);
            }
            Err(Refusal { kind, .. }) => {
                self.fail(
                    step,
                    matches!(kind, RefusalKind::Conflict | RefusalKind::Missing),
                    world,
                );
            }
        }
    }

    fn fail(&mut self, step: Step, may_pass: bool, world: &World) {
        self.run.failed(step, may_pass);
        self.queue.clear();
        self.due = world.now + RETRY_DELAY;
    }
}

/// Returns a file with a deny policy, and a service and an allow policy for each of `names`.
pub(crate) fn manifest(names: [&str; 2]) -> Manifest {
    let service = |name| json!({"name": name, "network": NETWORK});
    let allow = |name| json!({"action": "allow", "to": {"name": name}});
    let policies = names.map(allow).into_iter().chain([json!({"action": "deny"})]);
    let valid = "the file is valid";
    let entry = NetworkEntry {
        place: Place::default(),
        request: from_value(json!({"name": NETWORK, "subnets": ["10.79.0.0/20"]})).expect(valid),
        settings: Default::default(),
        metrics: false,
        services: names.map(|it| (Place::default(), from_value(service(it)).expect(valid))).into(),
        policies: policies
            .map(|it: Value| (Place::default(), from_value(it).expect(valid)))
            .collect(),
    };
    Manifest { owner: "shop".parse().ok(), networks: vec![entry], ends: Vec::new() }
}

/// Returns the file's network as the API reports it.
fn current(cluster: &Cluster) -> Current {
    let service = |view: ServiceView<'_>| {
        let labels = &view.definition()?.labels;
        let vip = if view.vips.is_empty() { Vip::Auto } else { Vip::Addresses(view.vips.into()) };
        let request = json!({"name": view.name, "network": NETWORK, "vip": vip, "labels": labels});
        Some(from_value(request).expect("the service is valid"))
    };
    let existing = cluster.find_network(NETWORK).map(|network| Existing {
        network: cluster.with_docker_labels(network),
        settings: Default::default(),
        metrics: false,
        containers: Vec::new(),
        services: cluster.services(network.id).filter_map(service).collect(),
        policies: cluster
            .policies(network.id)
            .map(|(name, policy)| (name.clone(), policy.into()))
            .collect(),
    });
    Current(existing.into_iter().collect())
}

const NETWORK: &str = "shop";
/// The time after which the user interrupts a run.
const TIMEOUT: Duration = Duration::from_secs(8);
