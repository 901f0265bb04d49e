use std::{
    fs,
    net::IpAddr,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use anyhow::Context as _;
use serde_json::Value;

use crate::lab::{
    agent::{Agent, Stop},
    command::Ran,
    container::Container,
    holder::{HOLD, Holder, in_network_namespace, network_namespace_of},
};

/// A simulated host: network, mount, UTS and PID namespaces with a private `/run`, `/var/lib` and
/// `/etc/docker`.
///
/// The contents of the last two survive a power-off, like a disk.
#[derive(Debug)]
pub struct Host {
    name: String,
    address: IpAddr,
    dir: PathBuf,
    holder: Mutex<Option<Holder>>,
    agent: Mutex<Option<Agent>>,
}

impl Host {
    /// Creates the host's files in `dir` and adds the binary `weft` to the host's `PATH`.
    pub(crate) fn new(
        dir: PathBuf,
        name: &str,
        address: IpAddr,
        weft: &Path,
    ) -> anyhow::Result<Self> {
        fs::create_dir_all(dir.join("lib/weft"))?;
        fs::create_dir_all(dir.join("bin"))?;
        fs::write(dir.join("resolv.conf"), "# lab hosts have no DNS server\n")?;
        std::os::unix::fs::symlink(weft, dir.join("bin/weft"))?;
        let (holder, agent) = (Mutex::new(None), Mutex::new(None));
        Ok(Self { name: name.to_owned(), address, dir, holder, agent })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the host's underlay address.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the directory that holds the host's files and logs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the path of the host's network namespace.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn namespace(&self) -> anyhow::Result<PathBuf> {
        Ok(network_namespace_of(self.pid()?))
    }

    /// Returns the host's root directory, as seen from outside the host.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn root(&self) -> anyhow::Result<PathBuf> {
        Ok(format!("/proc/{}/root", self.pid()?).into())
    }

    /// Runs a command on the host with a timeout of five minutes.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off. A non-zero exit code is not an error: see [`Ran::ok`].
    pub fn exec(&self, argv: &[&str]) -> anyhow::Result<Ran> {
        Ran::run(self.command(argv)?, format!("{}# {}", self.name, argv.join(" ")))
    }

    /// Runs a shell script on the host and returns its stdout.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off or the script fails.
    pub fn sh(&self, script: &str) -> anyhow::Result<String> {
        self.exec(&["sh", "-ec", script])?.ok()
    }

    /// Runs `open` in the host's network namespace, typically to create a socket.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off or `open` fails.
    pub fn inside<T: Send>(
        &self,
        open: impl FnOnce() -> anyhow::Result<T> + Send,
    ) -> anyhow::Result<T> {
        in_network_namespace(&self.namespace()?, open)
    }

    /// Runs `weft` with `args`, split at whitespace.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn weft(&self, args: &str) -> anyhow::Result<Ran> {
        self.weft_args(&args.split_whitespace().collect::<Vec<_>>())
    }

    /// Runs `weft` on a terminal, and types `answer`. All output is in `stdout`.
    pub fn weft_on_terminal(&self, args: &str, answer: &str) -> anyhow::Result<Ran> {
        let script = r#"echo "$1" | script -qec "weft $0" /dev/null"#;
        self.exec(&["sh", "-c", script, args, answer])
    }

    /// Runs `weft` with arguments that may be empty or contain spaces.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn weft_args(&self, args: &[&str]) -> anyhow::Result<Ran> {
        self.exec(&[&["weft"], args].concat())
    }

    /// Runs `weft ARGS --format json` and returns the parsed output.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off, the command fails or the output is not JSON.
    pub fn weft_json(&self, args: &str) -> anyhow::Result<Value> {
        let text = self.weft(&format!("{args} --format json"))?.ok()?;
        serde_json::from_str(&text).with_context(|| format!("`weft {args}` printed {text:?}"))
    }

    /// Returns the JSON output of `weft status`, even if it reports findings.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off or the agent does not respond.
    pub fn status(&self) -> anyhow::Result<Value> {
        let ran = self.weft("status --format json")?;
        let text = if ran.code == EXIT_FINDINGS { ran.stdout } else { ran.ok()? };
        serde_json::from_str(&text).with_context(|| format!("`weft status` printed {text:?}"))
    }

    /// Returns the findings with the given `id` from `weft status`.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off or the agent does not respond.
    pub fn findings(&self, id: &str) -> anyhow::Result<Vec<Value>> {
        let status = self.status()?;
        let all = status["findings"].as_array().context("the status has no `findings` array")?;
        Ok(all.iter().filter(|finding| finding["id"] == id).cloned().collect())
    }

    /// Returns a finding with the given `id` that mentions all of `words`, such as the names of
    /// the affected objects.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not report such a finding.
    pub fn finding(&self, id: &str, words: &[&str]) -> anyhow::Result<Value> {
        let mentions_all = |finding: &Value| {
            let text = ["subject", "problem", "remedy"].map(|field| finding[field].to_string());
            words.iter().all(|word| text.iter().any(|text| text.contains(word)))
        };
        match self.findings(id)?.into_iter().find(mentions_all) {
            Some(finding) => Ok(finding),
            None => anyhow::bail!(
                "{} has no {id} finding with {words:?}; its findings are {}",
                self.name,
                self.status()?["findings"]
            ),
        }
    }

    /// Writes the configuration file that the agent reads at its next start.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn configure(&self, toml: &str) -> anyhow::Result<()> {
        Ok(fs::write(self.dir.join(CONFIGURATION), toml)?)
    }

    /// Starts the agent and waits until it reports readiness.
    ///
    /// # Errors
    ///
    /// Fails if the agent exits or is not ready within 60 s.
    pub fn start_agent(&self) -> anyhow::Result<()> {
        let agent = Agent::start(self)?;
        *locked(&self.agent) = Some(agent);
        Ok(())
    }

    /// Stops the agent and waits until it has exited.
    ///
    /// # Errors
    ///
    /// Fails if no agent is running or the agent does not exit within 60 s.
    pub fn stop_agent(&self, how: Stop) -> anyhow::Result<()> {
        let agent = locked(&self.agent).take();
        agent.with_context(|| format!("no agent is running on {}", self.name))?.stop(self, how)
    }

    /// Suspends the agent with SIGSTOP, or resumes it.
    ///
    /// # Errors
    ///
    /// Fails if no agent is running.
    pub fn freeze_agent(&self, frozen: bool) -> anyhow::Result<()> {
        let context = || format!("no agent is running on {}", self.name);
        locked(&self.agent).as_ref().with_context(context)?.freeze(self, frozen)
    }

    /// Returns the CPU time that the agent has used, without that of its child processes.
    ///
    /// # Errors
    ///
    /// Fails if no agent is running.
    pub fn agent_cpu_time(&self) -> anyhow::Result<std::time::Duration> {
        let context = || format!("no agent is running on {}", self.name);
        locked(&self.agent).as_ref().with_context(context)?.cpu_time()
    }

    /// Returns the last `lines` lines of the agent's log.
    pub fn log_tail(&self, lines: usize) -> String {
        let log = fs::read_to_string(self.log_path()).unwrap_or_default();
        let all: Vec<_> = log.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    /// Starts a container: an idle process in new namespaces.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn container(self: &Arc<Self>, name: &str) -> anyhow::Result<Container> {
        Container::start(Arc::clone(self), name)
    }

    /// Simulates a power failure. The host sends no further packets once this returns.
    ///
    /// # Errors
    ///
    /// Fails if the host is already powered off.
    pub fn power_off(&self) -> anyhow::Result<()> {
        // A network namespace outlives its processes for a while, and would keep replying to
        // packets.
        self.sh("ip link del eth0")?;
        self.kill_all();
        Ok(())
    }

    /// Kills every process on the host. The kernel deletes the host's links some time later.
    pub(crate) fn kill_all(&self) {
        // The host cannot exit until `nsenter` has reaped the agent.
        let _ = self.freeze_agent(false);
        if let Some(mut holder) = locked(&self.holder).take() {
            holder.kill();
        }
        // The agent died with the host. Dropping the handle reaps its `nsenter` parent.
        *locked(&self.agent) = None;
    }

    /// Creates the host's namespaces, without connecting them to the underlay.
    pub(crate) fn boot(&self) -> anyhow::Result<u32> {
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "--uts", "--pid", "--fork", "--kill-child=KILL"]);
        command.args(["--propagation", "private", "bash", "-c", &format!("{SCRIPT}{HOLD}")]);
        command.arg("host").arg(&self.name).arg(&self.dir);
        let holder = Holder::start(command, &self.dir.join("holder.log"))?;
        let pid = holder.pid();
        *locked(&self.holder) = Some(holder);
        self.write_enter_script(pid)?;
        Ok(pid)
    }

    fn write_enter_script(&self, pid: u32) -> anyhow::Result<()> {
        let (path, bin) = (self.enter_script(), self.dir.join("bin"));
        let script = format!(
            "#!/bin/sh\n[ $# -gt 0 ] || set -- bash --norc\n\
             PATH={}:$PATH PS1='{}# ' exec nsenter --target {pid} --net --mount --uts --pid -- \"$@\"\n",
            bin.display(),
            self.name
        );
        fs::write(&path, script)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        Ok(())
    }

    /// Returns the path of a script that opens a shell on the host, or runs its arguments there.
    pub fn enter_script(&self) -> PathBuf {
        self.dir.join("enter")
    }

    pub(crate) fn keep(&self) -> anyhow::Result<()> {
        if let Some(agent) = locked(&self.agent).as_mut() {
            agent.keep();
        }
        match locked(&self.holder).as_mut() {
            Some(holder) => holder.keep(),
            None => Ok(()),
        }
    }

    /// Returns the PID of the host's init process, as seen from outside the host.
    pub(crate) fn pid(&self) -> anyhow::Result<u32> {
        let holder = locked(&self.holder);
        let holder = holder.as_ref().with_context(|| format!("{} is powered off", self.name))?;
        Ok(holder.pid())
    }

    /// Returns the path of the agent's configuration file, if it exists.
    pub(crate) fn configuration(&self) -> Option<PathBuf> {
        Some(self.dir.join(CONFIGURATION)).filter(|path| path.is_file())
    }

    pub(crate) fn log_path(&self) -> PathBuf {
        self.dir.join("agent.log")
    }

    /// Builds a command that runs on the host. Its timeout only ends a command that hangs, so it
    /// allows for one that computes for seconds on a busy machine.
    pub(crate) fn command(&self, argv: &[&str]) -> anyhow::Result<Command> {
        let mut command = self.enter()?;
        command.args(["timeout", "--kill-after=2", "300"]).args(argv);
        Ok(command)
    }

    /// Builds an `nsenter` command for the host. The caller appends the program to run.
    pub(crate) fn enter(&self) -> anyhow::Result<Command> {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.pid()?.to_string()]);
        command.args(["--net", "--mount", "--uts", "--pid", "--"]);
        command.env("PATH", format!("{}:{path}", self.dir.join("bin").display()));
        Ok(command)
    }
}

const CONFIGURATION: &str = "weft.toml";
/// The exit code of `weft status` when it reports findings.
const EXIT_FINDINGS: i32 = 5;

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The host's boot script. It reads the outer PID before it replaces `/proc`. It mounts a new
/// sysfs, which lists this host's links instead of the machine's, and carries the cgroup mounts
/// over.
const SCRIPT: &str = r#"
set -eu
name=$1 dir=$2
read -r outer rest </proc/self/stat
hostname "$name"
mount -t proc proc /proc
# Each later boot gets a new boot ID. The first keeps the machine's, because a user namespace cannot
# mount its own procfs once a file in /proc is covered.
if [ -e "$dir/boot_id" ]; then
  cat /proc/sys/kernel/random/uuid >"$dir/boot_id"
  mount --bind "$dir/boot_id" /proc/sys/kernel/random/boot_id
else
  cat /proc/sys/kernel/random/boot_id >"$dir/boot_id"
fi
mkdir -p "$dir/cgroup"
if mount --rbind /sys/fs/cgroup "$dir/cgroup" 2>/dev/null; then
  mount -t sysfs sysfs /sys
  mount --rbind "$dir/cgroup" /sys/fs/cgroup
  umount -l "$dir/cgroup"
else
  mount -t sysfs sysfs /sys
fi
resolv=$(readlink -f /etc/resolv.conf)
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/netns /run/lock
# Programs name shared memory after their PID, which repeats on other hosts.
mount -t tmpfs tmpfs /dev/shm
if [ ! -e "$resolv" ]; then mkdir -p "$(dirname "$resolv")"; : >"$resolv"; fi
mount --bind "$dir/resolv.conf" "$resolv"
mount --bind "$dir/lib" /var/lib
# Docker and the agent read daemon.json here, and Docker 20.10 writes its key here. The daemon
# would create a missing directory, and all hosts would then share it.
if [ -d /etc/docker ] || command -v dockerd >/dev/null; then
  mkdir -p /etc/docker "$dir/etc-docker"
  mount --bind "$dir/etc-docker" /etc/docker
fi
echo "ready $outer"
"#;
