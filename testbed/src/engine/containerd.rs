//! Runs containerd on a lab host, controlled with `ctr` and networked through CNI.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use anyhow::Context as _;

use super::image;
use crate::{Container, Daemon, Host, Lab, eventually};

/// A containerd daemon with one CNI network. Dropping it powers off its host.
#[derive(Debug)]
pub struct Containerd {
    host: Arc<Host>,
    /// The root file system shared by all containers.
    root: PathBuf,
    _daemon: Daemon,
}

impl Containerd {
    /// Starts containerd on host `index` of `lab`, and installs `conflist` as its CNI network.
    ///
    /// # Errors
    ///
    /// Fails if containerd is not installed or does not respond within 60 s.
    pub fn start(lab: &Lab, index: u8, conflist: &str) -> anyhow::Result<Self> {
        let host = Arc::clone(lab.host(index));
        let dir = host.dir().display().to_string();
        let config = host.dir().join("containerd.toml");
        fs::write(&config, CONFIG)?;
        fs::write(host.dir().join("weft.conflist"), conflist)?;
        host.exec(&["sh", "-ec", MOUNT_CNI_DIRS, "places", &dir])?.ok()?;
        let tar = image::make(lab.dir())?.display().to_string();
        let root = host.dir().join("rootfs");
        let path = root.display().to_string();
        fs::create_dir(&root)?;
        host.exec(&["tar", "-C", &path, "-xf", &tar])?.ok()?;
        let config = config.display().to_string();
        let daemon = Daemon::start(&host, "containerd", &["containerd", "--config", &config])?;
        let containerd = Self { host, root, _daemon: daemon };
        eventually(Duration::from_mins(1), "containerd responds", || containerd.ctr(&["version"]))?;
        Ok(containerd)
    }

    pub fn host(&self) -> &Arc<Host> {
        &self.host
    }

    /// Runs `ctr ARGS` on the host and returns its stdout.
    ///
    /// # Errors
    ///
    /// Fails if the command fails.
    pub fn ctr(&self, args: &[&str]) -> anyhow::Result<String> {
        self.host.exec(&[&["ctr"], args].concat())?.ok()
    }

    /// Starts an idle container on the CNI network, with `resolver` as its DNS server.
    ///
    /// # Errors
    ///
    /// Fails if `ctr` fails.
    pub fn container(&self, id: &str, resolver: &str) -> anyhow::Result<Container> {
        let root = self.root.display().to_string();
        let resolv_conf = self.host.dir().join(format!("{id}.resolv"));
        fs::write(&resolv_conf, format!("nameserver {resolver}\noptions timeout:1 attempts:1\n"))?;
        let mount = format!(
            "type=bind,src={},dst=/etc/resolv.conf,options=rbind:ro",
            resolv_conf.display()
        );
        let options = ["--cni", "--cgroup", "", "--mount", &mount, "--rootfs", &root];
        let waits = [id, "/bin/sleep", "1000000"];
        self.ctr(&[&["run", "-d"], &options[..], &waits].concat())?;
        let tasks = self.ctr(&["task", "ls"])?;
        let pid = tasks.lines().find_map(|line| {
            let mut fields = line.split_whitespace();
            (fields.next()? == id).then(|| fields.next()?.parse().ok())?
        });
        let pid = pid.with_context(|| format!("container {id} has no task: {tasks}"))?;
        Ok(Container::running(&self.host, id, pid))
    }

    /// Kills and removes a container.
    ///
    /// # Errors
    ///
    /// Fails if `ctr` fails.
    pub fn remove(&self, id: &str) -> anyhow::Result<()> {
        self.ctr(&["task", "rm", "-f", id])?;
        self.ctr(&["container", "rm", id]).map(drop)
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        // Containers are not children of the daemon. They exit when the host's PID 1 is killed.
        self.host.kill_all();
    }
}

/// Disables the CRI plugin, which manages its own networks.
const CONFIG: &str = "version = 2\ndisabled_plugins = [\"io.containerd.grpc.v1.cri\"]\n";

/// Script that gives the host private CNI configuration and plugin directories for `ctr`.
const MOUNT_CNI_DIRS: &str = r#"
mount -t tmpfs tmpfs /etc/cni
mount -t tmpfs tmpfs /opt
mkdir -p /etc/cni/net.d /opt/cni/bin
cp "$1/weft.conflist" /etc/cni/net.d/10-weft.conflist
ln -s "$(readlink -f "$1/bin/weft")" /opt/cni/bin/weft-cni
"#;
