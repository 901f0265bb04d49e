//! The refusals of a release whose images, files or settings would differ from those on one host.

use serde_json::{Value, json};

use crate::deploy::plan::tests::recording::{Recording, UPLOADS};

#[test]
fn failed_dry_run() {
    Recording::unchanged()
        .edit("/fleet/hosts/@h2/readings/dry_runs", dry_run(json!({"Failed": "invalid size: x"})))
        .refuses(
            "Compose's dry run fails on h2: invalid size: x; correct that in the project, or in \
             the host's own files in /var/lib/shop",
        );
}

#[test]
fn new_network_while_a_replica_is_unreachable() {
    let events = " Container shop-web-1 Stopping\n Network shop_default Removing";
    Recording::edited()
        .edit("/fleet/hosts/@h1/readings/dry_runs", dry_run(json!({"Events": events})))
        .without_h2()
        .refuses(
            "the new settings of a network would stop web on h1, whose other replicas are \
             unreachable; deploy again when they are back, or name every service",
        );
}

#[test]
fn image_that_must_not_be_pulled() {
    Recording::unchanged()
        .new_service("mail", json!({"image": "mail:1", "pull_policy": "never"}))
        .refuses(
            "no host has the image mail:1, and its pull_policy is never; load it on this host",
        );
}

#[test]
fn copy_without_a_needed_file() {
    as_copy(Recording::first().place("web=h1"))
        .edit("/files/directory/lacking", json!(["./web.conf"]))
        .refuses(
            "this directory lacks ./web.conf, which h1 needs; restore that from a backup, because \
             the original was on h0",
        );
}

#[test]
fn directory_that_was_fetched_from_a_copy() {
    let origin = json!({"node": "@h1", "name": "h1", "directory": "/srv/shop"});
    Recording::unchanged()
        .host("h2", json!({"files": {"origin": origin}}))
        .edit("/files/directory/lacking", json!(["./web.conf"]))
        .edit("/fleet/hosts/@h2/files/origin/needed", json!([]))
        .refuses("this directory lacks ./web.conf, which h2 needs; copy that from /srv/shop on h1");
}

#[test]
fn copy_without_all_sources() {
    as_copy(Recording::edited())
        .edit("/recipes/all/0/identity/is_incomplete", json!(true))
        .refuses("a copy, and lacks some of the sources from which web must be built; run");
}

#[test]
fn data_in_the_context_of_a_travelling_image() {
    let exposure = json!({"Data": {"file": "/var/lib/shop/app/.dockerignore", "line": "cache"}});
    Recording::edited()
        .edit("/recipes/all/0/exposures", json!([exposure]))
        .refuses("the build of web could take a service's data or secret to another host");
}

#[test]
fn image_with_data_that_would_travel() {
    Recording::first()
        .edit("/options/services", json!(["db"]))
        .edit("/recipes/all/0/ignored_since", json!(i64::MAX))
        .refuses(
            "the image of web may contain data or a secret, so it must be built again before it \
             goes to another host; also name web in this command",
        );
}

#[test]
fn ssh_key_for_another_architecture() {
    Recording::first()
        .host("h2", json!({"system": {"architecture": "arm64"}}))
        .edit("/recipes/all/0/uses_ssh", json!(true))
        .refuses(
            "web needs another architecture than this host has, and its build.ssh works only \
             here; pass the key in build.secrets instead, or run this command on a host of that \
             architecture",
        );
}

#[test]
fn image_that_is_mounted_by_its_tag() {
    let mount = json!({"type": "image", "source": "themes:1", "target": "/themes"});
    Recording::unchanged().service("web", json!({"volumes": {"+": mount}})).refuses(
        "web has an entry with `type: image` in volumes, and its tag themes:1 can name another \
         version on each host; add the image's digest to its source, or copy its files in a \
         Dockerfile with `COPY --from`",
    );
}

#[test]
fn sources_that_would_move_as_data() {
    Recording::moved().edit("/recipes/all/0/mounted_sources", json!([UPLOADS])).refuses(
        "./uploads would move to another host as data, but has sources of the image of web; add \
         :ro to its mounts, and mount the paths that a service writes separately",
    );
}

fn dry_run(result: Value) -> Value {
    json!([{"services": ["web"], "result": result}])
}

/// Makes the directory a copy that a deployment from the former host h0 has created.
fn as_copy(recording: Recording) -> Recording {
    let origin = json!({"node": "00".repeat(16), "name": "h0", "directory": "/srv/shop"});
    recording
        .host("h1", json!({"files": {"origin": origin}}))
        .edit("/files/directory/is_copy", json!(true))
}
