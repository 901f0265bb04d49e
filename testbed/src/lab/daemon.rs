use std::{
    fs::{self, File},
    os::unix::process::CommandExt as _,
    process::{Child, Stdio},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;

use crate::{Host, eventually, lab::holder::cpu_time_of_child};

/// A background process on a lab host. Dropping it kills the process.
#[derive(Debug)]
pub struct Daemon {
    host: Arc<Host>,
    name: String,
    /// The `nsenter` process that is the daemon's parent.
    entered: Child,
    /// The daemon's PID in the host's PID namespace.
    pid: String,
}

impl Daemon {
    /// Starts `argv` on `host`, with its output redirected to `NAME.log` in the host's directory.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off or the program cannot be started.
    pub fn start(host: &Arc<Host>, name: &str, argv: &[&str]) -> anyhow::Result<Self> {
        let (pid, log) = (host.dir().join(format!("{name}.pid")), Self::log_of(host, name));
        let _ = fs::remove_file(&pid);
        let log = File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        let mut entered = host
            .enter()?
            .args(["sh", "-ec", r#"echo $$ >"$0.new"; mv "$0.new" "$0"; exec "$@""#])
            .arg(&pid)
            .args(argv)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {name}"))?;
        let what = format!("{name} starts on {}", host.name());
        let pid = eventually(Duration::from_mins(1), &what, || {
            if let Ok(Some(status)) = entered.try_wait() {
                return Err(format!("{status}"));
            }
            fs::read_to_string(&pid).map_err(|error| error.to_string())
        })?;
        let (host, name, pid) = (Arc::clone(host), name.to_owned(), pid.trim().to_owned());
        Ok(Self { host, name, entered, pid })
    }

    /// Returns the daemon's output so far.
    pub fn log(&self) -> String {
        fs::read_to_string(Self::log_of(&self.host, &self.name)).unwrap_or_default()
    }

    /// Returns the CPU time that the daemon has used, without that of its child processes.
    ///
    /// # Errors
    ///
    /// Fails if the daemon has exited.
    pub fn cpu_time(&self) -> anyhow::Result<Duration> {
        cpu_time_of_child(&self.entered)
    }

    fn log_of(host: &Host, name: &str) -> std::path::PathBuf {
        host.dir().join(format!("{name}.log"))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Errors are expected if the daemon has already exited or its host is off.
        let _ = self.host.exec(&["kill", "-KILL", &self.pid]);
        let _ = self.entered.kill();
        let _ = self.entered.wait();
    }
}
