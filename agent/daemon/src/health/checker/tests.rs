use std::{
    assert_matches,
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Mutex,
};

use tokio::{
    io::{DuplexStream, duplex},
    process::Command,
};
use weft_api::types::Sandbox;
use weft_control::fixture::{endpoint, network};
use weft_model::{EndpointId, Health, Network, NetworkId};

use super::*;
use crate::health::{
    EngineContainer,
    exec::Running,
    probe::EndpointProber,
    probe_transport::{Handshake, ProbeTransport},
};

/// A fake prober that fails for the listed endpoints and records the time of each probe.
#[derive(Clone, Default)]
struct Scripted {
    failing: Arc<Mutex<BTreeSet<EndpointId>>>,
    probed: Arc<Mutex<BTreeMap<EndpointId, Vec<Instant>>>>,
}

impl Prober for Scripted {
    async fn probe(&self, target: &Target) -> Result<(), Failure> {
        let id = target.program.endpoint.id;
        self.probed.lock().unwrap().entry(id).or_default().push(Instant::now());
        if self.failing.lock().unwrap().contains(&id) {
            Err(Failure::TimedOut { milliseconds: 100 })
        } else {
            Ok(())
        }
    }
}

impl<P: Prober> Prober for Arc<P> {
    async fn probe(&self, target: &Target) -> Result<(), Failure> {
        P::probe(self, target).await
    }
}

impl Scripted {
    fn fail(&self, target: &Target, fails: bool) {
        let mut failing = self.failing.lock().unwrap();
        if fails {
            failing.insert(target.program.endpoint.id)
        } else {
            failing.remove(&target.program.endpoint.id)
        };
    }
}

/// A checker that runs in paused tokio time.
struct Bench<P> {
    prober: Arc<P>,
    wanted: watch::Sender<Arc<DesiredChecks>>,
    containers: watch::Sender<Arc<EngineContainers>>,
    verdicts: watch::Receiver<Arc<CheckResults>>,
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Bench<Scripted> {
    fn start(wanted: DesiredChecks) -> Self {
        Self::of(Scripted::default(), wanted)
    }
}

impl<P: Prober> Bench<P> {
    fn of(prober: P, wanted: DesiredChecks) -> Self {
        let (prober, tracker) = (Arc::new(prober), TaskTracker::new());
        let stop = CancellationToken::new();
        let (containers, health_updates) = watch::channel(Arc::default());
        let (sender, verdicts) = watch::channel(Arc::default());
        let (wanted, followed) = watch::channel(Arc::new(wanted));
        let checker = Checker::new(Arc::clone(&prober), health_updates, sender, tracker.clone());
        tracker.spawn(checker.run(followed, stop.clone()));
        Self { prober, wanted, containers, verdicts, tracker, stop }
    }

    fn want(&self, targets: impl IntoIterator<Item = Target>) {
        self.wanted.send_replace(Arc::new(wanted(targets)));
    }

    /// Returns the current check result for `target`.
    fn result(&self, target: &Target) -> Option<CheckResult> {
        let id = target.program.endpoint.id;
        let verdicts = self.verdicts.borrow();
        let conditions = verdicts.get(&target.network)?;
        let condition = conditions.iter().find(|condition| condition.endpoint == id)?;
        condition.health.checks.get(&target.program.service).cloned()
    }

    async fn until(&mut self, target: &Target, healthy: bool) -> Duration {
        let start = Instant::now();
        while (self.result(target) == Some(CheckResult::Healthy)) != healthy {
            let changed = time::timeout(Duration::from_mins(1), self.verdicts.changed()).await;
            changed.expect("the verdict changes within a minute").unwrap();
        }
        start.elapsed()
    }

    async fn end(self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

#[tokio::test(start_paused = true)]
async fn result_changes_within_rise_and_fall_intervals() {
    let target = target("web-1", probe());
    let mut bench = Bench::start(wanted([target.clone()]));
    assert_eq!(bench.result(&target), None);
    let took = bench.until(&target, true).await;
    assert!(took <= Duration::from_millis(2100), "{took:?}");
    for _ in 0..5 {
        bench.prober.fail(&target, true);
        let took = bench.until(&target, false).await;
        assert!(took <= INTERVAL * 3, "{took:?}");
        bench.prober.fail(&target, false);
        let took = bench.until(&target, true).await;
        assert!(took <= INTERVAL * 2, "{took:?}");
        // Wait until the flap counter resets.
        time::sleep(INTERVAL * 61).await;
    }
    bench.end().await;
}

#[tokio::test(start_paused = true)]
async fn last_backend_keeps_its_result_while_paused() {
    let target = target("web-1", probe());
    let paused = |how| {
        let checks = wanted([target.clone()]);
        DesiredChecks {
            paused: checks.targets.keys().map(|it| (it.clone(), how)).collect(),
            ..checks
        }
    };
    let mut bench = Bench::start(paused(Paused::Last));
    bench.until(&target, true).await;
    bench.prober.fail(&target, true);
    time::sleep(INTERVAL * 10).await;
    assert_eq!(bench.result(&target), Some(CheckResult::Healthy));
    bench.wanted.send_replace(Arc::new(paused(Paused::Replaced)));
    bench.until(&target, false).await;
    bench.end().await;
}

#[tokio::test(start_paused = true)]
async fn changed_check_inherits_result() {
    let mut target = target("web-1", probe());
    let mut bench = Bench::start(wanted([target.clone()]));
    bench.until(&target, true).await;
    bench.prober.fail(&target, true);
    target.check.rise = 9;
    bench.want([target.clone()]);
    let took = bench.until(&target, false).await;
    assert!(took >= INTERVAL * 3 / 2 && took <= INTERVAL * 3, "{took:?}");
    bench.end().await;
}

#[tokio::test(start_paused = true)]
async fn slow_start_ramps_to_full_weight() {
    let mut target = target("web-1", probe());
    target.check.slow_start = 10_000;
    let mut bench = Bench::start(wanted([target.clone()]));
    let mut seen = Vec::new();
    let start = Instant::now();
    while bench.result(&target) != Some(CheckResult::Healthy) {
        time::timeout(INTERVAL * 5, bench.verdicts.changed()).await.unwrap().unwrap();
        seen.push(bench.result(&target).unwrap());
    }
    let shares: Vec<u8> = seen.iter().map(CheckResult::share).collect();
    assert_eq!(shares, [10, 20, 30, 40, 50, 60, 70, 80, 90, 100]);
    let took = start.elapsed();
    assert!(took > INTERVAL * 9 && took < INTERVAL * 12, "{took:?}");
    bench.end().await;

    // A backend that was healthy before the agent started gets its full weight immediately.
    let before = BTreeMap::from([(target.program.service.clone(), CheckResult::Warming(30))]);
    let verdicts = BTreeMap::from([(
        target.program.endpoint.id,
        Health { checks: before, ..Health::default() },
    )]);
    let bench = Bench::start(DesiredChecks { results: verdicts, ..wanted([target.clone()]) });
    time::sleep(Duration::from_millis(1)).await;
    assert_eq!(bench.result(&target), Some(CheckResult::Healthy));
    bench.end().await;
}

#[tokio::test(start_paused = true)]
async fn result_survives_agent_restart() {
    let target = target("web-1", probe());
    let id = target.program.endpoint.id;
    let before = BTreeMap::from([(target.program.service.clone(), CheckResult::Healthy)]);
    let verdicts = BTreeMap::from([(id, Health { checks: before, ..Health::default() })]);
    let bench = Bench::start(DesiredChecks { results: verdicts, ..wanted([target.clone()]) });
    bench.prober.fail(&target, true);
    time::sleep(Duration::from_millis(1)).await;
    assert_eq!(bench.result(&target), Some(CheckResult::Healthy));
    time::sleep(INTERVAL * 3).await;
    assert_matches!(bench.result(&target), Some(CheckResult::Unhealthy(_)));
    bench.end().await;
}

#[tokio::test(start_paused = true)]
async fn readded_backend_starts_without_result() {
    let target = target("web-1", probe());
    let mut bench = Bench::start(wanted([target.clone()]));
    bench.until(&target, true).await;
    bench.want([]);
    bench.until(&target, false).await;
    assert_eq!(bench.result(&target), None);
    bench.prober.fail(&target, true);
    bench.want([target.clone()]);
    time::sleep(INTERVAL).await;
    assert_matches!(bench.result(&target), Some(CheckResult::Unhealthy(_)));
    bench.end().await;
}

#[tokio::test(start_paused = true)]
async fn thousand_checks_are_spread_and_keep_interval() {
    let targets: Vec<Target> = (0..1000).map(|n| target(&format!("web-{n}"), probe())).collect();
    let bench = Bench::start(wanted(targets));
    time::sleep(INTERVAL * 20).await;
    let probed = bench.prober.probed.lock().unwrap().clone();
    assert_eq!(probed.len(), 1000);
    let mut slots = [0; 10];
    for times in probed.values() {
        assert!((19..=21).contains(&times.len()), "{}", times.len());
        let gaps: Vec<_> = times[1..].array_windows().map(|&[time, next]| next - time).collect();
        let exact = |gap: &Duration| gap.abs_diff(INTERVAL) <= Duration::from_millis(2);
        assert!(gaps.iter().all(exact), "{gaps:?}");
        let phase = times[5].duration_since(times[0].min(times[5])).as_millis() % 1000;
        slots[usize::try_from(phase / 100).unwrap()] += 1;
    }
    // The second probe falls in the second half of the interval.
    assert!(slots[5..].iter().all(|&count| count > 100), "{slots:?}");
    bench.end().await;
}

#[tokio::test(start_paused = true)]
async fn docker_health_applies_without_probes() {
    let target = Target { engine: Some(Engine::Docker), ..target("web-1", Probe::Engine) };
    let mut bench = Bench::start(wanted([target.clone()]));
    let id = target.program.endpoint.id;
    let report = |bench: &Bench<Scripted>, health| {
        let container = EngineContainer { id: "c1".into(), health };
        bench.containers.send_replace(Arc::new(BTreeMap::from([(id, container)])));
    };
    report(&bench, EngineHealth::Starting);
    time::sleep(INTERVAL).await;
    assert_eq!(bench.result(&target), None);
    for healthy in [true, false, true] {
        report(&bench, if healthy { EngineHealth::Healthy } else { EngineHealth::Unhealthy });
        assert!(bench.until(&target, healthy).await < Duration::from_millis(1));
    }
    assert!(bench.prober.probed.lock().unwrap().is_empty());
    bench.end().await;
}

/// A fake transport on which some addresses are black holes and check programs never start.
#[derive(Clone, Default)]
struct BlackHole {
    addresses: Arc<Mutex<BTreeSet<IpAddr>>>,
}

impl ProbeTransport for BlackHole {
    type Socket = bool;
    type Stream = DuplexStream;

    async fn socket(&self, _: NetworkId, to: SocketAddr, _: IpAddr) -> Result<bool, Failure> {
        // Simulate the time that a thread needs to enter the namespace.
        time::sleep(Duration::from_millis(1)).await;
        Ok(self.addresses.lock().unwrap().contains(&to.ip()))
    }

    async fn connect(
        is_dropped: bool,
        _: SocketAddr,
        _: Handshake,
    ) -> Result<DuplexStream, Failure> {
        if is_dropped { std::future::pending().await } else { Ok(duplex(1).0) }
    }

    async fn start(&self, _: Command, _: &ProgramContext) -> Result<Running, Failure> {
        std::future::pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn hanging_probes_do_not_delay_other_checks() {
    let (dir, transport) = (tempfile::tempdir().unwrap(), BlackHole::default());
    std::fs::write(dir.path().join("hang"), "").unwrap();
    let gateway: IpAddr = "10.1.0.1".parse().unwrap();
    let at = |n: usize| IpAddr::from([10, 2, (n / 256) as u8, (n % 256) as u8]);
    let slow_target = |n: usize, probe| {
        let check =
            Check { probe, interval: 30_000, timeout: 30_000, rise: 1, fall: 3, slow_start: 0 };
        let addresses = vec![(at(n), gateway)];
        Target { check, addresses, ..target(&format!("slow-{n}"), self::probe()) }
    };
    transport.addresses.lock().unwrap().extend((0..500).map(at));
    let hang = || Probe::Exec { command: vec!["hang".into()] };
    let others =
        (0..500).map(|n| slow_target(n, probe())).chain((500..600).map(|n| slow_target(n, hang())));
    let one = Target { addresses: vec![(at(600), gateway)], ..target("web", probe()) };
    let prober = EndpointProber::new(transport.clone(), dir.path().to_owned());
    let mut bench = Bench::of(prober, wanted(others.chain([one.clone()])));
    // Wait until all the slow probes are hanging.
    time::sleep(Duration::from_mins(1)).await;
    bench.until(&one, true).await;
    for _ in 0..5 {
        transport.addresses.lock().unwrap().insert(at(600));
        let took = bench.until(&one, false).await;
        assert!(took <= INTERVAL * 3 + Duration::from_millis(100), "{took:?}");
        transport.addresses.lock().unwrap().remove(&at(600));
        let took = bench.until(&one, true).await;
        assert!(took <= INTERVAL * 2 + Duration::from_millis(100), "{took:?}");
        time::sleep(INTERVAL * 61).await;
    }
    bench.end().await;
}

#[tokio::test(start_paused = true)]
async fn dual_stack_probe_needs_one_working_address() {
    let transport = BlackHole::default();
    let addresses: [IpAddr; 2] = ["10.1.0.8".parse().unwrap(), "fd00:1::8".parse().unwrap()];
    let gateways: [IpAddr; 2] = ["10.1.0.1".parse().unwrap(), "fd00:1::1".parse().unwrap()];
    let both = addresses.into_iter().zip(gateways).collect();
    let target = Target { addresses: both, ..target("web", probe()) };
    let prober = EndpointProber::new(transport.clone(), "/nonexistent".into());
    let black_hole = |dropped: &[IpAddr]| {
        *transport.addresses.lock().unwrap() = dropped.iter().copied().collect();
    };
    for one in addresses {
        black_hole(&[one]);
        assert_eq!(prober.probe(&target).await.map_err(|why| why.to_string()), Ok(()), "{one}");
    }
    black_hole(&addresses);
    assert!(prober.probe(&target).await.is_err());
}

const INTERVAL: Duration = Duration::from_secs(1);

fn wanted(targets: impl IntoIterator<Item = Target>) -> DesiredChecks {
    let subject = |target: &Target| Subject {
        endpoint: target.program.endpoint.id,
        service: target.program.service.clone(),
    };
    let targets = targets.into_iter().map(|target| (subject(&target), target)).collect();
    DesiredChecks {
        targets,
        results: BTreeMap::new(),
        backends: BTreeMap::new(),
        paused: [].into(),
    }
}

fn probe() -> Probe {
    Probe::Tcp { port: std::num::NonZeroU16::MIN }
}

/// Returns a target that is probed every second, with `rise` 2 and `fall` 3.
fn target(name: &str, probe: Probe) -> Target {
    let app: Network = network(1, "app");
    let endpoint = endpoint(&app, name, "10.1.0.8");
    Target {
        network: app.id,
        check: Check { probe, interval: 1000, timeout: 100, rise: 2, fall: 3, slow_start: 0 },
        addresses: Vec::new(),
        engine: None,
        program: Arc::new(ProgramContext {
            sandbox: Sandbox::Pid(1),
            endpoint,
            network: app.name,
            service: "web".parse().unwrap(),
        }),
    }
}
