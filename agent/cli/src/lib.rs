//! The `weft` command line, with one module per command, in the groups of `weft --help`.
//!
//! Most commands send a request to the agent's API socket and print the response as a table or as
//! JSON. `weft agent` runs the [`Daemon`]. Setup commands such as `init`, `join` and `install`
//! work directly on the host's files and need no agent.

#[cfg(test)]
mod printed_commands;
#[cfg(test)]
mod reference;
mod habits;
mod help;
mod network_flag;
mod troubleshooting;
mod monitoring;
mod cluster;
mod setup;
mod networks;
mod containers;
mod services;
mod common;

use std::{
    io,
    path::{Path, PathBuf},
    pin::Pin,
    process::ExitCode,
};

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use weft_api::client::{self, Client, ClientError};
use weft_host::{
    config::{self, Config},
    state_files::StaleState,
    text_file,
};
use weft_model::Chain;
use weft_remote::Exited;
use weft_terminal::{
    findings,
    output::{self, Format, Output},
};

use self::{
    cluster::{authority, backup, issuer, nodes, token},
    containers::{attach, detach, drain, inspect, port, ps, run},
    monitoring::{dashboard, events, flows, status, top},
    networks::{apply, docker, expose, network, policy},
    services::{publish, service},
    setup::{agent, completion, init, install, join, up, version},
    troubleshooting::{bundle, check, ping, resolve, trace, why},
};

/// A container overlay network for hosts that do not run Kubernetes
///
/// weft runs one agent per host and needs no manager node or database. Run `weft up` on the first
/// host only, and add the others with `weft node add HOST`. Then create a network for your containers.
///
/// Every command that takes a NETWORK argument also accepts it as `--network NETWORK`.
#[derive(Debug, Parser)]
#[command(name = "weft", version = weft_api::version(), max_term_width = 100, help_template = help::template())]
#[command(after_help = "Examples:
  h1# weft up
  h1# weft node add root@h2 root@h3
  h1# weft network create appnet --docker --encrypted
  h1# docker run -d --network appnet --name web nginx
  h2# docker run --rm --network appnet alpine wget -qO- http://web/")]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    global: Global,
}

/// The daemon's entry point, which runs the agent until it receives a termination signal. The binary
/// supplies it, so that this crate need not depend on the daemon.
pub type Daemon = fn(Config) -> anyhow::Result<()>;

/// Options accepted by every command.
#[derive(Args, Debug)]
struct Global {
    /// Path of the agent's API socket
    #[arg(long, global = true, env = "WEFT_SOCKET", value_name = "PATH", default_value = config::DEFAULT_SOCKET)]
    socket: PathBuf,
    /// Output format
    #[arg(long, global = true, value_enum, value_name = "FORMAT", default_value = "table")]
    format: Format,
}

#[derive(Debug, Subcommand)]
enum Command {
    Up(up::Up),
    Init(init::Init),
    Join(join::Join),
    Agent(agent::Agent),
    Token(token::Token),
    Backup(backup::Backup),
    Install(install::Install),
    Uninstall(install::Uninstall),
    Purge(install::Purge),
    Network(network::Network),
    Service(service::Service),
    Policy(policy::Policy),
    Apply(apply::Apply),
    Export(apply::Export),
    Publish(publish::Publish),
    Unpublish(publish::Unpublish),
    Port(port::Port),
    Attach(attach::Attach),
    Detach(detach::Detach),
    Drain(drain::Drain),
    Expose(expose::Expose),
    Hide(expose::Hide),
    Run(run::Run),
    Ps(ps::Ps),
    Inspect(inspect::Inspect),
    Nodes(nodes::Nodes),
    Node(nodes::Node),
    Issuer(issuer::Issuer),
    Authority(authority::Authority),
    Docker(docker::Docker),
    Compose(weft_compose::Compose),
    Status(status::Status),
    Check(check::Check),
    Ping(ping::Ping),
    Trace(trace::Trace),
    Why(why::Why),
    Top(top::Top),
    Flows(flows::Flows),
    Dashboard(dashboard::Dashboard),
    Resolve(resolve::Resolve),
    Events(events::Events),
    Bundle(bundle::Bundle),
    Completion(completion::Completion),
    Version(version::Version),
}

/// Reads a text file, or standard input if `path` is `-`.
fn read_input(path: &Path) -> io::Result<String> {
    if path.as_os_str() == "-" { text_file::read_from(io::stdin()) } else { text_file::read(path) }
}

impl Cli {
    /// Parses the arguments of this process, or exits with a usage error.
    pub fn from_command_line() -> Self {
        let words = network_flag::as_positional(std::env::args_os().collect());
        Self::try_parse_from(&words)
            .unwrap_or_else(|error| habits::explain(error, &Self::command(), &words).exit())
    }

    /// Runs the command. An error is printed to standard error on one line, with its causes.
    ///
    /// Exit codes: 0 success, 1 failure, 2 usage error, 3 agent unreachable, 4 drain incomplete, 5
    /// findings or failed checks, 6 stale copy of a state directory, 78 invalid configuration under systemd.
    pub fn execute(self, daemon: Daemon) -> ExitCode {
        let is_agent = matches!(self.command, Command::Agent(_));
        match self.dispatch(daemon) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) if is_broken_pipe(&error) => ExitCode::SUCCESS,
            // The command has already printed the findings.
            Err(error) if error.is::<findings::Unhealthy>() => ExitCode::from(5),
            Err(error) => {
                if let Some(Exited(code)) = error.downcast_ref() {
                    return ExitCode::from(*code);
                }
                output::report(Chain(error.as_ref()));
                match error.downcast_ref() {
                    Some(error) if ClientError::is_unreachable(error) => ExitCode::from(3),
                    Some(ClientError::TimedOut { .. }) => ExitCode::from(3),
                    _ if error.is::<drain::DrainIncomplete>() => ExitCode::from(4),
                    _ if error.is::<StaleState>() => ExitCode::from(6),
                    _ if is_agent && agent::is_restart_futile(&error) => {
                        ExitCode::from(agent::EX_CONFIG)
                    }
                    _ => ExitCode::FAILURE,
                }
            }
        }
    }

    fn dispatch(self, daemon: Daemon) -> anyhow::Result<()> {
        let Global { socket, format } = self.global;
        let client = Client::for_command(&socket);
        let stdout = &mut io::stdout().lock();
        let out = &mut Output::new(format, stdout);

        match self.command {
            // The agent and `weft run` change namespaces, so they must start before any thread
            // does.
            Command::Agent(command) => command.run(socket, daemon),
            Command::Run(command) => command.run(&client, out),
            Command::Completion(command) => command.run(out),
            Command::Up(command) => wait(command.run(&client, out)),
            Command::Init(command) => command.run(out),
            Command::Backup(command) => command.run(&client, out),
            Command::Install(command) => command.run(out),
            Command::Uninstall(command) => command.run(out),
            Command::Purge(command) => command.run(out),
            Command::Join(command) => wait(command.run(out)),
            Command::Token(command) => wait(command.run(&client, out)),
            Command::Network(command) => wait(command.run(&client, out)),
            Command::Service(command) => wait(command.run(&client, out)),
            Command::Policy(command) => wait(command.run(&client, out)),
            Command::Apply(command) => wait(command.run(&client, out)),
            Command::Export(command) => wait(command.run(&client, out)),
            Command::Publish(command) => wait(command.run(&client, out)),
            Command::Unpublish(command) => wait(command.run(&client, out)),
            Command::Port(command) => wait(command.run(&client, out)),
            Command::Attach(command) => wait(command.run(&client, out)),
            Command::Detach(command) => wait(command.run(&client, out)),
            Command::Drain(command) => wait(command.run(&client, out)),
            Command::Expose(command) => wait(command.run(&client, out)),
            Command::Hide(command) => wait(command.run(&client, out)),
            Command::Ps(command) => wait(command.run(&client, out)),
            Command::Inspect(command) => wait(command.run(&client, out)),
            Command::Version(command) => wait(command.run(&client, out)),
            Command::Docker(command) => wait(command.run(&client, out)),
            Command::Compose(command) => wait(command.run(&client, out)),
            Command::Nodes(command) => wait(command.run(&client, out)),
            Command::Node(command) => wait(command.run(&client, out)),
            Command::Issuer(command) => wait(command.run(&client, out)),
            Command::Authority(command) => wait(command.run(&client, out)),
            Command::Status(command) => wait(command.run(&client, out)),
            Command::Check(command) => wait(command.run(&client, out)),
            Command::Ping(command) => wait(command.run(&client, out)),
            Command::Trace(command) => wait(command.run(&client, out)),
            Command::Why(command) => wait(command.run(&client, out)),
            Command::Top(command) => wait(command.run(&client, out)),
            Command::Flows(command) => wait(command.run(&client, out)),
            Command::Dashboard(command) => wait(command.run(client, out)),
            Command::Resolve(command) => wait(command.run(&client, out)),
            Command::Events(command) => wait(command.run(&client, out)),
            Command::Bundle(command) => wait(command.run(&client, out)),
        }
    }
}

/// Runs `future` to completion on a new single-threaded runtime.
fn wait<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    // Boxed, so that `block_on` is not compiled again for each command.
    let future: Pin<Box<dyn Future<Output = _>>> = Box::pin(future);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(future)
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|e| e.kind() == io::ErrorKind::BrokenPipe)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_has_an_example() {
        fn check(command: &clap::Command) {
            for sub in command
                .get_subcommands()
                .filter(|sub| !sub.is_hide_set() && sub.get_name() != "help")
            {
                let help = sub.get_after_help().map_or_default(ToString::to_string);
                let parent = sub.has_subcommands();
                assert!(parent || help.contains("Example"), "{} has no example", sub.get_name());
                check(sub);
            }
        }
        check(&Cli::command());
    }
}
