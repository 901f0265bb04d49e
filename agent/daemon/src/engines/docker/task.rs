//! The task that owns the [`Driver`], feeds it inputs and executes its effects.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::{
    StreamExt as _,
    future::{AbortHandle, Abortable, BoxFuture, abortable},
    stream::FuturesUnordered,
};
use serde_json::Value;
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{self, Instant},
};
use weft_container::inspected::Inventory;
use weft_control::{Now, refusal::Refusal};
use weft_dns::{EngineNetwork, Expected};
use weft_docker::{
    driver::Driver,
    effect::{
        Call, Command, CommandId, Effect, Input, OperationId, Outcome, Output, Response, Topic,
    },
    registry::RegistryState,
};
use weft_model::NetworkId;

use super::{client::Events, executor::Executor};
use crate::{
    control::{Snapshots, stopping},
    findings::Reporter,
    health::EngineContainers,
    host::clock,
};

const CAPACITY: usize = 256;

type Reply = oneshot::Sender<Result<Response, Refusal>>;
type Networks = Arc<[EngineNetwork]>;
/// The result of an operation, with the event stream if it has opened one.
type Finished = (OperationId, (Outcome, Option<Events>));

/// A handle for sending requests to the task. Cheap to clone.
#[derive(Clone)]
pub(super) struct Requests {
    messages: mpsc::Sender<Message>,
    pub(super) outputs: Arc<Outputs>,
}

/// The latest value of each [`Output`].
#[derive(Default)]
pub(super) struct Outputs {
    pub(super) registry: watch::Sender<Arc<RegistryState>>,
    pub(super) containers: watch::Sender<Arc<EngineContainers>>,
    pub(super) inventory: watch::Sender<Arc<Inventory>>,
    /// The containers of the projects that use weft. `None` until Docker has listed them.
    pub(super) projects: watch::Sender<Option<Vec<weft_dns::Container>>>,
}

enum Message {
    Command(Box<Command>, Reply),
    LookupOrder(PathBuf, oneshot::Sender<watch::Receiver<Networks>>),
}

impl Requests {
    /// Returns the response to a plugin call, or `None` for an unknown method.
    pub(super) async fn call(&self, call: Call) -> Result<Option<Value>, Refusal> {
        match self.send(Command::Plugin(call)).await? {
            Response::Plugin(body) => Ok(body),
            Response::Networks(_) => unreachable!("a plugin call returns a body"),
        }
    }

    pub(super) async fn networks(&self, command: Command) -> Result<Vec<NetworkId>, Refusal> {
        match self.send(command).await? {
            Response::Networks(networks) => Ok(networks),
            Response::Plugin(_) => unreachable!("only a plugin call returns a body"),
        }
    }

    /// Subscribes to the networks of a sandbox, in the order in which DNS looks names up in them.
    pub(super) async fn lookup_order(&self, sandbox: &Path) -> watch::Receiver<Networks> {
        let (reply, subscribed) = oneshot::channel();
        // Ignore channel errors, which occur only during shutdown.
        let _ = self.messages.send(Message::LookupOrder(sandbox.into(), reply)).await;
        subscribed.await.unwrap_or_else(|_| watch::Sender::default().subscribe())
    }

    async fn send(&self, command: Command) -> Result<Response, Refusal> {
        let (reply, response) = oneshot::channel();
        self.messages
            .send(Message::Command(command.into(), reply))
            .await
            .map_err(|_| stopping())?;
        response.await.unwrap_or_else(|_| Err(stopping()))
    }
}

pub(super) struct Task {
    driver: Driver,
    started: Instant,
    executor: Arc<Executor>,
    messages: mpsc::Receiver<Message>,
    snapshots: Snapshots,
    events: Option<Events>,
    /// The operations in progress. They are polled here instead of spawned, so that they start in
    /// the order in which the driver requested them.
    running: FuturesUnordered<Abortable<BoxFuture<'static, Finished>>>,
    aborts: BTreeMap<OperationId, AbortHandle>,
    replies: BTreeMap<CommandId, Reply>,
    last_command: u64,
    reporters: BTreeMap<Topic, Reporter>,
    outputs: Arc<Outputs>,
    lookup_orders: BTreeMap<PathBuf, watch::Sender<Networks>>,
    expected: Expected,
}

impl Task {
    pub(super) fn new(
        registry: RegistryState,
        executor: Executor,
        mut snapshots: Snapshots,
        expected: Expected,
    ) -> (Self, Requests) {
        let registry = Arc::new(registry);
        let outputs = Arc::new(Outputs::default());
        outputs.registry.send_replace(Arc::clone(&registry));
        let driver =
            Driver::new(registry, Arc::clone(&snapshots.borrow_and_update()), rand::random());

        let (sender, messages) = mpsc::channel(CAPACITY);
        let requests = Requests { messages: sender, outputs: Arc::clone(&outputs) };

        let task = Self {
            driver,
            started: Instant::now(),
            executor: executor.into(),
            messages,
            snapshots,
            events: None,
            running: FuturesUnordered::new(),
            aborts: BTreeMap::new(),
            replies: BTreeMap::new(),
            last_command: 0,
            reporters: BTreeMap::new(),
            outputs,
            lookup_orders: BTreeMap::new(),
            expected,
        };
        (task, requests)
    }

    /// Runs until it is cancelled.
    pub(super) async fn run(mut self) {
        self.step(Input::Tick);
        loop {
            let Some(input) = self.next_input().await else { continue };

            // Deliver a new snapshot first, because the input may be a response that depends on it.
            if self.snapshots.has_changed().unwrap_or(false) && !matches!(input, Input::Snapshot(_))
            {
                let snapshot = self.latest_snapshot();
                self.step(snapshot);
            }
            self.step(input);
        }
    }

    /// Waits for the driver's next input: a finished operation, a Docker event, a request, a
    /// snapshot or a timer. Returns `None` if the wait ended with nothing for the driver to handle.
    async fn next_input(&mut self) -> Option<Input> {
        let deadline = self.driver.deadline().map(|uptime| self.started + uptime);
        let timer = time::sleep_until(deadline.unwrap_or(self.started));
        let events = &mut self.events;

        // Every branch is cancel-safe. The branches are polled in order, so that the driver sees a
        // finished operation before the timer that would make the operation time out.
        tokio::select! {
            biased;
            Some(finished) = self.running.next() => {
                // An aborted operation has no outcome.
                let Ok((id, (outcome, new_stream))) = finished else { return None };
                self.aborts.remove(&id);
                if new_stream.is_some() {
                    self.events = new_stream;
                }
                Some(Input::Done(id, outcome))
            }
            // This branch is disabled while Docker's event stream is not open.
            Some(event) = async { Some(events.as_mut()?.next().await) } => {
                if event.is_err() {
                    self.events = None;
                }
                Some(Input::Event(event))
            }
            Some(message) = self.messages.recv() => self.accept(message),
            Ok(()) = self.snapshots.changed() => Some(self.latest_snapshot()),
            () = timer, if deadline.is_some() => Some(Input::Tick),
            else => std::future::pending().await,
        }
    }

    fn latest_snapshot(&mut self) -> Input {
        Input::Snapshot(Arc::clone(&self.snapshots.borrow_and_update()))
    }

    /// Turns a command into an input for the driver. A subscription request is answered here
    /// without the driver, and the result is then `None`.
    fn accept(&mut self, message: Message) -> Option<Input> {
        match message {
            Message::Command(command, reply) => {
                self.last_command += 1;
                self.replies.insert(CommandId(self.last_command), reply);
                Some(Input::Command(CommandId(self.last_command), command))
            }
            Message::LookupOrder(sandbox, reply) => {
                let _ = reply.send(self.lookup_orders.entry(sandbox).or_default().subscribe());
                None
            }
        }
    }

    fn step(&mut self, input: Input) {
        let now = Now { uptime: self.started.elapsed(), unix: clock::unix_seconds() };
        for effect in self.driver.step(now, input) {
            self.execute(effect);
        }
    }

    fn execute(&mut self, effect: Effect) {
        match effect {
            Effect::Respond(id, response) => {
                if let Some(reply) = self.replies.remove(&id) {
                    let _ = reply.send(response);
                }
            }
            Effect::Start(id, operation) => {
                let executor = Arc::clone(&self.executor);
                let work: BoxFuture<'_, _> =
                    Box::pin(async move { (id, executor.run(*operation).await) });
                let (work, abort) = abortable(work);
                self.running.push(work);
                self.aborts.insert(id, abort);
            }
            Effect::Cancel(id) => {
                if let Some(operation) = self.aborts.remove(&id) {
                    operation.abort();
                }
            }
            Effect::Report(topic, findings) if findings.is_empty() => {
                drop(self.reporters.remove(&topic))
            }
            Effect::Report(topic, findings) => {
                let new = || self.executor.control.findings.reporter();
                self.reporters.entry(topic).or_insert_with(new).set(findings);
            }
            Effect::Show(output) => self.show(output),
        }
    }

    /// Passes an output of the driver to the subsystems that use it.
    fn show(&mut self, output: Output) {
        match output {
            Output::Registry(registry) => {
                self.executor.plane.set_egress_sources(registry.egress_sources());
                self.outputs.registry.send_replace(registry);
            }
            Output::Containers(latest) => drop(self.outputs.containers.send_replace(latest)),
            Output::Inventory(latest) => drop(self.outputs.inventory.send_replace(latest)),
            Output::Projects(latest) => {
                self.outputs.projects.send_if_modified(|current| {
                    let previous = current.replace(latest);
                    previous != *current
                });
            }
            Output::LookupOrder(latest) => {
                self.lookup_orders.retain(|_, sender| !sender.is_closed());
                for (sandbox, networks) in latest {
                    self.lookup_orders.entry(sandbox).or_default().send_replace(networks);
                }
            }
            Output::Expected(names) => self.expected.set(names),
        }
    }
}
