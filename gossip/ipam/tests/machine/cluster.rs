//! A test cluster with simulated gossip. Each record can be lost, duplicated, delayed or reordered
//! independently, but an older version never replaces a newer one.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use weft_ipam::{Ask, Ipam, Lease, Predecessor, Refusal, State, Timing, View, accepts};
use weft_model::{
    AddressGrant, EndpointId, Family, HoldRecord, LoanRecord, Network, NodeId, WantRecord,
};

pub(crate) const TIMING: Timing = Timing {
    quarantine: Duration::from_mins(1),
    idle: Duration::from_mins(2),
    request_timeout: Duration::from_mins(10),
};

pub(crate) fn node_id(place: usize) -> NodeId {
    NodeId::from([place as u8 + 1; 16])
}

pub(crate) fn endpoint_id(number: u64) -> EndpointId {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&number.to_be_bytes());
    EndpointId::from(bytes)
}

/// Returns a network whose gateways are the first host address of each subnet.
pub(crate) fn network(subnets: &[&str], lenders: usize) -> Arc<Network> {
    let pools: Vec<_> = subnets
        .iter()
        .map(|text| {
            let subnet: weft_model::Subnet = text.parse().unwrap();
            serde_json::json!({"subnet": text, "gateway": subnet.first_host()})
        })
        .collect();
    let lenders: Vec<_> = (0..lenders).map(node_id).collect();
    let network = serde_json::json!({
        "id": "0a".repeat(16), "name": "app", "vni": 5000, "pools": pools,
        "creator": node_id(0), "lenders": lenders,
    });
    Arc::new(serde_json::from_value(network).unwrap())
}

/// The payload of one gossiped record.
#[derive(Clone, Debug)]
pub(crate) enum Body {
    Loans(LoanRecord),
    Holds(HoldRecord),
    Wants(WantRecord),
    Endpoints(BTreeMap<EndpointId, AddressGrant>),
}

#[derive(Clone, Debug)]
pub(crate) struct Record {
    pub(crate) version: u64,
    pub(crate) body: Body,
}

#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) to: usize,
    pub(crate) from: usize,
    pub(crate) kind: usize,
    pub(crate) record: Record,
}

pub(crate) struct Host {
    pub(crate) ipam: Ipam,
    pub(crate) disk: String,
    /// Endpoints that have an address. They survive an agent crash.
    pub(crate) running: BTreeMap<EndpointId, AddressGrant>,
    pub(crate) waiting: BTreeMap<EndpointId, Ask>,
    pub(crate) revoked: BTreeSet<NodeId>,
    /// Whether the host has stopped and no longer takes part in gossip.
    pub(crate) stopped: bool,
    published: Vec<Record>,
    pub(crate) received: BTreeMap<(usize, usize), Record>,
}

pub(crate) struct Cluster {
    pub(crate) network: Arc<Network>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) in_flight: Vec<Message>,
    pub(crate) now: u64,
    /// Nodes that an operator has removed, whether or not they are still running.
    pub(crate) removed: BTreeSet<usize>,
    /// The node that takes over the blocks of each removed node.
    pub(crate) successors: BTreeMap<NodeId, NodeId>,
    /// JSON pointer to the part of the state that is erased on restart, as an injected fault.
    pub(crate) forgotten: Option<&'static str>,
    endpoints: u64,
    /// Number of additional cluster nodes that do not use the network.
    pub(crate) others: usize,
}

impl Cluster {
    pub(crate) fn new(network: Arc<Network>, hosts: usize) -> Self {
        let hosts = (0..hosts)
            .map(|place| {
                let ipam = Ipam::new(network.clone(), node_id(place), TIMING);
                Host {
                    disk: serde_json::to_string(ipam.saved_state()).unwrap(),
                    ipam,
                    running: BTreeMap::new(),
                    waiting: BTreeMap::new(),
                    revoked: BTreeSet::new(),
                    stopped: false,
                    published: vec![
                        Record { version: 0, body: Body::Loans(LoanRecord::default()) },
                        Record { version: 0, body: Body::Holds(HoldRecord::default()) },
                        Record { version: 0, body: Body::Wants(WantRecord::default()) },
                        Record { version: 0, body: Body::Endpoints(BTreeMap::new()) },
                    ],
                    received: BTreeMap::new(),
                }
            })
            .collect();
        Self {
            network,
            hosts,
            in_flight: Vec::new(),
            now: 1000,
            removed: BTreeSet::new(),
            successors: BTreeMap::new(),
            forgotten: None,
            endpoints: 0,
            others: 0,
        }
    }

    /// Requests an address for a new endpoint on host `at`.
    pub(crate) fn allocate(&mut self, at: usize, ask: Ask) -> Result<AddressGrant, Refusal> {
        self.endpoints += 1;
        let endpoint = endpoint_id(self.endpoints);
        self.hosts[at].waiting.insert(endpoint, ask);
        self.retry(at, endpoint)
    }

    /// Starts the container `name` on host `at`, with its previous address if that is free.
    pub(crate) fn start(&mut self, at: usize, name: &str) -> Result<AddressGrant, Refusal> {
        let previous = self.hosts[at].ipam.state().previous(Family::V4, name, None);
        let Some(ip) = previous.iter().find(|it| it.holder.is_none()).map(|it| it.ip) else {
            return self.allocate(at, Ask::Any(Family::V4));
        };
        self.endpoints += 1;
        let endpoint = endpoint_id(self.endpoints);
        let grant = self.with_view(at, &BTreeSet::new(), |ipam, view, now| {
            ipam.reclaim(endpoint, ip, view, now)
        })?;
        self.hosts[at].running.insert(endpoint, grant);
        self.save(at);
        self.publish(at);
        Ok(grant)
    }

    /// Stops the container with the address `ip`, and remembers the address for `name`.
    pub(crate) fn stop(&mut self, at: usize, ip: IpAddr, name: &str) {
        let (&endpoint, _) = self.hosts[at].running.iter().find(|(_, it)| it.ip == ip).unwrap();
        let predecessor =
            Predecessor { name: name.into(), replica: None, description: 0, selectors: 0 };
        self.hosts[at].ipam.remember(endpoint, predecessor);
        self.release(at, endpoint);
    }

    /// Retries the request of a waiting endpoint on host `at`.
    pub(crate) fn retry(
        &mut self,
        at: usize,
        endpoint: EndpointId,
    ) -> Result<AddressGrant, Refusal> {
        let ask = self.hosts[at].waiting[&endpoint];
        let answer = self.with_view(at, &BTreeSet::new(), |ipam, view, now| {
            ipam.allocate(endpoint, ask, view, now)
        });
        self.save(at);
        match &answer {
            Ok(grant) => {
                self.hosts[at].waiting.remove(&endpoint);
                self.hosts[at].running.insert(endpoint, *grant);
            }
            Err(refusal) if !refusal.may_pass() => {
                self.hosts[at].waiting.remove(&endpoint);
                self.hosts[at].ipam.release(endpoint, self.now);
                self.save(at);
            }
            Err(_) => {}
        }
        self.publish(at);
        answer
    }

    /// Requests an address like [`Self::allocate`], but crashes the agent before it saves the
    /// result.
    pub(crate) fn allocate_and_crash(&mut self, at: usize, ask: Ask) {
        self.endpoints += 1;
        let endpoint = endpoint_id(self.endpoints);
        let _ = self.with_view(at, &BTreeSet::new(), |ipam, view, now| {
            ipam.allocate(endpoint, ask, view, now)
        });
        self.crash(at);
    }

    pub(crate) fn release(&mut self, at: usize, endpoint: EndpointId) {
        self.hosts[at].running.remove(&endpoint);
        self.hosts[at].waiting.remove(&endpoint);
        self.hosts[at].ipam.release(endpoint, self.now);
        self.save(at);
        self.publish(at);
    }

    /// Steps host `at`, which considers the nodes in `unreachable` unreachable.
    pub(crate) fn step(&mut self, at: usize, unreachable: &BTreeSet<usize>) {
        let step = self.with_view(at, unreachable, Ipam::step);
        self.save(at);
        self.publish(at);
        for Lease { endpoint, .. } in step.fenced {
            self.release(at, endpoint);
        }
    }

    /// Restarts the agent on host `at`. Its view is lost, but its endpoints keep running.
    pub(crate) fn crash(&mut self, at: usize) {
        let mut file: serde_json::Value = serde_json::from_str(&self.hosts[at].disk).unwrap();
        if let Some(pointer) = self.forgotten {
            *file.pointer_mut(pointer).unwrap() = serde_json::json!([]);
        }
        let state: State = serde_json::from_value(file).unwrap();
        let ipam = Ipam::restore(self.network.clone(), node_id(at), TIMING, state).unwrap();
        let host = &mut self.hosts[at];
        host.ipam = ipam;
        host.received.clear();
        host.waiting.clear();
        let orphans: Vec<EndpointId> = host
            .ipam
            .leases()
            .map(|lease| lease.endpoint)
            .filter(|endpoint| !host.running.contains_key(endpoint))
            .collect();
        for endpoint in orphans {
            self.release(at, endpoint);
        }
    }

    pub(crate) fn send(&mut self, from: usize, to: usize) {
        for (kind, record) in self.hosts[from].published.iter().enumerate() {
            self.in_flight.push(Message { to, from, kind, record: record.clone() });
        }
    }

    pub(crate) fn deliver(&mut self, message: Message) {
        let received = &mut self.hosts[message.to].received;
        let old = received.get(&(message.from, message.kind)).map(|record| record.version);
        if old.is_none_or(|old| old < message.record.version) {
            received.insert((message.from, message.kind), message.record);
        }
    }

    /// Delivers all records and removals to all hosts, then steps each host.
    pub(crate) fn round(&mut self) {
        self.in_flight.clear();
        for from in self.present() {
            for to in self.present().into_iter().filter(|&to| to != from) {
                self.send(from, to);
            }
        }
        for message in std::mem::take(&mut self.in_flight) {
            self.deliver(message);
        }
        let removed: BTreeSet<NodeId> = self.removed.iter().map(|&place| node_id(place)).collect();
        for at in self.present() {
            self.hosts[at].revoked.extend(&removed);
            self.step(at, &BTreeSet::new());
        }
    }

    /// Removes host `at` and informs all other hosts. The successor inherits the last delegation
    /// record that it received from `at`.
    pub(crate) fn remove(&mut self, at: usize, successor: usize) {
        self.removed.insert(at);
        self.hosts[at].stopped = true;
        self.hosts[at].running.clear();
        self.successors.insert(node_id(at), node_id(successor));
        for host in self.present() {
            self.hosts[host].revoked.insert(node_id(at));
        }
        if let Some(Record { body: Body::Loans(loans), .. }) =
            self.hosts[successor].received.get(&(at, 0)).cloned()
        {
            self.with_view(successor, &BTreeSet::new(), |ipam, view, _| ipam.inherit(&loans, view));
        }
        for host in &mut self.hosts {
            host.received.retain(|(from, _), _| *from != at);
        }
    }

    pub(crate) fn present(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|&at| !self.hosts[at].stopped).collect()
    }

    /// Checks that no address is in use on two nodes that have not been removed, and that no
    /// observer accepts an address for two nodes.
    pub(crate) fn check(&self) -> Result<(), String> {
        let mut in_use = BTreeMap::new();
        for (at, host) in self.hosts.iter().enumerate() {
            for grant in host.running.values().filter(|_| !self.removed.contains(&at)) {
                if let Some(other) = in_use.insert(grant.ip, at) {
                    return Err(format!("{} is in use on hosts {other} and {at}", grant.ip));
                }
            }
        }
        for at in self.present() {
            self.check_observer(at)?;
        }
        Ok(())
    }

    fn check_observer(&self, at: usize) -> Result<(), String> {
        let view = self.view(at, true, &BTreeSet::new());
        let mut owners: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for from in 0..self.hosts.len() {
            for grant in self.received_endpoints(at, from).into_iter().flat_map(BTreeMap::values) {
                if accepts(&self.network, node_id(from), grant, &view) {
                    let before = owners.insert(grant.ip, from).filter(|&before| before != from);
                    if let Some(before) = before {
                        let ip = grant.ip;
                        return Err(format!(
                            "host {at} accepts {ip} for both host {before} and host {from}"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks that host `at` can allocate its free addresses without contacting any peer.
    pub(crate) fn check_alone(&self, at: usize) -> Result<(), String> {
        for family in [Family::V4, Family::V6] {
            let usage = self.hosts[at].ipam.usage(family, self.now);
            let mut alone = self.hosts[at].ipam.clone();
            let endpoint = endpoint_id(u64::MAX);
            let answer = alone.allocate(endpoint, Ask::Any(family), &View::default(), self.now);
            if usage.free > 0 && answer.is_err() {
                return Err(format!(
                    "isolated host {at} failed to allocate despite {usage:?}: {answer:?}"
                ));
            }
        }
        Ok(())
    }

    /// Returns whether `observer` accepts `owner`'s claim to `grant`.
    pub(crate) fn is_accepted(&self, observer: usize, owner: usize, grant: &AddressGrant) -> bool {
        let view = self.view(observer, true, &BTreeSet::new());
        accepts(&self.network, node_id(owner), grant, &view)
    }

    fn with_view<T>(
        &mut self,
        at: usize,
        unreachable: &BTreeSet<usize>,
        act: impl FnOnce(&mut Ipam, &View<'_>, u64) -> T,
    ) -> T {
        let mut ipam = self.hosts[at].ipam.clone();
        let outcome = act(&mut ipam, &self.view(at, false, unreachable), self.now);
        self.hosts[at].ipam = ipam;
        outcome
    }

    fn view(&self, at: usize, with_own: bool, unreachable: &BTreeSet<usize>) -> View<'_> {
        let host = &self.hosts[at];
        let successors = self.successors.iter().filter(|(node, _)| host.revoked.contains(node));
        let successors = successors.map(|(node, successor)| (*node, *successor)).collect();
        let mut view = View { revoked: host.revoked.clone(), successors, ..View::default() };
        let own = host.published.iter().enumerate().map(|(kind, record)| ((at, kind), record));
        let own = own.filter(|_| with_own);
        for ((from, _), record) in host.received.iter().map(|(key, value)| (*key, value)).chain(own)
        {
            match &record.body {
                Body::Loans(loans) => drop(view.loans.insert(node_id(from), loans)),
                Body::Holds(holds) => drop(view.holds.insert(node_id(from), holds)),
                Body::Wants(wants) => drop(view.wants.insert(node_id(from), wants)),
                Body::Endpoints(endpoints) => {
                    let of_node = endpoints.iter().filter(|_| from != at);
                    view.endpoints
                        .extend(of_node.map(|(&id, grant)| (grant.ip, (node_id(from), id))));
                }
            }
        }
        let live = self.present().into_iter().filter(|place| !unreachable.contains(place));
        view.live = live.map(node_id).collect();
        view.nodes = self.hosts.len() + self.others;
        view
    }

    fn received_endpoints(
        &self,
        at: usize,
        from: usize,
    ) -> Option<&BTreeMap<EndpointId, AddressGrant>> {
        let record = if at == from {
            self.hosts[at].published.get(3)
        } else {
            self.hosts[at].received.get(&(from, 3))
        };
        match &record?.body {
            Body::Endpoints(endpoints) => Some(endpoints),
            _ => None,
        }
    }

    fn save(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        if let Some(unsaved) = host.ipam.unsaved() {
            host.disk = serde_json::to_string(unsaved.state()).unwrap();
            host.ipam.saved(unsaved);
        }
    }

    fn publish(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let records = host.ipam.records();
        let bodies = [
            Body::Loans(records.loans.clone()),
            Body::Holds(records.holds.clone()),
            Body::Wants(records.wants.clone()),
            Body::Endpoints(host.running.clone()),
        ];
        for (record, body) in host.published.iter_mut().zip(bodies) {
            *record = Record { version: record.version + 1, body };
        }
    }
}
