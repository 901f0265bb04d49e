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
fn change_to_a_file_that_a_host_has_edited() {
    let with_edit = |checksum: &str| {
        let content = json!({"File": checksum});
        Recording::edited()
            .host("h2", json!({"files": {"edited": {"./web.conf": "own"}}}))
            .edit("/files/hosts/@h2/tree", json!({"./web.conf": {"content": content}}))
    };

    with_edit("own").refuses(
        "h2 would miss your changes to ./web.conf, because it has its own edited version; make \
         the same changes in /var/lib/shop there, or remove that version to get this host's. If it \
         has the changes already, any edit of it, such as a comment, confirms that",
    );
    with_edit("own, with the changes").plan().unwrap();
    with_edit("own").edit("/options/services", json!(["db"])).plan().unwrap();
}

#[test]
fn volume_with_other_options() {
    let options = |size: &str| json!({"type": "tmpfs", "device": "tmpfs", "o": size});
    let with_volume = |name: &str, size: &str| {
        let existing = json!({"name": "shop_tmp", "driver": "local", "options": options("a=$b")});
        Recording::unchanged()
            .host("h2", json!({"volumes": {"shop_tmp": existing}}))
            .project(json!({"volumes": {"tmp": {"name": name, "driver_opts": options(size)}}}))
            .service("web", json!({"volumes": {"+": {"type": "volume", "source": "tmp"}}}))
    };

    with_volume("shop_tmp", "a=$$b").plan().unwrap();
    with_volume("shop_tmp", "a=c").refuses(
        "the volume shop_tmp exists on h2 with another driver or other options, and Docker cannot \
         change them; restore them in the project, or give the volume a new `name` to get a new one",
    );

    let path = "/var/lib/docker/volumes/new/_data";
    let unrecorded = json!({"copies": {"+": [{"volume": "new"}, {}]}});
    let mut renamed = with_volume("new", "a=c");
    for host in ["h1", "h2"] {
        renamed = renamed.host(host, unrecorded.clone()).path(host, path, "Missing");
    }
    renamed.plan().unwrap();
}

#[test]
fn top_level_jobs() {
    Recording::unchanged().project(json!({"jobs": {"backup": {"image": "weft-test"}}})).refuses(
        "weft cannot deploy the project, because it has `jobs`; make each job a service with a \
         profile, and start it with `docker compose run`",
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
fn directory_that_a_deployment_has_created() {
    let with_origin = |is_independent| {
        let origin = json!({
            "node": "@h2", "name": "h2", "directory": "/srv/shop", "independent": is_independent,
        });
        Recording::unchanged().host("h1", json!({"files": {"origin": origin}}))
    };
    let without_git =
        |recording: Recording| recording.edit("/files/directory/tracked", json!(null));

    without_git(with_origin(false)).refuses(
        "a deployment has created this directory, so it has only the files that this host needs; run \
         this command in /srv/shop on h2. To deploy from here instead, restore the whole project here \
         from Git or a backup, and run `git init`",
    );
    with_origin(false).plan().unwrap();
    without_git(with_origin(true)).plan().unwrap();
}

#[test]
fn clone_without_a_file_of_a_lost_original() {
    let origin = json!({"node": "00".repeat(16), "name": "h0"});
    Recording::unchanged()
        .edit("/fleet/hosts/@h2/files/origin", origin)
        .edit("/files/directory/lacking", json!(["./web.conf"]))
        .refuses(
            "this directory lacks ./web.conf, which h1 needs; restore that from a backup, because \
             the original was on h0",
        );
}

#[test]
fn mount_of_the_whole_directory_without_git() {
    let mount =
        json!({"type": "bind", "source": "/var/lib/shop", "target": "/app", "read_only": true});
    Recording::unchanged()
        .service("web", json!({"volumes": {"+": mount}}))
        .service("db", json!({"volumes": []}))
        .edit("/files/directory/tracked", json!(null))
        .refuses(
            "web mounts the project's whole directory, and without Git weft cannot tell which files h2 \
             may get; run `git init`, and `git add` the files that web needs, or mount only a \
             subdirectory",
        );
}

#[test]
fn clone_without_a_file_of_the_original() {
    let origin = json!({"node": "@h1", "name": "h1", "directory": "/srv/shop"});
    Recording::unchanged()
        .host("h2", json!({"files": {"origin": origin}}))
        .edit("/files/directory/lacking", json!(["./web.conf"]))
        .edit("/fleet/hosts/@h2/files/origin/needed", json!([]))
        .refuses("this directory lacks ./web.conf, which h2 needs; copy that from /srv/shop on h1");
}

#[test]
fn data_in_the_context_of_a_travelling_image() {
    let exposure = json!({"Data": {"file": "/var/lib/shop/app/.dockerignore", "line": "cache"}});
    Recording::edited().edit("/recipes/all/0/exposures", json!([exposure])).refuses(
        "cannot send the build of web to another host, because its context has uncommitted",
    );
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
