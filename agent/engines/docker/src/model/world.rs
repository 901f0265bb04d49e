//! Carries the messages between the daemon and the agent, in virtual time and with random delays.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    time::Duration,
};

use futures::{StreamExt as _, channel::mpsc};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use weft_control::{
    Event,
    refusal::Refusal,
    request::{Answer, AttachRequest, Request, RequestId, Sandbox},
};

use super::{
    agent::{Agent, Host},
    daemon::{Daemon, Phase, Step, Subject},
    running::{CallId, Effect, EventSender, Reply},
};
use crate::{
    api::{self, ApiRequest, ClientError},
    effect::{Call, Operation, Outcome, Output, Scope},
    stored::{DaemonProcess, StoredContainer},
};

/// The time for which Docker retries a call while the plugin's socket refuses connections.
const RETRY_WINDOW: Duration = Duration::from_secs(15);

/// A fault that changes the driver's operations, as a bug in it would.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Planted {
    KeepsReservations,
    /// Takes the identity of the first container that had the name.
    RemembersByName,
    /// Takes the name in `RequestAddress` as proof of a restart.
    TrustsName,
    WaitsForApi,
    AssumesAllAddresses,
}

/// Identifies an operation, and the request to the controller that performs it.
type OperationId = u64;

pub(super) type Checked<T = ()> = Result<T, String>;

pub(super) struct World {
    pub(super) random: StdRng,
    pub(super) now: Duration,
    pub(super) daemon: Daemon,
    pub(super) host: Host,
    pub(super) agent: Option<Agent>,
    /// The probability that an event is lost.
    pub(super) loss: f64,
    /// The last time at which the agent or Docker's API was unavailable.
    pub(super) last_outage: Duration,
    /// The PID of the daemon that was running when the agent last crashed.
    pub(super) interrupted_pid: Option<u32>,
    /// The endpoints that have requested the fixed address, each with the time of its release.
    pub(super) claims: BTreeMap<String, Option<Duration>>,
    /// An object whose next step waits until a script clears this.
    pub(super) delayed: Option<Subject>,
    /// Whether new names and labels wait, as they do while the disk hangs.
    pub(super) stalls_descriptions: bool,
    /// The last container that ran with each address.
    pub(super) holders: BTreeMap<IpAddr, usize>,
    /// The pairs of an address and a container whose `role` label has been published for that
    /// address, so that other hosts may have seen it.
    pub(super) described: BTreeSet<(IpAddr, usize)>,
    pub(super) log: Vec<String>,
    /// Whether the log includes the driver's operations.
    pub(super) is_verbose: bool,
    /// The calls that the daemon has made.
    pub(super) made: Vec<(String, Value)>,
    pub(super) calls: BTreeMap<CallId, OpenCall>,
    planted: Option<Planted>,
    queue: BTreeMap<(Duration, u64), Due>,
    sequence: u64,
    /// The objects whose next step is queued or in progress.
    busy: BTreeSet<Subject>,
    /// The driver's operations that have no outcome yet.
    replies: BTreeMap<OperationId, Reply>,
    /// The API requests that block. `None` opens the event stream.
    blocked: BTreeMap<OperationId, Option<ApiRequest>>,
}

pub(super) struct OpenCall {
    /// `None` if the daemon has crashed since the call.
    pub(super) subject: Option<Subject>,
    pub(super) since: Duration,
    pub(super) phase: Phase,
    /// The time for which the call may wait for the agent's warm-up.
    pub(super) warm_up_wait: Duration,
}

enum Due {
    /// An object's next step, with the time of its first attempt.
    Step(Subject, Duration),
    Call(CallId, Call),
    Event(EventSender, Result<api::Event, ClientError>),
    Outcome(OperationId, Outcome),
    Operation(OperationId, Box<Operation>),
    ControllerTick,
}

impl World {
    pub(super) fn new(seed: u64, planted: Option<Planted>) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            now: Duration::ZERO,
            daemon: Daemon::default(),
            host: Host::default(),
            agent: None,
            loss: 0.0,
            last_outage: Duration::ZERO,
            interrupted_pid: None,
            claims: BTreeMap::new(),
            delayed: None,
            stalls_descriptions: false,
            holders: BTreeMap::new(),
            described: BTreeSet::new(),
            log: Vec::new(),
            is_verbose: false,
            made: Vec::new(),
            calls: BTreeMap::new(),
            planted,
            queue: BTreeMap::new(),
            sequence: 0,
            busy: BTreeSet::new(),
            replies: BTreeMap::new(),
            blocked: BTreeMap::new(),
        }
    }

    pub(super) fn note(&mut self, text: &str) {
        self.log.push(format!("{:8.3} {text}", self.now.as_secs_f64()));
    }

    pub(super) fn start_agent(&mut self) {
        let view =
            self.agent.insert(Agent::start(&self.host, self.now, self.random.random())).view();
        self.control(view);
        self.after(0, Due::ControllerTick);
    }

    pub(super) fn crash_agent(&mut self) {
        self.agent = None;
        self.interrupted_pid = Some(self.daemon.pid);
        self.queue.retain(|_, due| matches!(due, Due::Step(..)));
        self.replies.clear();
        self.blocked.clear();

        // Fail the open calls, because Docker repeats an interrupted call without its body.
        for subject in mem::take(&mut self.calls).into_values().filter_map(|call| call.subject) {
            self.finish_step(subject, None);
        }
    }

    pub(super) fn crash_daemon(&mut self) {
        self.daemon.crash();
        self.queue.retain(|_, due| !matches!(due, Due::Step(..)));
        self.busy.clear();
        self.calls.values_mut().for_each(|call| call.subject = None);
    }

    pub(super) fn is_api_up(&self) -> bool {
        self.daemon.phase == Phase::Up && self.daemon.hung_until <= self.now
    }

    /// Runs until `condition` holds, for at most a minute.
    pub(super) fn run_until(&mut self, condition: impl Fn(&Daemon) -> bool) -> Checked {
        for _ in 0..60_000 {
            if condition(&self.daemon) {
                return Ok(());
            }
            self.run_for(1)?;
        }
        Err("timed out waiting for the daemon".into())
    }

    pub(super) fn run_for(&mut self, millis: u64) -> Checked {
        let end = self.now + Duration::from_millis(millis);
        loop {
            self.follow_daemon();

            // Jump to the driver's next effect, or else to the next time at which something is due.
            let queued = self.queue.keys().next().map(|(at, _)| *at);
            let limit = queued.map_or(end, |at| at.min(end));
            let effect = self.agent.as_mut().and_then(|agent| agent.driver.next_effect(limit));
            self.now = effect.as_ref().map_or(limit, |(at, _)| *at);
            if self.agent.is_none() || !self.is_api_up() {
                self.last_outage = self.now;
            }
            self.check_calls()?;

            if let Some((_, effect)) = effect {
                self.apply(effect)?;
            } else if queued == Some(self.now) {
                let (_, due) = self.queue.pop_first().unwrap();
                self.execute(due)?;
            } else {
                return Ok(());
            }
        }
    }

    pub(super) fn control(&mut self, event: Event) {
        let agent = self.agent.as_mut().unwrap();
        for (id, answer) in agent.control(self.now, event, &mut self.host, &self.daemon) {
            self.soon(Due::Outcome(id.0, Outcome::Answer(answer)));
        }
    }

    /// Queues the daemon's next steps, events and responses.
    fn follow_daemon(&mut self) {
        self.daemon.advance();
        for subject in self.daemon.active().collect::<Vec<_>>() {
            if self.busy.insert(subject) {
                let longest = if self.random.random_bool(0.1) { 500 } else { 20 };
                let delay = self.random.random_range(1..longest);
                self.after(delay, Due::Step(subject, self.now));
            }
        }

        self.queue_events();
        self.queue_responses();
    }

    /// Delivers the daemon's events to the agent if it is watching. Each event is lost with
    /// probability `loss`.
    fn queue_events(&mut self) {
        let events = mem::take(&mut self.daemon.events);
        let Some(agent) = &mut self.agent else { return };
        let Some(stream) = agent.events.clone() else { return };
        let stays_open = self.daemon.phase == Phase::Up;
        if !stays_open {
            agent.events = None;
        }

        for event in events {
            let event = serde_json::from_value(event).unwrap();
            if !self.random.random_bool(self.loss) {
                self.after(0, Due::Event(stream.clone(), Ok(event)));
            }
        }
        if !stays_open {
            self.after(0, Due::Event(stream, Err(ClientError::Ended)));
        }
    }

    /// Responds to the API requests that no longer block.
    fn queue_responses(&mut self) {
        for (id, request) in mem::take(&mut self.blocked) {
            let is_cancelled = self.replies[&id].is_closed();
            if is_cancelled {
                self.replies.remove(&id);
                continue;
            }

            match self.daemon.respond(request.as_ref().unwrap_or(&ApiRequest::Ping), self.now) {
                None => drop(self.blocked.insert(id, request)),
                Some(response) if request.is_none() => {
                    let (sender, events) = mpsc::unbounded();
                    self.agent.as_mut().unwrap().events = response.is_ok().then_some(sender);
                    let stream = response.map(|_| events.boxed());
                    self.after(0, Due::Outcome(id, Outcome::Events(stream)));
                }
                Some(response) => self.soon(Due::Outcome(id, Outcome::Api(response))),
            }
        }
    }

    fn execute(&mut self, due: Due) -> Checked {
        match due {
            Due::Step(subject, since) => self.take_step(subject, since)?,
            Due::Call(id, call) => self.agent.as_ref().unwrap().driver.call(id, call),
            Due::Event(stream, event) => drop(stream.unbounded_send(event)),
            Due::Outcome(id, outcome) => {
                // A scenario's own requests to the controller have no reply.
                if let Some(reply) = self.replies.remove(&id) {
                    let _ = reply.send(outcome);
                }
            }
            Due::Operation(id, operation)
                if self.stalls_descriptions
                    && matches!(*operation, Operation::Control(Request::Describe(..))) =>
            {
                self.after(100, Due::Operation(id, operation));
            }
            Due::Operation(id, operation) => {
                if let Some(outcome) = self.perform(id, *operation) {
                    self.soon(Due::Outcome(id, outcome));
                }
            }
            Due::ControllerTick => {
                self.control(Event::Tick);
                self.after(500, Due::ControllerTick);
            }
        }

        if let Some(snapshot) = self.agent.as_mut().and_then(|agent| agent.snapshot.take()) {
            self.check_endpoints()?;
            self.agent.as_ref().unwrap().driver.snapshots.send_replace(snapshot);
        }
        Ok(())
    }

    /// Attempts the next step of `subject`, which has been due `since` that time.
    fn take_step(&mut self, subject: Subject, since: Duration) -> Checked {
        if self.delayed == Some(subject) {
            self.after(100, Due::Step(subject, since));
            return Ok(());
        }

        match self.daemon.call(subject) {
            // The container's process starts.
            None => {
                self.finish_step(subject, Some(&Value::Null));
                if let Subject::Container(at) = subject {
                    self.check_start(at)?;
                }
            }
            Some((method, body)) if self.agent.is_some() => self.send(subject, method, body),
            Some(_) if self.now < since + RETRY_WINDOW => {
                self.after(1000, Due::Step(subject, since))
            }
            Some(_) => self.finish_step(subject, None),
        }
        Ok(())
    }

    fn send(&mut self, subject: Subject, method: String, body: Value) {
        let id = self.sequence;
        let text = body.to_string();
        self.note(&format!("{subject:?} {method} {text}"));
        if let Some((Step::RequestAddress, endpoint)) = self.fixed_step(subject) {
            self.claims.insert(endpoint, None);
        }

        self.made.push((method.clone(), body));
        let open = OpenCall {
            subject: Some(subject),
            since: self.now,
            phase: self.daemon.phase,
            warm_up_wait: self.warm_up_wait(subject),
        };
        self.calls.insert(id, open);
        let call =
            Call { scope: Scope::Local, caller: Some(self.daemon.pid), method, body: text.into() };
        self.after(0, Due::Call(id, call));
    }

    fn respond(&mut self, id: CallId, response: Result<Option<Value>, Refusal>) -> Checked {
        let Some(OpenCall { subject: Some(subject), since, .. }) = self.calls.remove(&id) else {
            return Ok(());
        };
        if let Err(refusal) = &response {
            self.check_refusal(subject, since, refusal)?;
        }

        // A release, or a refused request, ends the claim on the fixed address.
        if let (Some((Step::ReleaseAddress, endpoint)), Ok(_))
        | (Some((Step::RequestAddress, endpoint)), Err(_)) =
            (self.fixed_step(subject), &response)
        {
            self.claims.insert(endpoint, Some(self.now));
        }

        self.finish_step(subject, response.unwrap_or_default().as_ref());
        Ok(())
    }

    /// Returns the next step and its endpoint's ID, if that endpoint has a fixed address.
    pub(super) fn fixed_step(&self, subject: Subject) -> Option<(Step, String)> {
        let Subject::Container(at) = subject else { return None };
        let (step, endpoint) = self.daemon.containers[at].next_step()?;
        endpoint.fixed.map(|_| (step, endpoint.id.clone()))
    }

    fn finish_step(&mut self, subject: Subject, response: Option<&Value>) {
        self.busy.remove(&subject);
        self.daemon.finish_step(subject, response);
    }

    fn apply(&mut self, effect: Effect) -> Checked {
        let agent = self.agent.as_mut().unwrap();
        match effect {
            Effect::Respond(id, response) => self.respond(id, response)?,
            Effect::Start(operation, reply) => self.start(operation, reply),
            Effect::Report(topic, findings) => drop(agent.findings.insert(topic, findings)),
            Effect::Show(Output::Containers(all)) => agent.containers = all,
            Effect::Show(Output::Expected(names)) => agent.expected = names,
            Effect::Show(_) => {}
        }
        Ok(())
    }

    fn start(&mut self, operation: Box<Operation>, reply: Reply) {
        if self.is_verbose {
            self.note(&format!("  {:.100}", format!("{operation:?}")));
        }

        self.sequence += 1;
        let id = self.sequence;
        self.replies.insert(id, reply);
        match *operation {
            Operation::Api(request) => drop(self.blocked.insert(id, Some(request))),
            Operation::Watch => drop(self.blocked.insert(id, None)),
            Operation::Control(_) => self.after(1, Due::Operation(id, operation)),
            _ => self.soon(Due::Operation(id, operation)),
        }
    }

    /// Performs an operation of the driver, and returns its outcome. Returns `None` for a request
    /// to the controller, whose answer is queued separately.
    fn perform(&mut self, id: OperationId, operation: Operation) -> Option<Outcome> {
        Some(match operation {
            Operation::Control(Request::Release(_)) if self.has(Planted::KeepsReservations) => {
                Outcome::Answer(Ok(Answer::Done))
            }
            Operation::Control(mut request) => {
                if self.has(Planted::TrustsName)
                    && let Request::Reserve { requesters, .. } = &mut request
                {
                    requesters.iter_mut().for_each(|requester| requester.is_restart = true);
                }
                self.control(Event::Request(RequestId(id), request));
                return None;
            }
            Operation::Attach(attach, reserved) => {
                let Sandbox::Engine(path) = &attach.sandbox else { panic!("{attach:?}") };
                let sandbox = path.display().to_string();
                let request = Request::Attach(AttachRequest { attach, sandbox, reserved });
                return self.perform(id, Operation::Control(request));
            }

            Operation::Persist(registry) => {
                self.host.registry = registry;
                Outcome::Answer(Ok(Answer::Done))
            }
            Operation::ReadDaemon(pid) => Outcome::Daemon(self.read_daemon(pid)),
            Operation::ReadStored(_, selection) => {
                let selected = self.daemon.select(&selection).into_iter();
                Outcome::Stored(selected.map(|at| self.read_stored(at)).collect())
            }
            Operation::ReadServers => Outcome::Servers(Ok(Vec::new())),
            Operation::FindSandbox(paths) => Outcome::Exists(
                paths.iter().any(|path| self.daemon.has_sandbox(path.to_str().unwrap())),
            ),
            other => panic!("the model's containers do not need {other:?}"),
        })
    }

    fn read_daemon(&self, pid: u32) -> Option<DaemonProcess> {
        let mut process = self.daemon.process(pid)?;
        if self.has(Planted::WaitsForApi) {
            process.is_starting = false;
        }
        if self.has(Planted::AssumesAllAddresses) {
            process.default_binding = Ok(None);
        }
        Some(process)
    }

    fn read_stored(&self, mut at: usize) -> StoredContainer {
        if self.has(Planted::RemembersByName) {
            let containers = &self.daemon.containers;
            at = containers.iter().position(|first| first.name == containers[at].name).unwrap();
        }
        self.daemon.stored(at)
    }

    fn has(&self, fault: Planted) -> bool {
        self.planted == Some(fault)
    }

    fn soon(&mut self, due: Due) {
        let delay = self.random.random_range(0..10);
        self.after(delay, due);
    }

    fn after(&mut self, millis: u64, due: Due) {
        self.sequence += 1;
        self.queue.insert((self.now + Duration::from_millis(millis), self.sequence), due);
    }
}
