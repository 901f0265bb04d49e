//! The `weft` network driver and IPAM driver for Docker.
//!
//! The driver in [`weft_docker`] makes all decisions. It answers the calls that `plugin` receives,
//! and `executor` performs its operations. `registry` persists the state that Docker sends only
//! once. `resolver` serves DNS inside each container.

mod exit;
mod plugin;
mod project;
mod resolver;
mod colliding_names;
mod executor;
mod outputs;
mod files;
mod client;
mod activation;
mod registry;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_api::types::{CreateNetwork, ProjectOnHost};
use weft_container::{engine::ContainerSummary, inspected::Inventory};
use weft_control::refusal::{Refusal, RefusalKind};
use weft_desired::EgressSources;
use weft_docker::{
    api::{ApiRequest, ClientError},
    driver::Driver,
    effect::Scope,
    identifiers::PLUGIN,
};
use weft_host::{
    config::Config,
    socket::{self, SocketError},
};
use weft_model::{Chain, Endpoint, EndpointId, Label, Network, NetworkId};

pub use self::registry::RegistryError;
use self::{client::Client, executor::Executor, outputs::Outputs, plugin::Caller};
use crate::{
    control::{Control, Snapshots},
    dns::Listeners,
    engines::{exit::Account, program::Program},
    health::EngineContainers,
};

/// The file name of the Swarm driver socket, in the same directory as the API socket.
pub const SWARM_SOCKET: &str = "swarm.sock";

/// The paths that the Docker integration uses.
#[derive(Clone, Debug)]
pub struct Places {
    pub state_dir: PathBuf,
    /// The directory in which Docker discovers plugin sockets.
    pub plugin_dir: PathBuf,
    /// The socket to which the managed Swarm plugin forwards Docker's calls.
    pub swarm_socket: PathBuf,
    /// The Docker Engine API socket.
    pub socket: PathBuf,
}

impl Places {
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            state_dir: config.state_dir.clone(),
            plugin_dir: config.docker_plugin_dir.clone(),
            swarm_socket: config.socket.with_file_name(SWARM_SOCKET),
            socket: config.docker_socket.clone(),
        }
    }
}

/// A handle to the Docker driver. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    driver: Driver,
    outputs: Arc<Outputs>,
    client: Client,
}

impl Handle {
    /// Returns the weft networks whose Docker network was removed from this host at least `age`
    /// ago, and forgets them, so that each is returned once.
    pub(crate) async fn take_released(&self, age: Duration) -> Vec<NetworkId> {
        self.driver.take_released(age).await.unwrap_or_default()
    }

    /// Returns the weft networks that are bound to a local Docker network.
    pub(crate) fn bound(&self) -> BTreeSet<NetworkId> {
        self.outputs.registry.borrow().bound()
    }

    /// Subscribes to the Docker container and health status of each local endpoint.
    pub fn containers(&self) -> watch::Receiver<Arc<EngineContainers>> {
        self.outputs.containers.subscribe()
    }

    /// Subscribes to the details of the containers that use a local endpoint.
    pub(crate) fn inventory(&self) -> watch::Receiver<Arc<Inventory>> {
        self.outputs.inventory.subscribe()
    }

    /// Subscribes to the containers of the projects that use weft. `None` until Docker responds.
    pub(crate) fn projects(&self) -> watch::Receiver<Option<Vec<weft_dns::Container>>> {
        self.outputs.projects.subscribe()
    }

    /// Returns how the container that had `endpoint` has exited, or `None` if it has been removed.
    pub(crate) async fn account(&self, endpoint: &Endpoint) -> Result<Option<Account>, NoAccount> {
        exit::account(&self.client, endpoint).await.map_err(|error| match error {
            ClientError::Unreachable { .. } => NoAccount::Stopped,
            error => NoAccount::Failed(Chain(&error).to_string()),
        })
    }

    /// Returns the image and command line of the container that has `endpoint`, or `None` if it
    /// cannot be inspected.
    pub(crate) async fn program(&self, endpoint: EndpointId) -> Option<Program> {
        let id = self.outputs.containers.borrow().get(&endpoint)?.id.clone();
        self.client.inspect(&id, Program::NEEDS).await.ok().map(Program)
    }

    /// Returns the containers of `network` that do not run, or `None` if Docker does not list them.
    pub(crate) async fn stopped(&self, network: &Network) -> Option<Vec<ContainerSummary>> {
        let registry = Arc::clone(&self.outputs.registry.borrow());
        let bound =
            registry.networks.iter().filter(|(_, docker)| docker.network == Some(network.id));
        let ids: Vec<_> = bound.map(|(id, _)| id.as_str()).collect();
        if ids.is_empty() {
            return Some(Vec::new());
        }

        let needed = ["Names", "Labels", "NetworkSettings.Networks.*.NetworkID"];
        let mut stopped = self.client.list(&ApiRequest::Stopped, &needed).await.ok()?;
        stopped.retain(|container| {
            container.networks().any(|(name, settings)| {
                Label::standing_for(name) == network.name
                    || ids.contains(&settings.network_id.as_str())
            })
        });
        Some(stopped)
    }

    /// Returns this host's containers, networks and volumes for the Compose project `name`. Also
    /// reports whether each host path in `paths`, one per line, holds data.
    pub(crate) async fn project(
        &self,
        name: &str,
        paths: String,
    ) -> Result<ProjectOnHost, Refusal> {
        let failed = |error: &(dyn std::error::Error + 'static)| {
            let message = format!("cannot read project {name} from Docker: {}", Chain(error));
            Refusal::new(RefusalKind::Unavailable, message)
        };

        let mut bodies = <[Bytes; 3]>::default();
        for (body, path) in bodies.iter_mut().zip(project::LISTS) {
            *body = match self.client.read(path).await {
                Ok(body) => body,
                Err(ClientError::Unreachable { .. } | ClientError::Podman { .. }) => {
                    return Ok(ProjectOnHost::default());
                }
                Err(error) => return Err(failed(&error)),
            };
        }
        let lists = project::Lists::decode(&bodies).map_err(|error| failed(&error))?;

        let name = name.to_owned();
        Ok(weft_storage::off_worker(move || project::read(&name, &lists, &paths)).await)
    }

    /// Sets a container's restart policy to `no`. Succeeds if the container does not exist.
    pub(crate) async fn disable_restart(&self, name: &str) -> Result<(), String> {
        match self.client.disable_restart(name).await {
            Err(error) if !error.is_missing() => Err(Chain(&error).to_string()),
            _ => Ok(()),
        }
    }

    /// Stops a container and waits until it has exited.
    ///
    /// # Errors
    ///
    /// Fails if Docker is unreachable or rejects the request.
    pub async fn stop_container(&self, id: &str) -> Result<(), Refusal> {
        self.client.stop_container(id).await.map_err(|error| {
            Refusal::new(
                RefusalKind::Failed,
                format!("cannot stop container {id}: {}", Chain(&error)),
            )
        })
    }

    /// Waits up to 10 s until `network` has been added to the local Docker daemon, provided that
    /// the daemon is running. With `None`, waits for all networks that are to be added on every
    /// host. Returns the networks that Docker still lacks.
    ///
    /// The record of `network` need not have reached this node yet.
    pub(crate) async fn wait_until_added(
        &self,
        network: Option<NetworkId>,
    ) -> Result<Vec<NetworkId>, Refusal> {
        self.driver.wait_until_added(network).await
    }

    /// Returns whether a Docker daemon is running. A daemon that does not answer a ping within a
    /// second counts as running.
    pub(crate) async fn is_running(&self) -> bool {
        let ping = self.client.send(&ApiRequest::Ping);
        !matches!(tokio::time::timeout(Duration::from_secs(1), ping).await, Ok(Err(_)))
    }

    /// Creates a weft network, or reuses an existing one that matches `request`, and has it added
    /// to Docker on every current and future host. Returns once the local Docker daemon has the
    /// network.
    ///
    /// # Errors
    ///
    /// Fails if the local Docker daemon is unreachable or rejects the network, or if the weft
    /// network cannot be created.
    pub async fn create_everywhere(&self, request: CreateNetwork) -> Result<NetworkId, Refusal> {
        self.driver.create_everywhere(request).await
    }
}

/// The reason why Docker could not report how a container exited.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoAccount {
    #[error("Docker is not running")]
    Stopped,
    #[error("{0}")]
    Failed(String),
}

/// The running Docker plugin server.
pub struct Docker {
    handle: Handle,
    sockets: [PathBuf; 2],
    stop: CancellationToken,
    calls: TaskTracker,
}

impl Docker {
    /// Starts serving plugin calls and watching Docker's events.
    ///
    /// # Errors
    ///
    /// Fails if a plugin socket cannot be bound or the registry cannot be read.
    pub async fn start(
        places: &Places,
        control: Control,
        snapshots: Snapshots,
        listeners: Listeners,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) -> Result<Self, StartError> {
        let (file, registry) = registry::open(&places.state_dir)?;
        let registry = Arc::new(registry);
        let outputs = Arc::new(Outputs::default());
        outputs.registry.send_replace(Arc::clone(&registry));

        let client = Client::new(&places.socket, tracker.clone());
        let executor = Executor {
            client: client.clone(),
            control: control.clone(),
            plane: listeners.plane().clone(),
            file,
            outputs: Arc::clone(&outputs),
            expected: listeners.expected().await,
            reporters: Mutex::default(),
        };
        let (driver, task) = Driver::new(registry, snapshots, Box::new(executor), rand::random());

        // Serve plugin calls on two sockets: one for the local daemon, and one for Swarm.
        let local = places.plugin_dir.join(format!("{PLUGIN}.sock"));
        let handle = Handle { driver: driver.clone(), outputs: Arc::clone(&outputs), client };
        let stop_calls = stop.child_token();
        let calls = TaskTracker::new();
        for (socket, scope) in [(&local, Scope::Local), (&places.swarm_socket, Scope::Swarm)] {
            let listener = socket::bind(socket, None)
                .await
                .map_err(|source| StartError::Socket { socket: socket.clone(), source })?;
            let router = plugin::router(driver.clone(), scope);
            let served =
                axum::serve(listener, router.into_make_service_with_connect_info::<Caller>())
                    .with_graceful_shutdown(stop_calls.clone().cancelled_owned());
            calls.spawn(async move {
                if let Err(error) = served.await {
                    tracing::error!(error = %Chain(&error), "Docker plugin server failed");
                }
            });
        }

        // Start the containers' DNS listeners and the task that runs the driver.
        let sockets = [local, places.swarm_socket.clone()];
        let docker = Self { handle, sockets, stop: stop_calls, calls };
        let opening = listeners.opening();
        tracker.spawn(resolver::serve(outputs, control, listeners, opening, stop.child_token()));
        tracker.spawn(stop.child_token().run_until_cancelled_owned(task));
        Ok(docker)
    }

    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Stops accepting plugin calls and waits up to `grace` for calls in progress.
    pub async fn stop(&self, grace: Duration) {
        // Remove the sockets first. Docker retries cleanly if a socket is missing, but resends an
        // interrupted call with an empty body.
        self.sockets.iter().for_each(|socket| remove(socket));
        self.stop.cancel();
        self.calls.close();
        if tokio::time::timeout(grace, self.calls.wait()).await.is_err() {
            tracing::warn!("timed out waiting for Docker plugin calls to finish");
        }
    }
}

/// Loads the egress source addresses of Docker's networks from the registry. The data plane needs
/// them before its first pass, or that pass would remove their rules.
pub(crate) fn stored_egress_sources(state_dir: &Path) -> EgressSources {
    // Ignore an unreadable registry here, because `Docker::start` reports it.
    registry::open(state_dir).map_or_default(|(_, registry)| registry.egress_sources())
}

fn remove(socket: &Path) {
    if let Err(error) = fs::remove_file(socket) {
        tracing::debug!(socket = %socket.display(), %error, "failed to remove Docker plugin socket");
    }
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error(
        "cannot listen on Docker plugin socket {} (change docker_plugin_dir, or set docker = false)",
        socket.display()
    )]
    Socket { socket: PathBuf, source: SocketError },
}
