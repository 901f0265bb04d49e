//! Controls one host of the lab: its power, its agent and its Docker daemon.

use std::{
    fs::{self, File},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use anyhow::Context as _;
use rustix::process::{Signal, pidfd_send_signal};
use serde_json::Value;
use weft_testbed::{ApiAnswer, Docker, Host, Lab, Stop, api_call, docker_call};

use super::{
    locked,
    netns::Netns,
    outcome::{Failure, Outcome, wait_until},
};

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) number: u8,
    pub(crate) host: Arc<Host>,
    pub(crate) docker: Option<Docker>,
    /// Whether the host started with the previous release.
    pub(crate) was_previous: bool,
    state: Mutex<State>,
}

#[derive(Clone, Debug)]
pub(crate) struct State {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
    pub(crate) power: Power,
    /// The binary under test, while the host runs the previous release instead.
    upgrade: Option<PathBuf>,
    namespace: Option<Arc<File>>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Power {
    Up,
    AgentStopped,
    AgentFrozen,
    Off,
    /// The host is off, and its node has been removed from the cluster.
    Evicted,
}

impl Node {
    /// Prepares a booted host, with the binary `previous` in place of the one under test.
    pub(crate) fn new(
        lab: &Lab,
        number: u8,
        has_docker: bool,
        previous: Option<&Path>,
    ) -> anyhow::Result<Self> {
        let host = Arc::clone(lab.host(number));
        host.sh(FIREWALL)?;
        let state = State {
            name: host.name().to_owned(),
            address: host.address(),
            power: Power::AgentStopped,
            upgrade: previous.map(|binary| install(&host, binary)).transpose()?,
            namespace: Some(Arc::new(File::open(host.namespace()?)?)),
        };
        let docker = has_docker.then(|| Docker::start(lab, number)).transpose()?;
        Ok(Self {
            number,
            host,
            docker,
            was_previous: previous.is_some(),
            state: Mutex::new(state),
        })
    }

    pub(crate) fn state(&self) -> State {
        locked(&self.state).clone()
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut State)) {
        change(&mut locked(&self.state));
    }

    pub(crate) fn power(&self) -> Power {
        locked(&self.state).power
    }

    pub(crate) fn is_previous(&self) -> bool {
        locked(&self.state).upgrade.is_some()
    }

    pub(crate) fn netns(&self) -> Netns {
        locked(&self.state).namespace.as_ref().map_or_default(Netns::of)
    }

    pub(crate) fn get(&self, path: &str) -> Outcome<Value> {
        self.call("GET", path, &Value::Null)
    }

    pub(crate) fn delete(&self, path: &str) -> Outcome<Value> {
        self.call("DELETE", path, &Value::Null)
    }

    /// Sends a request to the agent. `path` follows `/v1/`.
    pub(crate) fn call(&self, method: &str, path: &str, body: &Value) -> Outcome<Value> {
        let answer = api_call(&self.host, method, &format!("/v1/{path}"), &body_text(body));
        self.response(&format!("{method} /v1/{path}"), answer)
    }

    pub(crate) fn call_docker(&self, method: &str, path: &str, body: &Value) -> Outcome<Value> {
        let answer = docker_call(&self.host, method, path, &body_text(body));
        self.response(&format!("Docker's {method} {path}"), answer)
    }

    fn response(&self, request: &str, answer: anyhow::Result<ApiAnswer>) -> Outcome<Value> {
        let request = format!("{request} on h{}", self.number);
        match answer {
            Ok(ApiAnswer { status: ..400, body }) => Ok(body),
            Ok(ApiAnswer { status, body }) => {
                Err(Failure::Refused(format!("{request}: {status} {body}")))
            }
            Err(error) => Err(Failure::Unanswered(format!("{request}: {error:#}"))),
        }
    }

    /// Runs `weft` and returns its output.
    pub(crate) fn cli(&self, args: &str) -> Outcome<String> {
        let ran = self.host.weft(args)?;
        match ran.code {
            0 => Ok(ran.stdout.trim().to_owned()),
            1 => Err(Failure::Refused(ran.to_string())),
            _ => Err(Failure::Unanswered(ran.to_string())),
        }
    }

    /// Returns the directory below the host's `/proc` of a process on the host.
    pub(crate) fn process(&self, pid: u32) -> anyhow::Result<PathBuf> {
        Ok(self.host.root()?.join(format!("proc/{pid}")))
    }

    pub(crate) fn agent_pid(&self) -> anyhow::Result<u32> {
        Ok(fs::read_to_string(self.host.dir().join("agent.pid"))?.trim().parse()?)
    }

    pub(crate) fn is_running(&self, pid: u32) -> bool {
        let stat = self.process(pid).ok().and_then(|it| fs::read_to_string(it.join("stat")).ok());
        stat.is_some_and(|stat| !stat.contains(") Z "))
    }

    pub(crate) fn signal(&self, pid: u32, signal: Signal) -> anyhow::Result<()> {
        let context = || format!("process {pid} on h{} has exited", self.number);
        let process = File::open(self.process(pid)?).with_context(context)?;
        pidfd_send_signal(process, signal).with_context(context)
    }

    pub(crate) fn start_agent(&self) -> anyhow::Result<()> {
        self.host.start_agent()?;
        self.update(|state| state.power = Power::Up);
        Ok(())
    }

    pub(crate) fn stop_agent(&self, how: Stop) -> anyhow::Result<()> {
        self.update(|state| state.power = Power::AgentStopped);
        self.host.stop_agent(how)
    }

    /// Kills and restarts the agent, while the host counts as up.
    pub(crate) fn crash_agent(&self) -> Outcome {
        // The signal is immediate, whereas `stop_agent` starts a process.
        let pid = self.agent_pid()?;
        self.signal(pid, Signal::KILL)?;
        // The lock on the state directory lasts until the last thread has exited.
        let process = self.process(pid)?;
        wait_until("the killed agent exits", || !process.exists())?;
        Ok(self.host.start_agent()?)
    }

    pub(crate) fn freeze_agent(&self, frozen: bool) -> anyhow::Result<()> {
        self.update(|state| state.power = if frozen { Power::AgentFrozen } else { Power::Up });
        self.host.freeze_agent(frozen)
    }

    /// Installs the binary under test, which the agent runs from its next start.
    pub(crate) fn upgrade(&self) -> anyhow::Result<()> {
        let binary = locked(&self.state).upgrade.take();
        binary.map_or(Ok(()), |binary| install(&self.host, &binary).map(drop))
    }

    /// Joins the cluster of `issuer` with an empty state directory, and starts the agent.
    pub(crate) fn join(&self, issuer: &Self) -> anyhow::Result<()> {
        let State { name, address, .. } = self.state();
        let token = issuer.host.weft("token create")?.ok()?;
        fs::remove_dir_all(self.host.dir().join("lib/weft"))?;
        self.host.weft(&format!("join {token} --name {name} --advertise {address}"))?.ok()?;
        self.start_agent()
    }

    pub(crate) fn power_off(&self) -> anyhow::Result<()> {
        self.update(|state| (state.power, state.namespace) = (Power::Off, None));
        self.host.power_off()
    }

    /// Boots the host with its original address, and without its agent and Docker.
    pub(crate) fn power_on(&self, lab: &Lab) -> anyhow::Result<()> {
        lab.power_on(self.number)?;
        self.host.sh(FIREWALL)?;
        let namespace = Arc::new(File::open(self.host.namespace()?)?);
        self.update(|state| {
            state.power = Power::AgentStopped;
            state.address = self.host.address();
            state.namespace = Some(namespace);
        });
        Ok(())
    }

    /// Returns whether the kernel has the chain of [`FIREWALL`], and drops input by default.
    pub(super) fn has_firewall(&self) -> bool {
        self.host.sh("nft list chain inet server input | grep 'policy drop'").is_ok()
    }
}

/// Loads a server's firewall, which admits only replies, ICMP and the ports of `--open-firewall`.
///
/// As `weft status` advises, it also admits the ports on which the soak test may use the PROXY
/// protocol, because the agent itself accepts those connections.
pub(crate) const FIREWALL: &str = "nft 'table inet server {
  chain input {
    type filter hook input priority 0; policy drop;
    iif lo accept
    ct state established,related accept
    meta l4proto { icmp, ipv6-icmp } accept
    udp dport { 4789, 6790-6794 } accept
    tcp dport 8000-8004 accept
  }
}'";

pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Makes `binary` the host's `weft`, and returns the one that it replaces.
fn install(host: &Host, binary: &Path) -> anyhow::Result<PathBuf> {
    let link = host.dir().join("bin/weft");
    let replaced = fs::read_link(&link)?;
    fs::remove_file(&link)?;
    std::os::unix::fs::symlink(binary, link)?;
    Ok(replaced)
}

fn body_text(body: &Value) -> String {
    if body.is_null() { String::new() } else { body.to_string() }
}
