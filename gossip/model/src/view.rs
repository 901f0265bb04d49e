//! The cluster view: the latest records of all members. It is gossip's output and the controller's
//! input.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    Condition, Endpoint, EndpointId, HoldRecord, Key, Label, ListingPart, LoanRecord, NetworkId,
    NetworkRecord, Node, NodeId, NodeState, PolicyRecord, Record, ServiceRecord, WantRecord,
};

/// An immutable snapshot of all members and their records, including this node's. Each update
/// creates a new view that shares the unchanged members.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ClusterView {
    pub members: BTreeMap<NodeId, Arc<Member>>,
    /// Nodes that were permanently removed from the cluster. They are not members, and the
    /// addresses delegated to them are free.
    pub removed: Arc<BTreeSet<NodeId>>,
    /// Maps each removed node to the node that inherits its address blocks.
    pub successors: Arc<BTreeMap<NodeId, NodeId>>,
    /// The nodes on the cluster's signed member list. A listed node may reconnect at any time, even
    /// if it is not in `members` now.
    pub listed: Arc<BTreeSet<NodeId>>,
    /// Nodes that are blocked on this host. They are not in `members`, but keep their addresses.
    pub blocked: Arc<BTreeSet<NodeId>>,
    /// Nodes whose host is up while their agent does not respond. After a restart of the local
    /// agent, `members` may lack them.
    pub stopped: Arc<BTreeSet<NodeId>>,
}

impl ClusterView {
    /// Returns the state of the agent on `node`.
    pub fn agent(&self, node: NodeId) -> AgentLiveness {
        match self.members.get(&node).map(|member| member.liveness) {
            Some(Liveness::Alive) if self.stopped.contains(&node) => AgentLiveness::Stopped,
            Some(Liveness::Alive) => AgentLiveness::Running,
            Some(Liveness::Suspect | Liveness::Left) | None => AgentLiveness::Unreachable,
        }
    }

    /// Returns the members whose agent is running.
    pub fn running(&self) -> impl Iterator<Item = &Member> {
        let members = self.members.values().map(AsRef::as_ref);
        members.filter(|member: &&Member| self.agent(member.id).is_running())
    }

    /// Returns whether every member runs at least `protocol`. A rule on which all hosts must agree
    /// starts then.
    ///
    /// Unreachable and stopped members count, so the result does not change while a host reboots.
    /// A member counts only once its node record has arrived, so a join does not suspend a rule.
    pub fn all_run_protocol(&self, protocol: u16) -> bool {
        let mut nodes = self.members.values().filter_map(|member| member.node.as_ref());
        nodes.all(|node| node.protocol() >= protocol)
    }
}

/// A cluster member and its latest known records.
///
/// A suspect member keeps its records, so it recovers immediately when it becomes reachable again.
/// Each consumer decides what to hide (DNS names, backends) and what to keep (forwarding entries).
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Member {
    pub id: NodeId,
    pub liveness: Liveness,
    /// The node record. `None` until it has been received.
    pub node: Option<Node>,
    pub networks: BTreeMap<NetworkId, NetworkRecord>,
    pub endpoints: BTreeMap<NetworkId, BTreeMap<EndpointId, Arc<Endpoint>>>,
    pub loans: BTreeMap<NetworkId, Arc<LoanRecord>>,
    pub holds: BTreeMap<NetworkId, Arc<HoldRecord>>,
    pub wants: BTreeMap<NetworkId, Arc<WantRecord>>,
    pub services: BTreeMap<NetworkId, BTreeMap<Label, ServiceRecord>>,
    pub conditions: BTreeMap<NetworkId, BTreeMap<EndpointId, Condition>>,
    /// The parts of the member's container listings, by endpoint and index.
    pub listings: BTreeMap<NetworkId, BTreeMap<(EndpointId, u8), Arc<ListingPart>>>,
    /// The draining endpoints, on any node, to which this member no longer sends new connections.
    pub drained: BTreeMap<NetworkId, BTreeSet<EndpointId>>,
    pub policies: BTreeMap<NetworkId, BTreeMap<Label, PolicyRecord>>,
    /// Whether a write has arrived ahead of an earlier one. Until the earlier one follows, any
    /// record may be older than the others, or one that the member has deleted.
    pub is_missing_writes: bool,
    /// Whether the records are not known to come from the member's current incarnation. Its host may
    /// have rebooted since it wrote them.
    pub may_predate_restart: bool,
    /// The number of records with unrecognised keys, typically written by a newer version.
    pub unknown_keys: usize,
    /// The number of records whose values failed to decode.
    pub undecodable: usize,
}

/// The reachability of a member's host, as seen by this node.
///
/// It decides whether the member receives traffic. It does not show that the member's agent runs,
/// because the kernel forwards and answers probes without one.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Liveness {
    Alive,
    /// The member has not been seen recently, or not since this agent started.
    Suspect,
    /// The member has announced a graceful shutdown.
    Left,
}

/// The state of a member's agent, as seen by this node. Only a running agent receives records and
/// responds to requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum AgentLiveness {
    Running,
    /// The host is alive, but its agent has stopped, hangs or is behind a firewall.
    Stopped,
    /// The host is suspect or unknown, or the member has left.
    Unreachable,
}

impl AgentLiveness {
    pub fn is_running(self) -> bool {
        self == Self::Running
    }
}

impl Member {
    /// The maximum number of records that peers accept from one member.
    pub const MAX_RECORDS: usize = 8192;
    /// The maximum total size of one member's keys and encoded values.
    pub const MAX_BYTES: usize = 8 << 20;
    /// The maximum number of endpoints that peers accept from one member.
    pub const MAX_ENDPOINTS: usize = 4096;

    /// Builds a member from its records. The member is `Left` if its node record announces a
    /// shutdown, otherwise `Alive` if `heard` is true and `Suspect` if not.
    pub fn with_records<'a>(
        id: NodeId,
        heard: bool,
        records: impl IntoIterator<Item = (Key, &'a Record)>,
    ) -> Self {
        let mut member = Self {
            id,
            liveness: if heard { Liveness::Alive } else { Liveness::Suspect },
            node: None,
            networks: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            loans: BTreeMap::new(),
            holds: BTreeMap::new(),
            wants: BTreeMap::new(),
            services: BTreeMap::new(),
            conditions: BTreeMap::new(),
            listings: BTreeMap::new(),
            drained: BTreeMap::new(),
            policies: BTreeMap::new(),
            is_missing_writes: false,
            may_predate_restart: false,
            unknown_keys: 0,
            undecodable: 0,
        };

        for (key, record) in records {
            member.add(key, record);
        }
        if member.node.as_ref().is_some_and(|node| node.state == NodeState::Leaving) {
            member.liveness = Liveness::Left;
        }
        member
    }

    /// Returns whether the member publishes a definition, a tombstone or endpoints for `network`.
    pub fn is_in(&self, network: NetworkId) -> bool {
        self.networks.contains_key(&network) || self.endpoints.contains_key(&network)
    }

    /// Returns whether the records are complete, and come from the agent that is running now.
    pub fn has_current_records(&self) -> bool {
        !self.is_missing_writes && !self.may_predate_restart
    }

    /// Returns whether the member has announced a graceful shutdown.
    pub fn has_left(&self) -> bool {
        self.liveness == Liveness::Left
    }

    /// Merges one record into the member.
    pub fn add(&mut self, key: Key, record: &Record) {
        match record {
            Record::Node(node) => self.node = Some(Node::clone(node)),
            Record::Network(network) => insert(&mut self.networks, key, network),
            Record::Endpoints(endpoints) => {
                for endpoint in endpoints {
                    let network = self.endpoints.entry(endpoint.network).or_default();
                    network.insert(endpoint.id, Arc::clone(endpoint));
                }
            }
            Record::Loan(loans) => merge(&mut self.loans, key, loans, LoanRecord::merge),
            Record::Hold(holds) => merge(&mut self.holds, key, holds, HoldRecord::merge),
            Record::Want(wants) => insert(&mut self.wants, key, wants),
            Record::Services(services) => {
                let by_name =
                    services.iter().map(|service| (service.name.clone(), service.clone()));
                extend(&mut self.services, key, by_name);
            }
            Record::Conditions(conditions) => {
                let by_endpoint = conditions.iter().map(|state| (state.endpoint, state.clone()));
                extend(&mut self.conditions, key, by_endpoint);
            }
            Record::Listings(parts) => {
                let by_index =
                    parts.iter().map(|part| ((part.endpoint, part.index), Arc::clone(part)));
                extend(&mut self.listings, key, by_index);
            }
            Record::Drained(endpoints) => {
                if let Some(network) = key.network() {
                    self.drained.entry(network).or_default().extend(endpoints);
                }
            }
            Record::Policies(policies) => {
                let by_name = policies.iter().map(|policy| (policy.name.clone(), policy.clone()));
                extend(&mut self.policies, key, by_name);
            }
        }
    }
}

fn extend<K: Ord, T>(
    map: &mut BTreeMap<NetworkId, BTreeMap<K, T>>,
    key: Key,
    records: impl Iterator<Item = (K, T)>,
) {
    if let Some(network) = key.network() {
        map.entry(network).or_default().extend(records);
    }
}

/// Merges `part` into the table of the key's network, or stores it if it is the first part.
fn merge<T: Clone>(
    map: &mut BTreeMap<NetworkId, Arc<T>>,
    key: Key,
    part: &Arc<T>,
    merge: fn(&mut T, &T),
) {
    if let Some(network) = key.network() {
        let table = map.entry(network).and_modify(|table| merge(Arc::make_mut(table), part));
        table.or_insert_with(|| Arc::clone(part));
    }
}

fn insert<T: Clone>(map: &mut BTreeMap<NetworkId, T>, key: Key, record: &T) {
    if let Some(network) = key.network() {
        map.insert(network, record.clone());
    }
}
