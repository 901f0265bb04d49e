//! Runs the programs of `exec` and Podman health checks.

use std::{path::PathBuf, process::Stdio, time::Duration};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    process::{Child, Command},
    runtime::Handle,
    time,
};
use weft_host::sandbox::Locate;
use weft_model::Family;
use weft_vxlan::Namespace;

use super::{failure::Failure, targets::ProgramContext};

/// The directory of programs that health checks may run on this host.
///
/// Any cluster member can define a service, so only the host's administrator decides which programs
/// are allowed.
pub(super) struct Programs {
    directory: PathBuf,
}

impl Programs {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    /// Builds the command that checks an endpoint.
    ///
    /// # Errors
    ///
    /// Fails if the program is not in the directory.
    pub(super) fn command(
        &self,
        line: &[String],
        context: &ProgramContext,
    ) -> Result<Command, Failure> {
        // The first word of `line` must be a plain file name, so that a check cannot name a program
        // outside the directory.
        let (name, arguments) =
            line.split_first().map_or(("", line), |(first, rest)| (first, rest));
        let is_file_name = !name.is_empty() && !name.contains('/') && name != ".." && name != ".";
        let program = self.directory.join(name);
        if !is_file_name || !program.is_file() {
            let name = name.to_owned();
            let directory = self.directory.clone();
            return Err(Failure::NoProgram { name, directory });
        }

        let ProgramContext { endpoint, network, service, .. } = context;
        let mut command = plain_command(program);
        command
            .args(arguments)
            .env("WEFT_ENDPOINT", endpoint.id.to_string())
            .env("WEFT_NAME", endpoint.name.as_str())
            .env("WEFT_NETWORK", network.as_str())
            .env("WEFT_SERVICE", service.as_service());
        for ip in endpoint.ips() {
            let variable = match Family::of(ip) {
                Family::V4 => "WEFT_ADDRESS",
                Family::V6 => "WEFT_ADDRESS6",
            };
            command.env(variable, ip.to_string());
        }
        Ok(command)
    }
}

/// Builds the command that runs a container's own Podman health check.
pub(super) fn podman_check(container: &str) -> Command {
    podman_command(&["healthcheck", "run", container])
}

/// Builds a command that runs Podman from the agent.
pub(crate) fn podman_command(arguments: &[&str]) -> Command {
    // Suppress Podman's warnings, which would precede the failure reason in the output.
    let podman = ["podman", "--log-level", "error"];

    // Under systemd, run Podman in a transient unit, as its own timers do. The agent's unit is not
    // allowed to enter all of a container's namespaces.
    let unit: &[&str] = match std::env::var_os("INVOCATION_ID") {
        Some(_) => &["sh", "-c", IN_TRANSIENT_UNIT, "sh"],
        None => &[],
    };

    let mut words = unit.iter().copied().chain(podman).chain(arguments.iter().copied());
    let mut command = plain_command(words.next().expect("the command line is not empty").into());
    command.args(words);
    command
}

/// A shell script that runs its arguments as a command in a transient systemd unit, and sends that
/// command's output to the script's own standard output and error.
///
/// The unit opens that output through `/proc`. `systemd-run --pipe` would send the descriptors over
/// the system bus, but SELinux forbids the bus to use a service's pipes.
const IN_TRANSIENT_UNIT: &str = r#"exec systemd-run --quiet --collect --wait \
    sh -c 'exec "$@" >>"$0/1" 2>>"$0/2"' "/proc/$$/fd" "$@""#;

fn plain_command(program: PathBuf) -> Command {
    let mut command = Command::new(program);
    command
        .env_clear()
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true);
    command
}

/// Opens the network namespace of the endpoint's container.
///
/// # Errors
///
/// Fails if the namespace no longer exists.
pub(super) fn namespace_of(context: &ProgramContext) -> Result<Namespace, Failure> {
    let gone = || Failure::Namespace {
        why: "the process or path now refers to a different namespace".into(),
    };
    context.sandbox.open_if(&context.endpoint.sandbox)?.ok_or_else(gone)
}

/// Spawns a check program, inside `namespace` if one is given.
///
/// # Errors
///
/// Fails if the program cannot be spawned.
pub(super) async fn start(
    mut command: Command,
    namespace: Option<Namespace>,
) -> Result<Running, Failure> {
    let program = PathBuf::from(command.as_std().get_program());
    let not_run = move |error: std::io::Error| Failure::NotRun { program, why: error.to_string() };

    let child = match namespace {
        Some(namespace) => {
            let runtime = Handle::current();
            namespace
                .run_async(move || {
                    // Tokio needs a runtime to spawn a child, and the namespace's thread has none.
                    let _entered = runtime.enter();
                    command.spawn().map_err(not_run)
                })
                .await?
        }
        None => command.spawn().map_err(not_run)?,
    };

    let group = child.id().and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw);
    Ok(Running { child, group: Group(group) })
}

/// A running check program. Dropping it kills the program's whole process group.
pub(super) struct Running {
    // Declared before `child`, so that the group is killed before the child is reaped and its
    // process ID can be reused.
    group: Group,
    child: Child,
}

/// A guard that kills a process group when dropped.
struct Group(Option<Pid>);

impl Running {
    /// Waits for the program to exit.
    ///
    /// # Errors
    ///
    /// Fails if the exit status is not 0. The error includes the first line of output.
    pub(super) async fn end(mut self) -> Result<(), Failure> {
        let stdout = self.child.stdout.take();
        let stderr = self.child.stderr.take();
        let mut out = Vec::new();
        let mut err = Vec::new();

        let status = wait_while_reading(&mut self.child, async {
            tokio::join!(read_output(stdout, &mut out), read_output(stderr, &mut err));
        })
        .await;

        // The child has been reaped, so its process ID may have been reused and must not be killed.
        self.group.0 = None;
        match status {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => {
                err.append(&mut out);
                let status = status.to_string();
                let output = excerpt(&err);
                Err(Failure::Exit { status, output })
            }
            Err(error) => Err(Failure::Exit { status: error.to_string(), output: String::new() }),
        }
    }
}

/// Waits for `child` to exit while driving `read`, which drains its output. The program would
/// otherwise block on a full pipe.
async fn wait_while_reading(
    child: &mut Child,
    read: impl Future<Output = ()>,
) -> std::io::Result<std::process::ExitStatus> {
    tokio::pin!(read);
    let mut is_reading = true;
    let status = loop {
        tokio::select! {
            status = child.wait() => break status,
            () = &mut read, if is_reading => is_reading = false,
        }
    };

    if is_reading {
        // Wait only briefly for the rest, because a background process may keep the pipes open.
        let _ = time::timeout(OUTPUT_TIMEOUT, read).await;
    }
    status
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Ignore the error, because the process group may have just exited.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}

/// Stores the first [`OUTPUT_LIMIT`] bytes of a pipe and discards the rest, so that the program
/// never blocks on a write.
async fn read_output(from: Option<impl AsyncRead + Unpin>, into: &mut Vec<u8>) {
    let Some(mut from) = from else { return };
    let mut buffer = [0; 1024];
    while let Ok(count @ 1..) = from.read(&mut buffer).await {
        let room = OUTPUT_LIMIT - into.len();
        into.extend_from_slice(&buffer[..count.min(room)]);
    }
}

/// Returns the first non-blank line of a program's output, truncated and without control
/// characters.
fn excerpt(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let line = text.lines().map(str::trim).find(|line| !line.is_empty()).unwrap_or_default();
    line.chars().filter(|char| !char.is_control()).take(EXCERPT).collect()
}

/// The maximum number of bytes stored from each output stream of a check program.
const OUTPUT_LIMIT: usize = 4096;
/// The maximum number of output characters in a failure reason, which is published to all nodes.
const EXCERPT: usize = 200;
/// The time to wait for remaining output after a check program has exited.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc};

    use weft_api::types::Sandbox;
    use weft_control::fixture::{endpoint, network};

    use super::*;

    #[tokio::test]
    async fn program_receives_endpoint_environment() {
        let dir = tempfile::tempdir().unwrap();
        script(
            dir.path(),
            "check",
            "echo \"$1 $WEFT_NAME $WEFT_NETWORK $WEFT_SERVICE $WEFT_ADDRESS\"; exit 3",
        );
        let failure = run(dir.path(), &["check", "now"]).await.unwrap_err();
        let Failure::Exit { status, output } = failure else { panic!("{failure:?}") };
        assert_eq!(
            (status.as_str(), output.as_str()),
            ("exit status: 3", "now box app web 10.1.0.8")
        );
    }

    #[tokio::test]
    async fn programs_outside_directory_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        script(dir.path(), "good", "exit 0");
        assert_eq!(run(dir.path(), &["good"]).await, Ok(()));
        let absolute = dir.path().join("good").display().to_string();
        for line in
            [&["/bin/true"][..], &["../bin/true"], &["bad"], &[""], &["."], &[], &[&absolute]]
        {
            let failure = run(dir.path(), line).await.unwrap_err();
            assert!(matches!(failure, Failure::NoProgram { .. }), "{line:?}: {failure:?}");
        }
    }

    #[tokio::test]
    async fn dropped_program_kills_process_group() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        nix::unistd::mkfifo(&pipe, nix::sys::stat::Mode::S_IRWXU).unwrap();
        // The pipe stays open for writing while any process of the group is alive.
        script(dir.path(), "slow", &format!("exec 3>{}; sleep 1000 & sleep 1000", pipe.display()));
        let started = start(command(dir.path(), &["slow"]).unwrap(), None).await.unwrap();
        let mut reader = tokio::net::unix::pipe::OpenOptions::new().open_receiver(&pipe).unwrap();
        assert!(time::timeout(Duration::from_millis(300), started.end()).await.is_err());
        let mut rest = Vec::new();
        let ended = time::timeout(Duration::from_secs(5), reader.read_to_end(&mut rest)).await;
        assert!(ended.is_ok(), "a child process is still running");
    }

    #[tokio::test]
    async fn large_output_does_not_block_program() {
        let dir = tempfile::tempdir().unwrap();
        script(dir.path(), "loud", "head -c 1000000 /dev/zero | tr '\\0' x; echo; exit 1");
        let failure = run(dir.path(), &["loud"]).await.unwrap_err();
        let Failure::Exit { output, .. } = failure else { panic!("{failure:?}") };
        assert_eq!(output.len(), EXCERPT);
    }

    async fn run(directory: &Path, line: &[&str]) -> Result<(), Failure> {
        start(command(directory, line)?, None).await?.end().await
    }

    fn command(directory: &Path, line: &[&str]) -> Result<Command, Failure> {
        let app = network(1, "app");
        let context = ProgramContext {
            sandbox: Sandbox::Pid(1),
            endpoint: endpoint(&app, "box", "10.1.0.8"),
            network: app.name,
            service: "web".parse().unwrap(),
        };
        let line: Vec<String> = line.iter().map(|&text| text.to_owned()).collect();
        Programs::new(directory.into()).command(&line, &Arc::new(context))
    }

    /// Writes the script in a child process. If this process had the file open while another test
    /// forks, running it would fail with `ETXTBSY`.
    fn script(directory: &Path, name: &str, text: &str) {
        let mut write = std::process::Command::new("sh");
        write.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#, name, text]);
        assert!(write.current_dir(directory).status().unwrap().success());
    }
}
