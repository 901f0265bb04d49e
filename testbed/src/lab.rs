//! Builds labs: hosts and containers as namespaces on a simulated underlay.
//!
//! Every end-to-end test and benchmark starts here, then uses [`traffic`](crate::traffic) and
//! [`inspect`](crate::inspect).

pub(crate) mod disk;
pub(crate) mod agent;
pub(crate) mod clock;
pub(crate) mod lan;
pub(crate) mod machine;
pub(crate) mod cgroups;
pub(crate) mod daemon;
pub(crate) mod nat;
pub(crate) mod pair;
pub(crate) mod place;
pub(crate) mod container;
pub(crate) mod host;
pub(crate) mod underlay;
pub(crate) mod link;
pub(crate) mod family;
pub(crate) mod command;
pub(crate) mod holder;

use std::{
    collections::BTreeMap,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use serde_json::Value;

use crate::{
    Family, Host, Link, LinkCounters, Wire, eventually,
    lab::{holder::pid_of, link::Direction, nat::Nat, underlay::Underlay},
};

/// A set of hosts on one underlay. Dropping the lab removes it, and prints the agents' logs unless
/// [`finish`](Self::finish) was called.
#[derive(Debug)]
pub struct Lab {
    // Field order matters: dropping the underlay deletes the lab directory, so the hosts go first.
    hosts: Vec<Arc<Host>>,
    mtus: BTreeMap<u8, u16>,
    nats: BTreeMap<u8, Nat>,
    underlay: Mutex<Underlay>,
    dir: PathBuf,
    finished: bool,
}

/// A builder for a [`Lab`].
#[derive(Debug, Default)]
pub struct Builder {
    hosts: u8,
    family: Family,
    wire: Wire,
    direct: bool,
    link_seed: u64,
    mtus: BTreeMap<u8, u16>,
    nats: BTreeMap<u8, Duration>,
    below: Option<PathBuf>,
    binary: Option<PathBuf>,
}

impl Builder {
    pub fn hosts(self, hosts: u8) -> Self {
        Self { hosts, ..self }
    }

    pub fn underlay_v6(self) -> Self {
        Self { family: Family::V6, ..self }
    }

    /// Sets the underlay MTU of host `index`, counted from 1. The default is 1500 bytes.
    pub fn mtu(mut self, index: u8, bytes: u16) -> Self {
        self.mtus.insert(index, bytes);
        self
    }

    pub fn wire(self, wire: Wire) -> Self {
        Self { wire, ..self }
    }

    /// Links the lab's two hosts directly, which saves the CPU cost of the bridge.
    pub fn direct(self) -> Self {
        Self { direct: true, ..self }
    }

    /// Puts host `index` behind an IPv4 NAT router that rewrites addresses and ports and admits
    /// only replies. Idle UDP mappings expire after `udp_timeout`.
    pub fn behind_nat(mut self, index: u8, udp_timeout: Duration) -> Self {
        self.nats.insert(index, udp_timeout);
        self
    }

    /// Creates the lab directory in `dir` instead of the temporary directory, which keeps it out of
    /// reach of the default [`sweep`].
    pub fn below(self, dir: PathBuf) -> Self {
        Self { below: Some(dir), ..self }
    }

    /// Installs the binary at the absolute `path` on the hosts, instead of the one under test.
    pub fn binary(self, path: PathBuf) -> Self {
        Self { binary: Some(path), ..self }
    }

    /// Seeds the loss and jitter of the lab's [links](Lab::set_link).
    pub fn link_seed(self, link_seed: u64) -> Self {
        Self { link_seed, ..self }
    }

    /// Creates the underlay and boots the hosts.
    ///
    /// # Errors
    ///
    /// Fails if the caller is not root or the `weft` binary has not been built.
    pub fn build(self) -> anyhow::Result<Lab> {
        anyhow::ensure!(
            nix::unistd::geteuid().is_root(),
            "cannot create a lab: namespaces require root"
        );
        let weft = self.binary.map_or_else(weft_binary, Ok)?;
        let dir = fresh_dir(&self.below.unwrap_or_else(std::env::temp_dir))?;
        let underlay = Mutex::new(Underlay::build(&dir, self.family, self.wire, self.link_seed)?);
        let build = |(&index, &udp_timeout)| Ok((index, Nat::build(&dir, index, udp_timeout)?));
        let nats = self.nats.iter().map(build).collect::<anyhow::Result<_>>()?;
        let mut lab =
            Lab { hosts: Vec::new(), mtus: self.mtus, nats, underlay, dir, finished: false };
        for index in 1..=self.hosts {
            let name = format!("h{index}");
            let address = if lab.nats.contains_key(&index) {
                Nat::inner_address(index)
            } else {
                self.family.address(index)
            };
            lab.hosts.push(Arc::new(Host::new(lab.dir.join(&name), &name, address, &weft)?));
            lab.power_on(index)?;
        }
        if self.direct {
            let [one, other] = &lab.hosts[..] else {
                anyhow::bail!("a direct link requires exactly two hosts")
            };
            let (one, other) = ((1, one.pid()?), (2, other.pid()?));
            lab.underlay().link_directly(one, other, lab.mtu(1))?;
        }
        lab.write_holders()?;
        Ok(lab)
    }
}

impl Lab {
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Builds a cluster of `hosts` hosts on an IPv4 underlay with an MTU of 1500 bytes.
    ///
    /// # Errors
    ///
    /// See [`Builder::build`] and [`form_cluster`](Self::form_cluster).
    pub fn cluster(hosts: u8) -> anyhow::Result<Self> {
        let lab = Self::builder().hosts(hosts).build()?;
        lab.form_cluster()?;
        Ok(lab)
    }

    /// Like [`cluster`](Self::cluster), but the hosts advertise addresses that weft takes for public.
    ///
    /// # Errors
    ///
    /// Fails if the lab cannot be built, or a command fails.
    pub fn public_cluster(hosts: u8) -> anyhow::Result<Self> {
        let lab = Self::builder().hosts(hosts).build()?;
        for index in 1..=hosts {
            let (host, address) = (lab.host(index), format!("203.0.113.{index}"));
            host.sh(&format!("ip address add {address}/24 dev eth0"))?;
            let command = match index {
                1 => "init".into(),
                _ => format!("join {}", lab.host(1).weft("token create")?.ok()?),
            };
            host.weft(&format!("{command} --name h{index} --advertise {address}"))?.ok()?;
            host.start_agent()?;
        }
        lab.wait_all_alive(Duration::from_mins(1))?;
        Ok(lab)
    }

    /// Returns host `index`, counted from 1.
    ///
    /// # Panics
    ///
    /// Panics if the host does not exist.
    pub fn host(&self, index: u8) -> &Arc<Host> {
        &self.hosts[usize::from(index) - 1]
    }

    pub fn hosts(&self) -> &[Arc<Host>] {
        &self.hosts
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Joins all hosts into one cluster through the CLI, and waits until each sees all nodes alive.
    ///
    /// # Errors
    ///
    /// Fails if a command fails or membership does not converge within 60 s.
    pub fn form_cluster(&self) -> anyhow::Result<()> {
        self.form_cluster_of(u8::try_from(self.hosts.len())?)
    }

    /// Forms a cluster of the first `hosts` hosts. The remaining hosts can [`join`](Self::join)
    /// later.
    ///
    /// # Errors
    ///
    /// See [`form_cluster`](Self::form_cluster).
    pub fn form_cluster_of(&self, hosts: u8) -> anyhow::Result<()> {
        let first = self.host(1);
        first.weft(&format!("init --name h1 --advertise {}", first.address()))?.ok()?;
        first.start_agent()?;
        (2..=hosts).try_for_each(|index| self.join(index))?;
        Self::wait_alive(&self.hosts[..usize::from(hosts)], Duration::from_mins(1))
    }

    /// Joins host `index` to the cluster of host 1 and starts its agent.
    ///
    /// # Errors
    ///
    /// Fails if a command fails.
    pub fn join(&self, index: u8) -> anyhow::Result<()> {
        let token = self.host(1).weft("token create")?.ok()?;
        let host = self.host(index);
        let (name, address) = (host.name(), host.address());
        host.weft(&format!("join {token} --name {name} --advertise {address}"))?.ok()?;
        host.start_agent()
    }

    /// Waits until every agent sees every node as alive.
    ///
    /// # Errors
    ///
    /// Times out after `deadline` per host.
    pub fn wait_all_alive(&self, deadline: Duration) -> anyhow::Result<()> {
        Self::wait_alive(&self.hosts, deadline)
    }

    fn wait_alive(hosts: &[Arc<Host>], deadline: Duration) -> anyhow::Result<()> {
        for host in hosts {
            eventually(deadline, &format!("{} sees all nodes alive", host.name()), || {
                let nodes = host.weft_json("nodes")?;
                let alive = states(&nodes).iter().filter(|(_, state)| *state == "alive").count();
                anyhow::ensure!(alive == hosts.len(), "{:?}", states(&nodes));
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Returns the state of each node by name, as seen from host `index`.
    ///
    /// # Errors
    ///
    /// Fails if the host's agent does not respond.
    pub fn node_states(&self, index: u8) -> anyhow::Result<BTreeMap<String, String>> {
        Ok(states(&self.host(index).weft_json("nodes")?))
    }

    /// Takes down the underlay link of host `index`.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn cut(&self, index: u8) -> anyhow::Result<()> {
        self.underlay().set_carrier(index, false)
    }

    /// Restores the underlay link of host `index`.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn mend(&self, index: u8) -> anyhow::Result<()> {
        self.underlay().set_carrier(index, true)
    }

    /// Drops all traffic between the hosts in `one` and the hosts in `other`. Links stay up.
    ///
    /// # Errors
    ///
    /// Fails if nft rejects the rules.
    pub fn partition(&self, one: &[u8], other: &[u8]) -> anyhow::Result<()> {
        self.underlay().separate(one, other)
    }

    /// Drops `percent` of the packets that host `index` sends.
    ///
    /// # Errors
    ///
    /// Fails if nft rejects the rules.
    pub fn lose(&self, index: u8, percent: u8) -> anyhow::Result<()> {
        self.underlay().set_loss(index, percent)
    }

    /// Removes all partitions, packet loss and MTU black holes.
    ///
    /// # Errors
    ///
    /// Fails if nft rejects the rules.
    pub fn heal(&self) -> anyhow::Result<()> {
        self.underlay().heal()
    }

    /// Emulates `link` in each direction between two hosts, in place of any earlier one. The link
    /// outlasts reboots and [`heal`](Self::heal), but not this process.
    ///
    /// # Errors
    ///
    /// Fails if a host does not exist, or the emulator cannot start.
    pub fn set_link(&self, one: u8, other: u8, link: Link) -> anyhow::Result<()> {
        self.set_one_way_link(one, other, link)?;
        self.set_one_way_link(other, one, link)
    }

    /// Like [`set_link`](Self::set_link), between host `index` and every other host.
    pub fn set_links_of(&self, index: u8, link: Link) -> anyhow::Result<()> {
        let mut others = (1..=u8::try_from(self.hosts.len())?).filter(|other| *other != index);
        others.try_for_each(|other| self.set_link(index, other, link))
    }

    /// Like [`set_link`](Self::set_link), for one direction.
    pub fn set_one_way_link(&self, from: u8, to: u8, link: Link) -> anyhow::Result<()> {
        let hosts = 1..=u8::try_from(self.hosts.len())?;
        anyhow::ensure!(
            from != to && hosts.contains(&from) && hosts.contains(&to),
            "the lab has no link from host {from} to host {to}"
        );
        self.underlay().set_link(Direction { from, to }, link)
    }

    /// Returns the traffic from one host to another since their link was first set.
    pub fn link_counters(&self, from: u8, to: u8) -> LinkCounters {
        self.underlay().link_counters(Direction { from, to }).unwrap_or_default()
    }

    /// Boots host `index` with a new boot ID, keeping the contents of its disk.
    ///
    /// # Errors
    ///
    /// Fails if the host's namespaces cannot be created.
    pub fn power_on(&self, index: u8) -> anyhow::Result<()> {
        let (pid, mtu) = (self.host(index).boot()?, self.mtu(index));
        let Some(nat) = self.nats.get(&index) else {
            return self.underlay().plug(index, pid, mtu);
        };
        // The NAT router keeps running while its host is off, so connect it to the underlay only
        // once.
        if nat.sh("ip link show eth0").is_err() {
            self.underlay().plug(index, nat.pid(), mtu)?;
        }
        nat.plug(pid, mtu)
    }

    fn mtu(&self, index: u8) -> u16 {
        self.mtus.get(&index).copied().unwrap_or(1500)
    }

    /// Changes the MTU of the underlay interface of host `index`.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn set_mtu(&self, index: u8, bytes: u16) -> anyhow::Result<()> {
        self.host(index).sh(&format!("ip link set eth0 mtu {bytes}")).map(drop)
    }

    /// Creates an MTU black hole: silently drops IP packets larger than `bytes` to and from host
    /// `index`. `None` removes the limit.
    ///
    /// # Errors
    ///
    /// Fails if nft rejects the rules.
    pub fn narrow(&self, index: u8, bytes: Option<u16>) -> anyhow::Result<()> {
        self.underlay().narrow(index, bytes)
    }

    /// Returns the underlay's network namespace, in which interface `pN` connects to host N.
    pub fn underlay_namespace(&self) -> PathBuf {
        self.underlay().namespace()
    }

    /// Runs a shell script in the underlay's namespace and returns its stdout.
    ///
    /// # Errors
    ///
    /// Fails if the script fails.
    pub fn underlay_sh(&self, script: &str) -> anyhow::Result<String> {
        self.underlay().sh(script)
    }

    /// Returns the address of the hosts' default gateway.
    pub fn router(&self) -> IpAddr {
        let family = if self.host(1).address().is_ipv4() { Family::V4 } else { Family::V6 };
        family.address(0)
    }

    /// Marks the test as passed and removes the lab without printing logs.
    pub fn finish(mut self) {
        self.finished = true;
    }

    /// Leaves the lab running after this process exits. [`sweep`] removes it later.
    ///
    /// # Errors
    ///
    /// Fails if a namespace holder process has exited.
    pub fn keep(mut self) -> anyhow::Result<()> {
        self.write_holders()?;
        self.hosts.iter().try_for_each(|host| host.keep())?;
        self.nats.values_mut().try_for_each(Nat::keep)?;
        self.underlay().keep()?;
        self.finished = true;
        std::mem::forget(self);
        Ok(())
    }

    /// Records the PID and start time of each namespace holder, so that [`sweep`] can identify
    /// them.
    fn write_holders(&self) -> anyhow::Result<()> {
        let mut pids = vec![self.underlay().pid()];
        pids.extend(self.nats.values().map(Nat::pid));
        pids.extend(self.hosts.iter().filter_map(|host| host.pid().ok()));
        let lines: Vec<_> = pids
            .into_iter()
            .filter_map(|pid| start_time(pid).map(|start| format!("{pid} {start}")))
            .collect();
        fs::write(self.dir.join("holders"), lines.join("\n"))?;
        Ok(())
    }

    fn underlay(&self) -> std::sync::MutexGuard<'_, Underlay> {
        self.underlay.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.finished {
            print_logs(&self.hosts);
        }
        self.hosts.iter().for_each(|host| host.kill_all());
    }
}

/// Removes the labs in `dir` whose owning process has exited, and returns their directories.
///
/// This includes labs left running by [`Lab::keep`].
///
/// # Errors
///
/// Fails if a directory cannot be removed.
pub fn sweep(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut swept = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let owner = path.file_name().and_then(|name| name.to_str()).and_then(owner);
        if owner.is_none_or(|pid| Path::new("/proc").join(pid.to_string()).exists()) {
            continue;
        }
        let holders = fs::read_to_string(path.join("holders")).unwrap_or_default();
        for (pid, start) in holders.lines().filter_map(|line| line.split_once(' ')) {
            let pid: u32 = pid.parse().with_context(|| format!("invalid pid {pid:?}"))?;
            if start_time(pid).as_deref() == Some(start) {
                let _ = nix::sys::signal::kill(pid_of(pid), nix::sys::signal::SIGKILL);
            }
        }
        eventually(Duration::from_secs(20), "the lab directory is removed", || {
            // A lab that is shutting down removes it too.
            fs::remove_dir_all(&path)
                .or_else(|error| if path.exists() { Err(error) } else { Ok(()) })
        })?;
        swept.push(path);
    }
    Ok(swept)
}

fn states(nodes: &Value) -> BTreeMap<String, String> {
    let text =
        |node: &Value, field| node.get(field).and_then(Value::as_str).unwrap_or("?").to_owned();
    let nodes = nodes.as_array().map_or_default(Vec::as_slice);
    nodes.iter().map(|node| (text(node, "name"), text(node, "state"))).collect()
}

#[expect(clippy::print_stderr, reason = "a failed test prints the agents' logs")]
fn print_logs(hosts: &[Arc<Host>]) {
    for host in hosts {
        eprintln!("---- end of the agent log on {}\n{}", host.name(), host.log_tail(60));
    }
}

/// Creates a lab directory in `below`, named with this process's PID and a counter.
fn fresh_dir(below: &Path) -> anyhow::Result<PathBuf> {
    static COUNT: AtomicU32 = AtomicU32::new(1);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let dir = below.join(format!("{PREFIX}{}-{count}", std::process::id()));
    // An earlier process with the same PID may have left this directory behind.
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    Ok(dir)
}

fn owner(name: &str) -> Option<u32> {
    name.strip_prefix(PREFIX)?.split_once('-')?.0.parse().ok()
}

/// Returns a process's start time in clock ticks since boot (proc(5), field 22 of `stat`).
fn start_time(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let after_name = stat.rsplit_once(')')?.1;
    after_name.split_whitespace().nth(19).map(str::to_owned)
}

/// Returns the binary under test: `WEFT_BIN`, or the `weft` in the current executable's build
/// directory.
fn weft_binary() -> anyhow::Result<PathBuf> {
    if let Some(path) = std::env::var_os("WEFT_BIN") {
        return Ok(path.into());
    }
    let program = std::env::current_exe()?;
    // Cargo puts a test in `build/PACKAGE/HASH/out` below that directory.
    let mut candidates = program.ancestors().skip(1).take(5).map(|dir| dir.join("weft"));
    candidates.find(|path| path.is_file()).with_context(|| {
        format!("no weft binary found near {}: run `make build` first", program.display())
    })
}

const PREFIX: &str = "weft-lab-";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_pid_is_parsed_from_directory_name() {
        assert_eq!(owner("weft-lab-4711-2"), Some(4711));
        assert_eq!(owner("weft-lab-x-2"), None);
        assert_eq!(owner("other-4711-2"), None);
    }

    #[test]
    fn own_start_time_is_numeric() {
        assert!(start_time(std::process::id()).is_some_and(|time| time.parse::<u64>().is_ok()));
    }
}
