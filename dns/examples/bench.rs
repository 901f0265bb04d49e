//! Benchmarks weft's DNS server against unbound and dnsmasq, using dnsperf and the same 5,000
//! names.
//!
//! Run `make bench-dns` or `cargo run --release -p weft-dns --example bench [SECONDS]`.
//!
//! All servers run on loopback at the same time and are queried in turn, so background load affects
//! them equally. The servers share one CPU with dnsperf. dnsperf spends more CPU time per query
//! than any of the servers, so it would be the bottleneck on a CPU of its own. Each figure is the
//! median over all rounds.
//!
//! The capacity of a server with a dedicated CPU is measured by a built-in client on a second CPU.
//! Latency is measured twice: on an idle CPU and next to a busy loop.
#![expect(clippy::print_stdout, reason = "the benchmark prints its results")]

use std::{
    fmt::Write as _,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket},
    path::Path,
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use nix::{
    sched::{CpuSet, sched_getaffinity, sched_setaffinity},
    sys::socket::{setsockopt, sockopt::UdpGsoSegment},
    unistd::Pid,
};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_dns::{Config, Directory, Entry, NetworkNames, Resolvers, Server};
use weft_model::NetworkId;

type Error = Box<dyn std::error::Error>;

const NAMES: u16 = 5000;
const ROUNDS: usize = 5;
/// Query rate for the latency measurement, per second.
const LATENCY_QPS: u32 = 2000;

fn main() -> Result<(), Error> {
    let seconds: u32 = std::env::args().nth(1).map_or(Ok(2), |text| text.parse())?;
    let allowed = sched_getaffinity(Pid::from_raw(0))?;
    let mut processors = (0..CpuSet::count()).filter(|n| allowed.is_set(*n) == Ok(true));
    let (shared, other) =
        processors.next().zip(processors.next()).ok_or("the benchmark needs two CPUs")?;
    pin(shared)?;
    let dir = scratch()?;
    let names: Vec<(String, Ipv4Addr)> = (0..NAMES).map(name).collect();
    let queries = names.iter().map(|(name, _)| format!("{name} A\n")).collect::<String>();
    fs::write(dir.0.join("queries"), queries)?;

    let runtime = tokio::runtime::Runtime::new()?;
    let _inside = runtime.enter();
    let (address, _server) = serve(&names)?;
    let (unbound, dnsmasq) = (unbound(&dir.0, &names)?, dnsmasq(&dir.0, &names)?);
    let servers = [
        ("weft", address.port(), std::process::id()),
        ("unbound", UNBOUND, unbound.0.id()),
        ("dnsmasq", DNSMASQ, dnsmasq.0.id()),
    ];
    for (server, port, _) in servers {
        wait_for(port).map_err(|error| format!("{server}: {error}"))?;
    }

    let mut full = vec![[(); 3].map(|()| Vec::new()); servers.len()];
    for _ in 0..ROUNDS {
        for ((_, port, pid), [rates, costs, capacities]) in servers.iter().zip(&mut full) {
            let before = cpu_seconds(*pid)?;
            let output = dnsperf(&dir.0, *port, &["-q", "100", "-l", &seconds.to_string()])?;
            rates.push(figure(&output, "Queries per second:")?);
            let used = cpu_seconds(*pid)? - before;
            costs.push(used * 1e6 / figure(&output, "Queries completed:")?);
            pin(other)?;
            capacities.push(saturate(*port, &names, seconds)?);
            pin(shared)?;
        }
    }
    let ports = servers.map(|(_, port, _)| port);
    let quiet = latencies(&dir.0, ports)?;
    let neighbour = run(Command::new("sh").args(["-c", "while :; do :; done"]))?;
    let beside = latencies(&dir.0, ports)?;
    drop(neighbour);

    println!(
        "            saturated  with dnsperf                alone         beside a busy process"
    );
    println!(
        "            queries/s  queries/s  µs of processor  median   p99  median   p99  (µs, at {LATENCY_QPS}/s)"
    );
    let mut figures = Vec::new();
    for (at_server, (server, ..)) in servers.iter().enumerate() {
        let [rate, cost, capacity] = full[at_server].each_ref().map(|all| at(all, 50));
        let ([median, p99], [busy_median, busy_p99]) = (quiet[at_server], beside[at_server]);
        println!(
            "{server:<10} {capacity:>10.0} {rate:>10.0} {cost:>16.1} {median:>7.0} {p99:>5.0} {busy_median:>7.0} {busy_p99:>5.0}"
        );
        figures.push((server, capacity, rate));
    }
    let (_, own_capacity, own_rate) = figures.remove(0);
    let mut has_regressed = false;
    // The other differences are within the noise between runs.
    for (server, capacity, rate) in figures {
        for (name, ratio, target) in
            [("capacity", own_capacity / capacity, 1.0), ("shared_core", own_rate / rate, 1.1)]
        {
            has_regressed |= ratio < target;
            let verdict = if ratio >= target { "met" } else { "missed" };
            println!("RESULT dns_{name}_of_{server} {ratio:.3} x target >= {target} {verdict}");
        }
    }
    if has_regressed { Err("a result has regressed".into()) } else { Ok(()) }
}

/// Returns each server's median and 99th percentile latency in µs, at [`LATENCY_QPS`] queries per
/// second.
fn latencies(dir: &Path, ports: [u16; 3]) -> Result<[[f64; 2]; 3], Error> {
    let mut found = [(); 3].map(|()| [Vec::new(), Vec::new()]);
    // A single scheduling stall delays 1% of a round's queries, so use extra rounds.
    for _ in 0..3 * ROUNDS {
        for (port, [medians, p99s]) in ports.iter().zip(&mut found) {
            let pace = LATENCY_QPS.to_string();
            let output = dnsperf(dir, *port, &["-v", "-Q", &pace, "-l", "1"])?;
            let replies = output.lines().filter(|line| line.starts_with("> NOERROR"));
            let times = replies.filter_map(|line| line.split(' ').next_back()?.parse().ok());
            let times: Vec<f64> = times.collect();
            medians.push(at(&times, 50) * 1e6);
            p99s.push(at(&times, 99) * 1e6);
        }
    }
    Ok(found.map(|both| both.map(|all| at(&all, 50))))
}

/// Returns the given percentile of `values`.
fn at(values: &[f64], percent: usize) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() * percent / 100).copied().unwrap_or(f64::NAN)
}

/// Returns the CPU time used by all threads of a process
/// (`Documentation/scheduler/sched-stats.rst`).
fn cpu_seconds(pid: u32) -> Result<f64, Error> {
    let mut nanoseconds = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let text = fs::read_to_string(thread?.path().join("schedstat"))?;
        nanoseconds += text.split(' ').next().unwrap_or_default().parse::<u64>()?;
    }
    Ok(nanoseconds as f64 / 1e9)
}

/// Pins the calling thread, and all threads and processes that it spawns, to one CPU.
fn pin(processor: usize) -> Result<(), Error> {
    let mut only = CpuSet::new();
    only.set(processor)?;
    Ok(sched_setaffinity(Pid::from_raw(0), &only)?)
}

/// Returns the rate of correct answers per second from a server that always has queries queued.
///
/// The client is faster than any of the servers because the kernel splits each send into many
/// queries (`UDP_SEGMENT`).
fn saturate(port: u16, names: &[(String, Ipv4Addr)], seconds: u32) -> Result<f64, Error> {
    const BATCH_SIZE: usize = 25;
    let queries: Vec<_> = (0..).zip(names).map(|(id, (name, _))| query(id, name)).collect();
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.connect((Ipv4Addr::LOCALHOST, port))?;
    socket.set_nonblocking(true)?;
    setsockopt(&socket, UdpGsoSegment, &i32::try_from(queries[0].len())?)?;
    let mut batches = queries.as_chunks::<BATCH_SIZE>().0.iter().cycle();
    let (mut asked, mut answered, mut buffer) = (0, 0, [0; 512]);
    let (started, span) = (Instant::now(), Duration::from_secs(seconds.into()));
    while started.elapsed() < span || answered < asked {
        if started.elapsed() < span && asked - answered <= 3 * BATCH_SIZE {
            socket.send(&batches.next().ok_or("no names to query")?.concat())?;
            asked += BATCH_SIZE;
        }
        if let Ok(length) = socket.recv(&mut buffer) {
            let (name, ip) = &names[usize::from(u16::from_be_bytes([buffer[0], buffer[1]]))];
            if !buffer[..length].ends_with(&ip.octets()) {
                return Err(format!("server on port {port} did not resolve {name} to {ip}").into());
            }
            answered += 1;
        } else if started.elapsed() > 2 * span {
            return Err(format!(
                "server on port {port} answered only {answered} of {asked} queries"
            )
            .into());
        }
    }
    Ok(answered as f64 / started.elapsed().as_secs_f64())
}

/// Builds an A query for a single-label name.
fn query(id: u16, label: &str) -> Vec<u8> {
    let (header, end) = (b"\x01\0\0\x01\0\0\0\0\0\0", b"\0\0\x01\0\x01");
    [&id.to_be_bytes()[..], header, &[label.len() as u8], label.as_bytes(), end].concat()
}

const UNBOUND: u16 = 5302;
const DNSMASQ: u16 = 5303;

fn name(number: u16) -> (String, Ipv4Addr) {
    let base = u32::from(Ipv4Addr::new(10, 64, 0, 2));
    (format!("web-{number:04}"), Ipv4Addr::from(base + u32::from(number)))
}

/// Starts weft's DNS server, which stops when the runtime shuts down.
fn serve(names: &[(String, Ipv4Addr)]) -> Result<(SocketAddr, impl Sized + use<>), Error> {
    let entries: Result<Vec<Entry>, Error> = names
        .iter()
        .map(|(name, ip)| Ok(Entry::new(vec![name.parse()?], vec![IpAddr::V4(*ip)])))
        .collect();
    let started = Instant::now();
    let subnets = vec!["10.64.0.0/16".parse()?];
    let names = NetworkNames::new("app".parse()?, false, subnets, entries?);
    let took = started.elapsed().as_secs_f64() * 1e3;
    println!("indexed {NAMES} names in {took:.1} ms");
    let network = NetworkId::from([1; 16]);
    let mut directory = Directory::new("weft.internal".parse()?);
    directory.networks.insert(network, Arc::new(names));
    let (directory, seen) = watch::channel(Arc::new(directory));
    let (upstream, resolvers) = watch::channel(Resolvers::default());
    let (tracker, cancel) = (TaskTracker::new(), CancellationToken::new());
    let mut server = Server::start(Config::default(), seen, resolvers, tracker, cancel)?;
    let tcp = TcpListener::bind("127.0.0.1:0")?;
    let udp = UdpSocket::bind(tcp.local_addr()?)?;
    let address = server.listen(network, udp, tcp)?;
    Ok((address, (server, directory, upstream)))
}

fn unbound(dir: &Path, names: &[(String, Ipv4Addr)]) -> Result<Running, Error> {
    let threads = thread::available_parallelism()?;
    let mut conf = format!(
        "server:\n interface: 127.0.0.1@{UNBOUND}\n do-daemonize: no\n username: \"\"\n \
         chroot: \"\"\n directory: \"{}\"\n pidfile: \"\"\n use-syslog: no\n so-reuseport: yes\n \
         num-threads: {threads}\n",
        dir.display()
    );
    for (name, ip) in names {
        writeln!(conf, " local-data: \"{name}. 5 IN A {ip}\"")?;
    }
    conf.push_str("remote-control:\n control-enable: no\n");
    let file = dir.join("unbound.conf");
    fs::write(&file, conf)?;
    run(Command::new("unbound").arg("-d").arg("-c").arg(file))
}

fn dnsmasq(dir: &Path, names: &[(String, Ipv4Addr)]) -> Result<Running, Error> {
    let file = dir.join("hosts");
    fs::write(&file, names.iter().map(|(name, ip)| format!("{ip} {name}\n")).collect::<String>())?;
    let mut command = Command::new("dnsmasq");
    command.args(["-k", "--no-resolv", "--no-hosts", "--local-ttl=5", "--bind-interfaces"]);
    command.args(["--user=root", "--pid-file=", "--listen-address=127.0.0.1", "--conf-file="]);
    command.arg(format!("--port={DNSMASQ}")).arg(format!("--addn-hosts={}", file.display()));
    run(&mut command)
}

/// Runs dnsperf against `port`, cycling through all names, and returns its output.
fn dnsperf(dir: &Path, port: u16, options: &[&str]) -> Result<String, Error> {
    let mut command = Command::new("dnsperf");
    command.args(["-s", "127.0.0.1", "-p", &port.to_string(), "-c", "8", "-T", "1"]);
    let ran = command.arg("-d").arg(dir.join("queries")).args(options).output()?;
    let output = String::from_utf8(ran.stdout)?;
    let (sent, completed) =
        (figure(&output, "Queries sent:")?, figure(&output, "Queries completed:")?);
    if !ran.status.success() || !output.contains("NOERROR") || completed < sent * 0.999 {
        return Err(format!(
            "dnsperf run failed with {completed} of {sent} queries completed:\n{output}"
        )
        .into());
    }
    Ok(output)
}

/// Parses the number that follows the prefix `what` in dnsperf's output.
fn figure(output: &str, what: &str) -> Result<f64, Error> {
    let line = output.lines().find_map(|line| line.trim().strip_prefix(what));
    let number = line.and_then(|line| line.split_whitespace().next());
    Ok(number.ok_or_else(|| format!("dnsperf output has no {what:?} line:\n{output}"))?.parse()?)
}

fn wait_for(port: u16) -> Result<(), Error> {
    let deadline = Instant::now() + Duration::from_secs(10);
    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.connect((Ipv4Addr::LOCALHOST, port))?;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let query = &query(0, &name(0).0);
    while Instant::now() < deadline {
        // The query fails with `ECONNREFUSED` until the server is listening.
        if socket.send(query).is_ok() && socket.recv(&mut [0; 512]).is_ok() {
            return Ok(());
        }
    }
    Err("server did not answer within 10 s".into())
}

fn run(command: &mut Command) -> Result<Running, Error> {
    let quiet = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let spawned = quiet.spawn();
    Ok(Running(spawned.map_err(|error| format!("{:?}: {error}", command.get_program()))?))
}

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A temporary directory that is removed on drop.
struct Scratch(std::path::PathBuf);

fn scratch() -> Result<Scratch, Error> {
    let dir = std::env::temp_dir().join(format!("weft-bench-dns-{}", std::process::id()));
    fs::create_dir(&dir)?;
    Ok(Scratch(dir))
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
