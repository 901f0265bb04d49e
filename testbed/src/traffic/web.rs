use std::{fs, time::Duration};

use anyhow::{Context as _, ensure};

use crate::{Container, Daemon, Place, eventually};

/// An nginx server in a container that responds on port 80 with the container's name.
#[derive(Debug)]
pub struct WebServer {
    _processes: Vec<Daemon>,
}

impl WebServer {
    /// The sizes of the files that the server also has, each at `/pages/SIZE`.
    pub const PAGE_BYTES: [usize; 2] = [600, 30_000];

    /// Starts the server with one process.
    ///
    /// # Errors
    ///
    /// Fails if nginx is not installed or does not listen within 60 s.
    pub fn start(container: &Container) -> anyhow::Result<Self> {
        Self::start_processes(container, 1)
    }

    /// Starts the server with `count` processes, which share the port through SO_REUSEPORT.
    ///
    /// # Errors
    ///
    /// See [`start`](Self::start).
    pub fn start_processes(container: &Container, count: u16) -> anyhow::Result<Self> {
        let start = |number| start_nginx(container, number);
        let processes = (1..=count).map(start).collect::<anyhow::Result<Vec<_>>>()?;
        eventually(
            Duration::from_mins(1),
            &format!("nginx listens in {}", container.name()),
            || {
                let sockets = container.sh("ss -4 -tlnH 'sport = 80'")?;
                let logs: Vec<String> = processes.iter().map(Daemon::log).collect();
                ensure!(sockets.lines().count() == processes.len(), "{sockets:?} {logs:?}");
                anyhow::Ok(())
            },
        )?;
        Ok(Self { _processes: processes })
    }
}

/// Starts nginx in single-process mode, so that killing it leaves no workers behind.
fn start_nginx(container: &Container, number: u16) -> anyhow::Result<Daemon> {
    let (host, name) = (container.host(), container.name());
    let dir = host.dir().join(format!("{name}.nginx{number}"));
    let pages = dir.join("pages");
    fs::create_dir_all(&pages).with_context(|| format!("cannot create {}", pages.display()))?;
    for bytes in WebServer::PAGE_BYTES {
        fs::write(pages.join(bytes.to_string()), vec![b'x'; bytes])?;
    }

    let dir = dir.display().to_string();
    let config = format!("{dir}/nginx.conf");
    fs::write(&config, CONFIG.replace("DIR", &dir).replace("NAME", name))?;
    let namespace = format!("--net=/proc/{}/ns/net", container.pid());
    let argv = ["nsenter", &namespace, "nginx", "-p", &dir, "-c", &config];
    Daemon::start(host, &format!("nginx-{name}-{number}"), &argv)
}

/// The connection reuse mode of the HTTP load generator.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Requests {
    /// Keep-alive: many requests per connection.
    Kept,
    /// One connection per request.
    Single,
}

/// The concurrency of the HTTP load generator.
#[derive(Clone, Copy, Debug)]
pub struct Pressure {
    /// The number of concurrent connections.
    pub connections: u16,
    /// The number of wrk threads. A single thread may not saturate the machine.
    pub threads: u16,
}

/// The result of a wrk run.
#[derive(Clone, Copy, Debug)]
pub struct Served {
    pub per_second: f64,
    /// The median latency in milliseconds.
    pub median: f64,
    /// The 99th percentile latency in milliseconds.
    pub p99: f64,
    /// The number of failed connections and requests, including timeouts.
    pub failed: u64,
    /// The number of requests that timed out after 60 s.
    pub late: u64,
}

impl Requests {
    /// Runs wrk against `http://TARGET` for `seconds`.
    ///
    /// # Errors
    ///
    /// Fails if wrk is not installed or no request succeeds.
    pub fn run(
        self,
        from: &Place,
        target: &str,
        pressure: Pressure,
        seconds: u32,
    ) -> anyhow::Result<Served> {
        let Pressure { connections, threads } = pressure;
        let (threads, connections) = (threads.to_string(), connections.to_string());
        let seconds = format!("{seconds}s");
        let url = format!("http://{target}");
        let mut argv = vec![
            "wrk",
            "--latency",
            "-t",
            &threads,
            "-c",
            &connections,
            "-d",
            &seconds,
            "--timeout",
            "5s",
        ];
        if self == Self::Single {
            argv.extend(["-H", "Connection: close"]);
        }
        argv.push(&url);
        let text = from.exec(&argv)?.ok()?;
        read(&text).with_context(|| format!("unusable wrk report for {target}: {text}"))
    }
}

/// Parses the report of wrk 4.
fn read(text: &str) -> Option<Served> {
    let line = |start: &str| text.lines().find_map(|line| line.trim().strip_prefix(start));
    let per_second: f64 = line("Requests/sec:")?.trim().parse().ok()?;
    let errors = line("Socket errors:").map_or(0, numbers);
    let refused = line("Non-2xx or 3xx responses:").map_or(0, numbers);
    (per_second > 0.0).then_some(Served {
        per_second,
        median: milliseconds(line("50%")?.trim())?,
        p99: milliseconds(line("99%")?.trim())?,
        failed: errors + refused,
        late: line("Socket errors:")
            .and_then(|line| line.split_once("timeout "))
            .map_or(0, |(_, n)| numbers(n)),
    })
}

fn numbers(text: &str) -> u64 {
    let words = text.split(|c: char| !c.is_ascii_digit());
    words.filter_map(|word| word.parse::<u64>().ok()).sum()
}

/// Converts a wrk duration in `us`, `ms` or `s` to milliseconds.
fn milliseconds(text: &str) -> Option<f64> {
    let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic())?);
    let factor = match unit {
        "us" => 1e-3,
        "ms" => 1.0,
        "s" => 1e3,
        _ => return None,
    };
    Some(number.parse::<f64>().ok()? * factor)
}

/// An nginx configuration that minimises system calls per request.
const CONFIG: &str = "
daemon off;
master_process off;
pid DIR/nginx.pid;
error_log DIR/error.log;
events { worker_connections 8192; }
http {
  access_log off;
  keepalive_requests 100000000;
  # Close connections whose client has exited and whose TCP reset was lost.
  client_header_timeout 10s;
  client_body_temp_path DIR/body;
  proxy_temp_path DIR/proxy;
  fastcgi_temp_path DIR/fastcgi;
  uwsgi_temp_path DIR/uwsgi;
  scgi_temp_path DIR/scgi;
  server {
    listen 80 backlog=4096 reuseport;
    listen [::]:80 backlog=4096 reuseport;
    location /pages/ { root DIR; }
    location / { return 200 \"NAME\\n\"; }
  }
}
";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrk_report_is_parsed() {
        let report = "Running 2s test @ http://10.0.0.1/\n  1 threads and 10 connections\n  \
                      Thread Stats   Avg      Stdev     Max   +/- Stdev\n    \
                      Latency   273.20us  334.62us   9.29ms   93.58%\n  \
                      Latency Distribution\n     50%  190.00us\n     75%  280.00us\n     \
                      90%    0.51ms\n     99%    1.72ms\n  84072 requests in 2.00s\n  \
                      Socket errors: connect 1, read 2, write 0, timeout 4\n\
                      Requests/sec:  42012.52\nTransfer/sec:      6.81MB\n";
        let served = read(report).unwrap();
        assert_eq!((served.per_second, served.failed, served.late), (42012.52, 7, 4));
        assert_eq!((served.median, served.p99), (0.19, 1.72));
        assert!(read(&report.replace("42012.52", "0.00")).is_none());
    }
}
