//! Every reason for which a deployment needs the operator's consent.

use serde_json::{Value, json};

use super::recording::{REMOVED, Recording, UPLOADS, bind, publishing};

#[test]
fn move_of_data() {
    assert_eq!(Recording::moved().plan().unwrap().consent, Some("move data"));
}

#[test]
fn files_that_a_leaving_service_has_written() {
    let leaving_with = |files: Value| {
        Recording::unchanged()
            .service("web", json!({"volumes": {"+": bind("/var/lib/shop/app", "/app")}}))
            .project(json!({"x-weft": {"files": ["./app"]}}))
            .edit("/files/hosts/@h2", files)
            .place("web=h1")
    };

    leaving_with(json!({"written": ["./app/photo"]})).risks(
        "A service leaves h2 without ./app/photo, which it may have added or changed there.",
    );

    let planned = leaving_with(json!({"omitted": ["./app/cache"]})).plan().unwrap();
    let line = "A service leaves h2 without ./app/cache, which Git ignores.";
    assert!(planned.text.contains(line), "{}", planned.text);
    assert!(planned.text.contains("h2 no longer needs ./web.conf."), "{}", planned.text);
    assert_eq!(planned.consent, None);
}

#[test]
fn files_that_a_service_may_have_written_on_this_host() {
    let leaving_with = |directory: Value| {
        Recording::unchanged()
            .service("web", json!({"volumes": {"+": bind("/var/lib/shop/app", "/app")}}))
            .project(json!({"x-weft": {"files": ["./app"]}}))
            .edit("/files/directory", directory)
            .place("web=h2")
    };

    leaving_with(json!({"omitted": ["./app/rows"]})).risks(
        "A service leaves h1 without ./app/rows, which Git ignores. The files stay there. If they \
         are data, list them or their directory under data in x-weft.",
    );
    leaving_with(json!({"link_targets": {"./app": "./v7"}, "omitted": ["./v7/rows"]}))
        .risks("leaves h1 without ./v7/rows, which Git ignores.");
    leaving_with(json!({"tracked": ["./app/README"], "tree": {"./app/rows": Recording::file()}}))
        .risks("./app/rows, which it may change after weft has sent a copy.");
    for tracked in [json!(null), json!(["./compose.yaml"])] {
        leaving_with(json!({"tracked": tracked, "tree": {"./app/rows": Recording::file()}}))
            .risks("./app/rows, which it may change after weft has sent a copy.");
    }
    assert_eq!(leaving_with(json!({})).plan().unwrap().consent, None);
}

#[test]
fn data_that_becomes_files() {
    let declared = || Recording::unchanged().project(json!({"x-weft": {"files": ["./uploads"]}}));

    assert_eq!(declared().plan().unwrap().consent, None);
    declared().edit("/fleet/hosts/@h2/copies/1/1/current", json!(true)).risks(
        "The data in ./uploads on h2 will count as files, and no longer move with its service. If \
         it is still data, undo your edit of its mount or of x-weft.",
    );
    declared()
        .edit("/fleet/hosts/@h1/copies/1/0", json!({"project_path": "uploads/photos"}))
        .path("h1", &format!("{UPLOADS}/photos"), "Filled")
        .risks("The data in ./uploads/photos on h1 will count as files");
}

#[test]
fn lost_image_of_a_database() {
    let planned = Recording::unchanged()
        .edit("/fleet/hosts/@h1/containers/0/Image", json!("sha256:deleted"))
        .place("db=h1,h2")
        .service("db", json!({"volumes": {"1": REMOVED}, "labels": {"weft.replicated": "true"}}))
        .plan()
        .unwrap();

    assert_eq!(planned.consent, Some("give a service with data another image"), "{}", planned.text);
}

#[test]
fn second_host_for_data() {
    Recording::unchanged()
        .service("db", json!({"volumes": {"1": REMOVED}}))
        .place("db=h1,h2")
        .risks(
            "db will have separate data on each of h1 and h2, and its clients reach any of them. \
             Name one host, or label the service `weft.replicated: \"true\"` if that is intended.",
        );
}

#[test]
fn removed_mount() {
    Recording::unchanged().service("db", json!({"volumes": {"0": REMOVED}})).risks(
        "db will start without its data in the volume shop_data on h1. The data stays there. To \
         keep using it, mount it at /data again, or copy it to the new place first.",
    );
}

#[test]
fn renamed_service_with_an_anonymous_volume() {
    Recording::unchanged()
        .with_anonymous_volume()
        .service("web", json!({"depends_on": REMOVED}))
        .project(json!({"services": {"db": REMOVED}}))
        .new_service("store", json!({}))
        .risks(
            "store will start empty on h1, and no service will use the data in the volume \
             aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa. The data stays \
             there. If it belongs to store, mount it.",
        );
}

#[test]
fn volume_that_the_image_no_longer_declares() {
    let replaced =
        json!([{"services": ["db"], "result": {"Events": " Container shop-db-1 Recreate"}}]);
    let planned = Recording::unchanged()
        .with_anonymous_volume()
        .edit("/fleet/hosts/@h1/readings/dry_runs", replaced)
        .risks(
            "db will start without its data in /old on h1, because neither the service nor the \
             image weft-test declares that exact path.",
        );

    let path = format!("/var/lib/docker/volumes/{}/_data", "a".repeat(64));
    let remedy =
        format!("The data stays in {path}. To keep using it, add `- /old` to the volumes of db.");
    assert!(planned.text.contains(&remedy), "{}", planned.text);
}

#[test]
fn path_that_the_new_host_lacks() {
    let mut mount = bind("/srv/media", "/media");
    mount["read_only"] = true.into();

    Recording::first()
        .service("web", json!({"volumes": {"+": mount}}))
        .path("h1", "/srv/media", "Filled")
        .path("h2", "/srv/media", "Missing")
        .risks(
            "web mounts /srv/media, which h1 has, but h2 lacks. weft does not copy that path, so \
             provide it there first.",
        );
}

#[test]
fn path_that_the_host_of_a_new_service_lacks() {
    let mut mount = bind("/opt/certs", "/certs");
    mount["read_only"] = true.into();

    Recording::unchanged()
        .new_service("reader", json!({"volumes": [mount]}))
        .place("reader=h2")
        .path("h1", "/opt/certs", "Filled")
        .path("h2", "/opt/certs", "Missing")
        .risks("reader mounts /opt/certs, which h1 has, but h2 lacks.");
}

#[test]
fn data_on_a_removed_host() {
    let removed = "00".repeat(16);
    let after_removal = |volumes: Value| {
        Recording::unchanged()
            .new_service("store", json!({"volumes": volumes}))
            .edit("/source/earlier/record/hosts", json!({&removed: "h0"}))
            .placed(json!({"store": [removed]}))
            .place("store=h2")
    };

    after_removal(json!([{"type": "volume", "target": "/data"}])).risks(
        "store will start empty on h2, because its data was on a host that has left the cluster. \
         If you have a backup, restore it before the service's clients start.",
    );
    let keys = "/var/lib/shop/pki";
    let copies = json!({"copies": {"+": [{"project_path": "pki"}, {}]}});
    let with_keys = || {
        after_removal(json!([bind(keys, "/var/log/pki")]))
            .host("h1", copies.clone())
            .host("h2", copies.clone())
            .path("h1", keys, "Missing")
            .path("h2", keys, "Missing")
    };
    assert_eq!(with_keys().plan().unwrap().consent, None);
    with_keys().project(json!({"x-weft": {"data": ["./pki"]}})).risks("store will start empty");
    assert_eq!(after_removal(json!([])).plan().unwrap().consent, None);
}

#[test]
fn mount_from_another_checkout() {
    let web = "/fleet/hosts/@h1/containers/1";
    let mount = json!({"Mounts": {"0": {"Source": "/srv/shop/web.conf"}}});
    let label =
        json!({"Config": {"Labels": {"com.docker.compose.project.working_dir": "/srv/shop"}}});

    Recording::unchanged().edit(web, mount.clone()).edit(web, label.clone()).risks(
        "web on h1 will mount /var/lib/shop/web.conf instead of /srv/shop/web.conf. If this \
         directory is temporary, as a CI workspace is, deploy from /srv/shop instead.",
    );
    // These are an edit of the mount, and a container that was created through a link.
    for change in [mount, label] {
        assert_eq!(Recording::unchanged().edit(web, change).plan().unwrap().consent, None);
    }
}

#[test]
fn first_mount_from_another_checkout() {
    let elsewhere =
        || Recording::unchanged().host("h1", json!({"deployment": {"directory": "/srv/shop"}}));

    assert_eq!(elsewhere().plan().unwrap().consent, None);
    elsewhere().edit("/fleet/hosts/@h1/containers/1/Mounts", json!([])).risks(
        "web on h1 will mount /var/lib/shop/web.conf. If this directory is temporary, as a CI \
         workspace is, deploy from /srv/shop instead.",
    );
}

#[test]
fn neighbour_on_a_bridge() {
    let on_bridge = json!({"NetworkSettings": {"Networks": {"shop_default": REMOVED, "lan": {}}}});
    Recording::unchanged()
        .project(json!({"networks": {"lan": {"name": "lan", "external": true}}}))
        .service("web", json!({"networks": {"lan": null}}))
        .member("h2", json!({"part": {"networks": {"lan": "bridge"}}}))
        .container("h2", "blog/cache", on_bridge)
        .place("web=h1")
        .risks(
            "web will lose its connection to blog-cache-1 on h2, because the bridge network lan \
             does not span hosts. Keep web on h2, or move them all to a weft network.",
        );
}

#[test]
fn proxy_that_reads_dockers_socket() {
    let socket =
        json!({"Type": "bind", "Source": "/run/docker.sock", "Destination": "/s", "RW": false});
    Recording::unchanged()
        .service("web", json!({"labels": {"traefik.enable": "true"}}))
        .container("h2", "edge/proxy", json!({"Mounts": [socket]}))
        .place("web=h1")
        .risks(
            "edge-proxy-1 reads Docker's socket, so it will no longer find web on another host. \
             If it is your proxy, keep them together, or give it weft's Docker API: see `weft \
             network update --docker-api`.",
        );
}

#[test]
fn network_that_cannot_reach_the_new_host() {
    let advice = json!({
        "severity": "problem", "id": "unsupported", "services": ["db", "web"],
        "problem": "network shop_default cannot use a relay", "remedy": "encrypt it",
    });
    Recording::first()
        .edit("/review/findings", json!([{"advice": advice, "relevance": "Disconnected"}]))
        .risks("problem: network shop_default cannot use a relay");
}

#[test]
fn label_that_replaces_a_port_and_opens_none() {
    let advice = json!({
        "severity": "problem", "id": "published-port", "services": ["web"],
        "problem": "the label opens no port", "remedy": "allow it",
    });
    let with_label = || {
        Recording::unchanged()
            .service("web", json!({"labels": {"weft.publish": "80"}}))
            .edit("/review/findings", json!([{"advice": advice, "relevance": "Unpublished"}]))
    };
    let after = |old: Value| with_label().container("h2", "shop/web", old);
    let old_label = |ports: &str| json!({"Config": {"Labels": {"weft.publish": ports}}});
    let old_port =
        json!({"HostConfig": {"PortBindings": {"80/tcp": [{"HostIp": "", "HostPort": "80"}]}}});

    after(old_port).risks("problem: the label opens no port");
    after(old_label("81")).risks("problem: the label opens no port");
    after(old_label("80"))
        .service("web", json!({"labels": {"weft.check": "tpc:80"}}))
        .risks("problem: the label opens no port");
    // These close no port that is open now.
    assert_eq!(after(old_label("80")).plan().unwrap().consent, None);
    assert_eq!(with_label().plan().unwrap().consent, None);
}

#[test]
fn firewall_rule_for_the_bridge() {
    Recording::first()
        .service("db", publishing(""))
        .host("h1", json!({"readings": {"bridge_rules": {"shop_default": "DOCKER-USER"}}}))
        .risks(
            "A firewall rule on h1 drops traffic by the subnet or interface of the bridge \
             shop_default (DOCKER-USER). It will miss the weft network, so the project's ports \
             may open. Make the rule match the port instead, as with `-m conntrack \
             --ctorigdstport PORT`, or bind the ports to 127.0.0.1.",
        );
}

#[test]
fn ipv6_visitors() {
    Recording::first()
        .service("db", publishing(""))
        .host("h1", json!({"readings": {"bridge_rules": {"shop_default": null}}}))
        .host("h1", json!({"system": {"addresses": ["2001:db8::1"]}}))
        .risks(
            "h1 has a public IPv6 address, but on a weft network without IPv6, the ports of db \
             will refuse IPv6 visitors. Set `enable_ipv6: true` on the network, or create an \
             external one with --ipv6, and let the server listen on IPv6. If you serve only IPv4, \
             bind the ports to 0.0.0.0.",
        );
}
