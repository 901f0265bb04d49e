//! Soak test of a service under load and random changes. `WEFT_SOAK_SECONDS` sets the duration
//! (default 40) and `WEFT_SOAK_SEED` reproduces a run.

use std::{
    collections::BTreeMap,
    io::Read as _,
    net::{IpAddr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Container, Echo, Lab, eventually, in_network_namespace, pace};

const TIMEOUT: Duration = Duration::from_secs(15);
const TARGET: u16 = 7000;
const PORT: u16 = 8080;
/// The client timeout. If a backend has just died, the connection moves to another backend when the
/// SYN is retransmitted after one or three seconds.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(6);
/// The time after a backend crash during which connections may still fail.
const CRASH_WINDOW: Duration = Duration::from_secs(2);
/// The time after a host failure during which connections may still fail.
const HOST_FAILURE_WINDOW: Duration = Duration::from_secs(8);

/// The outcome of all requests.
#[derive(Default)]
struct Record {
    answers: BTreeMap<String, u64>,
    /// The start time and error of each request that failed or got a wrong reply.
    failures: Vec<(Instant, String)>,
}

/// Client threads that send requests continuously.
struct Load {
    stop: Arc<AtomicBool>,
    record: Arc<Mutex<Record>>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts one client per entry: its namespace, its target, and the source address that the
    /// backend must see.
    fn start(places: Vec<(PathBuf, SocketAddr, IpAddr)>) -> Self {
        let (stop, record) = (Arc::new(AtomicBool::new(false)), Arc::<Mutex<Record>>::default());
        let threads = places.into_iter().map(|(from, target, client)| {
            let (stop, record) = (Arc::clone(&stop), Arc::clone(&record));
            thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let begin = Instant::now();
                    let answer = ask(&from, target, client);
                    let mut record = record.lock().unwrap_or_else(PoisonError::into_inner);
                    match answer {
                        Ok(name) => *record.answers.entry(name).or_default() += 1,
                        Err(error) => record.failures.push((begin, format!("{target}: {error:#}"))),
                    }
                    drop(record);
                    pace(Duration::from_millis(2));
                }
            })
        });
        let threads = threads.collect();
        Self { stop, record, threads }
    }

    fn end(self) -> Record {
        self.stop.store(true, Ordering::Relaxed);
        self.threads
            .into_iter()
            .for_each(|thread| thread.join().expect("the client thread should not panic"));
        std::mem::take(&mut *self.record.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Sends one request, checks the client address that the backend saw, and returns the backend's
/// name.
fn ask(from: &Path, target: SocketAddr, client: IpAddr) -> anyhow::Result<String> {
    let text = in_network_namespace(from, || {
        let mut stream = TcpStream::connect_timeout(&target, CLIENT_TIMEOUT)?;
        stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    })?;
    let (name, seen) =
        text.trim().split_once(' ').context("the connection closed without a reply")?;
    // No client here is its own backend, so the source address is never translated.
    ensure!(seen == client.to_string(), "{name} sees the client address {seen}, expected {client}");
    Ok(name.to_owned())
}

/// A seeded pseudo-random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        // Marsaglia, "Xorshift RNGs", 2003.
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 16) as usize % bound.max(1)
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

#[expect(clippy::print_stdout, reason = "prints the seed and the statistics of the run")]
#[test]
fn random_changes_fail_requests_only_after_crashes() -> anyhow::Result<()> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
    let seed = number("WEFT_SOAK_SEED").unwrap_or(now.as_secs()) | 1;
    let span = Duration::from_secs(number("WEFT_SOAK_SECONDS").unwrap_or(40));
    println!("WEFT_SOAK_SEED={seed}");
    let mut rng = Rng(seed);

    let lab = Lab::cluster(4)?;
    lab.create_network("app --subnet 10.54.0.0/24")?;
    let first = lab.host(1);
    let check = "--check tcp:7000 --check-interval 200ms --check-timeout 200ms --check-fall 2";
    first.weft(&format!("service create web --network app --port 80:7000 {check}"))?.ok()?;
    first.weft(&format!("publish web {TARGET} --port {PORT}"))?.ok()?;
    let mut count = 0;
    let mut backend = |host: usize| -> anyhow::Result<(usize, Container, Echo)> {
        count += 1;
        let container = lab.host(u8::try_from(host)?).container(&format!("web{count}"))?;
        container.attach("app", "--service web")?;
        let echo = Echo::start(&container, TARGET)?;
        Ok((host, container, echo))
    };
    let mut backends = (1..=4).map(&mut backend).collect::<anyhow::Result<Vec<_>>>()?;
    let client = first.container("client")?;
    client.attach("app", "")?;
    let own = client.on("app")?.ips().next().context("the client has no address")?;
    let vip: IpAddr = eventually(TIMEOUT, "web resolves", || {
        let found = client.resolve("web")?;
        found.first().copied().context("the name has no address")
    })?;
    let (outside, router) = (lab.underlay_namespace(), lab.router());
    let published = |index: u8| SocketAddr::new(lab.host(index).address(), PORT);
    let places = vec![
        (client.namespace()?, SocketAddr::new(vip, 80), own),
        (outside.clone(), published(1), router),
        (outside.clone(), published(2), router),
    ];
    for (from, target, client) in &places {
        eventually(TIMEOUT, &format!("{target} replies"), || ask(from, *target, *client))?;
    }

    let load = Load::start(places);
    let start = Instant::now();
    // The time of each crash, and how long it may cause failures.
    let mut crashes: Vec<(Instant, Duration)> = Vec::new();
    let (mut steps, mut lost, mut second_port) = (BTreeMap::<&str, u32>::new(), false, false);
    while start.elapsed() < span {
        let hosts = if lost { 3 } else { 4 };
        let step = match rng.below(12) {
            0..=3 if backends.len() < 8 => {
                backends.push(backend(1 + rng.below(hosts))?);
                "scaled up"
            }
            4..=6 if backends.len() > 3 => {
                let (host, container, echo) = backends.swap_remove(rng.below(backends.len()));
                let name = container.name().to_owned();
                lab.host(u8::try_from(host)?).weft(&format!("drain {name}"))?.ok()?;
                drop(echo);
                container.kill();
                "drained and stopped"
            }
            7 if backends.len() > 3 => {
                let (_, container, echo) = backends.swap_remove(rng.below(backends.len()));
                crashes.push((Instant::now(), CRASH_WINDOW));
                drop(echo);
                container.kill();
                crashes.push((Instant::now(), CRASH_WINDOW));
                "killed"
            }
            8 | 9 => {
                second_port = !second_port;
                let change = if second_port { "publish" } else { "unpublish" };
                first.weft(&format!("{change} web {TARGET} --port 8081"))?.ok()?;
                "published or unpublished"
            }
            10 => {
                let weight = 1 + rng.below(2);
                first.weft(&format!("service update web --label-add round={weight}"))?.ok()?;
                "changed"
            }
            11 if !lost && start.elapsed() > span / 2 && backends.iter().any(|b| b.0 != 4) => {
                lost = true;
                crashes.push((Instant::now(), HOST_FAILURE_WINDOW));
                lab.host(4).power_off()?;
                backends.retain(|(host, ..)| *host != 4);
                "powered off a host"
            }
            _ => {
                pace(Duration::from_millis(200));
                continue;
            }
        };
        *steps.entry(step).or_default() += 1;
        pace(Duration::from_millis(100 + rng.below(900) as u64));
    }
    let Record { answers, failures } = load.end();
    println!(
        "{} replies from {} backends; {steps:?}",
        answers.values().sum::<u64>(),
        answers.len()
    );
    let mut reasons: BTreeMap<&str, u32> = BTreeMap::new();
    for (_, why) in &failures {
        *reasons.entry(why.split_once(": ").map_or(why, |(_, why)| why)).or_default() += 1;
    }
    println!("{} failed requests: {reasons:?}", failures.len());
    let is_excused = |at: &Instant| {
        // A request that started just before the crash may fail too.
        crashes
            .iter()
            .any(|(crash, window)| *at + CLIENT_TIMEOUT >= *crash && *at <= *crash + *window)
    };
    let bad: Vec<_> = failures
        .iter()
        .filter(|(at, why)| !is_excused(at) || why.contains("sees"))
        .map(|(at, why)| (at.duration_since(start), why))
        .collect();
    ensure!(bad.is_empty(), "seed {seed}: {steps:?} {bad:#?}");
    ensure!(answers.values().sum::<u64>() > 100 * span.as_secs(), "too few replies: {answers:?}");
    lab.finish();
    Ok(())
}
