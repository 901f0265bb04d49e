//! `weft node upgrade`. The decisions are in [`plan`], [`differences`], [`health`] and
//! [`versions`], which do no I/O.
//!
//! The command first inspects every host and verifies the new file there. Only then does it change
//! the hosts. Its progress is stored on the hosts, so any member can continue an interrupted run.

mod host;
mod impacts;
mod contested_ports;
mod differences;
mod release_file;
mod plan;
mod health;
mod versions;

use std::{
    collections::BTreeSet,
    env,
    io::Write as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use serde_json::json;
use tokio::time::{self, Instant};
use weft_api::{
    progress,
    types::{MemberStatus, NodeStatus},
};
use weft_model::{Chain, CollectTree as _, Label};
use weft_remote::{Destination, Destinations, Disconnected, Shell, Ssh};
use weft_terminal::{
    duration,
    output::{self, Output},
};

use self::{
    health::{Baseline, Ignored},
    host::{Host, Lock, Outcome},
    plan::{Kind, Pending, Step},
    release_file::ReleaseFile,
    versions::Versions,
};
use crate::Client;

/// Upgrade or roll back the cluster over SSH
///
/// Checks every host and its file first. Then upgrades one host at a time, and this host last. If
/// an agent does not start or a new error remains, rolls that host back and stops. Repeat the
/// command to continue.
///
/// Moves by one release at a time, and refuses an upgrade or rollback that would skip one.
///
/// The hosts need systemd. The SSH user must be root, or able to run sudo without a password.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  ./weft node upgrade
  weft node upgrade --dry-run weft-linux-x86_64 weft-linux-aarch64
  weft node upgrade --ssh 'ssh -l admin' weft_0.10.0_amd64.deb --previous weft_0.9.0_amd64.deb
  weft node upgrade --rollback 0.9.0")]
pub(crate) struct Upgrade {
    /// A binary, .deb or .rpm for each architecture and installation method (default: this binary).
    /// A file must match its entry in a SHA256SUMS file in the same directory
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Return to this version, using the files that the hosts kept from their last upgrade
    #[arg(long, value_name = "VERSION", conflicts_with = "files")]
    rollback: Option<String>,
    /// Package of the running version, for rolling back a host that has not kept it
    #[arg(long, value_name = "FILE")]
    previous: Vec<PathBuf>,
    /// Also upgrade a host that cannot be rolled back
    #[arg(long)]
    force: bool,
    /// SSH destination of a node (default: the name or address whose host key SSH knows).
    /// Omit NODE= if HOST is its name
    #[arg(long, value_name = "[NODE=][USER@]HOST")]
    host: Vec<Destination>,
    /// Leave out a node, such as one that is down
    #[arg(long, value_name = "NODE")]
    skip: Vec<String>,
    /// Accept new errors with this finding ID, such as service-down
    #[arg(long, value_name = "ID")]
    ignore: Vec<String>,
    /// Time for each agent to start, and then for new errors to clear
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "90s")]
    timeout: Duration,
    /// Check the hosts and the files, and show the plan without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    ssh: Ssh,
}

/// The time for which the cluster must be free of new errors after a host's upgrade. It exceeds the
/// 10 s that an agent may need to detect a broken path or DNS server.
const SETTLE_TIME: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Upgrade {
    /// Stages the files and plans a step for every host, and only then changes the hosts.
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let files = self.files()?;
        let previous = read_all(&self.previous)?;

        let nodes = agent.nodes().await?;
        let versions = Versions::of(&nodes)?;
        if let Some(wanted) = &self.rollback {
            versions.check_target(wanted)?;
        }
        let members = agent.members().await?;
        let (included, skipped) = self.select(&members, &nodes)?;

        // Name the impacts before the hosts are inspected, if the version is known by then. An
        // operator who upgrades by hand, without systemd or SSH, needs them too.
        let taking_part: Vec<_> =
            nodes.iter().filter(|node| !skipped.contains(&node.name)).collect();
        let mut impacts = Vec::new();
        if self.files.is_empty() {
            let version = self.rollback.as_deref().unwrap_or(env!("CARGO_PKG_VERSION"));
            impacts = impacts::announce(version, &versions, &taking_part, agent, out).await?;
        }

        let _lock = Lock::acquire().context("cannot start the upgrade on this host")?;
        // Raise the limit on open files, because each host's connection stays open and uses two
        // file descriptors.
        weft_vxlan::limits::raise();
        let mut hosts = self.inspect(included)?;
        if let Some(version) = read_version(&hosts, &files)? {
            versions.check_target(&version)?;
            if !self.files.is_empty() {
                impacts = impacts::announce(&version, &versions, &taking_part, agent, out).await?;
            }
        }
        let version = self.stage(&mut hosts, &files, &previous, out)?;

        let findings = agent.findings().await?;
        let baseline = Baseline::of(&findings);
        let steps = all_or_none(hosts.iter().map(|host| {
            self.step(host, &version, &baseline).with_context(|| host.cannot_upgrade())
        }))?;

        let ignored = self.ignored(&skipped, &baseline);
        let results = self.apply_steps(&hosts, steps, &version, &ignored, agent, out).await?;
        if !skipped.is_empty() {
            writeln!(out, "Skipped {}.", output::list(&skipped))?;
        }
        let result = json!({
            "dry_run": self.dry_run,
            "nodes": results,
            "skipped": skipped,
            "impacts": impacts,
        });
        Ok(out.show(&result, |_| Ok(()))?)
    }

    /// Applies each host's step in turn, or only prints it in a dry run. A host whose step is
    /// `None` already runs `version`. Returns the hosts' entries for the JSON output.
    async fn apply_steps(
        &self,
        hosts: &[Host],
        steps: Vec<Option<Step>>,
        version: &str,
        ignored: &Ignored,
        agent: &Client,
        out: &mut Output<'_>,
    ) -> anyhow::Result<Vec<serde_json::Value>> {
        let mut results = Vec::new();
        for (host, step) in hosts.iter().zip(steps) {
            let name = &host.state.member.name;
            let from = step.as_ref().map_or(version, |step| step.pending.previous.as_str());
            results.push(json!({"name": name, "from": from, "to": version}));

            match &step {
                None => writeln!(out, "{name}: already runs {version}")?,
                Some(_) if self.dry_run => {
                    writeln!(out, "{name}: would replace {from} with {version}")?
                }
                Some(step) => {
                    writeln!(out, "{name}: replacing {from} with {version}")?;
                    self.upgrade(host, step, ignored, agent).await?;
                    writeln!(out, "{name}: runs {version} without new errors")?;
                }
            }
        }
        Ok(results)
    }

    /// Reads the files to install. Without arguments, an upgrade installs this binary.
    fn files(&self) -> anyhow::Result<Vec<ReleaseFile>> {
        if self.files.is_empty() && self.rollback.is_none() {
            return read_all(&[env::current_exe().context("cannot locate the weft binary")?]);
        }
        read_all(&self.files)
    }

    /// Returns the members that take part, and the names of the skipped ones.
    fn select(
        &self,
        members: &[MemberStatus],
        nodes: &[NodeStatus],
    ) -> anyhow::Result<(Vec<plan::Member>, Vec<Label>)> {
        let addresses: Vec<_> = nodes.iter().map(plan::Address::from).collect();
        let known = Destinations::load();
        plan::select(members, &addresses, &self.host, &self.skip, |member, address| {
            known.find(&self.ssh, member.id, &member.name, address)
        })
    }

    /// Connects to each member, and returns the hosts in the order of the upgrade.
    fn inspect(&self, members: Vec<plan::Member>) -> anyhow::Result<Vec<Host>> {
        let mut hosts = all_or_none(members.into_iter().map(|member| self.connect(member)))?;
        hosts.sort_by_cached_key(|host| plan::rank(&host.state));
        Ok(hosts)
    }

    /// Opens a shell on the member's host, and reads the state of its installation.
    fn connect(&self, member: plan::Member) -> anyhow::Result<Host> {
        let name = member.name.clone();
        let shell = match &member.destination {
            Some(destination) => self.ssh.to(destination)?,
            None => Shell::local(),
        };

        let host = Host::inspect(member, shell).map_err(|error| match error.downcast_ref() {
            Some(Disconnected) => anyhow!(
                "{error}; pass its SSH destination with --host {name}=USER@HOST, or leave it \
                 out with --skip {name}"
            ),
            None => error,
        });
        host.with_context(|| format!("cannot upgrade {name}"))
    }

    /// Sends each host the file to install, and a fallback file for a rollback if it needs one.
    /// Returns the version to install.
    fn stage(
        &self,
        hosts: &mut [Host],
        files: &[ReleaseFile],
        previous: &[ReleaseFile],
        out: &mut Output<'_>,
    ) -> anyhow::Result<String> {
        let storage = if self.dry_run { host::Storage::Discard } else { host::Storage::Keep };

        let mut versions = BTreeSet::new();
        for host in hosts.iter_mut() {
            if let Some(version) = send_fitting_file(host, files, storage, out)? {
                versions.insert(version);
            }
        }
        let version = match &self.rollback {
            Some(wanted) => plan::kept_version(hosts.iter().map(|host| &host.state), wanted)?,
            None => plan::common_version(versions, hosts.iter().map(|host| &host.state))?,
        };

        for host in hosts {
            let needs_fallback = host.state.lacks_fallback(&version) || host.has_unsigned_files();
            if !needs_fallback {
                continue;
            }
            if host.state.kind == Kind::Binary && host.state.running.is_some() {
                host.copy_running_binary(storage).with_context(|| host.cannot_upgrade())?;
            } else {
                send_fitting_file(host, previous, storage, out)?;
            }
        }
        Ok(version)
    }

    /// Plans the change to `host`, and checks that the host would accept the signatures of the new
    /// file and the fallback. Returns `None` if it already runs `version`.
    fn step(
        &self,
        host: &Host,
        version: &str,
        baseline: &Baseline,
    ) -> anyhow::Result<Option<Step>> {
        let Some(step) = plan::step(&host.state, version, self.force, baseline)? else {
            return Ok(None);
        };
        host.check_signature(&step.file, "in place of the unsigned one, or of --rollback")?;

        if let Some(fallback) = &step.fallback
            && let Err(why) = host.check_signature(fallback, "with --previous")
        {
            if !self.force {
                return Err(why);
            }
            output::warn(format_args!("{} cannot be rolled back: {why}", host.state.member.name));
        }
        Ok(Some(step))
    }

    /// Returns the problems that must not fail the upgrade: the findings in `--ignore`, and
    /// skipped nodes that were already down.
    fn ignored(&self, skipped: &[Label], baseline: &Baseline) -> Ignored {
        Ignored {
            ids: self.ignore.iter().cloned().collect_tree(),
            nodes: skipped.iter().filter(|node| baseline.is_silent(node)).cloned().collect_tree(),
        }
    }

    /// Upgrades one host, and rolls it back if that fails.
    async fn upgrade(
        &self,
        host: &Host,
        step: &Step,
        ignored: &Ignored,
        agent: &Client,
    ) -> anyhow::Result<()> {
        let Step { file, fallback, pending } = step;
        let version = &file.version;
        let name = &host.state.member.name;
        let interrupted = || {
            format!(
                "stopped at {name}, which completes a started installation, and reverts it if the \
                 agent does not start or keeps crashing; repeat the command to continue"
            )
        };

        // Return early if the new version is healthy. Otherwise determine the cause of the failure,
        // and whether the host runs its previous version again.
        let outcome = host.install(file, fallback.as_ref(), pending, self.timeout);
        let (cause, is_restored) = match outcome.with_context(interrupted)? {
            Outcome::Installed => {
                let health_check = self.await_health(name, pending, ignored, agent);
                let mut problems =
                    progress::show("checking the cluster for new errors", health_check).await;
                if host.has_restarted().with_context(interrupted)? {
                    problems.push(format!("the new agent on {name} exited after it had started"));
                }
                if problems.is_empty() {
                    return host.confirm(file, fallback.as_ref()).with_context(interrupted);
                }

                problems.iter().for_each(output::report);
                let is_restored = self.restore(host, step).with_context(interrupted)?;
                ("it has the problems above (--ignore ID accepts a new error)", is_restored)
            }
            outcome => {
                ("it failed to install or to start, as shown above", outcome == Outcome::Restored)
            }
        };

        let previous = &pending.previous;
        let stopped = format!("cannot upgrade {name} to {version}: {cause}");
        ensure!(
            is_restored,
            "{stopped}; {name} could not be rolled back, so check `journalctl -u weft` there, and \
             reinstall {previous}"
        );
        bail!("{stopped}; {name} runs {previous} again; fix the cause, and repeat the command")
    }

    /// Installs the step's fallback, if it has one. Returns whether the host now runs the fallback.
    fn restore(&self, host: &Host, step: &Step) -> anyhow::Result<bool> {
        let Some(fallback) = &step.fallback else { return Ok(false) };
        if host.install(fallback, None, &step.pending, self.timeout)? != Outcome::Installed {
            return Ok(false);
        }

        host.confirm(fallback, Some(&step.file))?;
        Ok(true)
    }

    /// Waits until the cluster has had no new problem for [`SETTLE_TIME`]. Returns the problems
    /// that remain after the timeout.
    async fn await_health(
        &self,
        node: &Label,
        pending: &Pending,
        ignored: &Ignored,
        agent: &Client,
    ) -> Vec<String> {
        let agent = agent.without_progress();
        let deadline = Instant::now() + self.timeout;
        let mut healthy_since = None;

        loop {
            let problems = new_problems(node, pending, ignored, &agent)
                .await
                .unwrap_or_else(|error| vec![format!("{error:#}")]);

            if problems.is_empty() {
                let healthy_for = healthy_since.get_or_insert_with(Instant::now).elapsed();
                if healthy_for >= SETTLE_TIME {
                    return Vec::new();
                }
            } else if deadline <= Instant::now() {
                return problems;
            } else {
                healthy_since = None;
            }
            time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Reads the cluster's problems that have appeared since the `pending` installation on `node`.
async fn new_problems(
    node: &Label,
    pending: &Pending,
    ignored: &Ignored,
    agent: &Client,
) -> anyhow::Result<Vec<String>> {
    let nodes = agent.nodes().await?;
    // Use the findings route instead of `agent.status()`. If the agent is newer than this command,
    // its status may contain finding IDs that this command cannot parse.
    let findings = agent.findings().await?;

    let mut problems = pending.baseline.new_problems(&findings, ignored);
    let version = &pending.version;
    if !nodes.iter().any(|status| status.id == pending.node && status.version == *version) {
        problems.push(format!("{node} has not announced version {version} to this host"));
    }
    Ok(problems)
}

/// Has one host read the version from the file that fits it, without storing that file. Returns
/// `None` if no file fits a host.
fn read_version(hosts: &[Host], files: &[ReleaseFile]) -> anyhow::Result<Option<String>> {
    // The local host is last, and needs no transfer.
    for host in hosts.iter().rev() {
        if let Some(file) = fitting_file(host, files)? {
            return host.read_version(file).map(Some).with_context(|| cannot_use(file, host));
        }
    }
    Ok(None)
}

/// Sends `host` the file for its architecture and installation method. Returns the file's version,
/// or `None` if `files` has no such file.
fn send_fitting_file(
    host: &mut Host,
    files: &[ReleaseFile],
    storage: host::Storage,
    out: &mut Output<'_>,
) -> anyhow::Result<Option<String>> {
    let Some(file) = fitting_file(host, files)? else { return Ok(None) };

    writeln!(out, "{}: checking {}", host.state.member.name, file.path.display())?;
    let version = host.receive(file, storage).with_context(|| cannot_use(file, host))?;
    Ok(Some(version))
}

fn fitting_file<'a>(
    host: &Host,
    files: &'a [ReleaseFile],
) -> anyhow::Result<Option<&'a ReleaseFile>> {
    plan::choose(files, |file| file.platform, &host.state).with_context(|| host.cannot_upgrade())
}

fn cannot_use(file: &ReleaseFile, host: &Host) -> String {
    format!("cannot use {} on {}", file.path.display(), host.state.member.name)
}

fn read_all(paths: &[PathBuf]) -> anyhow::Result<Vec<ReleaseFile>> {
    let read = |path: &Path| {
        ReleaseFile::read(path).with_context(|| format!("cannot use {}", path.display()))
    };
    paths.iter().map(|path| read(path)).collect()
}

/// Collects the results for all hosts. Prints every error, so that one run reveals them all.
fn all_or_none<T>(results: impl Iterator<Item = anyhow::Result<T>>) -> anyhow::Result<Vec<T>> {
    let mut values = Vec::new();
    let mut has_failed = false;
    for result in results {
        match result {
            Ok(value) => values.push(value),
            Err(error) => {
                output::report(Chain(error.as_ref()));
                has_failed = true;
            }
        }
    }

    ensure!(!has_failed, "no host was changed");
    Ok(values)
}
