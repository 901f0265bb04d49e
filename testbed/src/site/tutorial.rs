//! Prepares the tutorials' hosts: complete systems with systemd, SSH, Docker and Compose.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Context as _;

use super::{
    TIMEOUT,
    acme::Acme,
    images::{self, Image},
};
use crate::{Family, Host, Lab, Machine, Ran, current_program, eventually, pace};

/// The machine outside the cluster, which runs the CA and the clients.
const OUTSIDE: u8 = 5;
const ON_EVERY_HOST: [Image; 5] =
    [images::ALPINE, images::NGINX, images::TRAEFIK, images::MINIFLUX, images::NODE_EXPORTER];
/// The images that only the first host and its replacement run.
const ON_FIRST_HOST: [Image; 3] = [images::POSTGRES, images::PROMETHEUS, images::GRAFANA];

/// A lab with room for the hosts h1 to h4. None has weft installed.
#[derive(Debug)]
pub struct Tutorial {
    machines: BTreeMap<u8, Machine>,
    acme: Acme,
    /// The root file system, as overlay layers from the top down.
    layers: Vec<PathBuf>,
    /// Whether each system has the setup script of a server profile in /root/profile.
    has_profile: bool,
    /// The files that each new system has in /root.
    pub given: PathBuf,
    /// The shell commands that import each image.
    imports: Vec<String>,
    pub lab: Lab,
}

impl Tutorial {
    /// Starts the CA and builds the images. [`provision`](Self::provision) adds the hosts.
    ///
    /// # Errors
    ///
    /// Fails if a program or `WEFT_SYSTEMD_TREE` is missing.
    pub fn prepare() -> anyhow::Result<Self> {
        let tree = env::var_os("WEFT_SYSTEMD_TREE")
            .context("WEFT_SYSTEMD_TREE is not set: run `make test-tutorial`")?;
        let lab = Lab::builder().hosts(OUTSIDE).build()?;
        let layer = docker_layer(&lab)?;
        Self::new(lab, layer, tree.into())
    }

    /// Like [`prepare`](Self::prepare), for hosts with a server profile of `testbed/platforms`.
    ///
    /// # Errors
    ///
    /// Fails if a program or `WEFT_PLATFORM_CACHE` is missing.
    pub fn prepare_profile(profile: &str) -> anyhow::Result<Self> {
        let cache = env::var_os("WEFT_PLATFORM_CACHE")
            .context("WEFT_PLATFORM_CACHE is not set: run `make test-profiles`")?;
        let lab = Lab::builder().hosts(OUTSIDE).build()?;
        let layer = lab.dir().join("layer");
        let podman = layer.join("etc/containers/containers.conf.d");
        fs::create_dir_all(&podman)?;
        // A lab host has no cgroup controllers.
        fs::write(podman.join("lab.conf"), "[containers]\npids_limit = 0\n")?;
        let site = Self::new(lab, layer, Path::new(&cache).join(profile))?;
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("platforms").join(profile);
        fs::copy(script, site.given.join("profile"))?;
        Ok(Self { has_profile: true, ..site })
    }

    /// Builds the images in `layer`, an overlay of the root file system `tree`.
    fn new(lab: Lab, layer: PathBuf, tree: PathBuf) -> anyhow::Result<Self> {
        let acme = Acme::start(lab.host(OUTSIDE))?;
        fs::create_dir_all(layer.join("opt"))?;
        let mut imports = Vec::new();
        for image in ON_EVERY_HOST.into_iter().chain(ON_FIRST_HOST) {
            let archive = format!("opt/{}.tar", imports.len());
            image.build(&lab, &acme, &layer.join(&archive))?;
            let arguments = image.import_arguments(&acme, &format!("/{archive}"));
            imports.push(format!("docker '{}'", arguments.join("' '")));
        }
        let (layers, given) = (vec![layer, tree], lab.dir().join("given"));
        fs::create_dir(&given)?;
        Ok(Self {
            machines: BTreeMap::new(),
            acme,
            layers,
            has_profile: false,
            given,
            imports,
            lab,
        })
    }

    /// Boots a new system on host `index`, which trusts the others' SSH keys and they its own.
    ///
    /// # Errors
    ///
    /// Fails if the system or Docker does not start.
    pub fn provision(&mut self, index: u8) -> anyhow::Result<()> {
        let host = self.lab.host(index);
        if host.namespace().is_err() {
            fs::remove_dir_all(host.dir().join("machine"))?;
            self.lab.power_on(index)?;
        }
        let machine = Machine::boot_layers(host, &self.layers, &self.given)?;
        if self.has_profile {
            let [address, router, dns] = [index, 0, OUTSIDE].map(|it| Family::V4.address(it));
            machine.sh(&format!("sh profile {address}/{} {router} {dns}", Family::V4.prefix_len()))
        } else {
            machine.sh("groupadd --system docker; systemctl enable --now docker")
        }?;
        let count = if matches!(index, 1 | 4) { self.imports.len() } else { ON_EVERY_HOST.len() };
        self.imports[..count].iter().try_for_each(|import| machine.sh(import).map(drop))?;
        for other in self.machines.values() {
            machine.accept_ssh_from(other)?;
            other.accept_ssh_from(&machine)?;
        }
        self.machines.insert(index, machine);
        Ok(())
    }

    /// Cuts the power of host `index`.
    ///
    /// # Errors
    ///
    /// Fails if the host is already off.
    pub fn power_off(&mut self, index: u8) -> anyhow::Result<()> {
        self.lab.host(index).power_off()?;
        self.machines.remove(&index);
        Ok(())
    }

    /// Boots host `index` from its disk.
    ///
    /// # Errors
    ///
    /// Fails if the system does not start.
    pub fn power_on(&mut self, index: u8) -> anyhow::Result<()> {
        self.lab.power_on(index)?;
        let machine = Machine::boot_layers(self.lab.host(index), &self.layers, &self.given)?;
        self.machines.insert(index, machine);
        Ok(())
    }

    /// Runs a shell script on host `index`, in /root.
    ///
    /// # Errors
    ///
    /// Fails if the host is off or the script fails.
    pub fn sh(&self, index: u8, script: &str) -> anyhow::Result<String> {
        self.machines.get(&index).with_context(|| format!("h{index} is off"))?.sh(script)
    }

    /// Makes the CA resolve every name to `host`.
    ///
    /// # Errors
    ///
    /// Fails if the DNS server does not respond.
    pub fn point_name_at(&self, host: &Host) -> anyhow::Result<()> {
        self.acme.resolve_to(host.address())
    }

    /// Waits until an HTTPS request from outside through host `index` succeeds, and returns the
    /// body. `arguments` are curl's, with the URL.
    ///
    /// # Errors
    ///
    /// Times out after two minutes.
    pub fn wait_for_body(&self, index: u8, arguments: &str) -> anyhow::Result<String> {
        let command = format!("{} -f {arguments}", self.acme.client(self.lab.host(index)));
        let body = eventually(TIMEOUT, &command, || {
            pace(Duration::from_millis(500));
            self.lab.host(OUTSIDE).sh(&command)
        });
        let logs = "hostname; docker compose -p news logs --tail 10 2>&1; weft status || true";
        body.with_context(|| {
            let logs = self.machines.values().filter_map(|machine| machine.sh(logs).ok());
            logs.collect::<Vec<_>>().join("\n")
        })
    }

    /// Marks the test as passed and removes the lab.
    pub fn finish(self) {
        let Self { machines, acme, lab, .. } = self;
        drop((machines, acme));
        lab.finish();
    }
}

/// Copies Docker and its units into an overlay layer for [`Machine::boot_layers`].
///
/// # Errors
///
/// Fails if `WEFT_PROGRAMS` is not set.
pub fn docker_layer(lab: &Lab) -> anyhow::Result<PathBuf> {
    let layer = lab.dir().join("layer");
    let mut copy = Command::new("bash");
    copy.args(["-ec", DOCKER_LAYER, "layer", &current_program("")?]).arg(&layer);
    Ran::run(copy, "copy Docker".into())?.ok()?;
    Ok(layer)
}

const DOCKER_LAYER: &str = r#"
programs=$1
mkdir -p "$2"/usr/{bin,sbin,lib/systemd/system,libexec/docker/cli-plugins}
cd "$2/usr"
cp -L "$programs"/bin/{docker,containerd,containerd-shim-runc-v2} bin
cp -L "$programs"/bin/{dockerd,docker-proxy} "$(command -v runc)" sbin
cp -L "$programs"/bin/docker-compose libexec/docker/cli-plugins
mkdir -p lib/buildx/bin
cp -L "$programs"/buildx/plugin lib/buildx
cp -L "$programs"/buildx/bin/docker-buildx lib/buildx/bin
ln -sf /usr/lib/buildx/plugin libexec/docker/cli-plugins/docker-buildx
cp "$programs"/debian/usr/lib/systemd/system/{containerd,docker}.* lib/systemd/system
"#;
