//! Builds this node's gossip records from its persisted state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weft_model::{
    Bucket, CheckResult, Condition, DrainCause, Endpoint, EndpointId, HoldRecord, Key, Label,
    ListingPart, LoanRecord, Member, NetworkId, NetworkRecord, Node, NodeId, Record, ServiceRecord,
    WantRecord, project_list,
};

use crate::{
    records::project_lists,
    state::{EndpointState, LocalEndpoint, LocalState, conditions::Withdrawals, stale::Stale},
};

/// The maximum total size in bytes of the health check failure reasons of one endpoint.
const MAX_REASON_BYTES: usize = 6 << 10;

/// Drain acks: the draining endpoints that a node no longer sends new connections to, by network.
pub type Drained = BTreeMap<NetworkId, BTreeSet<EndpointId>>;

/// The records that this node writes.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct OwnRecords {
    /// Records published to all peers.
    pub public: BTreeMap<Key, Record>,
    /// Records of host-local networks, which are never published.
    pub private: BTreeMap<Key, Record>,
}

/// A subset of this node's records that is rebuilt as a unit when its inputs change.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum RecordGroup {
    /// All records of a network.
    Network(NetworkId),
    /// The definition of a network, and its services, policies and drain acks.
    Tables(NetworkId),
    /// The loans, holds and wants of a network's addresses.
    Allocation(NetworkId),
    /// The endpoints, conditions and listings in one bucket.
    Bucket(NetworkId, Bucket),
}

impl Stale<RecordGroup> {
    /// Returns whether the record at `key` is stale. The node record always is.
    pub(crate) fn has_key(&self, key: Key) -> bool {
        let Some(network) = key.network() else { return true };
        let group = match key {
            Key::Endpoints(_, bucket) | Key::Conditions(_, bucket) | Key::Listings(_, bucket) => {
                RecordGroup::Bucket(network, bucket)
            }
            Key::Loan(_) | Key::Hold(_) | Key::Want(_) => RecordGroup::Allocation(network),
            Key::Node
            | Key::Network(_)
            | Key::Services(..)
            | Key::Drained(_)
            | Key::Policies(_)
            | Key::Part(..) => RecordGroup::Tables(network),
        };
        self.contains(&group) || self.contains(&RecordGroup::Network(network))
    }

    fn has_tables(&self, network: NetworkId) -> bool {
        self.has_key(Key::Network(network))
    }

    fn has_endpoint(&self, endpoint: &Endpoint) -> bool {
        self.has_key(Key::Endpoints(endpoint.network, Bucket::of(endpoint.id)))
    }
}

impl OwnRecords {
    /// Builds this node's `Member` from both its public and its private records, so that host-local
    /// networks can use the same DNS and IPAM code as overlay networks.
    pub(crate) fn member(&self, me: NodeId) -> Member {
        let records = self.public.iter().chain(&self.private).map(|(key, record)| (*key, record));
        Member::with_records(me, true, records)
    }
}

/// Builds those of this node's records that are `stale`. The `exited` endpoints are published as
/// draining, although `state` still lists them as attached.
pub(crate) fn stale_records<'a>(
    stale: &Stale<RecordGroup>,
    me: NodeId,
    node: &Node,
    state: &LocalState,
    ipam_records: impl Iterator<Item = (NetworkId, weft_ipam::Records<'a>)>,
    is_connected: impl Fn(EndpointId) -> bool,
    exited: &BTreeSet<EndpointId>,
) -> OwnRecords {
    let is_private = |key: &Key| {
        let network = key.network().and_then(|id| state.networks.by_id.get(&id));
        network.is_some_and(|network| network.driver.is_local())
    };

    let node = Node { draining: state.endpoints.drains_all, ..node.clone() };
    let mut records = BTreeMap::from([(Key::Node, Record::Node(Box::new(node)))]);
    if !stale.is_empty() {
        records.extend(network_records(stale, me, state, ipam_records));
        records.extend(declaration_records(stale, state));
        records.extend(endpoint_records(stale, state, is_connected));
        records.extend(condition_records(stale, state, exited));
        records.extend(listing_records(stale, state));
    }

    let (private, public) = records.into_iter().partition(|(key, _)| is_private(key));
    OwnRecords { public, private }
}

/// Builds the definitions, tombstones and allocation tables of networks.
fn network_records<'a>(
    stale: &Stale<RecordGroup>,
    me: NodeId,
    state: &LocalState,
    ipam_records: impl Iterator<Item = (NetworkId, weft_ipam::Records<'a>)>,
) -> BTreeMap<Key, Record> {
    let mut records = BTreeMap::new();
    for network in state.networks.by_id.values().filter(|network| stale.has_tables(network.id)) {
        let record = NetworkRecord::Defined(network.clone());
        records.insert(Key::Network(network.id), Record::Network(record));
    }

    for network in state.networks.removed.keys().filter(|id| stale.has_tables(**id)) {
        let record = if state.networks.unused.contains(network) {
            NetworkRecord::Unused
        } else {
            NetworkRecord::Removed
        };
        records.insert(Key::Network(*network), Record::Network(record));
    }

    for (network, tables) in ipam_records.filter(|(id, _)| stale.has_key(Key::Loan(*id))) {
        // A block owner publishes even an empty table, to state that nothing is delegated. Other
        // nodes omit an empty table.
        let defined = state.networks.by_id.get(&network);
        let is_block_owner = defined.is_some_and(|network| network.lenders.contains(&me));
        if is_block_owner || *tables.loans != LoanRecord::default() {
            records.insert(Key::Loan(network), Record::Loan(Arc::new(tables.loans.clone())));
        }
        if *tables.holds != HoldRecord::default() {
            records.insert(Key::Hold(network), Record::Hold(Arc::new(tables.holds.clone())));
        }
        if *tables.wants != WantRecord::default() {
            records.insert(Key::Want(network), Record::Want(Arc::new(tables.wants.clone())));
        }
    }
    records
}

/// Builds the stale buckets of endpoint records, from the connected endpoints and the orphans.
fn endpoint_records(
    stale: &Stale<RecordGroup>,
    state: &LocalState,
    is_connected: impl Fn(EndpointId) -> bool,
) -> impl Iterator<Item = (Key, Record)> {
    let mut buckets: BTreeMap<Key, Vec<Arc<Endpoint>>> = BTreeMap::new();
    for local in attached(stale, state).filter(|local| is_connected(local.endpoint.id)) {
        let Endpoint { id, network, .. } = local.endpoint;
        let key = Key::Endpoints(network, Bucket::of(id));
        let endpoint = Endpoint { default_route: local.default_route, ..local.endpoint.clone() };
        buckets.entry(key).or_default().push(Arc::new(endpoint));
    }

    for (id, orphan) in &state.endpoints.orphans {
        let space = state.spaces.get(&orphan.network);
        let grants = space.into_iter().flat_map(|space| space.grants_of(*id)).collect();
        if let Some(endpoint) =
            orphan.endpoint(*id, grants).filter(|endpoint| stale.has_endpoint(endpoint))
        {
            let key = Key::Endpoints(orphan.network, Bucket::of(*id));
            buckets.entry(key).or_default().push(Arc::new(endpoint));
        }
    }
    buckets.into_iter().map(|(key, bucket)| (key, Record::Endpoints(bucket)))
}

fn attached<'a>(
    stale: &'a Stale<RecordGroup>,
    state: &'a LocalState,
) -> impl Iterator<Item = &'a LocalEndpoint> {
    let endpoints = state.endpoints.by_id.values();
    endpoints.filter(|local| {
        local.state == EndpointState::Attached && stale.has_endpoint(&local.endpoint)
    })
}

/// Builds the records of services, policies and drain acks.
fn declaration_records(
    stale: &Stale<RecordGroup>,
    state: &LocalState,
) -> impl Iterator<Item = (Key, Record)> {
    let mut services: BTreeMap<Key, Vec<ServiceRecord>> = BTreeMap::new();
    for (network, known) in state.services.records.iter().filter(|(id, _)| stale.has_tables(**id)) {
        for (name, record) in known {
            let key = Key::Services(*network, Bucket::named(name));
            services.entry(key).or_default().push(record.clone());
        }
    }
    let services = services.into_iter().map(|(key, bucket)| (key, Record::Services(bucket)));

    let is_known = |id: &NetworkId| state.networks.by_id.contains_key(id);
    let drained =
        state.services.drained.iter().filter(move |(id, _)| stale.has_tables(**id) && is_known(id));
    let drained = drained.map(|(id, acks)| (Key::Drained(*id), Record::Drained(acks.clone())));

    let policies = state.policies.iter().filter(|(id, _)| stale.has_tables(**id));
    let policies = policies.map(|(id, by_name)| {
        (Key::Policies(*id), Record::Policies(by_name.values().cloned().collect()))
    });
    services.chain(drained).chain(policies)
}

/// Builds the stale buckets of conditions. A condition holds an endpoint's drain state and check
/// results, and is published only if there is something to report.
fn condition_records(
    stale: &Stale<RecordGroup>,
    state: &LocalState,
    exited: &BTreeSet<EndpointId>,
) -> impl Iterator<Item = (Key, Record)> {
    let endpoints = &state.endpoints;
    let withdrawals =
        if endpoints.drains_all { endpoints.withdrawals() } else { Withdrawals::default() };

    let mut conditions: BTreeMap<Key, Vec<Condition>> = BTreeMap::new();
    for local in attached(stale, state) {
        let Endpoint { id, network, .. } = local.endpoint;
        let mut health = endpoints.health(id);
        shorten_reasons(&mut health.checks);

        let drain = if exited.contains(&id) {
            Some(DrainCause::FinalStop)
        } else {
            endpoints.drain_cause(id)
        };
        let successors = withdrawals.of(&local.endpoint);

        let condition = Condition { endpoint: id, drain, health, successors };
        if condition != Condition::new(id) {
            conditions.entry(Key::Conditions(network, Bucket::of(id))).or_default().push(condition);
        }
    }
    conditions.into_iter().map(|(key, bucket)| (key, Record::Conditions(bucket)))
}

/// Builds the stale buckets of container listings, and the project list.
fn listing_records(
    stale: &Stale<RecordGroup>,
    state: &LocalState,
) -> impl Iterator<Item = (Key, Record)> {
    let mut buckets: BTreeMap<Key, Vec<Arc<ListingPart>>> = BTreeMap::new();
    for (id, parts) in &state.listings {
        if let Some(local) =
            state.endpoints.get(*id).filter(|local| stale.has_endpoint(&local.endpoint))
        {
            let key = Key::Listings(local.endpoint.network, Bucket::of(*id));
            buckets.entry(key).or_default().extend(parts.iter().cloned());
        }
    }

    if let Some(parts) = state.listings.get(&project_list::ENDPOINT)
        && stale.has_key(project_lists::key())
    {
        buckets.insert(project_lists::key(), parts.clone());
    }
    buckets.into_iter().map(|(key, bucket)| (key, Record::Listings(bucket)))
}

/// Truncates failure reasons so that the condition fits in a record. An endpoint has one reason for
/// each service that it backs.
fn shorten_reasons(checks: &mut BTreeMap<Label, CheckResult>) {
    let limit = MAX_REASON_BYTES / checks.len().max(1);
    for result in checks.values_mut() {
        if let CheckResult::Unhealthy(reason) = result
            && reason.len() > limit
        {
            reason.replace_range(reason.floor_char_boundary(limit).., "…");
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_model::{Driver, Network};

    use super::*;
    use crate::{
        cluster::Cluster,
        fixture::{Builder, network, node_id, state_with},
    };

    #[test]
    fn only_block_owner_publishes_empty_table() {
        let app = network(1, "app");
        let [lender, other] = [node_id(1), node_id(2)];
        assert_eq!(app.lenders, [lender]);
        let node = Builder::default().node(1).view().members[&lender].node.clone().unwrap();
        let mut state = LocalState::default();
        state.networks.by_id.insert(app.id, app.clone());
        for (me, expected) in [(lender, vec![Key::Loan(app.id)]), (other, vec![])] {
            let space = weft_ipam::Ipam::new(Arc::new(app.clone()), me, Default::default());
            let ipam_records = [(app.id, space.records())].into_iter();
            let own = stale_records(
                &Stale::All,
                me,
                &node,
                &state,
                ipam_records,
                |_| true,
                &BTreeSet::new(),
            );
            let published = own.public.into_keys();
            let published = published.filter(|key| !matches!(key, Key::Node | Key::Network(_)));
            assert_eq!(published.collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn local_network_records_stay_private() {
        let local = Network { driver: Driver::Bridge, ..network(1, "local") };
        let mut state = state_with(&local, "web", "10.1.0.8");
        for network in [&local, &network(2, "app")] {
            state.networks.by_id.insert(network.id, network.clone());
        }
        let view = Builder::default().node(1).node(2).endpoint(1, &local, "web", "10.1.0.8").view();
        let space = weft_ipam::Ipam::new(Arc::new(local.clone()), node_id(1), Default::default());
        let node = view.members[&node_id(1)].node.clone().unwrap();
        let ipam_records = [(local.id, space.records())].into_iter();
        let own = stale_records(
            &Stale::All,
            node_id(1),
            &node,
            &state,
            ipam_records,
            |_| true,
            &BTreeSet::new(),
        );
        assert!(own.public.keys().all(|key| key.network() != Some(local.id)), "{own:?}");
        assert!(own.public.contains_key(&Key::Node));
        assert!(own.private.keys().all(|key| key.network() == Some(local.id)), "{own:?}");

        let published = Builder::default().node(1).node(2).view();
        let mut whole = Arc::clone(&published);
        Arc::make_mut(&mut whole).members.insert(node_id(1), Arc::new(own.member(node_id(1))));
        let (known, ended) = (BTreeMap::new(), BTreeSet::new());
        let cluster = Cluster::resolve(whole, &state.networks.by_id, &ended);
        assert_eq!(cluster.find_network("local").unwrap().id, local.id);
        let member = cluster.member(node_id(1)).unwrap();
        assert_eq!(member.endpoints[&local.id].len(), 1);
        // Peers cannot see the host-local network.
        assert!(Cluster::resolve(published, &known, &ended).find_network("local").is_none());
    }
}
