//! A cluster of many real agents on a slowed clock, with a fixed workload on each host.

use std::{fmt::Write as _, fs, ops::RangeInclusive, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::{Host, Lab, eventually};

use super::{Usage, attach, in_parallel, slow_clock::SlowClock};
use crate::call;

/// A lab whose first `size` hosts form a cluster.
pub(super) struct Fleet<'a> {
    lab: Lab,
    clock: &'a SlowClock,
    /// The clock's counter for this fleet's [`RESTARTED`] host. Other hosts use counter 0.
    counter: u8,
    token: String,
    size: u8,
}

/// The CPU time and traffic of one host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Meter {
    pub(super) cpu_millis: f64,
    pub(super) sent_kilobytes: f64,
}

/// The host that the benchmark restarts and asks for its status.
pub(super) const RESTARTED: u8 = 2;

impl<'a> Fleet<'a> {
    /// Starts a cluster of one host in `lab`, with the networks, service and policies.
    pub(super) fn new(
        lab: Lab,
        binary: &Path,
        clock: &'a SlowClock,
        counter: u8,
    ) -> anyhow::Result<Self> {
        // All namespaces share one limit for learned ARP entries, which a full mesh would exceed.
        let mut neighbours = String::new();
        for (index, host) in (1..).zip(lab.hosts()) {
            clock.install(host, binary, if index == RESTARTED { counter } else { 0 })?;
            let mac = fs::read_to_string(host.root()?.join("sys/class/net/eth0/address"))?;
            let (ip, mac) = (host.address(), mac.trim());
            writeln!(neighbours, "neighbour replace {ip} lladdr {mac} dev eth0 nud permanent")?;
        }
        let batch = lab.dir().join("neighbours");
        fs::write(&batch, neighbours)?;
        for host in lab.hosts() {
            host.sh(&format!("ip -batch {}", batch.display()))?;
        }

        lab.form_cluster_of(1)?;
        let first = lab.host(1);
        first.sh("weft network create app --subnet 10.64.0.0/16
             weft network create vault --encrypted --subnet 10.65.0.0/16
             weft service create web --network app --port 80
             weft policy allow app --to role=web --port 80
             weft policy deny app")?;
        let token = first.weft("token create --uses 1000 --ttl 12h")?.ok()?;
        let fleet = Self { lab, clock, counter, token, size: 1 };
        fleet.deploy(1..=1)?;
        Ok(fleet)
    }

    pub(super) fn host(&self, index: u8) -> &Host {
        self.lab.host(index)
    }

    pub(super) fn size(&self) -> u8 {
        self.size
    }

    /// Adds hosts with their containers until the cluster has `size`.
    pub(super) fn grow(&mut self, size: u8) -> anyhow::Result<()> {
        let new = self.size + 1..=size;
        in_parallel(new.clone(), |index| self.join(index))?;
        self.size = size;
        (1..=size).try_for_each(|index| self.wait_until_whole(index))?;
        self.deploy(new)
    }

    /// Joins host `index` without containers, unless it has joined already. It is not counted in
    /// [`size`](Self::size) until the fleet grows.
    pub(super) fn join(&self, index: u8) -> anyhow::Result<()> {
        let (host, token) = (self.host(index), &self.token);
        if host.agent_cpu_time().is_ok() {
            return Ok(());
        }
        host.weft(&format!("join {token} --name h{index} --advertise {}", host.address()))?.ok()?;
        host.start_agent()
    }

    /// Attaches two containers to the plain network on each host, and one to the encrypted network
    /// on every fourth host.
    fn deploy(&self, hosts: RangeInclusive<u8>) -> anyhow::Result<()> {
        in_parallel(hosts, |index| {
            let (host, [web, job, safe]) =
                (self.host(index), ["web", "job", "safe"].map(|role| format!("{role}{index}")));
            host.sh(&format!("for name in {web} {job} {safe} spare; do ip netns add $name; done"))?;
            attach_backend(host, &web)?;
            attach(host, &job, json!({"network": "app"}))?;
            if index % 4 == 1 {
                attach(host, &safe, json!({"network": "vault"}))?;
            }
            Ok(())
        })
    }

    /// Waits until host `index` sees all hosts alive.
    pub(super) fn wait_until_whole(&self, index: u8) -> anyhow::Result<()> {
        eventually(Duration::from_mins(15), &format!("h{index} sees all nodes alive"), || {
            let nodes = call(self.host(index), "GET", "nodes", &Value::Null)?;
            let nodes = nodes.as_array().context("the response is not a list")?;
            let alive = nodes.iter().filter(|node| node["state"] == "alive").count();
            ensure!(alive >= self.size.into(), "{alive} of {}", self.size);
            Ok(())
        })
    }

    /// Reads the meter of each host. Its traffic is counted at the switch, with Ethernet headers.
    pub(super) fn meters(&self) -> anyhow::Result<Vec<Meter>> {
        let ports = self.lab.underlay_sh("cat /proc/net/dev")?;
        let read = |index| {
            let name = format!("p{index}:");
            let port = ports.lines().find_map(|line| line.trim_start().strip_prefix(&name));
            let bytes = port.and_then(|port| port.split_whitespace().next());
            let bytes: f64 = bytes.with_context(|| format!("no port {name}"))?.parse()?;
            let host = self.host(index);
            let own = host.agent_cpu_time()?.as_secs_f64() * 1e3;
            let cpu_millis = own + 10.0 * Usage::of(host)?.child_ticks;
            Ok(Meter { cpu_millis, sent_kilobytes: bytes / 1e3 })
        };
        (1..=self.size).map(read).collect()
    }

    /// Returns the number of `fsync` calls on the [`RESTARTED`] host so far.
    pub(super) fn syncs(&self) -> anyhow::Result<u64> {
        self.clock.syncs(self.counter)
    }

    /// Returns the number of lines in all agents' logs that contain `text`.
    pub(super) fn logged(&self, text: &str) -> usize {
        let logs = (1..=self.size).map(|index| self.host(index).log_tail(usize::MAX));
        logs.map(|log| log.lines().filter(|line| line.contains(text)).count()).sum()
    }

    pub(super) fn finish(self) {
        self.lab.finish();
    }
}

/// Attaches the network namespace `name` as a backend of the fleet's service.
pub(super) fn attach_backend(host: &Host, name: &str) -> anyhow::Result<()> {
    attach(host, name, json!({"network": "app", "service": "web", "labels": {"role": "web"}}))
        .map(drop)
}
