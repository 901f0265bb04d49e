//! The streams and programs of the request that the executor is performing.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Read, Write},
    os::unix::process::CommandExt as _,
    path::PathBuf,
    process::{Child, Command, ExitStatus, Output, Stdio},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::{Context as _, ensure};
use nix::{
    fcntl::Flock,
    sys::{
        signal::{Signal, killpg},
        wait::{Id, WaitPidFlag, waitid},
    },
    unistd::Pid,
};
use tempfile::TempPath;

use super::{programs::Programs, tools_image::ToolsImage};

pub(crate) const CANCELLED: &str = "the step was cancelled";

pub(crate) struct Step<'a> {
    /// The request's input. Reading fails, instead of ending, if the client has not sent all of it.
    pub(crate) input: &'a mut (dyn Read + Send),
    pub(crate) output: &'a mut (dyn Write + Send),
    pub(crate) host: &'a Host,
}

/// The host as one request sees it.
pub(crate) struct Host {
    pub(crate) project: String,
    pub(crate) login: Arc<Login>,
    report: Reporter,
    is_cancelled: AtomicBool,
    /// The programs that the request has started. Each leads a process group.
    children: Mutex<Vec<Pid>>,
}

/// Sends a line to the user's standard error.
type Reporter = Box<dyn Fn(&str) + Send + Sync>;

impl Host {
    pub(crate) fn new(project: &str, login: Arc<Login>, report: Reporter) -> Self {
        Self {
            project: project.into(),
            login,
            report,
            is_cancelled: AtomicBool::new(false),
            children: Mutex::default(),
        }
    }

    /// Returns a host for the tests of an operation.
    #[cfg(test)]
    pub(crate) fn for_test(project: &str) -> Self {
        Self::new(project, Arc::default(), Box::new(|_| {}))
    }

    /// Returns `docker`, through sudo if the SSH user needs it.
    pub(crate) fn docker(&self) -> Command {
        self.login.programs.docker()
    }

    /// Returns Compose in `directory`, through sudo if the SSH user needs it.
    pub(crate) fn compose(&self, directory: &str) -> Command {
        let mut compose = self.login.programs.compose(directory);
        // Use options, because they override `.env`, and because sudo drops variables.
        // `COMPOSE_ANSI=always` still wins, and Compose then refuses `plain`. Without a terminal,
        // `auto` has the same effect.
        compose.args(["--ansi", "never", "--progress", "auto"]);
        // The plan names the orphans itself.
        compose.env("COMPOSE_IGNORE_ORPHANS", "1");
        compose
    }

    /// Starts a program, which is killed if the request is cancelled.
    pub(crate) fn spawn(&self, command: &mut Command) -> anyhow::Result<Child> {
        let mut children = lock(&self.children);
        self.check()?;

        let child = command.process_group(0).spawn();
        let child = child.with_context(|| match command.get_current_dir() {
            Some(directory) if !directory.is_dir() => {
                format!("cannot enter {}", directory.display())
            }
            _ => format!("cannot run {}", command.get_program().display()),
        })?;
        children.push(Pid::from_raw(child.id().try_into()?));
        Ok(child)
    }

    /// Runs a program without input, and returns its output. The error has its standard error.
    pub(crate) fn run(&self, command: &mut Command) -> anyhow::Result<Vec<u8>> {
        successful(self.output(command)?)
    }

    /// Runs a program without input, whatever its exit status.
    pub(crate) fn output(&self, command: &mut Command) -> anyhow::Result<Output> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let output = self.spawn(command)?.wait_with_output()?;
        self.check()?;
        Ok(output)
    }

    /// Runs a program without input, and passes each line of both of its streams to `receive`.
    pub(crate) fn run_merged(
        &self,
        mut command: Command,
        receive: &mut dyn FnMut(&str),
    ) -> anyhow::Result<ExitStatus> {
        let (reader, writer) = io::pipe()?;
        command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
        let mut child = self.spawn(&mut command)?;
        // The command keeps the pipe open for as long as it exists.
        drop(command);

        for line in BufReader::new(reader).split(b'\n') {
            receive(&String::from_utf8_lossy(&line?));
        }
        let status = child.wait()?;
        self.check()?;
        Ok(status)
    }

    /// Prints a line on the user's standard error.
    pub(crate) fn report(&self, line: &str) {
        (self.report)(line);
    }

    /// Fails if the request has been cancelled. Call it in each long loop.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        ensure!(!self.is_cancelled.load(Ordering::Relaxed), CANCELLED);
        Ok(())
    }

    pub(crate) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);

        let peek = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        for child in lock(&self.children).drain(..) {
            // Skip a child that has been reaped, because another process may have its ID by now.
            if waitid(Id::Pid(child), peek).is_ok() {
                let _ = killpg(child, Signal::SIGKILL);
            }
        }
    }
}

/// The state that all requests of a login share.
#[derive(Default)]
pub(crate) struct Login {
    pub(crate) programs: Programs,
    /// The path of the executor's binary.
    pub(crate) binary: PathBuf,
    pub(crate) tools: ToolsImage,
    deployment_lock: Mutex<Option<Flock<File>>>,
    files: Mutex<Vec<TempPath>>,
}

impl Login {
    pub(crate) fn new(programs: Programs, binary: PathBuf) -> Self {
        Self { programs, binary, ..Self::default() }
    }

    pub(crate) fn deployment_lock(&self) -> MutexGuard<'_, Option<Flock<File>>> {
        lock(&self.deployment_lock)
    }

    /// Keeps a temporary file until the login ends.
    pub(crate) fn keep(&self, file: TempPath) {
        lock(&self.files).push(file);
    }

    /// Releases the deployment's lock, and removes the temporary files.
    pub(crate) fn release(&self) {
        *self.deployment_lock() = None;
        lock(&self.files).clear();
    }
}

/// Returns a program's output if it has succeeded, and otherwise an error with its message.
pub(crate) fn successful(output: Output) -> anyhow::Result<Vec<u8>> {
    let message = String::from_utf8_lossy(&output.stderr);
    match message.trim() {
        _ if output.status.success() => Ok(output.stdout),
        "" => anyhow::bail!("a program has ended with {}", output.status),
        message => anyhow::bail!("{message}"),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
