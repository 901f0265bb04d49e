//! Runs the Docker daemon on a lab host.

use std::{
    fs,
    fs::OpenOptions,
    net::IpAddr,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::Context as _;

use super::{Engine, IMAGE, current_program, image, programs, tree};
use crate::{
    Container, Host, Lab, eventually,
    lab::{cgroups, command::Ran},
};

/// Script that runs its arguments with the directory `$0` first in `PATH`.
const PREPEND_PATH: &str = r#"export PATH="$0:$PATH" DOCKER_CLI_HINTS=false; exec "$@""#;

/// A Docker daemon with the test image loaded. Dropping it powers off its host.
#[derive(Debug)]
pub struct Docker {
    host: Arc<Host>,
    /// The parent cgroup of all containers of this daemon.
    cgroup: String,
    /// The root file system of another distribution that provides the daemon and the client.
    tree: Option<PathBuf>,
    /// The directory with the downloaded daemon, client and Compose.
    programs: Option<String>,
    entered: Mutex<Option<Child>>,
}

impl Docker {
    /// Starts a daemon on host `index` of `lab` and imports the test image. If `WEFT_ENGINES_TREE`
    /// names another distribution's root file system, Docker runs from there. Otherwise it is the
    /// release in `WEFT_PROGRAMS` if that is set, or else the installed one.
    ///
    /// # Errors
    ///
    /// Fails if Docker is not installed or does not start within 60 s.
    pub fn start(lab: &Lab, index: u8) -> anyhow::Result<Self> {
        Self::start_with(lab, index, &[])
    }

    /// Like [`start`](Self::start), with `options` for the daemon.
    ///
    /// # Errors
    ///
    /// See [`start`](Self::start).
    pub fn start_with(lab: &Lab, index: u8, options: &[&str]) -> anyhow::Result<Self> {
        cgroups::sweep();
        let host = Arc::clone(lab.host(index));
        let name = lab
            .dir()
            .file_name()
            .and_then(|name| name.to_str())
            .context("the lab directory has no UTF-8 name")?;
        let cgroup = format!("{name}-{}", host.name());
        let tree = std::env::var_os("WEFT_ENGINES_TREE").map(PathBuf::from);
        let programs = programs::directory().filter(|_| tree.is_none());
        let programs = programs.map(|_| current_program("bin")).transpose()?;
        let docker = Self { host, cgroup, tree, programs, entered: Mutex::default() };
        docker.start_daemon(options)?;
        let tar = image::make(lab.dir())?.display().to_string();
        docker.run_args(&["import", "-c", "CMD [\"/bin/sh\"]", &tar, IMAGE])?;
        Ok(docker)
    }

    /// Builds a cluster of `hosts` hosts, then starts a Docker daemon on each.
    ///
    /// # Errors
    ///
    /// See [`Lab::cluster`] and [`start`](Self::start).
    pub fn on_cluster(hosts: u8) -> anyhow::Result<(Lab, Vec<Self>)> {
        let lab = Lab::cluster(hosts)?;
        let dockers = (1..=hosts).map(|index| Self::start(&lab, index));
        let dockers = dockers.collect::<Result<_, _>>()?;
        Ok((lab, dockers))
    }

    /// Starts or restarts the daemon and waits until it responds.
    ///
    /// # Errors
    ///
    /// Fails if the daemon does not respond within 60 s.
    pub fn start_daemon(&self, options: &[&str]) -> anyhow::Result<()> {
        let log = OpenOptions::new().create(true).append(true).open(self.log_path())?;
        if let Some(tree) = &self.tree {
            let lab = self.host.dir().parent().context("the host directory has no parent")?;
            tree::mount(tree, &self.host, lab)?;
        }
        let mut entered = self.host.enter()?;
        let entered = entered
            .args(["sh", "-ec", r#"echo $$ >/run/dockerd.pid; exec "$@""#, "dockerd"])
            .args(self.within(&["dockerd"]))
            .args(["--cgroup-parent", &format!("/{}", self.cgroup), "--pidfile", "/run/docker.pid"])
            // A lab has no upstream DNS server, so keep lookup timeouts short.
            .args(["--dns-opt", "timeout:1", "--dns-opt", "attempts:1"])
            .args(options)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .context("cannot start dockerd")?;
        *self.entered() = Some(entered);
        let what = format!("Docker responds on {}", self.host.name());
        eventually(Duration::from_mins(1), &what, || self.run("version"))
            .map(drop)
            .with_context(|| self.log_tail(20))
    }

    /// Sends `signal` to the daemon and waits until it exits. Containers may keep running.
    ///
    /// # Errors
    ///
    /// Fails if the daemon does not exit within 60 s.
    pub fn stop_daemon(&self, signal: &str) -> anyhow::Result<()> {
        self.host.sh(&format!("kill -{signal} $(cat /run/dockerd.pid); rm -f /run/docker.pid"))?;
        let mut entered = self.entered().take().context("dockerd is not running")?;
        eventually(Duration::from_mins(1), "dockerd exits", || match entered.try_wait() {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err("still running".to_owned()),
            Err(error) => Err(error.to_string()),
        })
    }

    /// Creates a weft network with `docker network create`.
    ///
    /// # Errors
    ///
    /// Fails if the command fails.
    pub fn create_network(&self, args: &str) -> anyhow::Result<()> {
        self.run(&format!("network create -d weft --ipam-driver weft {args}")).map(drop)
    }

    /// Starts an idle container, passing `options` to `docker run`.
    ///
    /// # Errors
    ///
    /// Fails if the command fails.
    pub fn container(&self, name: &str, options: &str) -> anyhow::Result<()> {
        self.run(&format!("run -d --init --name {name} {options} {IMAGE} sleep 1000000")).map(drop)
    }

    /// Runs `docker-compose ARGS` with all files in `dir` and returns its stdout. `args` is split
    /// at whitespace.
    ///
    /// # Errors
    ///
    /// Fails if docker-compose is not installed or the command fails.
    pub fn compose(&self, project: &str, dir: &Path, args: &str) -> anyhow::Result<String> {
        let files = fs::read_dir(dir)?.map(|entry| Ok(entry?.path().display().to_string()));
        let mut files = files.collect::<anyhow::Result<Vec<_>>>()?;
        // Sorting puts override files after their base file.
        files.sort();
        let files = files.iter().flat_map(|file| ["-f", file]);
        let command = ["docker-compose", "-p", project].into_iter().chain(files);
        self.try_within(&command.chain(args.split_whitespace()).collect::<Vec<_>>())?.ok()
    }

    /// Runs a shell script on the host, with this release of `docker` and `docker-compose` in its
    /// `PATH`.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off. A non-zero exit code is not an error: see [`Ran::ok`].
    pub fn script(&self, script: &str) -> anyhow::Result<Ran> {
        let bin = self.programs.as_deref().unwrap_or("/usr/bin");
        self.try_within(&["sh", "-c", PREPEND_PATH, bin, "sh", "-ec", script])
    }

    /// Runs a shell script in a container's network namespace, using the host's tools.
    ///
    /// # Errors
    ///
    /// Fails if the script fails.
    pub fn sandbox_sh(&self, container: &str, script: &str) -> anyhow::Result<String> {
        let namespace = format!("--net=/proc/{}/ns/net", self.pid(container)?);
        self.host.exec(&["nsenter", &namespace, "sh", "-ec", script])?.ok()
    }

    /// Returns a running Docker container as a [`Container`], for use with the traffic generators.
    ///
    /// # Errors
    ///
    /// Fails if the container does not exist.
    pub fn process(&self, container: &str) -> anyhow::Result<Container> {
        Ok(Container::running(&self.host, container, self.pid(container)?))
    }

    /// Returns the PID of a container's init process in the host's PID namespace.
    fn pid(&self, container: &str) -> anyhow::Result<u32> {
        let text = self.run_args(&["inspect", "-f", "{{.State.Pid}}", container])?;
        text.parse().with_context(|| format!("invalid pid {text:?} for container {container}"))
    }

    /// Returns a container's address on `network`, as reported by `docker inspect`.
    ///
    /// # Errors
    ///
    /// Fails if the container has no address on that network.
    pub fn address(&self, container: &str, network: &str) -> anyhow::Result<IpAddr> {
        let template = format!("{{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}");
        let text = self.run_args(&["inspect", "-f", &template, container])?;
        text.parse().with_context(|| {
            format!("invalid address {text:?} for container {container} on network {network}")
        })
    }

    /// Returns the last `lines` lines of the daemon's log.
    pub fn log_tail(&self, lines: usize) -> String {
        let log = fs::read_to_string(self.log_path()).unwrap_or_default();
        let all: Vec<_> = log.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    /// Prefixes `command` so that it uses the selected release of Docker.
    fn within(&self, command: &[&str]) -> Vec<String> {
        let prefix = self.tree.iter().flat_map(|_| tree::ENTER_TREE);
        let path = self.programs.iter().flat_map(|bin| ["sh", "-c", PREPEND_PATH, bin.as_str()]);
        prefix.chain(path).chain(command.iter().copied()).map(str::to_owned).collect()
    }

    fn try_within(&self, command: &[&str]) -> anyhow::Result<Ran> {
        let command = self.within(command);
        self.host.exec(&command.iter().map(String::as_str).collect::<Vec<_>>())
    }

    fn log_path(&self) -> PathBuf {
        self.host.dir().join("dockerd.log")
    }

    fn entered(&self) -> std::sync::MutexGuard<'_, Option<Child>> {
        self.entered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Engine for Docker {
    fn host(&self) -> &Arc<Host> {
        &self.host
    }

    fn try_run_args(&self, args: &[&str]) -> anyhow::Result<Ran> {
        // Prefer the client that was installed with the daemon.
        let own = "/usr/bin/docker";
        let client =
            if self.programs.is_none() && Path::new(own).exists() { own } else { "docker" };
        self.try_within(&[&[client], args].concat())
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        // Containers are not children of the daemon. They exit when the host's PID 1 is killed.
        self.host.kill_all();
        if let Some(mut entered) = self.entered().take() {
            let _ = entered.kill();
            let _ = entered.wait();
        }
        // A cgroup cannot be removed until its last processes have been reaped.
        let _ = eventually(Duration::from_mins(1), "the cgroups are removed", || {
            cgroups::remove(|name| name == self.cgroup)
        });
    }
}
