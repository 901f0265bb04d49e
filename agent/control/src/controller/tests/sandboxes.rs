//! A sandbox's routes and interface names, under every order of requests, results and faults.

use std::net::IpAddr;

use proptest::prelude::*;
use serde_json::{from_value, json};

use super::*;
use crate::{
    controller::event::{AttachWork, DefaultRoute},
    refusal::RefusalKind,
};

proptest! {
    #[test]
    fn routes_and_names_follow_the_endpoints(steps in prop::collection::vec(step(), 1..80)) {
        let mut rig = Rig::new();
        for step in steps {
            rig.take(step);
        }
        rig.settle();
        rig.check();
    }
}

#[test]
fn attach_during_detach_gets_the_route() {
    let mut rig = Rig::new();
    rig.take(Step::Attach { network: 0, priority: 0, ifname: None });
    rig.run();
    rig.take(Step::Detach(0));
    rig.take(Step::Attach { network: 1, priority: 0, ifname: None });
    rig.run();
    assert_eq!(rig.routes.len(), 2);
    rig.check();
}

#[test]
fn start_repairs_a_route_that_release_0_2_0_lost() {
    let mut rig = Rig::new();
    rig.take(Step::Attach { network: 0, priority: 0, ifname: None });
    rig.run();
    rig.routes.clear();
    rig.take(Step::Restart);
    rig.settle();
    assert!(rig.routes.is_empty(), "a route that the container deleted came back");

    rig.disk.endpoints.by_id.values_mut().for_each(|local| local.default_route = false);
    rig.take(Step::Restart);
    rig.settle();
    rig.check();
}

#[test]
fn failing_route_is_reported_until_it_succeeds() {
    let mut rig = Rig::new();
    for network in 0..2 {
        rig.take(Step::Attach { network, priority: 0, ifname: None });
        rig.run();
    }
    rig.refuses_routes = true;
    rig.take(Step::Detach(0));
    rig.settle();
    let reasons: Vec<_> = rig.core.snapshot().disconnected.into_values().collect();
    assert_eq!(reasons, ["cannot set its default route: injected fault"]);
    rig.refuses_routes = false;
    rig.settle();
    rig.check();
}

const NETWORKS: [(&str, &[&str]); 4] = [
    ("four", &["10.1.0.0/24"]),
    ("dual", &["10.2.0.0/24", "fd00:2::/64"]),
    ("both", &["10.3.0.0/24", "fd00:3::/64"]),
    ("internal", &["10.4.0.0/24"]),
];

/// An action on the sandbox. An index selects among the items that exist at the time.
#[derive(Clone, Copy, Debug)]
enum Step {
    Attach {
        network: usize,
        priority: i32,
        ifname: Option<u8>,
    },
    Detach(usize),
    /// Executes a started operation. Its result stays in transit.
    Execute {
        index: usize,
        fails: bool,
    },
    Deliver(usize),
    DeleteInterface(usize),
    Tick,
    Restart,
    /// Completes all started work in order.
    Run,
}

fn step() -> impl Strategy<Value = Step> {
    let attach = (0..NETWORKS.len(), 0..3, prop::option::weighted(0.3, 0..3_u8));
    prop_oneof![
        5 => attach.prop_map(|(network, priority, ifname)| Step::Attach { network, priority, ifname }),
        3 => (0..NETWORKS.len()).prop_map(Step::Detach),
        12 => (0..6_usize, prop::bool::weighted(0.15))
            .prop_map(|(index, fails)| Step::Execute { index, fails }),
        12 => (0..6_usize).prop_map(Step::Deliver),
        2 => (0..4_usize).prop_map(Step::DeleteInterface),
        1 => Just(Step::Tick),
        1 => Just(Step::Restart),
        2 => Just(Step::Run),
    ]
}

/// A controller with one sandbox, whose disk and kernel complete their work in any order.
struct Rig {
    core: Controller,
    uptime: Duration,
    requests: u64,
    disk: LocalState,
    started: Vec<Effect>,
    results: Vec<Event>,
    interfaces: BTreeMap<EndpointId, String>,
    /// The gateway and endpoint of the default route, by whether it is for IPv4.
    routes: BTreeMap<bool, (IpAddr, EndpointId)>,
    /// The gateways that each interface can reach.
    gateways: BTreeMap<EndpointId, Vec<IpAddr>>,
    refuses_routes: bool,
}

impl Rig {
    fn new() -> Self {
        let mut lab = Lab::new();
        for (name, subnets) in NETWORKS {
            let request = json!({"name": name, "subnets": subnets, "internal": name == "internal"});
            lab.ask(1, Request::CreateNetwork(from_value(request).unwrap())).unwrap().unwrap();
        }
        let mut rig = Self {
            core: lab.node,
            uptime: lab.uptime,
            requests: 10,
            disk: lab.disk,
            started: Vec::new(),
            results: Vec::new(),
            interfaces: BTreeMap::new(),
            routes: BTreeMap::new(),
            gateways: BTreeMap::new(),
            refuses_routes: false,
        };
        rig.report();
        rig.settle();
        rig
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Attach { network, priority, ifname } => {
                let attach = json!({
                    "network": NETWORKS[network].0, "name": "web", "sandbox": Sandbox::Pid(7),
                    "gateway_priority": priority, "ifname": ifname.map(|n| format!("eth{n}")),
                });
                let (attach, sandbox) = (from_value(attach).unwrap(), "web".into());
                self.ask(Request::Attach(AttachRequest { attach, sandbox, reserved: Vec::new() }));
            }
            Step::Detach(network) => {
                let network = Some(NETWORKS[network].0.into());
                self.ask(Request::Detach { endpoint: "web".into(), network });
            }
            Step::Execute { index, fails } if !self.started.is_empty() => {
                let effect = self.started.remove(index % self.started.len());
                let result = self.execute(effect, fails);
                self.results.extend(result);
            }
            Step::Deliver(index) if !self.results.is_empty() => {
                let event = self.results.remove(index % self.results.len());
                self.send(event);
            }
            Step::Execute { .. } | Step::Deliver(_) => {}
            Step::DeleteInterface(index) => {
                if let Some(id) = self.interfaces.keys().nth(index).copied() {
                    self.delete(id);
                    self.results.push(Event::PortGone(id));
                }
            }
            Step::Tick => {
                self.uptime += Duration::from_secs(11);
                self.send(Event::Tick);
            }
            Step::Restart => self.restart(),
            Step::Run => self.run(),
        }
    }

    fn restart(&mut self) {
        self.requests += 1;
        let start = Start {
            state: from_value(serde_json::to_value(&self.disk).unwrap()).unwrap(),
            peers: PeerCache::default(),
            node: self.core.host.node.clone(),
            ports: self.interfaces.keys().copied().collect(),
            orphans: BTreeMap::new(),
            boot: "first".into(),
        };
        let config = Config { seed: [self.requests as u8; 32], ..self.core.config.clone() };
        (self.started, self.results, self.uptime) = (Vec::new(), Vec::new(), Duration::ZERO);
        self.core = Controller::restore(config, NatSettings::default(), start, self.now()).unwrap();
        self.send(Event::Tick);
        self.report();
    }

    /// Reports that the data plane has every network.
    fn report(&mut self) {
        let networks = self.disk.networks.by_id.keys().map(|id| (*id, <_>::default())).collect();
        self.send(Event::DataPlane(Arc::new(Status { networks, ..Status::default() })));
    }

    fn run(&mut self) {
        for _ in 0..1000 {
            if self.started.is_empty() && self.results.is_empty() {
                return;
            }
            self.take(Step::Deliver(0));
            self.take(Step::Execute { index: 0, fails: false });
        }
        panic!("the controller never rests: {:?}", self.started);
    }

    /// Completes all work, including retries.
    fn settle(&mut self) {
        for _ in 0..3 {
            self.run();
            self.take(Step::Tick);
        }
        self.run();
    }

    fn check(&self) {
        let snapshot = self.core.snapshot();
        assert_eq!(snapshot.disconnected, BTreeMap::new());
        let all = &self.disk.endpoints.by_id;
        assert!(all.values().all(|local| local.state == EndpointState::Attached), "{all:#?}");
        let names = all.iter().map(|(id, local)| (*id, local.ifname.clone().unwrap()));
        assert_eq!(self.interfaces, names.collect());

        let holders: Vec<_> = all.values().filter(|local| local.default_route).collect();
        let highest = all.values().filter_map(|local| local.gateway_priority).max();
        assert!(holders.len() <= 1, "{holders:#?}");
        assert_eq!(holders.first().map(|local| local.gateway_priority.unwrap()), highest);
        for is_v4 in [true, false] {
            let has = |local: &&crate::state::LocalEndpoint| {
                local.endpoint.ips().any(|ip| ip.is_ipv4() == is_v4)
            };
            let highest = all.values().filter(has).filter_map(|it| it.gateway_priority).max();
            let used = self.routes.get(&is_v4).map(|(_, id)| &all[id]);
            assert_eq!(used.map(|local| local.gateway_priority.unwrap()), highest, "{all:#?}");
            if let Some(holder) = holders.iter().copied().find(has) {
                assert_eq!(used, Some(holder));
            }
        }
    }

    fn ask(&mut self, request: Request) {
        self.requests += 1;
        self.send(Event::Request(RequestId(self.requests), request));
    }

    fn now(&self) -> Now {
        Now { uptime: self.uptime, unix: 1_800_000_100 + self.requests }
    }

    fn send(&mut self, event: Event) {
        let effects = self.core.step(self.now(), event).into_iter();
        self.started
            .extend(effects.filter(|it| matches!(it, Effect::Persist(_) | Effect::Kernel(_))));
    }

    fn execute(&mut self, effect: Effect, fails: bool) -> Option<Event> {
        let fault = || if fails { Err("injected fault".to_owned()) } else { Ok(()) };
        let refusal = |why: String| Refusal::new(RefusalKind::Failed, why);
        Some(Event::Kernel(match effect {
            Effect::Persist(state) => {
                return Some(Event::Disk(fault().map(|()| self.disk = LocalState::clone(&state))));
            }
            Effect::Kernel(KernelWork::Attach(work)) => {
                // A failing attach first changes the sandbox, and is then rolled back.
                let (endpoint, attached) = (work.spec.endpoint, self.attach(*work));
                let outcome = attached.and_then(|attached| fault().map(|()| attached));
                if outcome.is_err() {
                    self.delete(endpoint);
                }
                KernelResult::Attached { endpoint, outcome: outcome.map_err(refusal) }
            }
            Effect::Kernel(KernelWork::Detach { endpoint, .. }) => {
                let outcome = fault().map(|()| self.delete(endpoint)).map_err(refusal);
                KernelResult::Detached { endpoint, outcome }
            }
            Effect::Kernel(KernelWork::SetDefaultRoute(route)) => {
                let outcome = fault().and_then(|()| self.set_route(&route));
                KernelResult::Routed { route, outcome }
            }
            Effect::Kernel(KernelWork::CheckSandbox { endpoint, .. }) => {
                KernelResult::Sandbox { endpoint, exists: true }
            }
            Effect::Kernel(KernelWork::ListPorts) => {
                let ports: BTreeSet<_> = self.interfaces.keys().copied().collect();
                let networks = self.disk.networks.by_id.keys();
                KernelResult::Ports(networks.map(|id| (*id, ports.clone())).collect())
            }
            _ => return None,
        }))
    }

    fn attach(&mut self, work: AttachWork) -> Result<Attached, String> {
        let AttachWork { spec, default_route, reserved_ifnames, resolvers, .. } = work;
        self.interfaces.remove(&spec.endpoint);
        let is_taken = |name: &String| self.interfaces.values().any(|other| other == name);
        let mut names = (0..9).map(|n| format!("eth{n}"));
        let free = names.find(|name| !is_taken(name) && !reserved_ifnames.contains(name));
        let ifname = spec.ifname.or(free).filter(|name| !is_taken(name)).ok_or("name taken")?;
        self.interfaces.insert(spec.endpoint, ifname.clone());
        self.gateways.insert(spec.endpoint, resolvers);
        for gateway in spec.gateways {
            self.routes.entry(gateway.is_ipv4()).or_insert((gateway, spec.endpoint));
        }
        if let Some(route) = default_route {
            self.set_route(&DefaultRoute { ifname: Some(ifname.clone()), ..route })?;
        }
        Ok(Attached { ifname, host_ifname: "port".into() })
    }

    fn set_route(&mut self, route: &DefaultRoute) -> Result<(), String> {
        if self.refuses_routes {
            return Err("injected fault".into());
        }
        let named = self.interfaces.iter().find(|(_, name)| Some(*name) == route.ifname.as_ref());
        let id = *named.ok_or("no such interface")?.0;
        for gateway in &route.gateways {
            if !self.gateways[&id].contains(gateway) {
                return Err("the gateway is unreachable".into());
            }
            let existing = self.routes.get(&gateway.is_ipv4());
            if existing.is_none_or(|(ip, _)| route.displaced.contains(ip)) {
                self.routes.insert(gateway.is_ipv4(), (*gateway, id));
            }
        }
        Ok(())
    }

    fn delete(&mut self, id: EndpointId) {
        self.interfaces.remove(&id);
        self.routes.retain(|_, (_, by)| *by != id);
    }
}
