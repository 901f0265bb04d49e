//! A lab for the proxy recipes in `deploy/examples`.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Lab, current_program, eventually, in_network_namespace};

use crate::examples::example;

pub(super) const TIMEOUT: Duration = Duration::from_mins(1);

/// Two hosts with the network `appnet`. Visitors come from 198.51.100.0/24, on the hosts' router.
pub(super) struct Scene {
    pub(super) lab: Lab,
}

impl Scene {
    pub(super) fn new() -> anyhow::Result<Self> {
        let lab = Lab::cluster(2)?;
        lab.underlay_sh("ip route add local 198.51.100.0/24 dev lo")?;
        lab.host(1)
            .weft("network create appnet --label-ports 80,443 --docker-api traefik.")?
            .ok()?;
        eventually(TIMEOUT, "h2 has the network", || {
            lab.host(2).weft("network inspect appnet")?.ok()
        })?;
        Ok(Self { lab })
    }

    /// Writes a file to the lab's directory, and returns its path.
    pub(super) fn save(&self, name: &str, text: &str) -> anyhow::Result<String> {
        let path = self.lab.dir().join(name);
        fs::write(&path, text)?;
        Ok(path.display().to_string())
    }

    /// Runs a script on a host, in the lab's directory.
    pub(super) fn sh(&self, host: u8, script: &str) -> anyhow::Result<String> {
        self.lab.host(host).sh(&format!("cd {}\n{script}", self.lab.dir().display()))
    }

    /// Starts the container `SERVICE-HOST`, which writes its output to `SERVICE-HOST.log`.
    pub(super) fn run(
        &self,
        host: u8,
        service: &str,
        options: &str,
        command: &str,
    ) -> anyhow::Result<()> {
        let name = format!("{service}-{host}");
        let run = format!("weft run --network appnet --name {name} --service {service} {options}");
        self.sh(host, &format!("{run} -d -- sh -c 'exec {command} >{name}.log 2>&1'")).map(drop)
    }

    /// Returns the command for an nginx with this `http` block.
    pub(super) fn nginx(&self, name: &str, http: &str) -> anyhow::Result<String> {
        let config = format!(
            "daemon off; user root; pid /run/{name}.pid; error_log stderr; events {{}}
             http {{ access_log off; {http} }}"
        );
        let path = self.save(&format!("{name}.conf"), &config)?;
        for host in self.lab.hosts() {
            host.sh("mkdir -p /var/lib/nginx")?;
        }
        Ok(format!("env TZ=UTC nginx -e stderr -c {path}"))
    }

    /// Returns the command for a Caddy with this configuration.
    pub(super) fn caddy(&self, config: &str) -> anyhow::Result<String> {
        let path = self.save("Caddyfile", config)?;
        Ok(format!("env -i HOME=/run {} run -c {path}", current_program("bin/caddy")?))
    }

    /// Requests `url`, whose host is `shop.test`, from 198.51.100.`visitor` through `host`.
    pub(super) fn visit(
        &self,
        visitor: u8,
        host: u8,
        options: &str,
        url: &str,
    ) -> anyhow::Result<String> {
        let entry = self.lab.host(host).address();
        let curl = format!(
            "curl -sS --noproxy '*' --connect-timeout 3 -m 120 \
             --interface 198.51.100.{visitor} --connect-to ::{entry}: {options} {url}"
        );

        // Avoid `underlay_sh`, whose lock would make other visitors wait for a download.
        let output = in_network_namespace(&self.lab.underlay_namespace(), || {
            Ok(Command::new("sh").args(["-c", &curl]).current_dir(self.lab.dir()).output()?)
        })?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Waits until both hosts list `count` ready backends.
    pub(super) fn wait_until_ready(&self, service: &str, count: usize) -> anyhow::Result<()> {
        eventually(TIMEOUT, &format!("{service} has {count} ready backends"), || {
            for host in self.lab.hosts() {
                let table = host.weft(&format!("service inspect {service}"))?.ok()?;
                let states = table.lines().filter_map(|row| row.split_whitespace().nth(3));
                ensure!(states.filter(|state| *state == "ready").count() == count, "{table}");
            }
            Ok(())
        })
    }
}

/// Returns the text of a file in `deploy/examples`.
pub(super) fn recipe(path: &str) -> anyhow::Result<String> {
    fs::read_to_string(example(path)).with_context(|| format!("cannot read the example {path}"))
}

/// Returns the only label of an example's Compose file, as an option of `weft run`.
pub(super) fn label(path: &str) -> anyhow::Result<String> {
    let compose = recipe(path)?;
    let line = compose.lines().map(str::trim).skip_while(|line| *line != "labels:").nth(1);
    let label = line.with_context(|| format!("{path} has no label"))?;

    Ok(format!("--label '{}'", label.replacen(": ", "=", 1)))
}
