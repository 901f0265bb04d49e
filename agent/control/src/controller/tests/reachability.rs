//! The backends that a host uses while paths, hosts and agents fail.

use std::net::IpAddr;

use serde_json::json;
use weft_desired::NetworkBalance;
use weft_model::{Condition, DrainCause, Endpoint, Network, Prefer, Service, ServiceState};
use weft_zone::{Asker, Directory, Reply, Transport};

use super::*;
use crate::{PathState, Paths, fixture::network_id};

const PLAIN: u8 = 1;
const ENCRYPTED: u8 = 2;

#[test]
fn failed_path_leaves_out_a_replica_on_its_transport_only() {
    for (network, other) in [(PLAIN, ENCRYPTED), (ENCRYPTED, PLAIN)] {
        let mut site = Site::new(&[2, 3], Prefer::None);

        site.set_path(network, 2, PathState::Failed);
        site.assert_uses(network, &[3]);
        site.assert_uses(other, &[2, 3]);
        assert_eq!(site.resolve(network, "alias"), [3]);
        assert_eq!(site.resolve(network, "web2"), [2]);
        assert_eq!(site.state(network, 2), "ready");

        site.set_path(network, 2, PathState::Works);
        site.assert_uses(network, &[2, 3]);
    }
}

#[test]
fn failed_paths_never_remove_the_last_backends() {
    let mut site = Site::new(&[2, 3], Prefer::None);

    site.set_path(ENCRYPTED, 2, PathState::Failed);
    site.set_path(ENCRYPTED, 3, PathState::Failed);
    site.wait(60);

    site.assert_uses(ENCRYPTED, &[2, 3]);
}

#[test]
fn failed_path_elects_no_standby() {
    let mut site = Site::new(&[2, 3], Prefer::Standby);

    site.set_path(ENCRYPTED, 2, PathState::Failed);
    site.wait(60);

    site.assert_uses(ENCRYPTED, &[2]);
}

#[test]
fn paused_replica_replaces_a_lost_backend_but_not_a_failed_path() {
    let mut site = Site::new(&[2, 3], Prefer::None);
    site.change_condition(3, |condition| condition.health.is_paused = true);

    site.set_path(PLAIN, 2, PathState::Failed);
    site.assert_uses(PLAIN, &[2]);

    site.set_liveness(2, Liveness::Suspect);
    site.assert_uses(PLAIN, &[3]);
}

#[test]
fn paused_replica_does_not_take_an_alias_from_a_failed_path() {
    let mut site = Site::new(&[2, 3], Prefer::None);
    site.change_condition(3, |condition| condition.health.is_paused = true);

    site.set_path(PLAIN, 2, PathState::Failed);
    assert_eq!(site.resolve(PLAIN, "alias"), [2]);

    site.set_liveness(2, Liveness::Suspect);
    assert_eq!(site.resolve(PLAIN, "alias"), [3]);
}

#[test]
fn drained_replica_does_not_take_an_alias_from_a_failed_path() {
    let mut site = Site::new(&[2, 3], Prefer::None);
    site.change_condition(3, |condition| condition.drain = Some(DrainCause::Container));

    site.set_path(PLAIN, 2, PathState::Failed);
    assert!(site.resolve(PLAIN, "alias").contains(&2));
}

#[test]
fn replica_of_weight_0_displaces_no_backend() {
    let mut site = Site::new(&[2, 3], Prefer::None);
    site.change_endpoint(3, |endpoint| {
        endpoint.labels.insert("weft.weight".into(), "0".into());
    });

    site.set_path(PLAIN, 2, PathState::Failed);
    site.assert_uses(PLAIN, &[2, 3]);
    assert_eq!(site.resolve(PLAIN, "alias"), [2, 3]);

    site.set_liveness(2, Liveness::Suspect);
    site.assert_uses(PLAIN, &[2, 3]);
    assert_eq!(site.resolve(PLAIN, "alias"), [2, 3]);
}

#[test]
fn last_backend_and_its_names_stay_for_15_s() {
    for network in [PLAIN, ENCRYPTED] {
        let mut site = Site::new(&[2], Prefer::None);

        site.set_liveness(2, Liveness::Suspect);
        site.wait(14);
        site.assert_uses(network, &[2]);
        assert_eq!(site.resolve(network, "web2"), [2]);
        assert_eq!(site.state(network, 2), "unreachable");
        assert!(site.balance(network).silent.contains_key(&address(network, 2)));

        site.wait(1);
        site.assert_uses(network, &[]);
        assert!(site.resolve(network, "web2").is_empty());
    }
}

#[test]
fn replica_takes_over_at_once_and_only_the_last_in_use_is_kept() {
    for prefer in [Prefer::None, Prefer::Standby] {
        let mut site = Site::new(&[2, 3], prefer);

        for host in [2, 3] {
            site.set_liveness(host, Liveness::Suspect);
            site.assert_uses(PLAIN, &[3]);
            assert_eq!(site.resolve(PLAIN, "alias"), [3]);
            site.wait(1);
        }
    }
}

#[test]
fn replaced_backend_does_not_return_while_its_host_is_lost() {
    for prefer in [Prefer::None, Prefer::Standby] {
        let mut site = Site::new(&[2, 3], prefer);

        site.set_liveness(2, Liveness::Suspect);
        site.change_condition(3, |condition| condition.drain = Some(DrainCause::Container));

        site.assert_uses(PLAIN, &[]);
    }
}

#[test]
fn relayed_drain_ends_the_grace() {
    let mut site = Site::new(&[2], Prefer::None);

    site.set_liveness(2, Liveness::Suspect);
    site.change_condition(2, |condition| condition.drain = Some(DrainCause::Container));

    site.assert_uses(PLAIN, &[]);
}

#[test]
fn each_project_keeps_its_own_last_backend() {
    let mut site = Site::new(&[2, 3], Prefer::None);
    for (host, project) in [(2, "shop"), (3, "blog")] {
        site.change_endpoint(host, |endpoint| {
            endpoint.labels.insert("com.docker.compose.project".into(), project.into());
        });
    }

    site.set_liveness(2, Liveness::Suspect);

    site.assert_uses(PLAIN, &[3]);
    assert_eq!(site.resolve(PLAIN, "alias"), [3]);
    assert_eq!(site.resolve(PLAIN, "web.shop"), [2]);
}

#[test]
fn restart_gives_no_new_grace() {
    let mut site = Site::new(&[2], Prefer::None);
    site.set_liveness(2, Liveness::Suspect);
    site.wait(14);

    site.restart();
    site.gossip();
    site.wait(2);

    site.assert_uses(PLAIN, &[]);
    assert!(site.resolve(PLAIN, "web2").is_empty());
}

#[test]
fn standby_takes_over_after_15_s_without_agent_and_tunnel() {
    let mut site = Site::new(&[2, 3], Prefer::Standby);

    site.stop_agent(2);
    site.wait(14);
    site.assert_uses(ENCRYPTED, &[2]);

    site.wait(1);
    site.assert_uses(ENCRYPTED, &[3]);
    site.assert_uses(PLAIN, &[2]);
    assert_eq!(site.state(ENCRYPTED, 2), "unreachable");
    assert!(site.resolve(ENCRYPTED, "web2").is_empty());

    site.view.stopped = Arc::default();
    site.gossip();
    site.assert_uses(ENCRYPTED, &[2]);
    assert!(site.disk.services.lost.is_empty());
}

#[test]
fn silent_agent_with_a_working_tunnel_is_no_outage() {
    let mut site = Site::new(&[2, 3], Prefer::Standby);

    site.stop_agent(2);
    site.set_path(ENCRYPTED, 2, PathState::Works);
    site.wait(60);

    site.assert_uses(ENCRYPTED, &[2]);
}

#[test]
fn failover_from_a_stopped_agent_survives_a_restart() {
    for (prefer, plain) in [(Prefer::Standby, &[2][..]), (Prefer::None, &[2, 3])] {
        let mut site = Site::new(&[2, 3], prefer);
        site.stop_agent(2);
        site.wait(15);

        site.restart();

        for _ in 0..20 {
            site.assert_uses(ENCRYPTED, &[3]);
            site.assert_uses(PLAIN, plain);
            site.gossip();
            site.wait(1);
        }
    }
}

#[test]
fn host_that_returns_without_its_agent_stays_down_on_encrypted_networks() {
    for (hosts, used) in [(&[2, 3][..], 3), (&[2], 2)] {
        let mut site = Site::new(hosts, Prefer::Standby);

        site.set_liveness(2, Liveness::Suspect);
        site.stop_agent(2);
        site.set_liveness(2, Liveness::Alive);

        site.assert_uses(ENCRYPTED, &[used]);
        site.assert_uses(PLAIN, &[2]);
        assert_eq!(site.state(ENCRYPTED, 2), "unreachable");
    }
}

#[test]
fn joint_container_causes_an_outage_instead_of_a_failover() {
    let mut site = Site::joint(&[2, 3], Prefer::Standby);

    site.stop_agent(2);
    site.wait(15);
    site.assert_uses(PLAIN, &[2]);
    site.assert_uses(ENCRYPTED, &[]);
    assert_eq!([2, 3].map(|host| site.state(ENCRYPTED, host)), ["unreachable", "standby"]);

    site.set_liveness(2, Liveness::Suspect);
    site.assert_uses(PLAIN, &[3]);
    site.assert_uses(ENCRYPTED, &[3]);
}

#[test]
fn joint_container_stays_active_across_a_restart() {
    let mut site = Site::joint(&[2, 3], Prefer::Standby);
    site.stop_agent(2);
    site.wait(15);

    site.restart();

    // During the warm-up, a query without an answer waits, so check the names only afterwards.
    for _ in 0..20 {
        site.assert_uses(PLAIN, &[2]);
        site.assert_balances(ENCRYPTED, &[]);
        site.gossip();
        site.wait(1);
    }
    site.assert_uses(ENCRYPTED, &[]);
}

#[test]
fn joint_container_ends_the_failover_when_its_host_returns_without_an_agent() {
    let mut site = Site::joint(&[2, 3], Prefer::Standby);

    site.set_liveness(2, Liveness::Suspect);
    site.stop_agent(2);
    site.set_liveness(2, Liveness::Alive);

    for _ in 0..20 {
        site.assert_uses(PLAIN, &[2]);
        site.assert_uses(ENCRYPTED, &[]);
        site.wait(1);
    }
}

#[test]
fn joint_standby_without_its_agent_disturbs_nothing() {
    let mut site = Site::joint(&[2, 3], Prefer::Standby);

    site.stop_agent(3);
    site.wait(15);

    site.assert_uses(PLAIN, &[2]);
    site.assert_uses(ENCRYPTED, &[2]);
    assert_eq!(site.state(ENCRYPTED, 3), "unreachable");
}

#[test]
fn joint_container_keeps_a_drained_standby_unused() {
    let mut site = Site::joint(&[2, 3], Prefer::Standby);
    site.drain_host(3);

    site.stop_agent(2);
    site.wait(15);

    site.assert_uses(PLAIN, &[2]);
    site.assert_uses(ENCRYPTED, &[]);
}

#[test]
fn failover_needs_the_plain_network_to_have_no_standby_service() {
    let mut site = Site::joint(&[2, 3], Prefer::Standby);
    site.stop_agent(2);
    site.wait(15);

    site.set_preference(PLAIN, Prefer::None);
    site.assert_uses(ENCRYPTED, &[3]);

    site.set_preference(PLAIN, Prefer::Standby);
    site.assert_uses(ENCRYPTED, &[]);
}

#[test]
fn replicas_take_over_from_a_joint_container() {
    let mut site = Site::joint(&[2, 3], Prefer::Standby);
    site.set_preference(ENCRYPTED, Prefer::None);
    site.drain_host(3);

    site.stop_agent(2);
    site.wait(15);

    site.assert_uses(ENCRYPTED, &[3]);
}

/// The controller of host 1, with a plain and an encrypted network that host 4 defines.
///
/// Each has the service `web`, with a VIP and a published port. Its backend on host N is `webN`,
/// and has the alias `alias`. The backend on the lowest host is the oldest. Each network has its own
/// containers, unless the site is [`joint`](Self::joint).
struct Site {
    core: Controller,
    uptime: Duration,
    view: ClusterView,
    paths: Paths,
    disk: LocalState,
    desired: Arc<Desired>,
    directory: Option<Arc<Directory>>,
}

impl Site {
    fn new(hosts: &[u8], prefer: Prefer) -> Self {
        let mut cluster = (2..=4).fold(Builder::default(), Builder::node);
        for number in [PLAIN, ENCRYPTED] {
            cluster = add_network(cluster, number, hosts, prefer);
        }

        let mut site = Self {
            core: controller(LocalState::default(), PeerCache::default()),
            uptime: Duration::ZERO,
            view: ClusterView::clone(&cluster.view()),
            paths: Paths::default(),
            disk: LocalState::default(),
            desired: Arc::default(),
            directory: None,
        };
        site.gossip();
        site.wait(3);
        site
    }

    /// Creates a site in which each host's two backends are one container.
    fn joint(hosts: &[u8], prefer: Prefer) -> Self {
        let mut site = Self::new(hosts, prefer);
        for &host in hosts {
            site.change_endpoint(host, |endpoint| endpoint.sandbox = sandbox(ENCRYPTED));
        }
        site
    }

    /// Starts a new agent from the disk and the peer cache. It has heard no peer yet.
    fn restart(&mut self) {
        let mut peers = PeerCache::default();
        peers.learn(&self.view, node_id(1), 0);
        let stored = serde_json::to_value(&self.disk).unwrap();

        self.core = controller(serde_json::from_value(stored).unwrap(), peers);
        self.uptime = Duration::ZERO;
        self.paths = Paths::default();
        self.step(Event::Tick);
    }

    fn set_path(&mut self, network: u8, host: u8, state: PathState) {
        let paths =
            if network == PLAIN { &mut self.paths.plain } else { &mut self.paths.encrypted };
        paths.insert(node_id(host), state);
        self.step(Event::Paths(self.paths.clone()));
    }

    fn stop_agent(&mut self, host: u8) {
        self.set_path(ENCRYPTED, host, PathState::Failed);
        self.view.stopped = Arc::new([node_id(host)].into());
        self.gossip();
    }

    fn set_liveness(&mut self, host: u8, liveness: Liveness) {
        self.change(host, |member| member.liveness = liveness);
    }

    fn set_preference(&mut self, network: u8, prefer: Prefer) {
        self.change(4, |member| {
            let services = member.services.get_mut(&network_id(network)).unwrap();
            let record = services.values_mut().next().unwrap();
            let ServiceState::Defined(service) = &mut record.state else { unreachable!() };
            service.prefer = prefer;
            record.revision += 1;
        });
    }

    fn drain_host(&mut self, host: u8) {
        self.change(host, |member| {
            member.node.as_mut().unwrap().draining = true;
            for (network, endpoints) in &member.endpoints {
                let endpoint = *endpoints.keys().next().unwrap();
                let condition =
                    Condition { drain: Some(DrainCause::Host), ..Condition::new(endpoint) };
                member.conditions.entry(*network).or_default().insert(endpoint, condition);
            }
        });
    }

    /// Changes the backend that `host` has in the plain network.
    fn change_endpoint(&mut self, host: u8, change: impl FnOnce(&mut Endpoint)) {
        self.change(host, |member| {
            let endpoints = member.endpoints.get_mut(&network_id(PLAIN)).unwrap();
            change(Arc::make_mut(endpoints.values_mut().next().unwrap()));
        });
    }

    /// Gives a condition to the backend that `host` has in the plain network.
    fn change_condition(&mut self, host: u8, change: impl FnOnce(&mut Condition)) {
        self.change(host, |member| {
            let endpoint = *member.endpoints[&network_id(PLAIN)].keys().next().unwrap();
            let mut condition = Condition::new(endpoint);
            change(&mut condition);
            member.conditions.entry(network_id(PLAIN)).or_default().insert(endpoint, condition);
        });
    }

    fn change(&mut self, host: u8, change: impl FnOnce(&mut Member)) {
        change(Arc::make_mut(self.view.members.get_mut(&node_id(host)).unwrap()));
        self.gossip();
    }

    fn gossip(&mut self) {
        self.step(Event::View(Arc::new(self.view.clone())));
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds * 2 {
            self.uptime += Duration::from_millis(500);
            self.step(Event::Tick);
        }
    }

    fn step(&mut self, event: Event) {
        let now = Now { uptime: self.uptime, unix: 1_800_000_000 };
        let mut is_writing = false;
        for effect in self.core.step(now, event) {
            match effect {
                Effect::Persist(state) => {
                    self.disk = LocalState::clone(&state);
                    is_writing = true;
                }
                Effect::Program(desired) => self.desired = desired,
                Effect::Resolve(directory) => self.directory = Some(directory),
                _ => {}
            }
        }

        if is_writing {
            self.step(Event::Disk(Ok(())));
        }
    }

    /// Checks that DNS, the VIP and the published port all lead to the backends on `hosts`.
    #[track_caller]
    fn assert_uses(&self, network: u8, hosts: &[u8]) {
        assert_eq!(self.resolve(network, "tasks.web"), hosts, "DNS");
        self.assert_balances(network, hosts);
    }

    #[track_caller]
    fn assert_balances(&self, network: u8, hosts: &[u8]) {
        let frontends = &self.balance(network).frontends;
        assert_eq!(frontends.len(), 3, "the VIP has TCP and UDP, and one port is published");
        for (frontend, pool) in frontends {
            let mut used: Vec<_> =
                pool.backends.values().map(|backend| backend.node.as_bytes()[0]).collect();
            used.sort_unstable();
            assert_eq!(used, hosts, "{frontend}");
        }
    }

    fn balance(&self, network: u8) -> &NetworkBalance {
        &self.desired.services.networks[&network_id(network)]
    }

    fn state(&self, network: u8, host: u8) -> &'static str {
        let cluster = self.core.snapshot().cluster;
        let service = cluster.services(network_id(network)).next().unwrap();
        let backend = service.backends().find(|backend| backend.node == node_id(host));
        backend.unwrap().state.as_str()
    }

    /// Returns the hosts whose backends are in the answer to an A query for `name`.
    fn resolve(&self, network: u8, name: &str) -> Vec<u8> {
        let asker = Asker {
            network: network_id(network),
            address: address(network, 200),
            transport: Transport::Tcp,
            falls_through: false,
        };
        let directory = self.directory.as_ref().unwrap();
        let mut random = StdRng::seed_from_u64(0);

        let engine = weft_zone::EngineView::default();
        let (reply, _) =
            weft_zone::answer(&query(name), &asker, directory, engine, Duration::ZERO, &mut random);
        let Reply::Answer { message, .. } = reply else { panic!("{name} gets {reply:?}") };
        (2..=3).filter(|host| message.windows(4).any(|ip| ip == [10, network, 0, *host])).collect()
    }
}

fn add_network(mut cluster: Builder, number: u8, hosts: &[u8], prefer: Prefer) -> Builder {
    let network = Network {
        encrypted: number == ENCRYPTED,
        lenders: vec![node_id(4)],
        ..network(number, &format!("net{number}"))
    };
    for &host in hosts {
        let ip = address(number, host).to_string();
        cluster = cluster.endpoint(host, &network, &format!("web{host}"), &ip);
        cluster = cluster.change_endpoint(host, &network, &ip, |endpoint| {
            endpoint.service = "web".parse().ok();
            endpoint.aliases = vec!["alias".parse().unwrap()];
            endpoint.seq = host.into();
            endpoint.sandbox = sandbox(number);
        });
    }

    let port = json!({"protocol": "tcp", "port": 8000 + u16::from(number), "target": 80});
    let mut service = Service::bare("web".parse().unwrap(), network.id);
    service.prefer = prefer;
    service.published.push(serde_json::from_value(port).unwrap());
    cluster = cluster.vip(4, &network, &mut service, &address(number, 100).to_string());
    cluster.network(4, &network).service(4, 1, &service)
}

fn controller(state: LocalState, peers: PeerCache) -> Controller {
    let config = Config {
        host: host_context(),
        timing: Timing::default(),
        keep_unused: Duration::ZERO,
        domain: "weft.internal".parse().unwrap(),
        encryption_missing: None,
        seed: [7; 32],
    };
    let node = Builder::default().node(1).view().members[&node_id(1)].node.clone().unwrap();
    let start =
        Start { state, peers, node, ports: [].into(), orphans: [].into(), boot: "first".into() };

    let mut core =
        Controller::restore(config, NatSettings::default(), start, Now::default()).unwrap();
    core.compare_outputs();
    core
}

/// Returns the ID of the container in `network`. It is unique only on one host.
fn sandbox(network: u8) -> String {
    format!("sandbox-{network}")
}

fn address(network: u8, host: u8) -> IpAddr {
    IpAddr::from([10, network, 0, host])
}

/// Encodes a DNS query for the A records of `name`.
fn query(name: &str) -> Vec<u8> {
    let mut packet = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        packet.push(label.len().try_into().unwrap());
        packet.extend(label.bytes());
    }
    packet.extend([0, 0, 1, 0, 1]);
    packet
}
