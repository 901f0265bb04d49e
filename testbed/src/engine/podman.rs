//! Runs Podman on a lab host, with CNI or netavark as its network backend.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;

use super::{Engine, IMAGE, image, tree};
use crate::{
    Host, Lab, eventually,
    lab::{cgroups, command::Ran},
};

/// A Podman installation with its own storage and networks. Dropping it powers off its host.
#[derive(Debug)]
pub struct Podman {
    host: Arc<Host>,
    /// The parent cgroup of all containers of this installation.
    cgroup: String,
    backend: Backend,
}

/// Podman's network backend.
#[derive(Clone, Copy, Debug)]
enum Backend {
    Cni,
    /// Runs from another distribution's root file system, because the locally installed netavark
    /// does not support plugins.
    Netavark,
}

impl Podman {
    /// Sets up Podman with the CNI backend and the test image on host `index` of `lab`. Each entry
    /// of `conflists` is the file name and content of one CNI network.
    ///
    /// # Errors
    ///
    /// Fails if Podman is not installed or cannot import the image.
    pub fn start(lab: &Lab, index: u8, conflists: &[(&str, &str)]) -> anyhow::Result<Self> {
        let podman = Self::new(lab, index, Backend::Cni)?;
        let bin = podman.host.dir().join("bin");
        fs::create_dir_all(podman.dir().join("net.d"))?;
        let plugin = bin.join("weft-cni");
        if !plugin.exists() {
            std::os::unix::fs::symlink("weft", plugin)?;
        }
        for (file, conflist) in conflists {
            fs::write(podman.dir().join("net.d").join(file), conflist)?;
        }
        let bin = bin.display();
        podman.configure(lab, &format!("cni_plugin_dirs = [\"{bin}\", \"/usr/lib/cni\"]"))?;
        Ok(podman)
    }

    /// Sets up Podman from the root file system `tree`, with the test image and weft's netavark
    /// plugin.
    ///
    /// # Errors
    ///
    /// Fails if `tree` does not exist or Podman cannot import the image.
    pub fn start_in(tree: &Path, lab: &Lab, index: u8) -> anyhow::Result<Self> {
        let podman = Self::new(lab, index, Backend::Netavark)?;
        let host = podman.host.dir();
        let drivers = host.join("bin/netavark");
        fs::create_dir_all(&drivers)?;
        // Copy the binary, because the host's symlink points outside the root file system.
        fs::copy(host.join("bin/weft"), drivers.join("weft"))?;
        tree::mount(tree, &podman.host, lab.dir())?;
        let drivers = drivers.display();
        podman.configure(lab, &format!("netavark_plugin_dirs = [\"{drivers}\"]"))?;
        Ok(podman)
    }

    fn new(lab: &Lab, index: u8, backend: Backend) -> anyhow::Result<Self> {
        cgroups::sweep();
        let host = Arc::clone(lab.host(index));
        let name = lab
            .dir()
            .file_name()
            .and_then(|name| name.to_str())
            .context("the lab directory has no UTF-8 name")?;
        let podman = Self { cgroup: format!("{name}-{}-podman", host.name()), host, backend };
        fs::create_dir_all(podman.dir())?;
        Ok(podman)
    }

    /// Writes Podman's configuration and imports the test image.
    fn configure(&self, lab: &Lab, network: &str) -> anyhow::Result<()> {
        // Use file locks, because shared-memory locks would be shared by all hosts and outlive
        // them. Port reservation is off, because weft reserves the ports that it publishes.
        let conf = format!(
            "[containers]\nlog_driver = \"k8s-file\"\n\
             [engine]\nlock_type = \"file\"\nenable_port_reservation = false\n\
             [network]\n{network}\n"
        );
        let dir = self.dir();
        fs::write(dir.join("containers.conf"), conf)?;
        fs::write(dir.join("policy.json"), r#"{"default":[{"type":"insecureAcceptAnything"}]}"#)?;
        let tar = image::make(lab.dir())?.display().to_string();
        let policy = dir.join("policy.json").display().to_string();
        let import =
            ["import", "--signature-policy", &policy, "-c", "CMD [\"/bin/sh\"]", &tar, IMAGE];
        self.run_args(&import).map(drop)
    }

    /// Starts a container that runs `command`, passing `options` to `podman run`.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn try_container(&self, name: &str, options: &str, command: &str) -> anyhow::Result<Ran> {
        let parent = &self.cgroup;
        // A lab has no upstream DNS server, so keep lookup timeouts short.
        let dns = "--dns-option timeout:1 --dns-option attempts:1";
        let all = format!("--cgroup-parent /{parent} --cap-add NET_RAW {dns} {options}");
        self.try_run(&format!("run -d --name {name} {all} {IMAGE} {command}"))
    }

    /// Starts an idle container.
    ///
    /// # Errors
    ///
    /// Fails if `podman run` fails.
    pub fn container(&self, name: &str, options: &str) -> anyhow::Result<()> {
        self.try_container(name, options, "sleep 1000000")?.ok().map(drop)
    }

    /// Installs a `podman` wrapper in the host's `PATH`, so that other programs can run this
    /// installation without extra options.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn install(&self) -> anyhow::Result<()> {
        let quoted: Vec<String> =
            self.command_prefix().iter().map(|word| format!("'{word}'")).collect();
        // The wrapper's `PATH` omits its own directory, so that it runs the real `podman`.
        let path = "PATH=/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/bin";
        let script = format!("#!/bin/sh\n{path} exec {} \"$@\"\n", quoted.join(" "));
        let file = self.dir().join("podman");
        fs::write(&file, script)?;
        let place = format!(
            "mount -t tmpfs tmpfs /usr/local/sbin
             install -m 755 {} /usr/local/sbin/podman",
            file.display()
        );
        self.host.sh(&place).map(drop)
    }

    /// Returns the command prefix that runs this Podman installation.
    fn command_prefix(&self) -> Vec<String> {
        let dir = self.dir().display().to_string();
        let (backend, within) = match self.backend {
            Backend::Cni => ("cni", &[][..]),
            Backend::Netavark => ("netavark", &tree::ENTER_TREE[..]),
        };
        let conf = format!("CONTAINERS_CONF={dir}/containers.conf");
        let client = ["env", &conf, "podman"];
        let options = [
            ["--root", &format!("{dir}/root")],
            ["--runroot", "/run/podman"],
            ["--tmpdir", "/run/libpod"],
            ["--storage-driver", "overlay"],
            ["--cgroup-manager", "cgroupfs"],
            ["--network-backend", backend],
            ["--network-config-dir", &format!("{dir}/net.d")],
            ["--events-backend", "file"],
            ["--runtime", "runc"],
        ];
        [within, &client, options.as_flattened()].concat().into_iter().map(str::to_owned).collect()
    }

    fn dir(&self) -> PathBuf {
        self.host.dir().join("podman")
    }
}

impl Engine for Podman {
    fn host(&self) -> &Arc<Host> {
        &self.host
    }

    fn try_run_args(&self, args: &[&str]) -> anyhow::Result<Ran> {
        let command_prefix = self.command_prefix();
        let command_prefix: Vec<&str> = command_prefix.iter().map(String::as_str).collect();
        self.host.exec(&[&command_prefix, args].concat())
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        self.host.kill_all();
        // A cgroup cannot be removed until its last processes have been reaped.
        let _ = eventually(Duration::from_mins(1), "the cgroups are removed", || {
            cgroups::remove(|name| name == self.cgroup)
        });
    }
}
