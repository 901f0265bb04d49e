//! Builders for in-memory clusters and node states, used by tests in this and other crates.

#![allow(clippy::unwrap_used, reason = "test support code, also used by other crates")]

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use weft_model::{
    AddressGrant, CheckResult, Condition, DrainCause, Driver, Endpoint, EndpointId, Health, Hold,
    Label, Loan, MacAddr, Network, NetworkId, NetworkOptions, NetworkRecord, Node, NodeId,
    NodeState, Pool, Service, ServiceRecord, ServiceState, Unit, VipLease, Vni,
};
use weft_model::{ClusterView, Member};

use crate::{
    cluster::Cluster,
    projection::HostContext,
    reachability::Reachability,
    request::Sandbox,
    state::{EndpointState, LocalEndpoint, LocalState},
};

pub fn node_id(n: u8) -> NodeId {
    NodeId::from([n; 16])
}

pub fn network_id(n: u8) -> NetworkId {
    NetworkId::from([n; 16])
}

/// Builds a policy from its JSON in the API, without validating it.
pub fn policy(fields: serde_json::Value) -> weft_model::Policy {
    serde_json::from_value::<crate::request::PolicyFields>(fields).unwrap().to_policy()
}

/// A builder for test clusters. Nodes are identified by small numbers.
#[derive(Default)]
pub struct Builder {
    members: BTreeMap<NodeId, Member>,
}

impl Builder {
    /// Adds node `n`, named `hN`, with VTEP 192.0.2.N.
    pub fn node(mut self, n: u8) -> Self {
        let ip = IpAddr::from([192, 0, 2, n]);
        let node = Node {
            name: format!("h{n}").parse().unwrap(),
            vtep: ip.into(),
            address: (ip, 6790).into(),
            version: "0".into(),
            state: NodeState::Up,
            underlay_mtu: 1500,
            routes: weft_model::Routes::default(),
            addresses: Vec::new(),
            resolvers: Vec::new(),
            sealing: None,
            interface_mtu: None,
            metrics: None,
            draining: false,
            protocol: Some(Node::PROTOCOL),
            issuer: None,
            public_addresses: Vec::new(),
            has_public_peer: false,
            pinned_interface: None,
            settings: None,
        };
        let member = Member { node: Some(node), ..Member::with_records(node_id(n), true, []) };
        self.members.insert(node_id(n), member);
        self
    }

    /// Adds node `n` with the record of the previous release.
    pub fn previous_node(self, n: u8) -> Self {
        self.node(n).change_node(n, |node| node.protocol = Some(Node::PROTOCOL - 1))
    }

    /// Adds node `n` with the record of a release before the previous one.
    pub fn outdated_node(self, n: u8) -> Self {
        self.node(n).change_node(n, |node| {
            node.version = "0.2.0".into();
            node.protocol = None;
        })
    }

    pub fn change(mut self, n: u8, change: impl FnOnce(&mut Member)) -> Self {
        change(self.members.get_mut(&node_id(n)).unwrap());
        self
    }

    pub fn change_node(self, n: u8, change: impl FnOnce(&mut Node)) -> Self {
        self.change(n, |member| change(member.node.as_mut().unwrap()))
    }

    /// Makes node `n` publish the definition of `network`.
    pub fn network(self, n: u8, network: &Network) -> Self {
        let record = NetworkRecord::Defined(network.clone());
        self.change(n, |member| {
            member.networks.insert(network.id, record);
        })
    }

    /// Adds an endpoint to node `n`, with a valid delegation for its address.
    pub fn endpoint(mut self, n: u8, network: &Network, name: &str, ip: &str) -> Self {
        let endpoint = endpoint(network, name, ip);
        let [AddressGrant { unit, seq, .. }] = endpoint.addresses[..] else { unreachable!() };
        let lender = self.members.get_mut(&network.lenders[0]).unwrap();
        let loan = Loan { to: node_id(n), seq, except: BTreeSet::new() };
        Arc::make_mut(lender.loans.entry(network.id).or_default()).loans.insert(unit, loan);
        self.change(n, |member| {
            let hold = Hold { seq, transferred: BTreeSet::new() };
            Arc::make_mut(member.holds.entry(network.id).or_default()).held.insert(unit, hold);
            member.endpoints.entry(network.id).or_default().insert(endpoint.id, endpoint.into());
        })
    }

    /// Makes node `n` publish `service` as its writer, at the given revision.
    pub fn service(self, n: u8, revision: u64, service: &Service) -> Self {
        let state = ServiceState::Defined(Box::new(service.clone()));
        self.service_record(n, service.network, &service.name, revision, state)
    }

    /// Makes node `n` publish a service definition or tombstone as its writer.
    pub fn service_record(
        self,
        n: u8,
        network: NetworkId,
        name: &Label,
        revision: u64,
        state: ServiceState,
    ) -> Self {
        let record = ServiceRecord {
            name: name.clone(),
            revision,
            writer: node_id(n),
            state,
            history: None,
        };
        self.change(n, |member| {
            member.services.entry(network).or_default().insert(name.clone(), record);
        })
    }

    /// Delegates `ip` to node `n` and adds it to `service` as a VIP.
    pub fn vip(mut self, n: u8, network: &Network, service: &mut Service, ip: &str) -> Self {
        let ip: IpAddr = ip.parse().unwrap();
        let (unit, seq) = (Unit::Address(ip), 1);
        let lender = self.members.get_mut(&network.lenders[0]).unwrap();
        let loan = Loan { to: node_id(n), seq, except: BTreeSet::new() };
        Arc::make_mut(lender.loans.entry(network.id).or_default()).loans.insert(unit, loan);
        service.vips.push(AddressGrant { ip, unit, seq });
        let id = EndpointId::from([0xee; 16]);
        service.lease = Some(VipLease { node: node_id(n), id });
        self.change(n, |member| {
            let hold = Hold { seq, transferred: BTreeSet::new() };
            Arc::make_mut(member.holds.entry(network.id).or_default()).held.insert(unit, hold);
        })
    }

    /// Applies `change` to the endpoint of node `n` that has the address `ip`.
    pub fn change_endpoint(
        self,
        n: u8,
        network: &Network,
        ip: &str,
        change: impl FnOnce(&mut Endpoint),
    ) -> Self {
        let ip: IpAddr = ip.parse().unwrap();
        self.change(n, |member| {
            let mut all =
                member.endpoints.get_mut(&network.id).unwrap().values_mut().map(Arc::make_mut);
            change(all.find(|endpoint| endpoint.ips().any(|own| own == ip)).unwrap());
        })
    }

    /// Makes node `n` publish the drain and health state of an endpoint.
    pub fn condition(self, n: u8, network: &Network, condition: Condition) -> Self {
        self.change(n, |member| {
            let all = member.conditions.entry(network.id).or_default();
            all.insert(condition.endpoint, condition);
        })
    }

    pub fn view(self) -> Arc<ClusterView> {
        let members = self.members.into_iter().map(|(id, member)| (id, Arc::new(member)));
        Arc::new(ClusterView { members: members.collect(), ..ClusterView::default() })
    }

    /// Builds the cluster of an agent that has just seen `before`. A host that has become suspect
    /// since then is in its grace period.
    pub fn build_after(self, before: Self) -> Cluster {
        let mut reachability = Reachability::default();
        let mut cluster = Cluster::default();
        for view in [before.view(), self.view()] {
            reachability.update(&view, &BTreeSet::new(), Duration::ZERO);
            cluster =
                cluster.renew_reaching(view, &BTreeMap::new(), &BTreeSet::new(), &reachability);
        }
        cluster
    }

    pub fn build(self) -> Cluster {
        Cluster::resolve(self.view(), &BTreeMap::new(), &BTreeSet::new())
    }
}

/// Returns the condition of a container that the operator has drained.
pub fn drained(endpoint: EndpointId) -> Condition {
    Condition { drain: Some(DrainCause::Container), ..Condition::new(endpoint) }
}

/// Returns the condition of a container with these health check results.
pub fn checked(endpoint: EndpointId, checks: BTreeMap<Label, CheckResult>) -> Condition {
    Condition { health: Health { checks, ..Health::default() }, ..Condition::new(endpoint) }
}

/// Returns an overlay network with subnet 10.N.0.0/24 and node 1 as its only block owner.
pub fn network(n: u8, name: &str) -> Network {
    let subnet = format!("10.{n}.0.0/24").parse().unwrap();
    Network {
        id: network_id(n),
        name: name.parse().unwrap(),
        driver: Driver::Overlay,
        vni: Vni::try_from(5000 + u32::from(n)).unwrap(),
        pools: vec![Pool {
            subnet,
            gateway: subnet.first_host(),
            range: None,
            aux: BTreeMap::new(),
        }],
        internal: false,
        encrypted: false,
        clear_text: false,
        host_access: false,
        labels: BTreeMap::new(),
        options: NetworkOptions::default(),
        creator: node_id(1),
        lenders: vec![node_id(1)],
        created: 0,
    }
}

/// Returns an endpoint whose address is delegated individually rather than as part of a block.
pub fn endpoint(network: &Network, name: &str, ip: &str) -> Endpoint {
    let ip: IpAddr = ip.parse().unwrap();
    let digest = network.id.digest(format!("{name}/{ip}").as_bytes());
    let mut id = [0; 16];
    id.copy_from_slice(&digest[..16]);
    Endpoint {
        id: EndpointId::from(id),
        network: network.id,
        name: name.parse().unwrap(),
        aliases: Vec::new(),
        mac: MacAddr::for_address(network.id, ip),
        addresses: vec![AddressGrant { ip, unit: Unit::Address(ip), seq: 1 }],
        sandbox: format!("sandbox-{name}"),
        seq: 0,
        service: None,
        labels: BTreeMap::new(),
        default_route: true,
        floating: BTreeMap::new(),
        must_pass_check: false,
    }
}

/// Returns the host settings of node 1, with VTEP 192.0.2.1.
pub fn host_context() -> HostContext {
    HostContext {
        me: node_id(1),
        local: "192.0.2.1".parse().unwrap(),
        vxlan_port: 4789,
        sealed: None,
        uplink_pool: "169.254.192.0/18".parse().unwrap(),
    }
}

/// Returns a node state with one attached endpoint, whose network has uplink slot 3.
pub fn state_with(network: &Network, name: &str, ip: &str) -> LocalState {
    let endpoint = endpoint(network, name, ip);
    let mut state = LocalState::default();
    state.networks.uplinks.insert(network.id, 3);
    let id = endpoint.id;
    let local = LocalEndpoint {
        endpoint,
        sandbox: Sandbox::Pid(1),
        ifname: None,
        state: EndpointState::Attached,
        default_route: true,
        gateway_priority: Some(0),
        ports: Vec::new(),
    };
    state.endpoints.by_id.insert(id, local);
    state
}
