use std::collections::BTreeSet;

use weft_control::fixture::{Builder, network, node_id, state_with};
use weft_model::{Liveness, Network};

use super::*;

const CRASHED: Ending = Ending::Failed(Failure::Status(1));

#[test]
fn crash_is_an_outage_until_a_replica_of_its_project_works() {
    let mut host = Host::with_database();
    host.exit(Phase::Stopped, CRASHED);
    assert!(!host.is_down());
    host.replica = Some("blog");
    host.assert_for(GRACE, None);
    host.assert_for(60_000, Some(true));
    host.replica = Some("shop");
    host.assert_for(STABLE + 1000, Some(false));
    // The crash is over, so it does not explain this stop.
    host.replica = None;
    host.assert_for(2 * SHORT_RUN, Some(false));
    assert_eq!(host.ledger.exits(), []);
}

#[test]
fn restart_after_one_crash_is_no_outage() {
    let mut host = Host::with_database();
    for _ in 0..2 {
        host.exit(Phase::Restarting, CRASHED);
        host.start();
        host.explain(Phase::Running, CRASHED);
        host.assert_for(20_000, Some(false));
    }
}

#[test]
fn container_that_returns_to_a_drained_host_is_no_outage() {
    let mut host = Host::with_database();
    host.is_drained = true;
    host.ledger.lose_all(host.now);
    host.exit(Phase::Stopped, Ending::Unknown);
    host.assert_for(GRACE, None);
    assert!(host.crashes()[0].is_gone);
    host.start();
    host.assert_for(STABLE + SHORT_RUN + 1000, Some(false));
    assert_eq!(host.ledger.exits(), []);
}

#[test]
fn crash_loop_is_a_steady_outage() {
    for run in [200, 8_000, 40_000] {
        let mut host = Host::with_database();
        for round in 0..8.max(2 * GRACE / run) {
            host.exit(Phase::Restarting, CRASHED);
            host.start();
            host.explain(Phase::Running, CRASHED);
            host.assert_for(run, (round > 2 && round * run > GRACE).then_some(true));
        }
        assert!(host.crashes()[0].keeps_restarting && !host.crashes()[0].is_gone);
        host.assert_for(STABLE.max(run / 2), None);
        assert!(!host.is_down(), "{run}");
    }
}

#[test]
fn crash_loop_beside_a_working_replica_is_no_outage() {
    let mut host = Host::with_database();
    host.replica = Some("shop");
    for _ in 0..20 {
        host.exit(Phase::Restarting, CRASHED);
        host.assert_for(2000, Some(false));
        host.start();
    }
    host.exit(Phase::Restarting, CRASHED);
    host.assert_for(3 * STABLE, Some(false));
    host.replica = None;
    assert!(host.is_down());
}

#[test]
fn replica_that_is_first_seen_after_the_warm_up_prevents_an_outage() {
    let mut host = Host::with_database();
    host.replica = Some("shop");
    host.is_warming_up = true;
    host.crash_for(GRACE, None);

    host.is_warming_up = false;
    host.crash_for(2 * STABLE, Some(false));
}

#[test]
fn replica_on_a_host_that_is_reached_late_ends_an_outage_at_once() {
    let mut host = Host::with_database();
    host.replica = Some("shop");
    host.peer = Liveness::Suspect;
    host.crash_for(2 * GRACE, None);
    assert!(host.is_down());

    host.peer = Liveness::Alive;
    host.crash_for(2 * STABLE, Some(false));
}

#[test]
fn restart_of_the_agent_in_a_crash_loop_raises_no_outage() {
    let mut host = Host::with_database();
    host.replica = Some("shop");
    host.crash_for(2 * GRACE, Some(false));
    host.exit(Phase::Restarting, CRASHED);

    let stored = serde_json::to_string(&host.ledger.failed_exits()).unwrap();
    host.ledger = Ledger::new(serde_json::from_str(&stored).unwrap(), Arc::default());
    host.assert_for(2 * STABLE, Some(false));
}

#[test]
fn replica_that_starts_during_a_crash_loop_counts_once_it_is_stable() {
    let mut host = Host::with_database();
    host.crash_for(2 * GRACE, None);
    host.exit(Phase::Restarting, CRASHED);

    host.replica = Some("shop");
    host.assert_for(STABLE, Some(true));
    host.assert_for(STABLE, Some(false));
}

#[test]
fn crash_loop_beside_a_working_replica_is_reported_steadily() {
    // Docker waits for up to a minute before a restart.
    for (run, wait) in [(1000, 0), (1000, SHORT_RUN + 1000), (40_000, 0)] {
        let mut host = Host::with_database();
        host.replica = Some("shop");
        for round in 0..6 {
            host.exit(Phase::Restarting, CRASHED);
            let while_waiting = host.loops_during(wait);
            host.start();
            host.explain(Phase::Running, CRASHED);
            let counts = &while_waiting | &host.loops_during(run);

            match round {
                0 => assert_eq!(counts, [0].into()),
                1 => {}
                _ => assert_eq!(counts, [1].into(), "run {run}, wait {wait}, round {round}"),
            }
        }

        host.loops_during(STABLE.max(run / 2));
        assert_eq!(host.loops_during(SHORT_RUN), [0].into());
    }
}

#[test]
fn crash_loop_is_not_reported_as_such_in_an_outage_or_after_a_stop() {
    let mut host = Host::with_database();
    for _ in 0..3 {
        host.exit(Phase::Restarting, CRASHED);
        host.start();
    }
    host.exit(Phase::Restarting, CRASHED);
    assert_eq!(host.loops_during(GRACE), [0].into());

    host.replica = Some("shop");
    host.loops_during(STABLE + 1000);
    assert_eq!(host.loops_during(SHORT_RUN), [1].into());

    host.explain(Phase::Stopped, Ending::Clean);
    assert_eq!(host.loops_during(1000), [0].into());
}

#[test]
fn stop_removal_and_dismissal_end_an_outage() {
    let remedies: [fn(&mut Host); 3] = [
        |host| host.explain(Phase::Stopped, Ending::Clean),
        |host| host.ledger.explain(&host.last.clone(), None),
        |host| assert!(host.ledger.dismiss("DB-1", None)),
    ];
    for remedy in remedies {
        let mut host = Host::with_database();
        host.exit(Phase::Stopped, CRASHED);
        host.assert_for(GRACE, None);
        host.explain(Phase::Stopped, Ending::Unknown);
        assert!(host.is_down());
        remedy(&mut host);
        assert!(!host.is_down());
    }
}

#[test]
fn unexplained_exit_and_disconnect_are_no_outage() {
    for (phase, ending) in [(Phase::Stopped, Ending::Unknown), (Phase::Running, CRASHED)] {
        let mut host = Host::with_database();
        host.exit(phase, ending);
        assert_eq!(host.ledger.exits(), []);
    }
}

#[test]
fn failed_job_is_forgotten_but_a_server_is_not() {
    for (is_server, is_rebooted) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut host = Host::with_database();
        host.is_server = is_server;
        if is_rebooted {
            host.ledger.lose_all(host.now);
        }
        host.exit(Phase::Stopped, CRASHED);
        host.assert_for(GRACE, None);
        assert!(host.is_down());
        host.now += JOB_RETENTION;
        assert_eq!(host.is_down(), is_server);
    }
}

#[test]
fn reboot_loses_only_attached_endpoints() {
    use EndpointState::{Attached, Attaching, Detaching};
    for (phase, is_lost) in [(Attached, true), (Attaching, false), (Detaching, false)] {
        let mut host = Host::with_database();
        let mut state = host.state.clone();
        state.endpoints.by_id.values_mut().for_each(|local| local.state = phase);
        host.ledger = Ledger::new(Vec::new(), Arc::new(state));
        host.ledger.lose_all(host.now);
        host.state = LocalState::default();
        // Docker has deleted a container that was started with `--rm`.
        host.ledger.explain(&host.last.clone(), None);
        host.now += GRACE;
        assert_eq!(host.is_down(), is_lost, "{phase:?}");
    }
}

/// Node 1, which runs the container `db-1` of the project `shop`.
struct Host {
    ledger: Ledger,
    network: Network,
    state: LocalState,
    /// The container's latest endpoint.
    last: Endpoint,
    starts: u8,
    is_server: bool,
    is_drained: bool,
    is_warming_up: bool,
    /// The liveness of node 2.
    peer: Liveness,
    /// The project of a replica on node 2.
    replica: Option<&'static str>,
    now: Millis,
}

impl Host {
    fn with_database() -> Self {
        let network = network(1, "app");
        let mut host = Self {
            ledger: Ledger::new(Vec::new(), Arc::default()),
            last: weft_control::fixture::endpoint(&network, "db-1", "10.1.0.8"),
            network,
            state: LocalState::default(),
            starts: 0,
            is_server: true,
            is_drained: false,
            is_warming_up: false,
            peer: Liveness::Alive,
            replica: None,
            now: 1 << 40,
        };
        host.start();
        host.now += 3_600_000;
        host
    }

    fn start(&mut self) {
        self.starts += 1;
        self.now += 100;
        self.state = state_with(&self.network, "db-1", &format!("10.1.0.{}", 10 + self.starts));
        for local in self.state.endpoints.by_id.values_mut() {
            local.sandbox = Sandbox::Engine("/run/docker/netns/1".into());
            join(&mut local.endpoint, "shop");
            self.last = local.endpoint.clone();
        }
        self.crashes();
    }

    fn exit(&mut self, phase: Phase, ending: Ending) {
        self.state = LocalState::default();
        self.crashes();
        self.explain(phase, ending);
    }

    fn explain(&mut self, phase: Phase, ending: Ending) {
        self.ledger.explain(
            &self.last,
            Some(Account { phase, ending, is_server: self.is_server, is_removed: false }),
        );
    }

    /// Lets the container crash and restart every second, and checks whether the service is down.
    #[track_caller]
    fn crash_for(&mut self, time: Millis, is_down: Option<bool>) {
        for _ in 0..time / 1000 {
            self.exit(Phase::Restarting, CRASHED);
            self.assert_for(1000, is_down);
            self.start();
        }
    }

    /// Advances the time, and checks at each step whether the service is down.
    #[track_caller]
    fn assert_for(&mut self, time: Millis, is_down: Option<bool>) {
        for step in 0..time / 200 {
            self.now += 200;
            let found = self.is_down();
            assert_eq!(is_down.unwrap_or(found), found, "start {}, step {step}", self.starts);
        }
    }

    fn is_down(&mut self) -> bool {
        !self.crashes().is_empty()
    }

    /// Advances the time, and returns each number of crash loops that was reported during it.
    fn loops_during(&mut self, time: Millis) -> BTreeSet<usize> {
        let mut counts = BTreeSet::new();
        for _ in 0..time / 200 {
            self.now += 200;
            let cluster = self.follow();
            counts.insert(self.ledger.crash_loops(&cluster, self.now).len());
        }
        counts
    }

    fn crashes(&mut self) -> Vec<Crash> {
        let cluster = self.follow();
        self.ledger.crashes(&cluster, self.now)
    }

    /// Shows the ledger the current cluster, and returns it.
    fn follow(&mut self) -> Arc<Cluster> {
        let mut cluster = Builder::default().node(1).node(2).network(1, &self.network);
        cluster = cluster.change_node(1, |it| it.draining = self.is_drained);
        cluster = cluster.change(2, |member| member.liveness = self.peer);
        let own =
            attached(&self.state).map(|it| (1, it.endpoint.ips().next().unwrap().to_string()));
        let own = own.map(|(node, ip)| (node, ip, "shop"));
        for (node, ip, project) in own.chain(self.replica.map(|it| (2, "10.1.0.9".into(), it))) {
            cluster = cluster.endpoint(node, &self.network, &format!("db-{node}"), &ip);
            cluster = cluster.change_endpoint(node, &self.network, &ip, |it| join(it, project));
        }
        let snapshot = Snapshot {
            me: node_id(1),
            cluster: Arc::new(cluster.build()),
            state: Arc::new(self.state.clone()),
            warming_up: self.is_warming_up,
            disk_failure: None,
            unpublished: [].into(),
            disconnected: [].into(),
        };
        self.ledger.follow(&snapshot, self.now);
        snapshot.cluster
    }
}

fn join(endpoint: &mut Endpoint, project: &str) {
    endpoint.service = "db".parse().ok();
    endpoint.labels.insert("com.docker.compose.project".into(), project.into());
}
