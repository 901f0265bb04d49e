//! The reference model: the changes that the cluster has acknowledged, and the behaviour that
//! follows from them.

mod domains;
mod doubt;
mod findings;
mod services;
mod withdrawals;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

pub(super) use self::{
    doubt::Doubt,
    services::Listener,
    withdrawals::{Backend, Withdrawal, Withdrawals},
};
use super::{
    declarations::{Action, Policy, PolicyPort, Protocol, Selector, Service},
    step::{NewContainer, Runtime},
};

/// The expected state of a cluster.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    pub(super) facts: Facts,
    pub(super) doubts: BTreeMap<Key, Doubt>,
    /// The networks with conflicts that have not been dismissed, and whether a change is certainly
    /// lost.
    pub(super) conflicts: BTreeMap<NetworkId, bool>,
    pub(super) containers: BTreeMap<Uid, Container>,
    /// The VIPs at the last check, except those of services that have been written since.
    pub(super) vips: Vips,
    /// The networks that have been removed since the last check, with their names.
    pub(super) removed: BTreeMap<NetworkId, String>,
    /// Whether a network was ever removed. Docker's exited containers still refer to it.
    has_removed_network: bool,
    /// The host and the service of each container that crashed or was lost in a power failure.
    pub(super) lost: Vec<(u8, String)>,
    /// Each project, with the names and services of the containers that it has had.
    pub(super) deployed: BTreeSet<(String, String)>,
    /// The writes since the last check.
    pub(super) writes: BTreeMap<Key, Vec<Write>>,
    /// The endpoints that were drained themselves, not through their host.
    drained: BTreeSet<Key>,
    pub(super) withdrawals: Withdrawals,
    /// The host whose agent has been stopped or frozen for a long time, while the host runs.
    pub(super) stopped_agent: Option<u8>,
    ages: BTreeMap<Key, Age>,
    checks: u32,
}

pub(super) type NetworkId = String;
/// Identifies a container within a run. Container names are reused.
pub(super) type Uid = String;
pub(super) type Facts = BTreeMap<Key, Fact>;
pub(super) type Vips = BTreeMap<Key, Vec<IpAddr>>;

/// An object that every agent lists.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Key {
    Node(u8),
    Network(NetworkId),
    /// The network's permission for service labels.
    LabelPorts(NetworkId),
    Endpoint(NetworkId, Uid),
    Service(NetworkId, String),
    Policy(NetworkId, Policy),
}

impl Key {
    pub(super) fn network(&self) -> Option<&str> {
        match self {
            Self::Node(_) => None,
            Self::Network(id)
            | Self::LabelPorts(id)
            | Self::Endpoint(id, _)
            | Self::Service(id, _)
            | Self::Policy(id, _) => Some(id),
        }
    }

    pub(super) fn noun(&self) -> &'static str {
        match self {
            Self::Node(_) => "node",
            Self::Network(_) => "network",
            Self::LabelPorts(_) => "label-ports",
            Self::Endpoint(..) => "endpoint",
            Self::Service(..) => "service",
            Self::Policy(..) => "policy",
        }
    }
}

/// The value of a [`Key`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Fact {
    Node {
        address: IpAddr,
        draining: bool,
    },
    Network(Network),
    Endpoint {
        addresses: Vec<IpAddr>,
        draining: bool,
    },
    Service(Service),
    /// The key describes the whole object.
    Present,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Network {
    pub(super) name: String,
    pub(super) encrypted: bool,
    pub(super) docker: bool,
    pub(super) subnets: Vec<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) uid: Uid,
    pub(super) host: u8,
    pub(super) spec: NewContainer,
    /// The network of the endpoint that publishes `spec.port`. Docker moves the port itself.
    pub(super) port_network: Option<NetworkId>,
    pub(super) sick: bool,
    /// Whether this is a Docker container on a removed network, which the operator must remove.
    pub(super) stranded: bool,
}

impl Container {
    pub(super) fn is_docker(&self) -> bool {
        self.spec.runtime == Runtime::Docker
    }

    pub(super) fn endpoint(&self, network: &str) -> Key {
        Key::Endpoint(network.to_owned(), self.uid.clone())
    }

    pub(super) fn is_selected(&self, selector: &Selector) -> bool {
        let NewContainer { name, service, role, .. } = &self.spec;
        selector.name.as_ref().is_none_or(|it| it == name || Some(it) == service.as_ref())
            && selector.labels.iter().all(|(key, value)| key == "role" && value == role)
    }
}

/// The first packet of a connection, as policies see it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Packet<'a> {
    pub(super) source: &'a Container,
    /// `None` for egress.
    pub(super) target: Option<&'a Container>,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
}

impl Packet<'_> {
    pub(super) fn matches(self, policy: &Policy) -> bool {
        let port = PolicyPort { protocol: self.protocol, port: self.port };
        // Each check resolves the name before it connects, except in Docker's containers.
        let is_admitted = policy.covers_domain() && !self.source.is_docker();
        policy.is_egress() == self.target.is_none()
            && (policy.to_domain.is_empty() || is_admitted)
            && (policy.ports.is_empty() || policy.ports.contains(&port))
            && self.source.is_selected(&policy.from)
            && self.target.is_none_or(|target| target.is_selected(&policy.to))
    }
}

/// A request that sets an object, or removes it.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) host: u8,
    pub(super) key: Key,
    pub(super) value: Option<Fact>,
    /// Whether the agent responded. If not, it may or may not have made the change.
    pub(super) is_acknowledged: bool,
    /// Whether the host may not have received another host's change of the object.
    pub(super) is_concurrent: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Write {
    pub(super) host: u8,
    /// The possible values before the write.
    old: Vec<Option<Fact>>,
}

/// The time of an attach. The order of attaches on two hosts is known only across a check.
#[derive(Clone, Copy, Debug)]
struct Age {
    checks: u32,
    host: u8,
    step: usize,
}

impl Age {
    fn precedes(self, other: Self) -> bool {
        self.checks < other.checks || self.host == other.host && self.step < other.step
    }
}

impl Model {
    /// Records an acknowledged change that no other host can have made concurrently.
    pub(super) fn write(&mut self, host: u8, key: Key, value: Option<Fact>) {
        self.record(Change { host, key, value, is_acknowledged: true, is_concurrent: false });
    }

    pub(super) fn record(&mut self, change: Change) {
        let Change { host, key, value, is_acknowledged, is_concurrent } = change;
        if let (Key::Network(id), Some(_)) = (&key, &value) {
            self.removed.remove(id);
        }
        if key.network().is_some_and(|id| self.removed.contains_key(id)) {
            return;
        }
        let old = self.options(&key);
        let writes = self.writes.entry(key.clone()).or_default();
        writes.push(Write { host, old: old.clone() });
        let mut options = if is_concurrent { self.history(&key) } else { old };
        options.push(value.clone());
        self.doubts.remove(&key);
        if is_concurrent || !is_acknowledged {
            let doubt =
                Doubt { options, is_conflict: is_concurrent, is_last_binding: is_acknowledged };
            self.doubts.insert(key.clone(), doubt);
        }
        self.vips.remove(&key);
        self.set(key, value);
    }

    /// Returns the values that `key` has had since the last check, without the present one.
    fn history(&self, key: &Key) -> Vec<Option<Fact>> {
        self.writes.get(key).into_iter().flatten().flat_map(|write| write.old.clone()).collect()
    }

    /// Returns whether a host other than `host` has changed `key` since the last check.
    pub(super) fn has_other_writer(&self, key: &Key, host: u8) -> bool {
        self.writes.get(key).into_iter().flatten().any(|write| write.host != host)
    }

    /// Returns whether a host that lists `value` must have received every change of `key`.
    pub(super) fn is_latest(&self, key: &Key, value: Option<&Fact>) -> bool {
        let value = value.cloned();
        !self.history(key).contains(&value) && self.options(key) == [value]
    }

    /// Changes a fact, and removes whatever depends on a removed object.
    pub(super) fn set(&mut self, key: Key, value: Option<Fact>) {
        if let Some(value) = value {
            self.facts.insert(key, value);
            return;
        }
        if let (Key::Network(id), Some(Fact::Network(network))) = (&key, self.facts.remove(&key)) {
            for container in self.containers.values_mut().filter(|it| it.is_docker()) {
                container.stranded |= self.facts.contains_key(&container.endpoint(id));
            }
            self.has_removed_network = true;
            self.removed.insert(id.clone(), network.name);
            self.facts.retain(|child, _| child.network() != Some(id));
            self.doubts.retain(|child, _| child.network() != Some(id));
            self.conflicts.remove(id);
        }
        self.drained.retain(|endpoint| self.facts.contains_key(endpoint));
        for container in self.containers.values_mut() {
            let endpoint = container.port_network.as_ref().map(|id| container.endpoint(id));
            if endpoint.is_some_and(|endpoint| !self.facts.contains_key(&endpoint)) {
                (container.spec.port, container.port_network) = (None, None);
            }
        }
    }

    /// Returns the values that `key` may have, apart from merged ones.
    pub(super) fn options(&self, key: &Key) -> Vec<Option<Fact>> {
        let certain = || vec![self.facts.get(key).cloned()];
        self.doubts.get(key).map_or_else(certain, |doubt| doubt.options.clone())
    }

    /// Returns whether a converged cluster may list `found` for `key`.
    pub(super) fn permits(&self, key: &Key, found: Option<&Fact>) -> bool {
        match self.doubts.get(key) {
            Some(doubt) => doubt.permits(key, found),
            None => self.facts.get(key) == found,
        }
    }

    /// Adopts the outcome of every doubt, once all hosts agree on it.
    pub(super) fn settle(&mut self, listed: &Facts, vips: Vips) {
        for (key, doubt) in std::mem::take(&mut self.doubts) {
            let value = listed.get(&key).cloned();
            if let Some(network) = key.network().filter(|_| doubt.is_conflict) {
                *self.conflicts.entry(network.to_owned()).or_default() |=
                    doubt.is_lost(value.as_ref());
            }
            self.set(key, value);
        }
        self.writes.clear();
        self.removed.clear();
        self.vips = vips;
        self.checks += 1;
    }

    /// Records an endpoint that step number `step` attached, with the host port that it publishes.
    pub(super) fn attach(
        &mut self,
        key: Key,
        addresses: Vec<IpAddr>,
        port: Option<u16>,
        step: usize,
    ) {
        let Key::Endpoint(network, uid) = &key else { return };
        let Some(container) = self.containers.get_mut(uid) else { return };
        if self.removed.contains_key(network) {
            container.stranded |= container.is_docker();
            return;
        }
        if port.is_some() && !container.is_docker() {
            (container.spec.port, container.port_network) = (port, Some(network.clone()));
        }
        let host = container.host;
        self.ages.insert(key.clone(), Age { checks: self.checks, host, step });
        let draining = self.is_host_drained(host);
        self.write(host, key, Some(Fact::Endpoint { addresses, draining }));
    }

    pub(super) fn remove_container(&mut self, uid: &str) {
        let Some(container) = self.containers.remove(uid) else { return };
        let keys = self.facts.keys().chain(self.doubts.keys());
        let own = keys.filter(|key| matches!(key, Key::Endpoint(_, it) if it == uid));
        for key in own.cloned().collect::<Vec<_>>() {
            self.write(container.host, key, None);
        }
    }

    pub(super) fn drain(&mut self, container: &Container, draining: bool) {
        for network in self.networks_of(container) {
            if draining {
                self.drained.insert(container.endpoint(&network));
            } else {
                self.drained.remove(&container.endpoint(&network));
            }
        }
        self.update_drains(container.host, self.is_host_drained(container.host));
    }

    /// Sets the drain of a host, which is independent of its containers' drains.
    pub(super) fn update_drains(&mut self, host: u8, is_drained: bool) {
        for (key, fact) in &mut self.facts {
            match (key, fact) {
                (Key::Node(it), Fact::Node { draining, .. }) if *it == host => {
                    *draining = is_drained
                }
                (Key::Endpoint(_, uid), Fact::Endpoint { draining, .. })
                    if self.containers[uid].host == host =>
                {
                    *draining = is_drained || self.drained.contains(key);
                }
                _ => {}
            }
        }
    }

    /// Returns whether a stopped agent separates `host` from the other hosts of `network`.
    pub(super) fn is_cut_off(&self, network: &str, host: u8) -> bool {
        self.stopped_agent == Some(host)
            && self.network(network).is_some_and(|network| network.encrypted)
    }

    pub(super) fn is_host_drained(&self, host: u8) -> bool {
        matches!(self.facts.get(&Key::Node(host)), Some(Fact::Node { draining: true, .. }))
    }

    /// Returns the hosts that have acknowledged a change since the last check.
    pub(super) fn writers(&self) -> BTreeSet<u8> {
        self.writes.values().flatten().map(|write| write.host).collect()
    }

    pub(super) fn networks(&self) -> impl Iterator<Item = (&NetworkId, &Network)> {
        self.facts.iter().filter_map(|entry| match entry {
            (Key::Network(id), Fact::Network(network)) => Some((id, network)),
            _ => None,
        })
    }

    pub(super) fn network(&self, id: &str) -> Option<&Network> {
        self.networks().find(|(it, _)| *it == id).map(|(_, network)| network)
    }

    pub(super) fn network_id(&self, name: &str) -> Option<NetworkId> {
        self.networks().find(|(_, network)| network.name == name).map(|(id, _)| id.clone())
    }

    pub(super) fn container(&self, name: &str) -> Option<&Container> {
        self.containers.values().find(|container| container.spec.name == name)
    }

    pub(super) fn members(&self, network: &str) -> Vec<&Container> {
        let all = self.containers.values();
        all.filter(|container| self.facts.contains_key(&container.endpoint(network))).collect()
    }

    /// Returns one member of `network` for each host and Compose project.
    pub(super) fn clients(&self, network: &str) -> Vec<&Container> {
        let members = self.members(network).into_iter();
        let clients: BTreeMap<_, _> = members.map(|it| ((it.host, &it.spec.project), it)).collect();
        clients.into_values().collect()
    }

    pub(super) fn networks_of(&self, container: &Container) -> Vec<NetworkId> {
        let ids = self.networks().map(|(id, _)| id);
        ids.filter(|id| self.facts.contains_key(&container.endpoint(id))).cloned().collect()
    }

    pub(super) fn addresses(&self, network: &str, container: &Container) -> &[IpAddr] {
        match self.facts.get(&container.endpoint(network)) {
            Some(Fact::Endpoint { addresses, .. }) => addresses,
            _ => &[],
        }
    }

    /// Returns whether `container` has opened `port` on its host.
    pub(super) fn publishes(&self, container: &Container, port: u16) -> bool {
        container.spec.port == Some(port) && !self.networks_of(container).is_empty()
    }

    pub(super) fn policies(&self, network: &str) -> Vec<&Policy> {
        let policies = self.facts.keys().filter_map(|key| match key {
            Key::Policy(id, policy) if id == network => Some(policy),
            _ => None,
        });
        policies.collect()
    }

    pub(super) fn allows(&self, network: &str, packet: Packet<'_>) -> bool {
        let enforced = self.policies(network).into_iter().filter(|policy| !policy.audit);
        let actions: Vec<_> =
            enforced.filter(|it| packet.matches(it)).map(|it| it.action).collect();
        actions.contains(&Action::Allow) || !actions.contains(&Action::Deny)
    }
}
