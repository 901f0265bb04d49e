mod background;

use std::{
    ffi::OsString, os::unix::process::CommandExt, path::Path, process::Command, time::Duration,
};

use anyhow::Context;
use clap::Args;
use nix::unistd::{AccessFlags, access};
use weft_api::types::{Attached, Sandbox};
use weft_control::cluster::lookup::Reference;
use weft_host::sandbox;
use weft_model::CollectTree as _;
use weft_terminal::{consent, duration, output::Output};

use super::{
    attach::EndpointOptions,
    container,
    network_mode::{NetworkAttachment, NetworkMode},
    resolver_files::{HostFiles, ResolverOptions},
    supervisor::{self, Supervised},
    unattached::Unattached,
};
use crate::Client;

/// Run a command in a new network namespace
///
/// The command sees only the networks that you attach, and uses weft for DNS. Its endpoints are
/// removed when it exits.
///
/// --network also accepts `host` for the host's network, `none` for no network, and
/// `container:NAME` to share the namespace of a local container.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft run --network appnet --name web -d -- python3 -m http.server 80
  weft run --network appnet --network dbnet --name worker -- ./worker
  weft run --network container:web --name debug -- tcpdump -i eth0")]
pub(crate) struct Run {
    /// Attach to a network. Static addresses apply to the first network. The network with the
    /// highest gw-priority (default: 0) provides the default route, and the first one wins a tie
    #[arg(long, value_name = "NETWORK[,gw-priority=N]|host|none|container:NAME", required = true)]
    network: Vec<String>,
    #[command(flatten)]
    endpoint: EndpointOptions,
    #[command(flatten)]
    resolver: ResolverOptions,
    /// Run in the background and print the process ID
    #[arg(long, short)]
    detach: bool,
    /// Maximum time to drain connections before passing SIGTERM or SIGINT to the command, or 0 to
    /// disable draining (default: 10s for a service backend, otherwise 0)
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    drain_timeout: Option<Duration>,
    /// Internal: run as the child of the supervisor with this process ID
    #[arg(long, hide = true)]
    supervised_by: Option<u32>,
    /// Internal: run as a background process of `--detach`
    #[arg(long, hide = true)]
    background: bool,
    /// Command to run, with its arguments
    #[arg(required = true, last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl crate::Cli {
    /// Returns whether the command is `weft run` or the executor, which pass the caller's umask and
    /// environment on to other programs.
    pub fn runs_user_command(&self) -> bool {
        match &self.command {
            crate::Command::Compose(compose) => compose.is_executor(),
            command => matches!(command, crate::Command::Run(_)),
        }
    }
}

impl Run {
    pub(crate) fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        ensure_executable(&self.command)?;
        match (self.supervised_by, self.detach) {
            (Some(parent), _) => supervisor::exec_supervised(parent, &self.command),
            (None, true) if self.background => background::monitor(agent),
            (None, true) => background::start(out),
            (None, false) => self.exec_command(agent),
        }
    }

    /// Sets up the namespace and runs the command, either in place of this process or as a
    /// supervised child. Returns only on failure.
    fn exec_command(mut self, agent: &Client) -> anyhow::Result<()> {
        let name = self.endpoint.name.clone();

        let default_timeout =
            if self.endpoint.is_backend() { DRAIN_TIMEOUT } else { Duration::ZERO };
        let drain_timeout = self.drain_timeout.unwrap_or(default_timeout);

        let mode = NetworkMode::read(&self.network, &self.endpoint)?;
        check_resolver_options(&mode, &self.resolver)?;
        self.endpoint.label.extend(self.resolver.label());

        // Read the host's DNS settings now, while this process is still in the host's namespaces.
        let host = HostFiles::read()?;
        if self.background {
            nix::unistd::setsid().context("cannot detach from the terminal session")?;
        }

        // Record a command without an endpoint in a file, so that `weft ps` can list it.
        let records = agent.directory().join(UNATTACHED);
        let record = match &mode {
            NetworkMode::Networks(_) => None,
            NetworkMode::Isolated | NetworkMode::Host | NetworkMode::Container(_) => {
                let name = self.endpoint.name.clone();
                let network = Reference::new(&self.network[0]).as_str().to_owned();
                Some(Unattached::record(&records, name, network)?)
            }
        };

        let attached = enter_namespace(agent, mode, self.endpoint, &self.resolver, &host)?;
        if self.background {
            background::notify_monitor(&attached)?;
        }

        // To drain the endpoints before the command stops, run it as a child instead of calling
        // `exec`. This process can then intercept the termination signals.
        if !attached.is_empty() && !drain_timeout.is_zero() {
            let endpoints = attached.iter().map(|attached| attached.endpoint.id).collect_tree();
            let command = Supervised { name: &name, command: &self.command };
            let ended = supervisor::supervise(agent, &endpoints, drain_timeout, &command);
            // Ignore a failure. An agent that is down removes the endpoints at its next start,
            // because the namespace is gone.
            let _ = crate::wait(detach_all(agent, &attached));
            std::process::exit(ended?);
        }

        let (program, arguments) = self.command.split_first().expect("clap requires a command");
        let error = Command::new(program).args(arguments).exec();

        // `exec` has failed, so undo the setup.
        crate::wait(detach_all(agent, &attached))?;
        if let Some(record) = record {
            record.delete(&records)?;
        }
        Err(error).with_context(|| format!("cannot run {}", program.display()))
    }
}

/// Rejects the DNS options that would have no effect in `mode`.
fn check_resolver_options(mode: &NetworkMode, resolver: &ResolverOptions) -> anyhow::Result<()> {
    if matches!(mode, NetworkMode::Isolated | NetworkMode::Host)
        && let Some(option) = resolver.first_network_flag()
    {
        anyhow::bail!("{option} cannot be used with --network host or --network none");
    }
    let has_dns_servers = resolver.label().is_some();
    if has_dns_servers && matches!(mode, NetworkMode::Container(_)) {
        anyhow::bail!(
            "--dns cannot be used with --network container:NAME, which shares that container's \
             DNS servers"
        );
    }
    Ok(())
}

/// Moves this process into the command's namespaces. Returns the endpoints to detach when it exits.
fn enter_namespace(
    agent: &Client,
    mode: NetworkMode,
    endpoint: EndpointOptions,
    resolver: &ResolverOptions,
    host: &HostFiles,
) -> anyhow::Result<Vec<Attached>> {
    let hostname = resolver.hostname(&endpoint.name);

    let attached = match mode {
        NetworkMode::Networks(networks) => {
            sandbox::enter_new(&hostname)?;
            let attached = crate::wait(attach_all(agent, networks, endpoint))?;
            if let Err(error) = resolver.apply(host, &attached) {
                crate::wait(detach_all(agent, &attached))?;
                return Err(error);
            }
            attached
        }
        NetworkMode::Isolated => {
            sandbox::enter_new(&hostname)?;
            Vec::new()
        }
        NetworkMode::Host => {
            sandbox::leave_host(&hostname)?;
            Vec::new()
        }
        NetworkMode::Container(name) => {
            let container = crate::wait(container::find(agent, &name))?;
            sandbox::enter_shared(&container.namespace, &hostname)?;
            resolver.apply(host, &container.endpoints)?;
            // The endpoints belong to the other container, so they must not be detached on
            // exit.
            Vec::new()
        }
    };
    Ok(attached)
}

/// Checks that the executable exists before creating any endpoint. With `--detach`, a later `exec`
/// failure could not be reported.
fn ensure_executable(command: &[OsString]) -> anyhow::Result<()> {
    let program = Path::new(command.first().expect("clap requires a command"));
    let is_program = |path: &Path| access(path, AccessFlags::X_OK).is_ok() && path.is_file();
    let found = match program.components().count() {
        1 => {
            let path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
            std::env::split_paths(&path).any(|directory| is_program(&directory.join(program)))
        }
        _ => is_program(program),
    };
    let name = program.display();
    anyhow::ensure!(
        found,
        "executable {name} not found on this host; install it or specify its path"
    );
    Ok(())
}

/// The directories that `execvp(3)` searches if `PATH` is not set.
const DEFAULT_PATH: &str = "/bin:/usr/bin";

/// The directory, next to the agent's socket, that records running commands without an endpoint.
pub(crate) const UNATTACHED: &str = "unattached";

/// Attaches this process's namespace to each network in turn. If one fails, detaches the earlier
/// ones.
async fn attach_all(
    agent: &Client,
    networks: Vec<NetworkAttachment>,
    endpoint: EndpointOptions,
) -> anyhow::Result<Vec<Attached>> {
    let sandbox = Sandbox::Pid(std::process::id());
    let mut networks = networks.into_iter();
    let first = networks.next().expect("clap requires a network");
    let NetworkAttachment { network, gateway_priority } = first;
    let force = endpoint.force;
    let mut request = endpoint.into_request(network, sandbox, None, gateway_priority)?;
    consent::for_attaching(agent, force, &request).await?;

    let mut attached = Vec::new();
    loop {
        match agent.attach(&request).await {
            Ok(endpoint) => attached.push(endpoint),
            Err(error) => {
                detach_all(agent, &attached).await?;
                return Err(error.into());
            }
        }

        let Some(next) = networks.next() else { return Ok(attached) };
        request.network = next.network;
        request.gateway_priority = next.gateway_priority;
        // Static addresses and published ports apply only to the first network.
        request.addresses.clear();
        request.ports.clear();
        request.mac = None;
    }
}

/// Detaches the endpoints immediately, without waiting for the agent to detect that the namespace
/// is gone.
async fn detach_all(agent: &Client, attached: &[Attached]) -> anyhow::Result<()> {
    for endpoint in attached {
        agent.detach(endpoint.endpoint.id, None).await?;
    }
    Ok(())
}

/// The default drain timeout for a service backend.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
