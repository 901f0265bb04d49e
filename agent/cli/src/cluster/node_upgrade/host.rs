//! Runs the actions of `host.sh` on a host, and parses their output.

use std::{
    io::{BufRead as _, BufReader},
    process::Child,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use weft_remote::{Script, Shell};

use super::{
    plan::{HostState, Kept, Kind, Member, Pending},
    release_file::ReleaseFile,
};

/// A connection to the host of one cluster member, with the state of its weft installation.
pub(super) struct Host {
    pub(super) state: HostState,
    shell: Shell,
    /// The names of the packages that lack a signature which the host demands.
    unsigned: Vec<String>,
}

/// The result of an installation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Outcome {
    /// The agent runs the new version.
    Installed,
    /// The new version failed, and the agent runs the fallback.
    Restored,
    Failed,
}

/// Selects whether a host stores a file after checking it.
#[derive(Clone, Copy)]
pub(super) enum Storage {
    Keep,
    Discard,
}

impl Storage {
    fn as_str(self) -> &'static str {
        match self {
            Self::Keep => "keep",
            Self::Discard => "discard",
        }
    }
}

impl Host {
    /// Reads the state of the host's installation. Fails if `shell` leads to a host that runs a
    /// different node than `member`.
    pub(super) fn inspect(member: Member, shell: Shell) -> anyhow::Result<Self> {
        let place = if member.destination.is_some() { "remote" } else { "local" };
        let output = shell.run(&SCRIPT, &["inspect", place], &[])?;
        let node = weft_remote::own_node(&output);
        let report = Report::new(&output);
        let pending =
            report.get("pending").and_then(|json| serde_json::from_str::<Pending>(json).ok());

        // Identify the node by its agent's response. If the agent is down, use the record that an
        // interrupted upgrade has left on the host.
        let name = &member.name;
        let id = match (&node, &pending) {
            (Some(node), _) => node.id,
            (None, Some(pending)) => pending.node,
            (None, None) => {
                bail!("its agent does not respond; start it, or leave it out with --skip {name}")
            }
        };
        ensure!(
            id == member.id,
            "{} runs another node; pass the SSH destination with --host {name}=USER@HOST",
            member.destination.as_deref().unwrap_or("this host")
        );

        let kind = Kind::ALL.into_iter().find(|kind| report.get("kind") == Some(kind.as_str()));
        let running = node.map(|node| node.version);
        let state = HostState {
            member,
            kind: kind.context(INCOMPLETE)?,
            architecture: report.get("architecture").context(INCOMPLETE)?.into(),
            installed: report.get("installed").map(Into::into),
            kept: report.kept().collect(),
            pending: pending.filter(|pending| !pending.is_obsolete(id, running.as_deref())),
            running,
        };
        Ok(Self { state, shell, unsigned: report.all("unsigned").map(Into::into).collect() })
    }

    /// Returns the version of `file`, and leaves the host unchanged.
    pub(super) fn read_version(&self, file: &ReleaseFile) -> anyhow::Result<String> {
        let arguments = ["receive", Storage::Discard.as_str(), &file.sha256];
        let output = self.shell.run(&SCRIPT, &arguments, &file.content)?;
        Ok(Report::new(&output).kept().next().context(INCOMPLETE)?.version)
    }

    /// Sends `file` to the host for verification, unless the host already stores it. Returns the
    /// file's version.
    pub(super) fn receive(
        &mut self,
        file: &ReleaseFile,
        storage: Storage,
    ) -> anyhow::Result<String> {
        match self.state.kept.iter().position(|kept| kept.name.starts_with(&file.sha256)) {
            // The host has the file already. Move it to the end, so that the plan prefers it.
            Some(index) => {
                let kept = self.state.kept.remove(index);
                Ok(self.add(kept))
            }
            None => self.check(&["receive", storage.as_str(), &file.sha256], &file.content),
        }
    }

    /// Copies and verifies the running agent's binary on the host, for use in a rollback.
    pub(super) fn copy_running_binary(&mut self, storage: Storage) -> anyhow::Result<()> {
        self.check(&["copy", storage.as_str()], &[]).map(drop)
    }

    /// Fails if the host's package manager would reject `file`. `argument` ends the error message,
    /// and explains how to pass a signed file.
    pub(super) fn check_signature(&self, file: &Kept, argument: &str) -> anyhow::Result<()> {
        ensure!(
            !self.unsigned.contains(&file.name),
            "it requires signed packages, and that of {} has no signature that it trusts; sign the \
             file with `rpmsign --addsign`, import the key there with `rpm --import`, and pass the \
             signed file {argument}",
            file.version
        );
        Ok(())
    }

    pub(super) fn has_unsigned_files(&self) -> bool {
        !self.unsigned.is_empty()
    }

    /// Installs `file`, or `fallback` if the agent does not start within `timeout`.
    pub(super) fn install(
        &self,
        file: &Kept,
        fallback: Option<&Kept>,
        pending: &Pending,
        timeout: Duration,
    ) -> anyhow::Result<Outcome> {
        let seconds = timeout.as_secs().max(1).to_string();
        let arguments = ["install", JOB, INSTALLER, &seconds, &file.name, name(fallback)];
        let output = self.shell.run(&SCRIPT, &arguments, &serde_json::to_vec(pending)?)?;
        Ok(match Report::new(&output).get("outcome").context(INCOMPLETE)? {
            "installed" => Outcome::Installed,
            "restored" => Outcome::Restored,
            _ => Outcome::Failed,
        })
    }

    /// Returns whether the newly installed agent has exited since it started. This needs its own
    /// check, because systemd restarts the agent too quickly for the findings to show a crash.
    pub(super) fn has_restarted(&self) -> anyhow::Result<bool> {
        let output = self.shell.run(&SCRIPT, &["restarted"], &[])?;
        Ok(Report::new(&output).get("restarted").context(INCOMPLETE)? == "yes")
    }

    /// Marks the pending installation as finished, and deletes all kept files except `file` and
    /// `other`.
    pub(super) fn confirm(&self, file: &Kept, other: Option<&Kept>) -> anyhow::Result<()> {
        self.shell.run(&SCRIPT, &["confirm", &file.name, name(other)], &[]).map(drop)
    }

    pub(super) fn cannot_upgrade(&self) -> String {
        format!("cannot upgrade {}", self.state.member.name)
    }

    /// Runs a script action that verifies a file, and records the result. Returns the file's
    /// version.
    fn check(&mut self, arguments: &[&str], input: &[u8]) -> anyhow::Result<String> {
        let output = self.shell.run(&SCRIPT, arguments, input)?;
        let report = Report::new(&output);
        self.unsigned.extend(report.all("unsigned").map(Into::into));
        let kept = report.kept().next().context(INCOMPLETE)?;
        Ok(self.add(kept))
    }

    /// Records `kept` as the host's newest file, and returns its version.
    fn add(&mut self, kept: Kept) -> String {
        let version = kept.version.clone();
        self.state.kept.push(kept);
        version
    }
}

/// A lock on this host that prevents concurrent upgrades. A second `weft node upgrade` finds the
/// lock when it inspects this host, and stops. A child process holds the lock and exits when its
/// standard input closes, so the lock cannot outlive this process.
pub(super) struct Lock(Child);

impl Lock {
    pub(super) fn acquire() -> anyhow::Result<Self> {
        let mut child = Shell::local().spawn(&SCRIPT, &["lock"])?;
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().expect("stdout is piped")).read_line(&mut line)?;
        if line.is_empty() {
            SCRIPT.finish(child, Vec::new())?;
            bail!(INCOMPLETE);
        }
        Ok(Self(child))
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // `wait` closes the child's standard input first, which causes the child to exit.
        let _ = self.0.wait();
    }
}

/// The output of `host.sh`, mixed with that of the login shell.
struct Report(String);

impl Report {
    fn new(output: &[u8]) -> Self {
        Self(String::from_utf8_lossy(output).into_owned())
    }

    fn get(&self, key: &'static str) -> Option<&str> {
        self.all(key).next()
    }

    fn kept(&self) -> impl Iterator<Item = Kept> {
        let files = self.all("kept").filter_map(|value| value.split_once(' '));
        files.map(|(name, version)| Kept { name: name.into(), version: version.into() })
    }

    /// Returns the value of each line of the form `weft-upgrade KEY VALUE`.
    fn all(&self, key: &'static str) -> impl Iterator<Item = &str> {
        let lines = self.0.lines().filter_map(|line| line.strip_prefix("weft-upgrade "));
        lines.filter_map(move |line| line.strip_prefix(key)?.strip_prefix(' '))
    }
}

fn name(file: Option<&Kept>) -> &str {
    file.map_or("none", |file| file.name.as_str())
}

const INCOMPLETE: &str = "its response is incomplete";

const JOB: &str = include_str!("job.sh");
const INSTALLER: &str = include_str!("../../../../../deploy/install.sh");
const SCRIPT: Script = Script {
    text: include_str!("host.sh"),
    failures: &[
        (
            weft_remote::NOT_ROOT,
            "the user is not root and cannot run sudo without a password; log in as root",
        ),
        (80, "another `weft node upgrade` is running there; wait until it has ended"),
        (
            81,
            "it has no systemd unit weft.service; upgrade it by hand, and leave it out with --skip",
        ),
        (
            82,
            "the host cannot store the whole file; check its free space in /usr/local and /var/lib",
        ),
        (83, "the file is corrupt, or is not weft's package for the host's architecture"),
        (84, "the binary is not weft, or does not run there; use the static binary of a release"),
        (85, "its agent could not restart with the configuration above; correct that file"),
    ],
};
