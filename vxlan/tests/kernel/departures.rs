//! Tests that flow state ends with its endpoint.

use std::net::{IpAddr, TcpStream};

use weft_model::EndpointId;
use weft_vxlan::{
    AttachSpec, Decision, EgressConnection, Namespace, NetworkPolicy, OverlayNetwork, Verdict,
};

use crate::{
    lab::{Host, Lab, Net, Underlay, attempt, eventually, in_lab, run},
    policy::{Scene, scene},
    traffic::{Udp, connect, echo, serve},
};

/// The id of a container that takes over another's addresses.
const SUCCESSOR: EndpointId = EndpointId::new([0xee; 16]);

/// Returns a policy that denies `far` and `near` access to `server`, and denies all egress.
fn deny_all(net: &Net) -> NetworkPolicy {
    let mut policy = net.denying(&[1, 3], 2, None);
    policy.owners = net.ips(1).map(|ip| (ip, net.endpoint(1))).into();
    policy.egress.classes = ["0.0.0.0/0", "::/0"].map(|all| (all.parse().unwrap(), 1)).into();
    let any = EgressConnection { group: NetworkPolicy::UNKNOWN, class: 1, port: None };
    let denied = Decision { verdict: Verdict::Denied, policy: "deny".parse().ok() };
    policy.egress.decisions.insert(any, denied);
    policy
}

/// Returns the addresses of host 1, which are outside the network.
fn outside() -> [IpAddr; 2] {
    [Underlay::V4, Underlay::V6].map(|underlay| underlay.vtep(1).ip())
}

/// Creates clients with fixed source ports.
fn clients(from: &Namespace, to: impl IntoIterator<Item = IpAddr>) -> Vec<Udp> {
    (5060..).zip(to).map(|(port, ip)| Udp::between(from, port, (ip, 53).into())).collect()
}

/// Opens connections to port 81 outside the network.
fn streams(from: &Namespace) -> [TcpStream; 2] {
    outside().map(|ip| connect(from, ip, 81))
}

/// Counts the conntrack entries for TCP port 81.
fn tracked(namespace: &Namespace) -> usize {
    run(namespace, "conntrack -L").lines().filter(|line| line.contains("dport=81 ")).count()
}

/// Gives the addresses of `near` to [`SUCCESSOR`] in one step.
fn replace_near(network: &mut OverlayNetwork, net: &Net) {
    let port = network.ports.remove(&net.endpoint(3)).unwrap();
    network.ports.insert(SUCCESSOR, port);
}

async fn attach_successor(lab: &Lab, host: &Host, net: &Net) -> Namespace {
    let sandbox = lab.namespace("successor");
    host.attach(AttachSpec { endpoint: SUCCESSOR, ..net.spec(3, &sandbox) }).await;
    sandbox
}

/// Replaces `near`, and checks that only its flows end. With `stopped`, that happens while the agent
/// is down, and the successor is attached during the warm-up.
async fn successor_inherits_nothing(lab: &Lab, stopped: bool) {
    let Scene { wire: _wire, one, mut two, net, far, server, near } = scene(lab).await;
    serve(&one.namespace);
    let targets = || net.ips(2).into_iter().chain(outside());
    let (old, _old_streams) = (clients(&near, targets()), streams(&near));
    let kept: Vec<_> =
        clients(&far, net.ips(2)).into_iter().chain(clients(&server, outside())).collect();
    let kept_streams = streams(&server);
    old.iter().chain(&kept).for_each(Udp::echo);
    two.enforce(&net, deny_all(&net)).await;
    old.iter().chain(&kept).for_each(Udp::echo);
    let namespaces = [two.namespace.clone(), two.network_namespace(net.id())];
    assert_eq!(namespaces.each_ref().map(tracked), [4; 2]);

    let remotes = net.on(2, Underlay::V4).remotes;
    if stopped {
        let change = |network: &mut OverlayNetwork| {
            run(&near, "ip link del eth0");
            replace_near(network, &net);
            network.provisional = true;
            network.remotes.clear();
        };
        two = two.restart_with(net.id(), change).await;
    } else {
        two.plane.detach(net.id(), net.endpoint(3)).await.unwrap();
        two.desire_network(net.id(), |network| replace_near(network, &net));
    }
    let successor = attach_successor(lab, &two, &net).await;
    assert_eq!(namespaces.each_ref().map(tracked), [2; 2]);
    assert!(clients(&successor, targets()).iter().all(Udp::is_blocked));

    two.desire_network(net.id(), |it| (it.provisional, it.remotes) = (false, remotes));
    two.enforce(&net, deny_all(&net)).await;
    kept.iter().for_each(Udp::echo);
    kept_streams.iter().for_each(echo);
}

#[test]
fn local_successor_inherits_no_flows() {
    in_lab(async |lab| successor_inherits_nothing(lab, false).await);
}

#[test]
fn exit_while_agent_is_stopped_ends_flows() {
    in_lab(async |lab| successor_inherits_nothing(lab, true).await);
}

#[test]
fn remote_successor_inherits_no_flows() {
    for stopped in [false, true] {
        in_lab(async move |lab| {
            let Scene { wire: _wire, one: _one, mut two, net, far, near, .. } = scene(lab).await;
            let [old, kept] = [&far, &near].map(|from| clients(from, net.ips(2)));
            old.iter().chain(&kept).for_each(Udp::echo);
            let mut policy = deny_all(&net);
            two.enforce(&net, policy.clone()).await;
            // Send enough to enter the flow cache.
            old.iter().for_each(|flow| (0..200).for_each(|_| flow.echo()));

            policy.owners.values_mut().for_each(|owner| *owner = SUCCESSOR);
            if stopped {
                two = two.restart_with(net.id(), |it| it.policy = policy.clone()).await;
            }
            two.enforce(&net, policy).await;
            old.iter().for_each(Udp::send);
            assert!(old.iter().all(Udp::is_blocked), "stopped: {stopped}");
            kept.iter().for_each(Udp::echo);
        });
    }
}

#[test]
fn first_policy_ends_flows_of_unused_addresses() {
    in_lab(async |lab| {
        let Scene { wire: _wire, one: _one, two, net, far, .. } = scene(lab).await;
        let flows = clients(&far, net.ips(2));
        flows.iter().for_each(Udp::echo);
        two.desire_network(net.id(), |network| network.remotes.clear());
        two.enforce(&net, NetworkPolicy::default()).await;
        two.enforce(&net, deny_all(&net)).await;
        two.desire_network(net.id(), |it| it.remotes = net.on(2, Underlay::V4).remotes);
        two.enforce(&net, deny_all(&net)).await;
        assert!(flows.iter().all(Udp::is_blocked));
    });
}

#[test]
fn conntrack_entries_end_with_endpoint_and_network() {
    in_lab(async |lab| {
        let Scene { wire: _wire, one, two, net, server, near, .. } = scene(lab).await;
        serve(&one.namespace);
        let _streams = [&near, &server].map(streams);
        run(&near, &format!("ping -n -c 1 -W 10 {}", outside()[0]));
        let inside = two.network_namespace(net.id());

        // An endpoint that has only lost its port keeps its connections.
        two.plane.detach(net.id(), net.endpoint(3)).await.unwrap();
        two.enforce(&net, NetworkPolicy::default()).await;
        assert_eq!([&inside, &two.namespace].map(tracked), [4; 2]);

        two.desire_network(net.id(), |network| drop(network.ports.remove(&net.endpoint(3))));
        two.enforce(&net, NetworkPolicy::default()).await;
        assert_eq!([&inside, &two.namespace].map(tracked), [2; 2]);
        let left = attempt(&inside, &format!("conntrack -L | grep -w src={}", net.ips(3)[0]));
        assert!(left.is_err(), "{left:?}");

        two.desire(|desired| desired.networks.clear());
        two.plane.detach(net.id(), net.endpoint(2)).await.unwrap();
        eventually("the host has no entries", async || match tracked(&two.namespace) {
            0 => Ok(()),
            count => Err(format!("{count} entries")),
        })
        .await;
    });
}
