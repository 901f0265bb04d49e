use std::{
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, ChildStderr, Command, Stdio},
    time::Duration,
};

use anyhow::Context as _;

use nix::sys::signal::{Signal, kill};

use crate::{
    Recording, eventually,
    lab::{command::Ran, holder::pid_of},
    poll_every,
};

/// The time for which tcpdump's counters must stay equal. It is short and fixed, because gossip and
/// probes never leave a cluster's link quiet for long.
const QUIET_TIME: Duration = Duration::from_millis(20);

/// A running tcpdump that writes to a file.
#[derive(Debug)]
pub struct Capture {
    process: Child,
    messages: BufReader<ChildStderr>,
    file: PathBuf,
    /// Packets that arrived before the filter was attached. tcpdump counts them as received but
    /// never captures them.
    early: u64,
}

/// The counters that tcpdump prints on SIGUSR1: `N packets captured, M packets received by filter`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Counts {
    captured: u64,
    /// Includes packets that the kernel dropped.
    received: u64,
}

impl Capture {
    /// Starts capturing packets that match `filter` (pcap-filter(7)) on `interface` in the network
    /// namespace at `namespace`. Returns once tcpdump is listening.
    ///
    /// # Errors
    ///
    /// Fails if tcpdump is not installed or exits with an error.
    pub fn start(
        namespace: &Path,
        interface: &str,
        filter: &str,
        file: PathBuf,
    ) -> anyhow::Result<Self> {
        // A broad filter matches bulk tunnel traffic, which must be buffered while tcpdump waits
        // for a CPU.
        let kibibytes = if matches!(filter, "" | "udp") { "262144" } else { "32768" };
        let mut process = Command::new("nsenter")
            .arg(format!("--net={}", namespace.display()))
            // On a busy machine, tcpdump would fall behind the senders and lose packets.
            .args(["--", "nice", "-n", "-20"])
            .args(["tcpdump", "-Z", "root", "-U", "--immediate-mode"])
            // In immediate mode, each packet takes a buffer slot of the snapshot length, which must
            // fit a GSO packet. 32 MiB holds about 500 slots.
            .args(["--snapshot-length", "66000", "--buffer-size", kibibytes])
            .args(["-i", interface])
            .arg("-w")
            .arg(&file)
            .args(filter.split_whitespace())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("cannot start tcpdump")?;
        let stderr = process.stderr.take().context("tcpdump's stderr is not piped")?;
        let mut messages = BufReader::new(stderr);
        let mut errors = String::new();
        let mut line = String::new();
        while messages.read_line(&mut line)? > 0 {
            if line.contains("listening on") {
                let mut capture = Self { process, messages, file, early: 0 };
                let Counts { captured, received } = capture.settled()?;
                capture.early = received.saturating_sub(captured);
                return Ok(capture);
            }
            errors.push_str(&line);
            line.clear();
        }
        anyhow::bail!("tcpdump failed to listen on {interface}: {errors}")
    }

    /// Stops the capture and returns the packets that match `filter`, as lines of `tcpdump -r`
    /// output.
    ///
    /// # Errors
    ///
    /// Fails if the capture file cannot be read.
    pub fn stop(mut self, filter: &str) -> anyhow::Result<Vec<String>> {
        self.end()?;
        let mut command = Command::new("tcpdump");
        command.args(["-n", "-e", "-r"]).arg(&self.file).args(filter.split_whitespace());
        let text =
            Ran::run(command, format!("tcpdump -r {} {filter}", self.file.display()))?.ok()?;
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// Stops the capture and returns the raw packets.
    ///
    /// # Errors
    ///
    /// Fails if the capture file cannot be read.
    pub fn record(mut self) -> anyhow::Result<Recording> {
        self.end()?;
        Recording::read(&self.file)
    }

    /// Waits until tcpdump has written all buffered packets, then stops it.
    fn end(&mut self) -> anyhow::Result<()> {
        eventually(Duration::from_mins(1), "tcpdump has written all received packets", || {
            let counts = self.settled()?;
            // An incomplete capture cannot prove that a packet was absent.
            anyhow::ensure!(counts.captured + self.early >= counts.received, "{counts:?}");
            anyhow::Ok(())
        })?;
        let pid = pid_of(self.process.id());
        kill(pid, Signal::SIGINT)?;
        self.process.wait()?;
        Ok(())
    }

    /// Polls tcpdump's counters until two consecutive readings are equal.
    fn settled(&mut self) -> anyhow::Result<Counts> {
        let mut last = None;
        poll_every(QUIET_TIME, Duration::from_mins(1), "tcpdump's counters stop changing", || {
            let counts = self.counts()?;
            anyhow::ensure!(last.replace(counts) == Some(counts), "{counts:?}");
            Ok(counts)
        })
    }

    fn counts(&mut self) -> anyhow::Result<Counts> {
        kill(pid_of(self.process.id()), Signal::SIGUSR1)?;
        let mut line = String::new();
        self.messages.read_line(&mut line)?;
        let numbers: Vec<u64> = line.split(' ').filter_map(|word| word.parse().ok()).collect();
        let [captured, received, ..] = numbers[..] else {
            anyhow::bail!("no packet counters in {line:?}")
        };
        Ok(Counts { captured, received })
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
