//! Runs Nomad with the Docker driver on two lab hosts. The first host is also the server.

use std::{fs, net::IpAddr, path::Path, process::Command};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Daemon, Docker, Engine as _, Lab, current_program, eventually, make_image};

use super::TIMEOUT;
use crate::call;

pub(super) const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");

/// Stand-ins for the images that Nomad would pull, each with its command.
const IMAGES: [(&str, &str); 3] = [
    ("pause:lab", "exec sleep 1000000"),
    ("alpine:3", "true"),
    (
        "nginx:alpine",
        "mkdir -p /www; echo $NOMAD_NAMESPACE $NOMAD_JOB_ID >/www/index.html; exec httpd -f -h /www",
    ),
];

pub(super) struct Cluster {
    agents: Vec<Daemon>,
    dockers: Vec<Docker>,
    pub(super) lab: Lab,
    _cgroups: Cgroups,
}

/// The cgroups that Nomad creates in the hierarchy that the lab shares with this machine.
/// Dropping it removes those that did not exist before.
struct Cgroups(Vec<&'static str>);

impl Cgroups {
    fn new() -> Self {
        let all = [
            "/sys/fs/cgroup/nomad.slice",
            "/sys/fs/cgroup/cpuset/nomad",
            "/sys/fs/cgroup/freezer/nomad",
            "/sys/fs/cgroup/memory/nomad",
            "/sys/fs/cgroup/cpu/nomad",
        ];
        Self(all.into_iter().filter(|path| !Path::new(path).exists()).collect())
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        for path in self.0.iter().filter(|path| Path::new(path).exists()) {
            let _ = Command::new("find").args([path, "-depth", "-type", "d", "-delete"]).status();
        }
    }
}

/// The running task of an allocation.
pub(super) struct Task<'a> {
    pub(super) docker: &'a Docker,
    pub(super) container: String,
    /// The address that Nomad has recorded for the allocation.
    pub(super) address: IpAddr,
}

impl Cluster {
    pub(super) fn start() -> anyhow::Result<Self> {
        let (lab, _cgroups) = (call::cluster(2)?, Cgroups::new());
        let mut cluster = Self { agents: Vec::new(), dockers: Vec::new(), lab, _cgroups };
        let tar = make_image(cluster.lab.dir())?.display().to_string();
        for index in [1, 2] {
            let host = cluster.lab.host(index);
            let resolver = "search corp.example\noptions timeout:1 attempts:1\n";
            fs::write(host.dir().join("resolv.conf"), resolver)?;
            let docker = Docker::start(&cluster.lab, index)?;
            for (image, script) in IMAGES {
                let command = format!(r#"CMD ["/bin/sh", "-c", "{script}"]"#);
                docker.run_args(&["import", "-c", &command, "-c", "STOPSIGNAL 9", &tar, image])?;
            }
            cluster.dockers.push(docker);
            let agent = cluster.start_agent(index)?;
            cluster.agents.push(agent);
        }
        let ready = eventually(TIMEOUT, "both clients are ready", || {
            let nodes = cluster.api("nodes")?;
            let is_ready = |node: &Value| {
                node["Status"] == "ready" && node["Drivers"]["docker"]["Healthy"] == true
            };
            ensure!(is_ready(&nodes[0]) && is_ready(&nodes[1]), "{nodes}");
            Ok(())
        });
        ready.with_context(|| cluster.agents[0].log())?;
        Ok(cluster)
    }

    /// Cuts the power of a host, then starts its daemons in the order of their systemd units.
    pub(super) fn reboot(&mut self, index: u8) -> anyhow::Result<()> {
        let (host, at) = (self.lab.host(index), usize::from(index) - 1);
        host.power_off()?;
        self.agents.remove(at);
        self.lab.power_on(index)?;
        host.start_agent()?;
        self.dockers[at].start_daemon(&[])?;
        let agent = self.start_agent(index)?;
        self.agents.insert(at, agent);
        Ok(())
    }

    pub(super) fn finish(self) {
        let Self { agents, dockers, lab, _cgroups } = self;
        drop((agents, dockers));
        lab.finish();
    }

    /// Runs the `nomad` command on the server. `args` is split at whitespace.
    pub(super) fn nomad(&self, args: &str) -> anyhow::Result<String> {
        let nomad = current_program("bin/nomad")?;
        let command = ["env", "CHECKPOINT_DISABLE=1", &nomad].into_iter();
        self.lab.host(1).exec(&command.chain(args.split_whitespace()).collect::<Vec<_>>())?.ok()
    }

    /// Submits a job with a group `web` on the second host. `network` is added to its network block.
    pub(super) fn run_job(
        &self,
        namespace: &str,
        job: &str,
        mode: &str,
        network: &str,
    ) -> anyhow::Result<()> {
        let file = self.lab.dir().join("job.hcl");
        let text = format!(
            r#"job "{job}" {{
              namespace = "{namespace}"
              constraint {{
                attribute = "${{node.unique.name}}"
                value     = "h2"
              }}
              group "web" {{
                network {{
                  mode = "{mode}"
                  {network}
                }}
                task "nginx" {{
                  driver = "docker"
                  config {{ image = "nginx:alpine" }}
                }}
              }}
            }}"#
        );
        fs::write(&file, text)?;
        self.nomad(&format!("job run -detach {}", file.display())).map(drop)
    }

    pub(super) fn task(&self, namespace: &str, job: &str, group: &str) -> anyhow::Result<Task<'_>> {
        Ok(self.tasks(namespace, job, group, 1)?.remove(0))
    }

    /// Waits until `count` allocations of a group are running and attached, and returns their tasks.
    pub(super) fn tasks(
        &self,
        namespace: &str,
        job: &str,
        group: &str,
        count: usize,
    ) -> anyhow::Result<Vec<Task<'_>>> {
        eventually(TIMEOUT, &format!("{group}.{job}.{namespace} is running"), || {
            let listed = self.api(&format!("job/{job}/allocations?namespace={namespace}"))?;
            let all = listed.as_array().into_iter().flatten();
            let running =
                all.filter(|one| one["TaskGroup"] == group && one["ClientStatus"] == "running");
            let tasks = running.map(|allocation| self.task_of(namespace, allocation));
            let tasks = tasks.collect::<anyhow::Result<Vec<_>>>()?;
            ensure!(tasks.len() == count, "{listed}");
            Ok(tasks)
        })
    }

    fn task_of(&self, namespace: &str, allocation: &Value) -> anyhow::Result<Task<'_>> {
        let id = allocation["ID"].as_str().context("the allocation has no ID")?;
        let docker = self.dockers.iter().find(|it| allocation["NodeName"] == it.host().name());
        let docker = docker.context("the allocation is on an unknown node")?;
        let details = self.api(&format!("allocation/{id}?namespace={namespace}"))?;
        let address = serde_json::from_value(details["NetworkStatus"]["Address"].clone())?;
        let container = docker.run(&format!("ps -q --filter name=-{id}"))?;
        let task = Task { docker, container, address };
        // After a reboot, the server lists the former address until the client reports again.
        let assigned = task.sh("ip -o address")?;
        ensure!(assigned.contains(&format!(" {address}/")), "{address} is missing: {assigned}");
        Ok(task)
    }

    fn api(&self, path: &str) -> anyhow::Result<Value> {
        let url = format!("http://127.0.0.1:4646/v1/{path}");
        let text = self.lab.host(1).exec(&["busybox", "wget", "-Y", "off", "-qO-", &url])?.ok()?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Starts Nomad with the shipped configuration. It contacts nothing outside the lab.
    fn start_agent(&self, index: u8) -> anyhow::Result<Daemon> {
        let host = self.lab.host(index);
        let (name, address, dir) = (host.name(), host.address(), host.dir().display());
        let (server, plugins) = (self.lab.host(1).address(), current_program("cni")?);
        let (is_server, servers) = (index == 1, u8::from(index == 1));
        let text = format!(
            r#"name                 = "{name}"
            data_dir             = "/var/lib/nomad"
            disable_update_check = true
            advertise {{
              http = "{address}"
              rpc  = "{address}"
              serf = "{address}"
            }}
            consul {{
              auto_advertise   = false
              server_auto_join = false
              client_auto_join = false
            }}
            server {{
              enabled          = {is_server}
              bootstrap_expect = {servers}
              heartbeat_grace  = "5m"
            }}
            client {{
              servers                 = ["{server}"]
              network_interface       = "eth0"
              cni_path                = "{dir}/bin:{plugins}"
              cni_config_dir          = "{DEPLOY}/cni"
              cpu_total_compute       = 8000
              memory_total_mb         = 8000
              gc_disk_usage_threshold = 100
              options = {{
                "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
                "driver.allowlist"     = "docker"
              }}
            }}
            plugin "docker" {{
              config {{
                infra_image = "pause:lab"
                gc {{ image = false }}
              }}
            }}"#
        );
        let own = format!("{dir}/nomad.hcl");
        fs::write(&own, text)?;
        let (nomad, shipped) =
            (current_program("bin/nomad")?, format!("{DEPLOY}/nomad/client.hcl"));
        let agent = [&nomad, "agent", "-config", &shipped, "-config", &own];
        Daemon::start(host, "nomad", &[&["env", "CHECKPOINT_DISABLE=1"][..], &agent].concat())
    }
}

impl Task<'_> {
    pub(super) fn sh(&self, script: &str) -> anyhow::Result<String> {
        self.docker.sh(&self.container, script)
    }

    /// Returns the web page of `name`.
    pub(super) fn get(&self, name: &str) -> anyhow::Result<String> {
        self.sh(&format!("timeout 4 wget -qO- http://{name}/"))
    }
}
