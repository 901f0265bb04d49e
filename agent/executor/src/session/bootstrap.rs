//! Finds a weft binary on a host, and waits until it is ready as the executor.
//!
//! `bootstrap.sh` prefers the host's own weft. If that speaks another protocol, the script asks for
//! this binary's checksum, and then for the binary itself unless it has a copy. Its lines start with
//! [`MARK`], because the login shell can print anything before them.

use std::{
    env,
    fs::{self, File},
    io::{self, Read, Write},
    path::Path,
    process::Child,
    sync::{Mutex, PoisonError},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use weft_host::container::host_file::node_variable;
use weft_model::NodeId;
use weft_remote::{Disconnected, Shell};
use weft_shell::quote;

use super::{
    frame::{self, CHUNK_BYTES},
    link::{Check, Link, POLL_PERIOD},
};
use crate::{paths, protocol::VERSION};

const SCRIPT: &str = include_str!("bootstrap.sh");
const MARK: &str = "weft-executor: ";
/// The executor's first output.
pub(super) const READY: &str = "\nweft-executor: ready\n";
/// This binary, even if an upgrade has replaced its file.
const OWN_BINARY: &str = "/proc/self/exe";

/// The executor's exit code if the user cannot reach Docker.
pub(super) const NO_DOCKER: u8 = 82;
pub(super) const NEEDS_COPY: &str = "the host's weft speaks another protocol";
const CANNOT_RUN: &str = "its weft is of another release, and this host's binary cannot run there; \
    install this release there with `weft node upgrade FILE`, where FILE is weft's package or binary \
    for that host";

/// The meanings of a login's exit codes.
pub(super) const FAILURES: &[(i32, &str)] = &[
    (80, "the host runs another node; pass its SSH destination with --host NODE=USER@HOST"),
    (
        NO_DOCKER as i32,
        "the user cannot reach Docker; start it, add the user to the group docker, or allow \
         `sudo docker` without a password",
    ),
    (83, NEEDS_COPY),
    (84, CANNOT_RUN),
    (
        85,
        "its weft is of another release, and this host's binary cannot be stored in \
         ~/.cache/weft-executor there; make room, or install this release with `weft node upgrade`",
    ),
];

/// Whether a login can carry this binary to a host whose own weft does not fit.
#[derive(Clone, Copy)]
pub(super) enum Transfer {
    Possible,
    /// The login's input belongs to the user. It fails with [`NEEDS_COPY`] instead.
    Impossible,
}

/// Returns the script that starts the executor with one `option` on the host of `node`.
pub(super) fn script(
    shell: &Shell,
    node: NodeId,
    transfer: Transfer,
    option: &str,
) -> anyhow::Result<String> {
    let fallback = match transfer {
        _ if shell.is_local() => {
            env::current_exe().context("cannot locate the weft binary")?.display().to_string()
        }
        Transfer::Possible => "copy".into(),
        Transfer::Impossible => String::new(),
    };

    Ok(format!(
        "protocol={VERSION} node_variable={} fallback={}\n{SCRIPT}exec \"$weft\" compose executor {}",
        node_variable(node),
        quote(&fallback),
        quote(option)
    ))
}

/// Answers the questions of a login that runs [`script`], until its executor is ready.
pub(super) fn await_ready(mut child: Child, check: Check<'_>) -> anyhow::Result<Link> {
    let mut banner = Vec::new();
    let error = match converse(&mut child, &mut banner, check) {
        Ok(()) => return Ok(Link::to(child)),
        Err(error) => error,
    };

    if !error.is::<Disconnected>() {
        // The login may be asking for a password.
        let _ = child.kill();
        child.wait()?;
        return Err(error);
    }

    let code = child.wait()?.code();
    check()?;
    if let Some((_, reason)) = FAILURES.iter().find(|(known, _)| Some(*known) == code) {
        return Err(anyhow!(*reason));
    }
    // Show the output, because cloud images that refuse a login print which user to log in as.
    io::stderr().write_all(&banner)?;
    Err(error)
}

fn converse(child: &mut Child, banner: &mut Vec<u8>, check: Check<'_>) -> anyhow::Result<()> {
    loop {
        let message = read_message(child, banner, check)?;
        let input = child.stdin.as_mut().expect("stdin is piped");

        match message.split_once(' ').unwrap_or((&message, "")) {
            ("ready", _) => return Ok(()),
            ("describe", machine) => {
                ensure!(!is_foreign(machine), CANNOT_RUN);
                let size = fs::metadata(OWN_BINARY).context("cannot read the weft binary")?.len();
                writeln!(input, "{} {size}", own_checksum()?).map_err(|_| Disconnected)?;
            }
            ("send", _) => send_binary(input, check)?,
            _ => bail!("unexpected output of the login: {message}"),
        }
    }
}

/// Returns the next line that has the mark. Appends all others to `banner`.
fn read_message(
    child: &mut Child,
    banner: &mut Vec<u8>,
    check: Check<'_>,
) -> anyhow::Result<String> {
    let output = child.stdout.as_mut().expect("stdout is piped");
    let mut line = Vec::new();
    loop {
        while !frame::is_readable(output, POLL_PERIOD)? {
            check()?;
        }

        let mut byte = [0];
        if output.read_exact(&mut byte).is_err() {
            banner.append(&mut line);
            bail!(Disconnected);
        }
        line.extend(byte);

        if byte == *b"\n" {
            match line.strip_prefix(MARK.as_bytes()) {
                Some(message) => return Ok(String::from_utf8_lossy(message).trim().into()),
                None => banner.append(&mut line),
            }
        }
    }
}

/// Returns whether this binary certainly cannot run on a host with this output of `uname -m`. Rust
/// and the kernel agree only on the names of these two architectures.
fn is_foreign(machine: &str) -> bool {
    ["aarch64", "x86_64"].contains(&env::consts::ARCH) && machine != env::consts::ARCH
}

/// Reads the binary only once, however many hosts need its checksum.
fn own_checksum() -> anyhow::Result<String> {
    static CHECKSUM: Mutex<String> = Mutex::new(String::new());

    let mut checksum = CHECKSUM.lock().unwrap_or_else(PoisonError::into_inner);
    if checksum.is_empty() {
        *checksum =
            paths::checksum(Path::new(OWN_BINARY)).context("cannot read the weft binary")?;
    }
    Ok(checksum.clone())
}

fn send_binary(input: &mut impl Write, check: Check<'_>) -> anyhow::Result<()> {
    let mut binary = File::open(OWN_BINARY).context("cannot read the weft binary")?;
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        check()?;
        match binary.read(&mut buffer)? {
            0 => return Ok(()),
            length => input.write_all(&buffer[..length]).map_err(|_| Disconnected)?,
        }
    }
}
