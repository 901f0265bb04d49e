use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    Condition, Endpoint, EndpointId, HoldRecord, Key, Label, LoanRecord, NetworkId, NetworkRecord,
    Node, NodeId, NodeState, PolicyRecord, Record, ServiceRecord, WantRecord,
};

/// All nodes and their records, as this node knows them; its own are among them. Never changes:
/// a change makes a new view that shares the members which did not change.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ClusterView {
    pub members: BTreeMap<NodeId, Arc<Member>>,
    /// Nodes that were removed for good: none of them is a member, and what was lent to them is free.
    pub removed: Arc<BTreeSet<NodeId>>,
    /// Who lends the addresses that a removed node has lent.
    pub successors: Arc<BTreeMap<NodeId, NodeId>>,
}

/// One node and the newest known of its records.
///
/// A suspect member keeps its records: whoever reads them decides what to hide (names, backends)
/// and what to keep (forwarding entries), and all is back at once when the node returns.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Member {
    pub id: NodeId,
    pub liveness: Liveness,
    /// Absent until the node's own record has arrived.
    pub node: Option<Node>,
    pub networks: BTreeMap<NetworkId, NetworkRecord>,
    pub endpoints: BTreeMap<NetworkId, BTreeMap<EndpointId, Arc<Endpoint>>>,
    pub loans: BTreeMap<NetworkId, Arc<LoanRecord>>,
    pub holds: BTreeMap<NetworkId, Arc<HoldRecord>>,
    pub wants: BTreeMap<NetworkId, Arc<WantRecord>>,
    pub services: BTreeMap<NetworkId, BTreeMap<Label, ServiceRecord>>,
    pub conditions: BTreeMap<NetworkId, BTreeMap<EndpointId, Condition>>,
    /// The draining endpoints that the node sends no new flow to.
    pub drained: BTreeMap<NetworkId, BTreeSet<EndpointId>>,
    pub policies: BTreeMap<NetworkId, BTreeMap<Label, PolicyRecord>>,
    /// Keys of a newer version than this one.
    pub unknown_keys: usize,
    /// Values that this version cannot read.
    pub undecodable: usize,
}

/// Whether a member can be reckoned with.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Liveness {
    Alive,
    /// It has not been heard for too long, or not yet.
    Suspect,
    /// It has announced that it stops.
    Left,
}

impl Member {
    /// A member with these records of its own; not `heard` means suspect.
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
            drained: BTreeMap::new(),
            policies: BTreeMap::new(),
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

    /// Whether the node takes part in `network`: it carries its definition or has endpoints in it.
    pub fn is_in(&self, network: NetworkId) -> bool {
        self.networks.contains_key(&network) || self.endpoints.contains_key(&network)
    }

    /// Whether it has announced that it stops.
    pub fn has_left(&self) -> bool {
        self.liveness == Liveness::Left
    }

    /// Takes in one record of this member's.
    pub fn add(&mut self, key: Key, record: &Record) {
        match record {
            Record::Node(node) => self.node = Some(node.clone()),
            Record::Network(network) => insert(&mut self.networks, key, network),
            Record::Endpoints(endpoints) => {
                for endpoint in endpoints {
                    let network = self.endpoints.entry(endpoint.network).or_default();
                    network.insert(endpoint.id, Arc::clone(endpoint));
                }
            }
            Record::Loan(loans) => insert(&mut self.loans, key, loans),
            Record::Hold(holds) => insert(&mut self.holds, key, holds),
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
            Record::Drained(endpoints) => insert(&mut self.drained, key, endpoints),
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

fn insert<T: Clone>(map: &mut BTreeMap<NetworkId, T>, key: Key, record: &T) {
    if let Some(network) = key.network() {
        map.insert(network, record.clone());
    }
}
