//! Typed `Context` methods with which jobs run operations and publish results.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use rand::RngExt as _;
use tokio::time::{sleep, timeout};
use weft_container::engine::{ContainerInspect, ContainerSummary};
use weft_control::{
    Snapshot,
    refusal::Refusal,
    request::{Answer, Request},
};
use weft_findings::Found;
use weft_model::NetworkId;

use super::jobs::Context;
use crate::{
    answers::{RETRY_INTERVAL, RETRY_WINDOW, is_transient},
    api::{ApiRequest, ApiResponse, ClientError, DEADLINE, NetworkInspect},
    effect::{DefaultRoutes, Events, Operation, Outcome, Output, Topic},
    registry::RegistryState,
    stored::{DaemonProcess, Selection, StoredContainer},
};

/// The timeout for Docker API requests that do not wait on a container, with headroom for a busy
/// host.
pub(super) const API_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs an operation, and unwraps the variant of `Outcome` that belongs to it.
macro_rules! run {
    ($cx:expr, $operation:expr, $variant:ident) => {
        match $cx.perform($operation).await {
            Outcome::$variant(outcome) => outcome,
            _ => unreachable!("each operation has one kind of outcome"),
        }
    };
}

impl Context {
    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        self.read(|state| Arc::clone(&state.snapshot))
    }

    pub(super) fn registry(&self) -> Arc<RegistryState> {
        self.read(|state| Arc::clone(&state.store.latest))
    }

    /// Returns whether the event stream is open, which shows that the daemon has started.
    pub(super) fn is_watching(&self) -> bool {
        self.read(|state| state.watch.is_open)
    }

    pub(super) fn random(&self) -> [u8; 16] {
        self.edit(|state| state.random.random())
    }

    pub(super) fn show(&self, output: Output) {
        self.environment().show(output);
    }

    pub(super) fn report(&self, topic: Topic, findings: impl IntoIterator<Item = Found>) {
        self.environment().report(topic, findings.into_iter().collect());
    }

    pub(super) async fn answer(&self, operation: Operation) -> Result<Answer, Refusal> {
        run!(self, operation, Answer)
    }

    /// Repeats an operation while the controller is busy, because Docker does not retry.
    pub(super) async fn retry(&self, operation: impl Fn() -> Operation) -> Result<Answer, Refusal> {
        let deadline = self.now().uptime + RETRY_WINDOW;
        loop {
            match self.answer(operation()).await {
                Err(refusal) if is_transient(&refusal) && self.now().uptime < deadline => {}
                outcome => return outcome,
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    pub(super) async fn control(&self, request: Request) -> Result<(), Refusal> {
        self.answer(Operation::Control(request)).await.map(drop)
    }

    pub(super) async fn control_network(&self, request: Request) -> Result<NetworkId, Refusal> {
        self.answer(Operation::Control(request)).await?.value()
    }

    pub(super) async fn watch(&self) -> Result<Events, ClientError> {
        let opened = timeout(DEADLINE, async { run!(self, Operation::Watch, Events) }).await;
        opened.map_err(|_| ClientError::TimedOut { path: "/events".into() })?
    }

    pub(super) async fn send(&self, request: ApiRequest) -> Result<Bytes, ClientError> {
        let sent = async { run!(self, Operation::Api(request.clone()), Api) };
        let response = timeout(DEADLINE, Box::pin(sent)).await;
        response.map_err(|_| ClientError::TimedOut { path: request.path() })?
    }

    pub(super) async fn get<T: ApiResponse>(&self, request: ApiRequest) -> Result<T, ClientError> {
        request.decode(&self.send(request.clone()).await?)
    }

    /// Inspects a Docker network, given its name or ID.
    pub(super) async fn network(&self, network: &str) -> Result<NetworkInspect, ClientError> {
        self.get(ApiRequest::Network(network.into())).await
    }

    pub(super) async fn container(&self, id: &str) -> Result<ContainerInspect, ClientError> {
        self.get(ApiRequest::Container(id.into())).await
    }

    /// Returns the list entry of the container `name`, if there is one.
    pub(super) async fn summary_of(
        &self,
        name: &str,
    ) -> Result<Option<ContainerSummary>, ClientError> {
        let listed: Vec<ContainerSummary> = self.get(ApiRequest::Named(name.into())).await?;
        Ok(listed.into_iter().find(|container| container.name() == Some(name)))
    }

    pub(super) async fn read_daemon(&self, pid: u32) -> Option<DaemonProcess> {
        run!(self, Operation::ReadDaemon(pid), Daemon)
    }

    pub(super) async fn read_stored(&self, root: &Path, which: Selection) -> Vec<StoredContainer> {
        run!(self, Operation::ReadStored(root.into(), which), Stored)
    }

    pub(super) async fn read_servers(&self) -> Result<Vec<String>, String> {
        run!(self, Operation::ReadServers, Servers)
    }

    pub(super) async fn read_routes(&self, sandbox: &Path) -> Option<DefaultRoutes> {
        run!(self, Operation::ReadRoutes(sandbox.into()), Routes)
    }

    pub(super) async fn find_sandbox(&self, sandboxes: Vec<PathBuf>) -> bool {
        run!(self, Operation::FindSandbox(sandboxes), Exists)
    }

    pub(super) async fn find_volume(&self, pid: u32, paths: BTreeSet<String>) -> Option<String> {
        run!(self, Operation::FindVolume(pid, paths), Volume)
    }
}
