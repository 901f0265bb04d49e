//! The refusals for a host that is unusable, has another placement, or lacks something.

use serde_json::{Value, json};

use crate::deploy::plan::tests::recording::{REMOVED, Recording, VOLUME, publishing};

#[test]
fn host_without_its_file() {
    Recording::first().member("h2", json!({"readiness": "WithoutFile"})).refuses(
        "h2 lacks its file in /var/lib/weft-compose; make that directory writable, and restart \
         weft there",
    );
}

#[test]
fn host_without_docker() {
    Recording::first().member("h2", json!({"readiness": "WithoutDocker"})).refuses(
        "Docker is not running on h2, or its agent has `docker = false`; start Docker there, or \
         name another host",
    );
}

#[test]
fn old_compose() {
    Recording::first()
        .host("h2", json!({"system": {"compose_version": "2.25.0"}}))
        .refuses("cannot use h2: it has Compose 2.25.0; install 2.26 or later");
}

#[test]
fn broken_tunnel_of_a_new_network() {
    Recording::first()
        .edit("/review", json!({"encrypts_new": true, "tunnel_faults": ["h2 is silent"]}))
        .refuses(
            "the project's hosts cannot exchange encrypted traffic: h2 is silent; fix that, for \
             example in the hosts' firewalls, or choose clear text",
        );
}

#[test]
fn broken_tunnel_blocks_only_a_new_placement() {
    let break_tunnel = |recording: Recording| {
        recording
            .edit("/source/state/networks/0", json!({"encrypted": true}))
            .edit("/review/tunnel_faults", json!(["h2 is silent"]))
    };

    break_tunnel(Recording::moved())
        .refuses("or move the project to a new network with --encrypted=false");
    break_tunnel(Recording::edited()).plan().unwrap();
}

#[test]
fn move_to_an_unreachable_host() {
    Recording::moved().without_h2().refuses(
        "cannot move db, because h2 is unreachable; pass its SSH destination with --host \
         h2=USER@HOST. Only if the host is gone for good, run `weft node rm h2`",
    );
}

#[test]
fn move_from_an_unreachable_host() {
    Recording::unchanged()
        .placed(json!({"db": ["@h2"]}))
        .place("db=h1")
        .without_h2()
        .refuses("cannot move the data of db, because h2 is unreachable");
}

#[test]
fn newer_placement_on_another_host() {
    with_newer_placement().refuses(
        "h2 has a newer placement; copy compose.override.yaml and \
         compose.override.hosts.yaml from its directory /var/lib/shop",
    );
}

#[test]
fn missing_override() {
    with_newer_placement().host("h1", json!({"override_file": null})).refuses(
        "compose.override.yaml is missing from this directory, but is on h2; restore it and \
         compose.override.hosts.yaml, for example with `git stash pop`, or copy both from \
         /var/lib/shop on h2",
    );
}

#[test]
fn foreign_override() {
    Recording::unchanged().host("h2", json!({"override_file": {"text": "services: {}"}})).refuses(
        "/var/lib/shop/compose.override.yaml on h2 is not weft's file for this project, or has \
         been edited; move it away",
    );
}

#[test]
fn full_disk() {
    Recording::moved().host("h2", json!({"readings": {"probes": {VOLUME: {"free_bytes": 0}}}})).refuses(
        "h2 needs at least 16 MB on the file system of /var/lib/docker/.weft-deploy/shop, but has \
         only 0 kB free; make room there",
    );
}

#[test]
fn external_network_that_no_host_has() {
    Recording::unchanged()
        .project(external_network())
        .refuses("the external network proxy does not exist in this host's Docker; correct");
}

#[test]
fn external_volume_that_no_host_has() {
    Recording::unchanged().project(external_volume()).refuses(
        "no host has the external volume media; correct the name, or run `docker volume create \
         media` with any options that it needs",
    );
}

#[test]
fn external_network_of_a_hosts_own_configuration() {
    Recording::unchanged().own_view("h2", external_network()).refuses(
        "web needs the external network proxy, which h2 lacks; correct the name, or create it there",
    );
}

#[test]
fn external_volume_of_a_hosts_own_configuration() {
    Recording::unchanged().own_view("h2", external_volume()).refuses(
        "web needs the external volume media, which h2 lacks; correct the name, or create it there",
    );
}

#[test]
fn port_of_several_replicas() {
    Recording::unchanged()
        .service("db", publishing(""))
        .service("db", json!({"scale": 2}))
        .refuses(
            "db has 2 replicas on h1, but only one can have the port 80/tcp; use the label \
         weft.publish in place of `ports:`, or remove `replicas` and name more hosts with --place",
        );
}

#[test]
fn label_port_of_another_service() {
    let port = json!({
        "protocol": "tcp", "port": 80, "target": 80, "in_force": "preserve", "reason": "", "here": "open",
    });
    let allowed: weft_model::PortRange = "80-81".parse().unwrap();
    let label = |port: &str| json!({"labels": {"weft.publish": port}});
    let web_has_port = || {
        Recording::edited()
            .edit("/traffic/services/1", json!({"from_labels": true, "published": [port]}))
    };
    let allowing = || {
        web_has_port().edit("/source/state/networks/0/settings", json!({"label_ports": [allowed]}))
    };

    let refusal = " cannot start, because service web has the port 80/tcp in its label \
                   weft.publish; choose another port, or first deploy with the port in neither \
                   service, adding --remove-orphans if you have renamed one";
    allowing().service("web", label("81")).service("db", label("80")).refuses(refusal);
    allowing().new_service("site", label("80")).refuses(refusal);

    allowing().service("web", label("80")).service("db", label("81")).plan().unwrap();
    web_has_port().service("db", label("80")).plan().unwrap();
}

#[test]
fn too_many_ports() {
    let with_ports = |count: u16| {
        let port = |number: u16| json!({"published": number.to_string(), "target": number});
        let ports = Vec::from_iter((1..=count).map(port));
        Recording::unchanged().service("db", json!({"ports": ports}))
    };

    with_ports(1024).plan().unwrap();
    with_ports(1025).refuses(
        "db has 1025 ports, but a container on a weft network can publish only 1024; narrow its \
         ranges, or replace its ports and networks with `network_mode: host`",
    );
    let on_host = json!({"network_mode": "host", "networks": {"default": REMOVED}, "ports": []});
    with_ports(1025).service("db", on_host).plan().unwrap();
}

#[test]
fn port_of_two_services() {
    Recording::unchanged().service("db", publishing("")).service("web", publishing("")).refuses(
        "db and web cannot both have the port 80/tcp on h1; change one port, or name another host",
    );
}

#[test]
fn port_of_another_project() {
    Recording::unchanged().service("web", publishing("")).container("h2", "blog/web", holding_port()).refuses(
        "web cannot start on h2, where blog-web-1 has the port 80/tcp; change the port, or name \
         another host",
    );
}

#[test]
fn port_of_an_orphan() {
    let with_orphan = || {
        Recording::unchanged().service("web", publishing("")).container(
            "h2",
            "shop/old",
            holding_port(),
        )
    };

    with_orphan().refuses(
        "web cannot start on h2, where old has the port 80/tcp; the project no longer has that \
         service, so add --remove-orphans",
    );

    let replaced =
        json!([{"services": ["web"], "result": {"Events": " Container shop-web-1 Recreate"}}]);
    let plan = with_orphan()
        .edit("/options/removes_orphans", json!(true))
        .edit("/fleet/hosts/@h2/readings/dry_runs", replaced)
        .plan()
        .unwrap()
        .text;
    assert!(plan.contains("old will stop on h2 before web starts there."), "{plan}");
}

#[test]
fn port_on_a_missing_address() {
    Recording::unchanged().service("db", publishing("192.0.2.1")).refuses(
        "db publishes the port 80/tcp on 192.0.2.1, which h1 does not have; remove the address, \
         or set it with a variable in each host's .env",
    );
}

fn with_newer_placement() -> Recording {
    Recording::unchanged()
        .installed("h2", json!({"web": ["@h2"]}))
        .host("h2", json!({"deployment": {"revision": 2}}))
}

fn external_network() -> Value {
    json!({
        "networks": {"proxy": {"name": "proxy", "external": true}},
        "services": {"web": {"networks": {"proxy": null}}},
    })
}

/// Mounts the volume through a driver, so that it is no item of data.
fn external_volume() -> Value {
    json!({
        "volumes": {"media": {"name": "media", "external": true, "driver": "cloud"}},
        "services": {"web": {"volumes": {"+": {"type": "volume", "source": "media"}}}},
    })
}

fn holding_port() -> Value {
    json!({"HostConfig": {"PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": "80"}]}}})
}
