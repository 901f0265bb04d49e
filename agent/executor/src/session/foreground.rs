//! Runs the Compose commands that have the user's own streams: `exec` and `logs`.

use std::{
    fs::File,
    io,
    os::{fd::AsFd as _, unix::process::CommandExt as _},
    process::{self, Command, Stdio},
    thread,
};

use anyhow::Context as _;
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use weft_remote::Exited;

use crate::{
    operations::programs::Programs,
    protocol::system::{Foreground, ForegroundVerb},
};

/// Replaces this process with a Compose command on this host.
pub fn run_here(command: &Foreground) -> anyhow::Result<!> {
    Err(compose(&Programs::find()?, command).exec()).context("cannot run Compose")
}

/// Runs a command for a client, with the streams of its login.
pub(super) fn run_for_client(programs: &Programs, command: &Foreground) -> anyhow::Result<()> {
    let mut compose = compose(programs, command);
    match command.verb {
        ForegroundVerb::Exec => Err(compose.exec()).context("cannot run Compose"),
        ForegroundVerb::Logs => run_until_input_ends(compose),
    }
}

fn compose(programs: &Programs, command: &Foreground) -> Command {
    let verb: &[&str] = match command.verb {
        ForegroundVerb::Exec => &["exec"],
        ForegroundVerb::Logs => &["logs", "--no-color"],
    };

    let mut compose = programs.compose("/");
    compose.args(["-p", &command.project]).args(verb).args(&command.arguments);
    compose
}

/// Compose may run as root, and then survive the signal. SSH would wait for its output to close, so
/// both streams pass through this process.
fn run_until_input_ends(mut compose: Command) -> anyhow::Result<()> {
    compose.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    let mut child = compose.spawn().context("cannot run Compose")?;

    let group = Pid::from_raw(child.id().try_into()?);
    thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        let _ = killpg(group, Signal::SIGTERM);
        process::exit(0);
    });

    let mut errors = child.stderr.take().expect("stderr is piped");
    let error_copier = thread::spawn(move || io::copy(&mut errors, &mut io::stderr()));
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    if io::copy(&mut child.stdout.take().expect("stdout is piped"), &mut output).is_err() {
        let _ = killpg(group, Signal::SIGTERM);
        return Ok(());
    }
    let _ = error_copier.join();

    if child.wait()?.success() { Ok(()) } else { Err(Exited(1).into()) }
}
