use std::{
    io::{BufRead as _, BufReader},
    net::IpAddr,
    process::{Child, Stdio},
};

use anyhow::Context as _;
use nix::sys::signal::{Signal, kill};
use serde_json::Value;

use crate::{CpuTime, Place, lab::holder::pid_of};

/// The congestion control algorithm for all measured TCP flows, overriding the system default.
pub const CONGESTION_CONTROL: &str = "cubic";

/// The traffic that iperf3 generates.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Load {
    /// Parallel TCP flows without a rate limit.
    Tcp { flows: u8 },
    /// One UDP flow with a fixed payload size and no rate limit.
    Udp { payload_bytes: u16 },
}

/// The throughput and CPU cost of one iperf3 run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Carried {
    /// The payload rate at the receiver.
    pub gigabits_per_second: f64,
    /// The rate of received datagrams, or 0 for TCP.
    pub packets_per_second: f64,
    /// The fraction of datagrams lost, from 0 to 1, or 0 for TCP.
    pub loss: f64,
    pub retransmits: u64,
    /// The CPU time used during the run by both hosts, iperf3 and the kernel, minus their idle
    /// load.
    pub cpu_seconds: f64,
    /// The total received payload in units of 10⁹ bytes.
    pub gigabytes: f64,
}

impl Carried {
    /// Returns the CPU seconds used per 10⁹ bytes of received payload.
    pub fn cpu_seconds_per_gigabyte(&self) -> f64 {
        self.cpu_seconds / self.gigabytes
    }
}

impl Load {
    /// Runs iperf3 for `seconds`, after one second of warm-up for TCP. `idle` is the idle load of
    /// the lab in CPUs (see [`CpuTime`]), which is subtracted from the cost.
    ///
    /// # Errors
    ///
    /// Fails if iperf3 is not installed or no traffic arrives.
    pub fn run(
        self,
        from: &Place,
        to: &Place,
        address: IpAddr,
        seconds: u32,
        idle: f64,
    ) -> anyhow::Result<Carried> {
        let mut server = Server::start(to)?;
        let (address, seconds) = (address.to_string(), seconds.to_string());
        let mut argv = vec!["iperf3", "--client", &address, "--time", &seconds, "--json"];
        let (flows, payload);
        match self {
            Self::Tcp { flows: count } => {
                flows = count.to_string();
                argv.extend(["--omit", "1", "--parallel", &flows]);
                argv.extend(["--congestion", CONGESTION_CONTROL]);
            }
            Self::Udp { payload_bytes } => {
                payload = payload_bytes.to_string();
                // No warm-up for UDP: with `--omit`, iperf3 counts the warm-up's losses in the
                // result.
                argv.extend(["--udp", "--bitrate", "0", "--length", &payload]);
            }
        }
        let before = CpuTime::now()?;
        let text = from.exec(&argv)?.ok()?;
        let spent = CpuTime::now()?.since(before);
        let cpu_seconds = spent.ours - idle * spent.wall;
        server.0.wait()?;
        let report: Value = serde_json::from_str(&text)?;
        self.read(&report, cpu_seconds.max(0.0))
            .with_context(|| format!("unusable iperf3 report for {address}: {report}"))
    }

    fn read(self, report: &Value, cpu_seconds: f64) -> Option<Carried> {
        let number = |pointer: &str| report.pointer(pointer).and_then(Value::as_f64);
        let (gigabits_per_second, packets_per_second, loss, retransmits) = match self {
            Self::Tcp { .. } => {
                let retransmits = number("/end/sum_sent/retransmits")? as u64;
                (number("/end/sum_received/bits_per_second")? / 1e9, 0.0, 0.0, retransmits)
            }
            Self::Udp { payload_bytes } => {
                let bytes = number("/end/sum_received/bytes")?;
                let per_second = bytes / number("/end/sum_received/seconds")?;
                let sent = number("/end/sum/packets")?;
                let loss = 1.0 - bytes / f64::from(payload_bytes) / sent;
                (per_second * 8.0 / 1e9, per_second / f64::from(payload_bytes), loss, 0)
            }
        };
        // The CPU time includes the warm-up second, so the byte count must include it too.
        let intervals = report.get("intervals")?.as_array()?;
        let bytes = |interval: &Value| interval.pointer("/sum/bytes").and_then(Value::as_f64);
        let sent: f64 = intervals.iter().filter_map(bytes).sum();
        let gigabytes = sent * (1.0 - loss) / 1e9;
        let arrived = gigabytes > 0.0 && gigabits_per_second > 0.0;
        arrived.then_some(Carried {
            gigabits_per_second,
            packets_per_second,
            loss,
            retransmits,
            cpu_seconds,
            gigabytes,
        })
    }
}

/// An iperf3 server for one client. It does not daemonise, because autogroup scheduling would give
/// a new session its own share of the CPUs (sched(7)).
#[derive(Debug)]
struct Server(Child);

impl Server {
    fn start(at: &Place) -> anyhow::Result<Self> {
        let mut process = at
            .command(&["iperf3", "--server", "--one-off", "--forceflush"])?
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .context("cannot start iperf3")?;
        let output = process.stdout.take().context("iperf3's stdout is not piped")?;
        let server = Self(process);
        let mut lines = BufReader::new(output).lines();
        let listens = lines.by_ref().map_while(Result::ok).any(|line| line.contains("listening"));
        anyhow::ensure!(listens, "the iperf3 server did not start: check that iperf3 is installed");
        // Drain the server's output, so that it does not block on a full pipe.
        std::thread::spawn(move || lines.for_each(drop));
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // `timeout` forwards SIGTERM to iperf3, but cannot forward SIGKILL.
        let _ = kill(pid_of(self.0.id()), Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn lost_datagrams_are_excluded_from_throughput() {
        let report = json!({
            "intervals": [{"sum": {"bytes": 2e9}}, {"sum": {"bytes": 2e9}}],
            "end": {
                "sum": {"packets": 4e6},
                "sum_received": {"bytes": 3e9, "seconds": 2.0},
            },
        });
        let carried = Load::Udp { payload_bytes: 1000 }.read(&report, 6.0).unwrap();
        assert_eq!((carried.packets_per_second, carried.loss), (1.5e6, 0.25));
        assert_eq!(carried.cpu_seconds_per_gigabyte(), 2.0);
    }
}
