//! Tests of a single controller: its responses to requests and the order of its effects.

mod bad_disks;
mod conflicts;
mod declarations;
mod drains;
mod dry_run;
mod encryption;
mod hosts;
mod incremental;
mod label_checks;
mod label_ports;
mod previous_addresses;
mod outdated_nodes;
mod publication;
mod reachability;
mod sandboxes;
mod service_batches;
mod settings;
mod stopped_agents;
mod successors;

use std::{assert_matches, collections::BTreeMap};

use weft_desired::{Attached, Desired, DesiredServices};
use weft_ipam::Timing;
use weft_model::{ClusterView, Key, Liveness, Member, NetworkRecord, NodeId, Record};

use super::{event::KernelResult, *};
use crate::{
    addresses::nat_addresses::NatSettings,
    fixture::{Builder, host_context, network, node_id},
    refusal::Refusal,
    request::{Attach, AttachRequest, Sandbox},
    state::{EndpointState, Orphan},
};

/// A controller with a fake disk and a fake kernel that execute effects synchronously.
struct Lab {
    node: Controller,
    uptime: Duration,
    records: BTreeMap<Key, Record>,
    /// The last persisted state.
    disk: LocalState,
    disk_is_full: bool,
    disk_hangs: bool,
    /// The write that waits for the hanging disk.
    stalled_write: Option<Effect>,
    sandboxes_exist: bool,
    answers: BTreeMap<u64, Result<Answer, Refusal>>,
    log: Vec<&'static str>,
    /// The networks in the latest desired kernel state.
    kernel: BTreeSet<NetworkId>,
    desired: Arc<Desired>,
    services: DesiredServices,
    /// Whether the latest desired state keeps ports that belong to no known endpoint.
    keeps_unknown: bool,
    /// The records of the simulated peers.
    others: ClusterView,
}

impl Lab {
    fn new() -> Self {
        Self::start(LocalState::default(), [].into())
    }

    fn start(state: LocalState, ports: BTreeSet<EndpointId>) -> Self {
        Self::start_beside(state, ports, BTreeMap::new())
    }

    fn start_beside(
        state: LocalState,
        ports: BTreeSet<EndpointId>,
        orphans: BTreeMap<EndpointId, Orphan>,
    ) -> Self {
        let mut lab = Self::restore(state, ports, orphans);
        lab.step(Event::Tick);
        lab.publish(Vec::new());
        lab
    }

    /// Returns a node that has not handled an event yet.
    fn restore(
        state: LocalState,
        ports: BTreeSet<EndpointId>,
        orphans: BTreeMap<EndpointId, Orphan>,
    ) -> Self {
        let config = Config {
            host: host_context(),
            timing: Timing::default(),
            keep_unused: Duration::from_secs(30),
            domain: "weft.internal".parse().unwrap(),
            encryption_missing: None,
            seed: [7 + orphans.len() as u8; 32],
        };
        let view = Builder::default().node(1).view();
        let node = view.members[&node_id(1)].node.clone().unwrap();
        let start = Start {
            state: state.clone(),
            peers: PeerCache::default(),
            node,
            ports,
            orphans,
            boot: "first".into(),
        };
        let mut node =
            Controller::restore(config, NatSettings::default(), start, Now::default()).unwrap();
        node.compare_outputs();
        let records = node.records().clone();
        Self {
            node,
            uptime: Duration::ZERO,
            records,
            disk: state,
            disk_is_full: false,
            disk_hangs: false,
            stalled_write: None,
            sandboxes_exist: true,
            answers: BTreeMap::new(),
            log: Vec::new(),
            kernel: BTreeSet::new(),
            desired: Arc::default(),
            services: DesiredServices::default(),
            keeps_unknown: false,
            others: ClusterView::default(),
        }
    }

    /// Applies `event` and recursively executes all resulting effects.
    fn step(&mut self, event: Event) {
        self.uptime += Duration::from_millis(10);
        let now = Now { uptime: self.uptime, unix: 1_800_000_000 + self.uptime.as_secs() };
        for effect in self.node.step(now, event) {
            self.carry_out(effect);
        }
    }

    fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Persist(_) if self.disk_hangs => self.stalled_write = Some(effect),
            Effect::Persist(_) if self.disk_is_full => {
                self.step(Event::Disk(Err("no space left on device".into())));
            }
            Effect::Persist(state) => {
                self.log.push("persist");
                self.disk = state.as_ref().clone();
                self.step(Event::Disk(Ok(())));
            }
            Effect::Publish(changes) => {
                self.log.push("publish");
                self.publish(changes);
            }
            Effect::Answer(id, answer) => {
                self.log.push("answer");
                self.answers.insert(id.0, answer);
            }
            Effect::Kernel(KernelWork::Attach(work)) => {
                self.log.push("attach");
                let attached = Attached { ifname: "eth0".into(), host_ifname: "p1".into() };
                let endpoint = work.spec.endpoint;
                let outcome = Ok(attached);
                self.step(Event::Kernel(KernelResult::Attached { endpoint, outcome }));
            }
            Effect::Kernel(KernelWork::Detach { endpoint, .. }) => {
                self.log.push("detach");
                let result = KernelResult::Detached { endpoint, outcome: Ok(()) };
                self.step(Event::Kernel(result));
            }
            Effect::Kernel(KernelWork::CheckSandbox { endpoint, .. }) => {
                let exists = self.sandboxes_exist;
                self.step(Event::Kernel(KernelResult::Sandbox { endpoint, exists }));
            }
            Effect::Program(desired) => {
                self.kernel = desired.networks.keys().copied().collect();
                self.keeps_unknown = desired.keep_unknown;
                self.services = desired.services.clone();
                self.desired = desired;
            }
            Effect::Kernel(KernelWork::ScanPorts { request, ports }) => {
                let taken = BTreeMap::new();
                self.step(Event::Kernel(KernelResult::PortsScanned { request, ports, taken }));
            }
            Effect::Kernel(_) | Effect::Resolve(_) | Effect::Show(_) => {}
        }
    }

    fn publish(&mut self, changes: Vec<(Key, Option<Record>)>) {
        for (key, record) in changes {
            match record {
                Some(record) => drop(self.records.insert(key, record)),
                None => drop(self.records.remove(&key)),
            }
        }
        let me: NodeId = node_id(1);
        let records = self.records.iter().map(|(key, record)| (*key, record));
        let member = Arc::new(Member::with_records(me, true, records));
        let mut view = self.others.clone();
        view.members.insert(me, member);
        self.step(Event::View(Arc::new(view)));
    }

    fn tick_after(&mut self, seconds: u64) {
        self.uptime += Duration::from_secs(seconds);
        self.step(Event::Tick);
    }

    fn repair_disk(&mut self) {
        self.disk_is_full = false;
        self.disk_hangs = false;
        if let Some(write) = self.stalled_write.take() {
            self.carry_out(write);
        }
        self.tick_after(2);
    }

    /// Returns this node's records as its peers see them.
    fn as_member(&self) -> Member {
        Member::with_records(
            node_id(1),
            true,
            self.records.iter().map(|(key, record)| (*key, record)),
        )
    }

    fn ask(&mut self, id: u64, request: Request) -> Option<Result<Answer, Refusal>> {
        self.step(Event::Request(RequestId(id), request));
        self.answers.remove(&id)
    }

    fn create(&mut self, name: &str) -> Result<Answer, Refusal> {
        let request = serde_json::from_value(serde_json::json!({"name": name})).unwrap();
        self.ask(1, Request::CreateNetwork(request)).expect("the create request gets a response")
    }

    fn attach(&mut self, name: &str) -> Option<Result<Answer, Refusal>> {
        let sandbox = format!("sandbox-{name}");
        let attach: Attach = serde_json::from_value(
            serde_json::json!({"network": "app", "name": name, "sandbox": Sandbox::Pid(7)}),
        )
        .unwrap();
        let reserved = Vec::new();
        self.ask(2, Request::Attach(AttachRequest { attach, sandbox, reserved }))
    }

    fn detach(&mut self, name: &str) -> Option<Result<Answer, Refusal>> {
        self.ask(3, Request::Detach { endpoint: name.into(), network: None })
    }

    fn attached(&self) -> Vec<(String, EndpointState)> {
        let endpoints = self.disk.endpoints.by_id.values();
        endpoints.map(|local| (local.endpoint.name.to_string(), local.state)).collect()
    }
}

#[test]
fn attach_persists_then_programs_then_publishes() {
    let mut lab = Lab::new();
    lab.create("app").unwrap();
    lab.log.clear();
    lab.attach("web").unwrap().unwrap();
    let of = |what| lab.log.iter().position(|done| *done == what).unwrap();
    assert!(of("persist") < of("attach"), "{:?}", lab.log);
    assert!(of("attach") < lab.log.iter().rposition(|done| *done == "publish").unwrap());
    assert_eq!(lab.log.last(), Some(&"answer"), "{:?}", lab.log);
    assert_eq!(lab.attached(), [("web".into(), EndpointState::Attached)]);
    lab.detach("web").unwrap().unwrap();
    assert_eq!(lab.attached(), []);
    // The name can be reused after the detach.
    lab.attach("web").unwrap().unwrap();
}

/// The second write is unnecessary because a restart would find the endpoint `Detaching` and repeat
/// the detach.
#[test]
fn detach_response_skips_second_write() {
    let mut lab = Lab::new();
    lab.create("app").unwrap();
    lab.attach("web").unwrap().unwrap();
    let endpoint = *lab.disk.endpoints.by_id.keys().next().unwrap();
    let mut step = |event| lab.node.step(Now { uptime: lab.uptime, unix: 1_800_000_000 }, event);
    let is_answered = |effects: &[Effect]| {
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::Answer(RequestId(3), Ok(Answer::Done))))
    };
    let detach = Request::Detach { endpoint: "web".into(), network: None };
    assert!(!is_answered(&step(Event::Request(RequestId(3), detach))));
    assert!(!is_answered(&step(Event::Disk(Ok(())))));
    let detached = KernelResult::Detached { endpoint, outcome: Ok(()) };
    let effects = step(Event::Kernel(detached));
    assert!(effects.iter().any(|effect| matches!(effect, Effect::Persist(_))));
    assert!(is_answered(&effects));
    // A client may query the state as soon as it has the response, so the endpoint must be gone.
    for effect in effects {
        match effect {
            Effect::Show(snapshot) => assert!(!snapshot.state.endpoints.knows(endpoint)),
            Effect::Resolve(directory) => assert!(directory.clients.is_empty()),
            _ => {}
        }
    }
}

#[test]
fn orphans_keep_running_with_their_addresses() {
    let mut lab = Lab::new();
    let Ok(Answer::Network(network)) = lab.create("app") else {
        panic!("failed to create the network")
    };
    lab.attach("old").unwrap().unwrap();
    let (id, local) = lab.disk.endpoints.by_id.pop_first().unwrap();
    let ips: Vec<_> = local.endpoint.ips().collect();
    let (sandbox, container) = (Some("sandbox-old".into()), "process 7 (web)".into());
    let orphan =
        Orphan { network, mac: Some(local.endpoint.mac), ips: ips.clone(), sandbox, container };
    let orphans = BTreeMap::from([(id, orphan)]);

    let mut lab = Lab::start_beside(LocalState::default(), [id].into(), orphans);
    assert!(lab.keeps_unknown);
    let again = lab.create("app").unwrap();
    assert!(matches!(again, Answer::Network(id) if id == network), "{again:?}");
    assert_eq!(
        lab.kernel,
        BTreeSet::from([network]),
        "the orphan's network must stay in the kernel"
    );
    let address = |lab: &mut Lab| {
        lab.attach("new").unwrap().unwrap();
        let local = lab.disk.endpoints.by_id.values().next().unwrap();
        local.endpoint.ips().collect::<Vec<_>>()
    };
    assert_ne!(address(&mut lab), ips);

    // Attaching the orphan again adopts its existing port and address.
    let mut adopting = Lab::start(lab.disk.clone(), [id].into());
    adopting.attach("old").unwrap().unwrap();
    adopting.uptime += Duration::from_secs(20);
    adopting.step(Event::Tick);
    let adopted = &adopting.disk.endpoints;
    assert_eq!(adopted.by_id[&id].endpoint.ips().collect::<Vec<_>>(), ips);
    assert!(adopted.orphans.is_empty() && !adopting.keeps_unknown);

    let published = lab.records.values().filter_map(|record| match record {
        Record::Endpoints(endpoints) => Some(endpoints.iter().map(|own| own.name.to_string())),
        _ => None,
    });
    let published: BTreeSet<_> = published.flatten().collect();
    assert!(
        published.len() == 2 && published.contains(&format!("lost-{}", id.short())),
        "{published:?}"
    );
    // The orphan survives another agent restart.
    let mut again = Lab::start(
        lab.disk.clone(),
        lab.disk.endpoints.by_id.keys().copied().chain([id]).collect(),
    );
    assert_eq!(again.disk.endpoints.orphans.len(), 1);
    again.step(Event::PortGone(id));
    again.uptime += Duration::from_secs(20);
    again.step(Event::Tick);
    assert!(again.disk.endpoints.orphans.is_empty() && !again.keeps_unknown);
}

#[test]
fn successor_inherits_blocks_except_used_addresses() {
    let (gone, stays) = (node_id(2), node_id(3));
    let mut app = network(1, "app");
    (app.creator, app.lenders) = (gone, vec![gone]);
    let others = Builder::default().node(2).node(3).network(2, &app).network(3, &app);
    let mut lab = Lab::new();
    lab.others = ClusterView::clone(&others.endpoint(3, &app, "db", "10.1.0.2").view());
    lab.publish(Vec::new());
    assert!(lab.attach("early").is_none(), "the request must wait for the block owner");
    lab.uptime += DELEGATION_DEADLINE;
    lab.step(Event::Tick);

    lab.others.members.remove(&gone);
    lab.others.removed = Arc::new([gone].into());
    lab.others.successors = Arc::new([(gone, node_id(1))].into());
    lab.publish(Vec::new());
    lab.attach("web").unwrap().unwrap();
    let Some(Record::Loan(loans)) = lab.records.get(&Key::Loan(app.id)) else {
        panic!("the successor published no delegations: {:?}", lab.records)
    };
    assert!(loans.loans.values().any(|loan| loan.to == stays), "{loans:?}");
    let snapshot = lab.node.snapshot();
    let ips: BTreeSet<_> = snapshot
        .cluster
        .endpoints(app.id)
        .flat_map(|placed| placed.endpoint.ips().collect::<Vec<_>>())
        .collect();
    assert_eq!(ips.len(), 2, "expected two valid endpoints with distinct addresses: {ips:?}");
    // The successor must publish the network definition, because it may be the last node that has
    // it.
    assert!(lab.records.contains_key(&Key::Network(app.id)));
}

#[test]
fn attach_waits_longer_for_reachable_block_owner() {
    for (liveness, deadline) in
        [(Liveness::Alive, DELEGATION_DEADLINE), (Liveness::Suspect, GRANT_DEADLINE)]
    {
        let (owner, mut app) = (node_id(2), network(1, "app"));
        (app.creator, app.lenders) = (owner, vec![owner]);
        let mut lab = Lab::new();
        let others = Builder::default().node(2).network(2, &app);
        lab.others = ClusterView::clone(&others.change(2, |it| it.liveness = liveness).view());
        lab.uptime += Duration::from_mins(1);
        lab.publish(Vec::new());
        assert!(lab.attach("web").is_none());
        lab.uptime += deadline - Duration::from_secs(1);
        lab.step(Event::Tick);
        assert!(lab.answers.is_empty(), "{:?}", lab.answers);
        lab.uptime += Duration::from_secs(1);
        lab.step(Event::Tick);
        assert!(lab.answers[&2].is_err());
    }
}

#[test]
fn failed_write_after_a_detach_leaks_no_address() {
    let mut lab = Lab::new();
    lab.create("app").unwrap();
    lab.attach("web").unwrap().unwrap();
    let endpoint = *lab.disk.endpoints.by_id.keys().next().unwrap();
    let detach = Request::Detach { endpoint: "web".into(), network: None };
    for event in [
        Event::Request(RequestId(3), detach),
        Event::Disk(Ok(())),
        Event::Kernel(KernelResult::Detached { endpoint, outcome: Ok(()) }),
        Event::Disk(Err("input/output error".into())),
    ] {
        lab.node.step(Now { uptime: lab.uptime, unix: 1_800_000_000 }, event);
    }
    lab.create("db").unwrap();
    assert!(!lab.disk.spaces.is_empty());
    assert!(lab.disk.spaces.values().all(|space| space.grants_of(endpoint).next().is_none()));
}

#[test]
fn full_disk_rejects_changes_and_keeps_state() {
    let mut lab = Lab::new();
    lab.create("app").unwrap();
    lab.attach("web").unwrap().unwrap();
    lab.disk_is_full = true;
    for answer in [lab.create("db"), lab.attach("api").unwrap(), lab.detach("web").unwrap()] {
        let refusal = answer.unwrap_err();
        assert!(refusal.message.contains("no space left on device"), "{refusal}");
    }
    assert_eq!(lab.attached(), [("web".into(), EndpointState::Attached)]);
    assert!(lab.node.snapshot().disk_failure.is_some());
    lab.disk_is_full = false;
    lab.attach("api").unwrap().unwrap();
    assert_eq!(lab.attached().len(), 2);
    assert!(lab.node.snapshot().disk_failure.is_none());
}

#[test]
fn endpoint_survives_port_loss_but_not_reboot() {
    let mut lab = Lab::new();
    lab.create("app").unwrap();
    lab.attach("web").unwrap().unwrap();
    lab.log.clear();
    let id = *lab.disk.endpoints.by_id.keys().next().unwrap();
    lab.step(Event::PortGone(id));
    assert!(lab.log.contains(&"attach"), "{:?}", lab.log);

    let mut again = Lab::start(lab.disk.clone(), [].into());
    again.uptime += Duration::from_secs(20);
    again.step(Event::Tick);
    assert_eq!(again.attached(), [("web".into(), EndpointState::Attached)]);
    let rebooted = LocalState { boot: Some("before".into()), ..lab.disk };
    let mut again = Lab::start(rebooted, [].into());
    again.step(Event::Tick);
    assert_eq!(again.attached(), []);
}

#[test]
fn name_is_reusable_once_sandbox_is_gone() {
    let mut lab = Lab::new();
    lab.create("app").unwrap();
    lab.attach("job").unwrap().unwrap();
    let refusal = lab.attach("job").unwrap().unwrap_err();
    assert_eq!(refusal.field, Some("name"));
    lab.sandboxes_exist = false;
    assert!(lab.attach("job").is_none());
    let id = *lab.disk.endpoints.by_id.keys().next().unwrap();
    lab.step(Event::PortGone(id));
    lab.answers.remove(&2).unwrap().unwrap();
    assert_eq!(lab.attached(), [("job".into(), EndpointState::Attached)]);
}

#[test]
fn network_tombstone_expires() {
    let mut lab = Lab::new();
    let Ok(Answer::Network(id)) = lab.create("app") else { panic!("failed to create the network") };
    lab.ask(4, Request::RemoveNetwork { network: "app".into(), force: false }).unwrap().unwrap();
    assert!(lab.records.contains_key(&Key::Network(id)));
    lab.uptime += Duration::from_secs(90);
    lab.step(Event::Tick);
    assert!(!lab.records.contains_key(&Key::Network(id)) && lab.disk.networks.removed.is_empty());
    // Once the tombstone has expired, an identical definition may reuse the network id.
    lab.create("app").unwrap();
}

#[test]
fn idle_network_lingers_in_kernel_unless_removed() {
    let mut lab = Lab::new();
    let Ok(Answer::Network(id)) = lab.create("app") else { panic!("failed to create the network") };
    assert!(lab.kernel.is_empty());
    let detach = |lab: &mut Lab, request| {
        let detach = Request::Detach { endpoint: "web".into(), network: None };
        lab.ask(request, detach).unwrap().unwrap();
        assert_eq!(lab.kernel, BTreeSet::from([id]));
    };
    lab.attach("web").unwrap().unwrap();
    detach(&mut lab, 5);
    lab.uptime += Duration::from_secs(31);
    lab.step(Event::Tick);
    assert!(lab.kernel.is_empty());

    lab.attach("web").unwrap().unwrap();
    detach(&mut lab, 6);
    lab.ask(7, Request::RemoveNetwork { network: "app".into(), force: false }).unwrap().unwrap();
    assert!(lab.kernel.is_empty());
}

#[test]
fn port_request_completes_when_kernel_applies_it() {
    let mut lab = Lab::new();
    lab.create("app").unwrap();
    lab.attach("web").unwrap().unwrap();
    let web = *lab.disk.endpoints.by_id.keys().next().unwrap();
    let port = serde_json::from_value(serde_json::json!({"host_port": 8080, "container_port": 80}));
    assert!(lab.ask(9, Request::Ports(web, Some(vec![port.unwrap()]))).is_none());

    let mut status = Status::default();
    status.services.host.applied = Some(Arc::clone(&lab.services.host));
    for (network, applied) in &lab.services.networks {
        let applied = Some(Arc::clone(applied));
        let network = status.services.networks.entry(*network).or_default();
        network.applied = applied;
    }
    lab.step(Event::DataPlane(Arc::new(status)));
    assert_matches!(lab.answers.get(&9), Some(Ok(Answer::Ports(ports))) if ports.len() == 1);
}

#[test]
fn last_announcer_holds_floating_address() {
    let mut lab = Lab::new();
    let definition = serde_json::json!({
        "name": "app", "subnets": ["10.44.0.0/24"], "aux_addresses": {"vip": "10.44.0.200"},
    });
    let definition = serde_json::from_value(definition).unwrap();
    lab.ask(1, Request::CreateNetwork(definition)).unwrap().unwrap();
    for (pid, name) in [(7, "lb1"), (8, "lb2")] {
        let attach = serde_json::json!({
            "network": "app", "name": name, "sandbox": Sandbox::Pid(pid),
            "labels": {"weft.floating": "10.44.0.200, 10.44.0.201"},
        });
        let attach = serde_json::from_value(attach).unwrap();
        let request = AttachRequest { attach, sandbox: name.into(), reserved: Vec::new() };
        lab.ask(2, Request::Attach(request)).unwrap().unwrap();
    }
    let own = lab.disk.endpoints.by_id.values().map(|local| local.endpoint.clone());
    let [first, second] = own.collect::<Vec<_>>().try_into().unwrap();
    let network = lab.disk.networks.by_id[&first.network].clone();
    // Only auxiliary addresses can float, because IPAM may allocate any other address.
    let (vip, other) = ("10.44.0.200".parse().unwrap(), "10.44.0.201".parse().unwrap());
    let holder = |lab: &Lab| {
        let floating = lab.node.snapshot().cluster.floating(&network);
        assert!(floating.keys().eq([&vip]), "{floating:?}");
        floating[&vip].map(|holder| holder.endpoint)
    };
    assert_eq!(holder(&lab), None);
    for endpoint in [&first, &second, &first] {
        let floating = [(vip, endpoint.mac), (other, endpoint.mac)].into();
        let seen = weft_desired::Seen { floating, ..Default::default() };
        let status = weft_desired::NetworkStatus { seen, ..Default::default() };
        let networks = [(network.id, status)].into();
        lab.step(Event::DataPlane(Arc::new(Status { networks, ..Status::default() })));
        assert_eq!(holder(&lab), Some(endpoint.id));
    }
}

#[test]
fn transient_network_is_removed_when_unused_and_revived() {
    let mut lab = Lab::new();
    let request = serde_json::json!({"name": "app", "options": {"transient": "true"}});
    let request = Request::CreateNetwork(serde_json::from_value(request).unwrap());
    let Some(Ok(Answer::Network(id))) = lab.ask(1, request) else {
        panic!("failed to create the network")
    };
    let network = |lab: &Lab| lab.node.snapshot().cluster.network(id).cloned();
    let defined = network(&lab).unwrap();
    let end = |lab: &mut Lab| drop(lab.ask(9, Request::EndNetwork(id)).unwrap().unwrap());
    lab.attach("web").unwrap().unwrap();
    end(&mut lab);
    assert!(network(&lab).is_some(), "a network in use must not be removed");
    lab.detach("web").unwrap().unwrap();
    end(&mut lab);
    assert_eq!(network(&lab), None);
    assert_eq!(lab.records[&Key::Network(id)], Record::Network(NetworkRecord::Unused));
    assert!(lab.disk.spaces.contains_key(&id), "IPAM state must be kept for a concurrent attach");

    let others = Builder::default().node(1).node(2).network(2, &defined);
    let ip = defined.pools[0].subnet.first_host().to_string().replace(".0.1", ".0.9");
    lab.others = ClusterView::clone(&others.endpoint(2, &defined, "db", &ip).view());
    lab.publish(Vec::new());
    assert!(network(&lab).is_some() && lab.disk.networks.removed.is_empty());
    assert_matches!(&lab.records[&Key::Network(id)], Record::Network(NetworkRecord::Defined(_)));

    lab.others = ClusterView { removed: Arc::new([node_id(2)].into()), ..ClusterView::default() };
    lab.publish(Vec::new());
    end(&mut lab);
    lab.uptime += Duration::from_secs(90);
    lab.step(Event::Tick);
    assert!(lab.disk.spaces.is_empty() && lab.disk.networks.removed.is_empty());
}
