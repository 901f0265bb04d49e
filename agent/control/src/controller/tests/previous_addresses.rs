//! A container gets its addresses back, and no other container does.

use std::net::IpAddr;

use serde_json::{Value, json};
use weft_ipam::Ask;
use weft_model::{Endpoint, Family, Pending};

use super::{hosts::add_policy, *};
use crate::{
    refusal::RefusalKind,
    request::{Description, Requester},
};

#[test]
fn name_keeps_both_addresses_across_agent_restart_and_reboot() {
    let mut lab = lab();
    let web = ips(&start(&mut lab, json!({"name": "web"})));
    assert_eq!(web.len(), 2);
    stop(&mut lab, "web");
    let other = ips(&start(&mut lab, json!({"name": "other"})));
    assert_eq!(other.len(), 2);
    assert!(other.iter().all(|ip| !web.contains(ip)));

    let mut lab = Lab::start(lab.disk.clone(), lab.disk.endpoints.by_id.keys().copied().collect());
    assert_eq!(ips(&start(&mut lab, json!({"name": "web"}))), web);

    let mut lab = Lab::start(LocalState { boot: Some("earlier".into()), ..lab.disk }, [].into());
    assert_eq!(ips(&start(&mut lab, json!({"name": "other"}))), other);
    assert_eq!(ips(&start(&mut lab, json!({"name": "web"}))), web);
}

/// The old endpoint still exists, because the node has not handled any event since its start.
#[test]
fn request_directly_after_a_reboot_gets_what_the_old_endpoint_had() {
    // A request with the old name also waits for its previous dynamic addresses. Use a new name
    // where that would hide a refusal.
    for (new_name, mut fields) in [
        ("web", json!({"addresses": ["10.44.0.10"]})),
        ("new", json!({"addresses": ["fd00:44::10"]})),
        ("new", json!({"mac": "02:00:00:00:00:10"})),
        ("new", json!({"ports": [{"host_port": 8080, "container_port": 80}]})),
    ] {
        fields["name"] = json!("web");
        let mut lab = lab_with_subnets();
        start(&mut lab, fields.clone());

        fields["name"] = json!("rival");
        let refusal = lab.ask(2, attach(fields.clone())).unwrap().unwrap_err();
        assert_eq!(refusal.kind, RefusalKind::Conflict, "{fields}: {refusal}");

        // The label gives the new container another sandbox than the old one had.
        fields["name"] = json!(new_name);
        fields["labels"] = json!({"boot": "2"});
        let mut lab = reboot(lab);
        start(&mut lab, fields);
        assert_eq!(lab.attached(), [(new_name.into(), EndpointState::Attached)]);
    }
}

#[test]
fn docker_reserves_its_fixed_address_directly_after_a_reboot() {
    let mut lab = lab_with_subnets();
    let old = start(&mut lab, json!({"name": "web", "addresses": ["10.44.0.10"]}));
    let ip: IpAddr = "10.44.0.10".parse().unwrap();

    let request =
        Request::Reserve { network: old.network, ask: Ask::Fixed(ip), requesters: Vec::new() };
    let answer = reboot(lab).ask(4, request);

    assert_matches!(answer, Some(Ok(Answer::Reservation(reserved))) if reserved.ip == ip);
}

/// Docker publishes a container's ports with a request of its own, after the attach.
#[test]
fn port_change_waits_for_the_ports_of_a_lost_endpoint() {
    let port = json!({"host_port": 8080, "container_port": 80});
    let mut lab = lab_with_subnets();
    start(&mut lab, json!({"name": "old", "ports": [port]}));
    let new = start(&mut lab, json!({"name": "new"})).id;
    let mut lab = Lab::restore(lab.disk, [new].into(), [].into());
    lab.sandboxes_exist = false;

    let ports = vec![serde_json::from_value(port).unwrap()];
    assert_matches!(lab.ask(9, Request::Ports(new, Some(ports))), None);
    lab.tick_after(2);

    assert_eq!(lab.attached(), [("new".into(), EndpointState::Attached)]);
    assert_eq!(lab.disk.endpoints.by_id[&new].ports.len(), 1);
}

#[test]
fn name_keeps_its_addresses_across_a_reboot_on_a_full_disk() {
    let mut lab = lab();
    let web = ips(&start(&mut lab, json!({"name": "web"})));

    let mut lab = reboot(lab);
    lab.disk_is_full = true;
    lab.tick_after(2);
    lab.publish(Vec::new());
    lab.tick_after(2);
    lab.repair_disk();

    assert_eq!(ips(&start(&mut lab, json!({"name": "web"}))), web);
}

#[test]
fn replacement_with_another_name_keeps_the_address() {
    let compose = |name: &str, project: &str, number: &str, one_off: &str| {
        json!({"name": name, "labels": {
            "com.docker.compose.project": project, "com.docker.compose.service": "web",
            "com.docker.compose.container-number": number, "com.docker.compose.oneoff": one_off,
        }})
    };
    let nomad = |name: &str, job: &str, group: &str| json!({"name": name, "service": group, "labels": {"com.hashicorp.nomad.job_id": job}});
    let dotted = |id: &str, name: &str| json!({"name": id, "aliases": [name]});
    for (old, strangers, new) in [
        (
            compose("shop_web_1", "shop", "1", "False"),
            vec![
                compose("shop-web-2", "shop", "2", "False"),
                compose("blog-web-1", "blog", "1", "False"),
                compose("shop-web-run", "shop", "1", "True"),
            ],
            compose("shop-web-1", "shop", "1", "False"),
        ),
        (
            nomad("db-6f1af7f3", "shop", "db"),
            vec![nomad("db-11111111", "blog", "db"), nomad("api-22222222", "shop", "api")],
            nomad("db-0c2d9e11", "shop", "db"),
        ),
        (
            dotted("2b66a0af3096", "web.1"),
            vec![dotted("6ba33e556627", "web.2")],
            dotted("be8560d729bc", "web.1"),
        ),
    ] {
        let mut lab = lab();
        let old = start(&mut lab, old);
        stop(&mut lab, old.name.as_str());
        for stranger in strangers {
            assert_ne!(ips(&start(&mut lab, stranger)), ips(&old));
        }
        assert_eq!(ips(&start(&mut lab, new)), ips(&old));
    }
}

#[test]
fn replacement_that_policies_treat_differently_gets_a_fresh_address() {
    let mut lab = lab();
    let run = |lab: &mut Lab, role: &str, version: &str| {
        let labels = json!({"role": role, "version": version});
        let endpoint = start(lab, json!({"name": "web", "labels": labels}));
        stop(lab, "web");
        ips(&endpoint)
    };
    let first = run(&mut lab, "admin", "1");
    // The policy is newer than the stop, but the container is unchanged.
    deny_from(&mut lab, json!({"labels": {"role": "admin"}}));
    assert_eq!(run(&mut lab, "admin", "1"), first);
    assert_eq!(run(&mut lab, "admin", "2"), first);
    let second = run(&mut lab, "guest", "2");
    assert!(second.iter().all(|ip| !first.contains(ip)), "{second:?}");
    assert_eq!(run(&mut lab, "guest", "3"), second);
}

#[test]
fn replacement_gets_a_fresh_address_if_a_policy_is_newer_than_the_stop() {
    let mut lab = lab();
    let old = ips(&start(&mut lab, json!({"name": "web", "labels": {"role": "admin"}})));
    stop(&mut lab, "web");
    deny_from(&mut lab, json!({"labels": {"role": "admin"}}));
    let new = ips(&start(&mut lab, json!({"name": "web", "labels": {"role": "guest"}})));
    assert!(new.iter().all(|ip| !old.contains(ip)), "{new:?}");
}

#[test]
fn forgotten_predecessor_gets_a_fresh_address() {
    let mut lab = lab();
    let old = start(&mut lab, json!({"name": "web"}));
    stop(&mut lab, "web");
    let forget = Request::ForgetPredecessor { network: old.network, ip: ips(&old)[0] };
    lab.ask(3, forget).unwrap().unwrap();
    let new = ips(&start(&mut lab, json!({"name": "web"})));
    assert_ne!(new[0], ips(&old)[0]);
    assert_eq!(new[1], ips(&old)[1]);
}

#[test]
fn refused_previous_address_does_not_fail_the_attach() {
    let mut lab = lab();
    let old = ips(&start(&mut lab, json!({"name": "web"})));
    stop(&mut lab, "web");
    // IPAM refuses an address outside the subnet.
    let entry = |ip: IpAddr| format!(r#""{ip}":{{"tenant""#);
    let outside = IpAddr::from([192, 0, 2, 99]);
    let space = lab.disk.spaces.values_mut().next().unwrap();
    let stored = serde_json::to_string(&*space).unwrap();
    assert!(stored.contains(&entry(old[0])), "{stored}");
    *space = serde_json::from_str(&stored.replace(&entry(old[0]), &entry(outside))).unwrap();

    let mut lab = Lab::start(lab.disk, [].into());
    let new = ips(&start(&mut lab, json!({"name": "web"})));
    assert!(new.len() == 2 && !new.contains(&outside), "{new:?}");
}

#[test]
fn request_waits_for_its_predecessor_but_not_for_ever() {
    for is_stuck in [false, true] {
        let mut lab = lab();
        let old = start(&mut lab, json!({"name": "web"}));
        // Leave the kernel's detach unanswered.
        let now = Now { uptime: lab.uptime, unix: 1_800_000_000 };
        let detach = Request::Detach { endpoint: "web".into(), network: None };
        lab.node.step(now, Event::Request(RequestId(3), detach));
        for effect in lab.node.step(now, Event::Disk(Ok(()))) {
            if !matches!(effect, Effect::Kernel(KernelWork::Detach { .. })) {
                lab.carry_out(effect);
            }
        }
        assert!(lab.ask(2, attach(json!({"name": "web", "labels": {"a": "b"}}))).is_none());
        if is_stuck {
            lab.uptime += Duration::from_secs(10);
            lab.step(Event::Tick);
        } else {
            lab.step(Event::Kernel(KernelResult::Detached { endpoint: old.id, outcome: Ok(()) }));
        }
        let Some(Ok(Answer::Endpoint(id))) = lab.answers.remove(&2) else { panic!("no attach") };
        assert_eq!(ips(&lab.disk.endpoints.by_id[&id].endpoint) == ips(&old), !is_stuck);
    }
}

#[test]
fn docker_reservation_needs_a_certain_treatment() {
    let mut lab = lab();
    let ip = reserve(&mut lab, Vec::new()).ip;
    let joined = json!({"name": "web", "sandbox": {"engine": "/run/web"}, "addresses": [ip]});
    deny_from(&mut lab, json!({"name": "web-2"}));
    start(&mut lab, joined.clone());
    stop(&mut lab, "web");
    let requester = |name: &str, pending: Pending, is_restart| {
        let mut labels = BTreeMap::new();
        pending.mark(&mut labels);
        let name = name.parse().unwrap();
        let description = Description { name, aliases: Vec::new(), service: None, labels };
        Requester { description, is_restart }
    };
    let web = || requester("web", Pending::Aliases, false);
    for (requesters, is_reclaimed) in [
        (vec![], false),
        (vec![requester("web", Pending::All, false)], false),
        (vec![web(), requester("web-2", Pending::Aliases, false)], false),
        (vec![requester("web-3", Pending::Aliases, false), web()], true),
        (vec![web()], true),
        (vec![requester("web", Pending::All, true)], true),
    ] {
        assert_eq!(reserve(&mut lab, requesters.clone()).ip == ip, is_reclaimed, "{requesters:?}");
    }

    // At boot, a container can exit before Docker has reported its name.
    let mut unnamed = joined;
    (unnamed["name"], unnamed["labels"]) = (json!("6ba33e556627"), json!({"weft.pending": "all"}));
    start(&mut lab, unnamed);
    stop(&mut lab, "6ba33e556627");
    assert_eq!(reserve(&mut lab, vec![web()]).ip, ip);
}

#[test]
fn undescribed_endpoint_leaves_a_name_its_address() {
    let mut lab = lab();
    deny_from(&mut lab, json!({"labels": {"role": "guest"}}));
    let web = json!({"name": "web", "labels": {"role": "staff"}});
    let own = ips(&start(&mut lab, web.clone()));
    stop(&mut lab, "web");
    let lost = json!({
        "name": "web", "sandbox": {"engine": "/run/web"}, "labels": {"weft.pending": "all"},
    });
    let mut used = own.clone();
    // Each may be another container, so none inherits an address.
    for _ in 0..2 {
        let new = ips(&start(&mut lab, lost.clone()));
        assert!(new.iter().all(|ip| !used.contains(ip)), "{new:?}");
        used.extend(new);
        stop(&mut lab, "web");
    }
    assert_eq!(ips(&start(&mut lab, web)), own);
}

#[test]
fn copied_mac_address_blocks_no_later_container() {
    let mut lab = lab();
    let old = start(&mut lab, json!({"name": "web"}));
    stop(&mut lab, "web");
    let copy = start(&mut lab, json!({"name": "updated", "mac": old.mac}));
    assert_ne!(ips(&copy), ips(&old));
    // The address is set aside, so that `updated` can always start.
    assert_ne!(ips(&start(&mut lab, json!({"name": "web"})))[0], ips(&old)[0]);
    let later = start(&mut lab, json!({"name": "later", "addresses": [ips(&old)[0]]}));
    assert_ne!(later.mac, old.mac);
}

#[test]
fn fixed_address_moves_from_a_dead_host_after_its_removal() {
    let dead = node_id(2);
    let mut app = network(1, "app");
    (app.creator, app.lenders) = (dead, vec![dead]);
    let others = Builder::default().node(2).network(2, &app).endpoint(2, &app, "db", "10.1.0.2");
    let others = others.node(3).network(3, &app);
    let mut lab = Lab::new();
    lab.others = ClusterView::clone(&others.change(2, |it| it.liveness = Liveness::Suspect).view());
    lab.publish(Vec::new());
    let db = json!({"name": "db", "addresses": ["10.1.0.2"]});
    let message = lab.ask(2, attach(db.clone())).unwrap().unwrap_err().message;
    assert!(message.contains("`weft node rm h2`") && !message.contains("detach"), "{message}");

    lab.others.members.remove(&dead);
    lab.others.removed = Arc::new([dead].into());
    lab.others.successors = Arc::new([(dead, node_id(1))].into());
    lab.publish(Vec::new());
    assert_eq!(ips(&start(&mut lab, db)), [IpAddr::from([10, 1, 0, 2])]);
}

fn lab() -> Lab {
    let mut lab = Lab::new();
    let request = serde_json::from_value(json!({"name": "app", "ipv6": true})).unwrap();
    lab.ask(1, Request::CreateNetwork(request)).unwrap().unwrap();
    lab
}

fn lab_with_subnets() -> Lab {
    let mut lab = Lab::new();
    let network = json!({"name": "app", "subnets": ["10.44.0.0/24", "fd00:44::/64"]});
    lab.ask(1, Request::CreateNetwork(serde_json::from_value(network).unwrap())).unwrap().unwrap();
    lab
}

/// Returns the node after a reboot, before its first event.
fn reboot(lab: Lab) -> Lab {
    let rebooted = LocalState { boot: Some("earlier".into()), ..lab.disk };
    let mut lab = Lab::restore(rebooted, [].into(), [].into());
    // A real agent has another seed at each start, so it never repeats an endpoint's ID.
    lab.node.random = StdRng::from_seed([99; 32]);
    lab
}

fn attach(fields: Value) -> Request {
    let sandbox = format!("sandbox-{fields}");
    let mut attach = json!({"network": "app", "sandbox": Sandbox::Pid(7)});
    attach.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    let attach = serde_json::from_value(attach).unwrap();
    Request::Attach(AttachRequest { attach, sandbox, reserved: Vec::new() })
}

fn start(lab: &mut Lab, fields: Value) -> Endpoint {
    match lab.ask(2, attach(fields)) {
        Some(Ok(Answer::Endpoint(id))) => lab.disk.endpoints.by_id[&id].endpoint.clone(),
        other => panic!("{other:?}"),
    }
}

fn stop(lab: &mut Lab, name: &str) {
    lab.detach(name).unwrap().unwrap();
}

/// Reserves an IPv4 address and releases it again, as Docker does if a start fails.
fn reserve(lab: &mut Lab, requesters: Vec<Requester>) -> crate::request::Reservation {
    let network = *lab.disk.networks.by_id.keys().next().unwrap();
    let request = Request::Reserve { network, ask: Ask::Any(Family::V4), requesters };
    let Some(Ok(Answer::Reservation(reserved))) = lab.ask(4, request) else { panic!("no address") };
    lab.ask(5, Request::Release(reserved.id)).unwrap().unwrap();
    reserved
}

fn deny_from(lab: &mut Lab, from: Value) {
    lab.ask(6, add_policy("app", json!({"action": "deny", "from": from}))).unwrap().unwrap();
}

fn ips(endpoint: &Endpoint) -> Vec<IpAddr> {
    endpoint.ips().collect()
}
