//! The desired state that the preflight check builds. It enables every kind of rule: a VXLAN
//! network with egress and ingress, an endpoint, services, a published port, policies and a dead host.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    num::NonZeroU16,
    sync::Arc,
    time::Duration,
};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use weft_desired::{
    Backend, Frontend, HostPort, HostPublish, NetworkBalance, Pool, PortBlock, UplinkPools,
    probe_vni,
};
use weft_model::{
    CollectTree as _, EndpointId, Family, Label, MacAddr, NetworkId, NodeId, PolicyPort, Protocol,
    Source, Spread, VtepAddr,
};

use crate::{
    AddressPair, AttachSpec, Connection, Decision, EgressConnection, EgressPolicy, HostRules,
    IngressRoutes, NetworkPolicy, OverlayNetwork, Prefix, RemoteEndpoint, Sandbox, Transport,
    Uplink, Verdict, reconciler::dead_hosts::DeadHosts, sys::ipv6::has_ipv6,
};

pub(super) fn host() -> HostRules {
    HostRules {
        local: [vtep(1)].into(),
        vteps: [vtep(2)].into(),
        sealed_ports: [6791].into(),
        agent_port: Some(6790),
        uplink_pools: UplinkPools {
            nat_ranges: vec![
                Ipv4Net::new_assert(Ipv4Addr::new(10, 119, 0, 0), 16).into(),
                Ipv6Net::new_assert(Ipv6Addr::new(0xfd77, 1, 0, 0, 0, 0, 0, 0), 64).into(),
            ],
            links: vec![
                Ipv4Net::new_assert(UPLINK.host, 31).into(),
                Ipv6Net::new_assert(UPLINK_V6.host, 127).into(),
            ],
        },
        ..HostRules::default()
    }
}

pub(super) fn published() -> HostPublish {
    let port = HostPort { ip: None, family: Family::V4, protocol: Protocol::Udp, port: PORT };
    let clients = "192.0.2.0/24".parse().expect("the range is valid");
    HostPublish {
        ports: [(port, (UPLINK.network, PORT).into())].into(),
        allow_from: [(port, vec![clients])].into(),
        ..HostPublish::default()
    }
}

pub(super) fn network() -> OverlayNetwork {
    let remote = RemoteEndpoint { node: node(2), vtep: vtep(2), ips: ips(REMOTE).collect_tree() };
    OverlayNetwork {
        id: id(),
        name: name(),
        transport: Transport::Vxlan {
            vni: probe_vni(),
            local: vtep(1),
            port: host().vxlan_port,
            dont_fragment: false,
        },
        mtu: 1450,
        gateway_mac: MacAddr::for_gateway(id()),
        gateways: prefixes(GATEWAY),
        vips: ips(VIP).collect_tree(),
        internal: false,
        multicast: false,
        policy: policy(),
        provisional: false,
        remotes: [(mac(REMOTE), remote)].into(),
        forwarders: [mac(LOCAL)].into(),
        floating: Default::default(),
        flood: Default::default(),
        ports: Default::default(),
        uplink: Some(Uplink { v4: Some(UPLINK), v6: has_ipv6().then_some(UPLINK_V6) }),
        ingress: Some(IngressRoutes {
            own: node(1),
            routers: [(node(2), vtep(2))].into(),
            addresses: ips(ROUTER).collect_tree(),
        }),
    }
}

pub(super) fn dead_hosts() -> DeadHosts {
    DeadHosts { plain: [node(2)].into(), ..DeadHosts::default() }
}

pub(super) fn endpoint(sandbox: Sandbox) -> AttachSpec {
    AttachSpec {
        network: id(),
        endpoint: EndpointId::from([LOCAL; 16]),
        sandbox,
        ifname: None,
        mac: mac(LOCAL),
        addresses: prefixes(LOCAL),
        gateways: ips(GATEWAY).collect(),
        mtu: None,
    }
}

/// Returns two frontends on the VIP, one of them with session affinity.
pub(super) fn services() -> NetworkBalance {
    let backend = |host: u8| {
        let local = host == LOCAL;
        let backend = Backend { ip: ipv4(host), port: None, weight: 1, node: node(host), local };
        (EndpointId::from([host; 16]), backend)
    };

    let frontend = |(protocol, affinity)| {
        let pool = Pool {
            service: name(),
            backends: [LOCAL, REMOTE].map(backend).into(),
            spread: Spread::Hash,
            affinity,
            source: Source::Preserve,
        };
        (Frontend { ip: ipv4(VIP), protocol, port: Some(PORT) }, Arc::new(pool))
    };

    let kinds = [(Protocol::Tcp, None), (Protocol::Udp, Some(Duration::from_mins(1)))];
    NetworkBalance {
        gateway_mac: MacAddr::for_gateway(id()),
        gateways: prefixes(GATEWAY).into_iter().collect_tree(),
        frontends: kinds.map(frontend).into(),
        silent: Default::default(),
    }
}

/// Returns an inbound and an egress deny policy, with flow recording and the rules for domains,
/// learning, multicast and access from the host.
fn policy() -> NetworkPolicy {
    let group = 2;
    let class = EgressPolicy::HOST_CLASS;
    let mut policy =
        NetworkPolicy { drops_multicast: true, record: true, ..NetworkPolicy::default() };

    policy.groups.extend(ips(REMOTE).map(|ip| (ip, group)));
    policy.denied.extend(ips(LOCAL).map(|to| (Connection { group, to, port: None }, name())));
    let port = NonZeroU16::new(96).map(|port| PolicyPort { protocol: Protocol::Tcp, port });
    let tagged = group | PortBlock::ALL[1].tag;
    policy.denied.extend(ips(LOCAL).map(|to| (Connection { group: tagged, to, port }, name())));
    policy.verdicts.insert(Label::standing_for("learn-0-until-1700000000"), Verdict::Denied);

    policy.egress.groups.insert(mac(LOCAL), group);
    policy.egress.classes.insert(IpNet::from(vtep(2).ip()), class);
    let decision = Decision { verdict: Verdict::Denied, policy: Some(name()) };
    policy.egress.decisions.insert(EgressConnection { group, class, port: None }, decision);

    policy.admit_host(ips(LOCAL));
    policy
}

fn ipv4(host: u8) -> IpAddr {
    [198, 51, 100, host].into()
}

/// Returns the addresses with the host part `host`, in each family that the kernel supports.
fn ips(host: u8) -> impl Iterator<Item = IpAddr> {
    let ipv6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, host.into());
    [ipv4(host)].into_iter().chain(has_ipv6().then_some(ipv6.into()))
}

fn prefixes(host: u8) -> Vec<Prefix> {
    ips(host).map(|ip| Prefix { ip, len: if ip.is_ipv4() { 24 } else { 64 } }).collect()
}

fn mac(host: u8) -> MacAddr {
    MacAddr::try_from([2, 0, 0, 0, 0, host]).expect("the address is unicast")
}

fn vtep(host: u8) -> VtepAddr {
    IpAddr::from([192, 0, 2, host]).into()
}

fn node(number: u8) -> NodeId {
    NodeId::from([number; 16])
}

fn id() -> NetworkId {
    NetworkId::from(*b"weft-preflight\0\0")
}

fn name() -> Label {
    "preflight".parse().expect("the name is a valid label")
}

// The host parts of the network's addresses.
const GATEWAY: u8 = 1;
const LOCAL: u8 = 2;
const REMOTE: u8 = 3;
const VIP: u8 = 4;
const ROUTER: u8 = 5;

const PORT: u16 = 80;
const UPLINK_V6: AddressPair<Ipv6Addr> = AddressPair {
    host: Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 0),
    network: Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, 1),
};
const UPLINK: AddressPair<Ipv4Addr> =
    AddressPair { host: Ipv4Addr::new(169, 254, 192, 0), network: Ipv4Addr::new(169, 254, 192, 1) };
