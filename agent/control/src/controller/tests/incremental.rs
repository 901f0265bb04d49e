//! Tests that the outputs follow each change, and that a change leaves unrelated outputs alone. The
//! controller of a [`Lab`] compares each output with a derivation from scratch.

use proptest::{collection::vec, prelude::*};
use serde_json::{from_value, json};
use weft_model::CheckResult;

use super::*;
use crate::{
    cluster::Listing,
    request::{DrainTarget, ServiceName, ServiceOrder},
};

const NETWORKS: [&str; 3] = ["app", "db", "local"];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn incremental_outputs_match_full_derivation(
        steps in vec((0..26_u8, 0..NETWORKS.len(), 0..4_u8, any::<bool>()), 1..80),
    ) {
        let mut lab = Lab::new();
        (0..NETWORKS.len()).for_each(|network| lab.create_numbered(network));
        for (kind, network, n, flag) in steps {
            lab.change(kind, network, n, flag);
            let members = [lab.node.records(), &lab.node.cache.own().public].map(|records| {
                Member::with_records(node_id(1), true, records.iter().map(|(key, it)| (*key, it)))
            });
            prop_assert_eq!(&members[0], &members[1], "the publisher has missed a change");
        }
    }
}

#[test]
fn change_leaves_other_networks_alone() {
    let mut lab = Lab::new();
    for (network, name) in NETWORKS.into_iter().enumerate() {
        lab.create_numbered(network);
        lab.attach_numbered(name, network as u8, true);
    }
    lab.uptime += Duration::from_mins(1);
    lab.step(Event::Tick);
    let (before, db) = (lab.node.snapshot(), lab.network_id("db").unwrap());
    let desired = Arc::clone(&lab.desired);
    lab.attach_numbered("app", 3, false);
    lab.add_policy("app", 0, true);
    assert_ne!(lab.desired, desired);
    assert!(lab.node.snapshot().cluster.shares(&before.cluster, db));
    assert!(Arc::ptr_eq(&lab.desired.networks[&db], &desired.networks[&db]));
    assert!(Arc::ptr_eq(&lab.desired.services.host, &desired.services.host));
}

impl Lab {
    /// Makes one change of any kind. The controller may refuse it.
    fn change(&mut self, kind: u8, index: usize, n: u8, flag: bool) {
        let network = NETWORKS[index].to_owned();
        let local = self.disk.endpoints.by_id.values().nth(n.into()).map(|it| it.endpoint.clone());
        let service = || format!("s{}", n % 2).parse::<weft_model::Label>().unwrap();
        let request = match (kind, local) {
            (0, _) => return self.create_numbered(index),
            (1, _) if flag => Request::RemoveNetwork { network, force: n == 0 },
            (2, Some(local)) => Request::Detach { endpoint: local.id.to_string(), network: None },
            (3, _) => Request::Service(ServiceOrder::Create(
                from_value(json!({
                    "name": service(), "network": network,
                    "published": [{"protocol": "tcp", "port": 8000 + u16::from(n), "target": 80}],
                    "check": flag.then(|| json!({
                        "probe": "engine", "interval": 1000, "timeout": 1000, "rise": 1, "fall": 1,
                    })),
                }))
                .unwrap(),
            )),
            (4, _) => {
                let name = ServiceName { service: service(), network: Some(network) };
                Request::Service(ServiceOrder::Remove(name))
            }
            (5, _) => return self.add_policy(&network, n, flag),
            (6, _) => {
                let all = self.network_id(&network).and_then(|id| self.disk.policies.get(&id));
                let Some(name) = all.and_then(|all| all.keys().nth(n.into())) else { return };
                Request::RemovePolicy { network, name: name.clone() }
            }
            (7, _) if n == 0 => Request::Drain { target: DrainTarget::Node, draining: flag },
            (7, Some(local)) => {
                Request::Drain { target: DrainTarget::Endpoint(local.id), draining: flag }
            }
            (8, Some(local)) if n.is_multiple_of(2) => Request::Mark(local.id, Mark::Paused(flag)),
            (8, Some(local)) => Request::DrainStopping { endpoints: [local.id].into(), seconds: 5 },
            (9, Some(local)) => {
                self.sandboxes_exist = flag;
                return self.step(Event::PortGone(local.id));
            }
            (10, Some(local)) => {
                let result = if flag {
                    CheckResult::Healthy
                } else {
                    CheckResult::Unhealthy("refused".into())
                };
                let verdicts = [(service(), result)].into();
                let condition = crate::fixture::checked(local.id, verdicts);
                return self.step(Event::CheckResults(Arc::new(
                    [(local.network, vec![condition])].into(),
                )));
            }
            (11, _) if flag => Request::Expose { network, addresses: Vec::new() },
            (11, _) => Request::Hide { network },
            (12, Some(local)) => {
                let port = json!({"host_port": 8000 + u16::from(n), "container_port": 80});
                Request::Ports(local.id, flag.then(|| vec![from_value(port).unwrap()]))
            }
            (13, _) => {
                let docker_api = Some(flag.then(BTreeSet::new));
                let update = crate::request::UpdateNetwork { label_ports: None, docker_api };
                Request::UpdateNetwork { network, update }
            }
            (14, Some(local)) => Request::SetListing(local.id, flag.then(Box::<Listing>::default)),
            (15, _) => return self.disk_is_full = flag && n == 0,
            (16, _) => return self.change_peer(&network, n, flag),
            (17 | 18, _) => return self.report_applied(),
            (19, _) => {
                self.uptime += Duration::from_secs(11 << n);
                return self.step(Event::Tick);
            }
            _ => return self.attach_numbered(&network, n, flag),
        };
        self.ask(9, request);
    }

    fn create_numbered(&mut self, index: usize) {
        let driver = if index == 2 { "bridge" } else { "overlay" };
        let subnets = [format!("10.{index}.0.0/16")];
        let request = json!({"name": NETWORKS[index], "driver": driver, "subnets": subnets});
        self.ask(1, Request::CreateNetwork(from_value(request).unwrap()));
    }

    fn network_id(&self, name: &str) -> Option<NetworkId> {
        self.node.snapshot().cluster.find_network(name).map(|network| network.id)
    }

    /// Attaches sandbox `n`, which may also be in other networks.
    fn attach_numbered(&mut self, network: &str, n: u8, has_port: bool) {
        let port = json!({"host_port": 8000 + u16::from(n), "container_port": 80});
        let attach = json!({
            "network": network, "name": format!("c{n}"), "sandbox": Sandbox::Pid(7),
            "service": format!("s{}", n % 2), "ports": has_port.then_some(port).into_iter().collect::<Vec<_>>(),
        });
        let (attach, sandbox) = (from_value(attach).unwrap(), n.to_string());
        self.ask(2, Request::Attach(AttachRequest { attach, sandbox, reserved: Vec::new() }));
    }

    fn add_policy(&mut self, network: &str, n: u8, is_egress: bool) {
        let mut policy = json!({"action": "deny", "ports": [{"protocol": "tcp", "port": 80 + n}]});
        if is_egress {
            policy["to_cidr"] = json!(["192.0.2.0/24"]);
        }
        let (network, policy) = (network.to_owned(), from_value(policy).unwrap());
        self.ask(5, Request::AddPolicy { network, policy, owner: None });
    }

    /// Replaces the peer with one that has `count` endpoints in `network`.
    fn change_peer(&mut self, network: &str, count: u8, is_alive: bool) {
        let Some(network) = self.node.snapshot().cluster.find_network(network).cloned() else {
            return;
        };
        let lender = weft_model::Network { lenders: vec![node_id(2)], ..(*network).clone() };
        let mut peer = Builder::default().node(2);
        for n in 0..count {
            let ip = network.pools[0].gateway.to_string().replace(".0.1", &format!(".200.{n}"));
            peer = peer.endpoint(2, &lender, &format!("r{n}"), &ip);
        }
        let liveness = if is_alive { Liveness::Alive } else { Liveness::Suspect };
        self.others = ClusterView::clone(&peer.change(2, |it| it.liveness = liveness).view());
        self.publish(Vec::new());
    }

    /// Reports that the data plane has applied the desired state.
    fn report_applied(&mut self) {
        let mut status = Status::default();
        for (id, network) in &self.desired.networks {
            status.networks.entry(*id).or_default().in_force.forwarding = Some(Arc::clone(network));
        }
        for (id, balance) in &self.services.networks {
            status.services.networks.entry(*id).or_default().applied = Some(Arc::clone(balance));
        }
        status.services.host.applied = Some(Arc::clone(&self.services.host));
        self.step(Event::DataPlane(Arc::new(status)));
    }
}
