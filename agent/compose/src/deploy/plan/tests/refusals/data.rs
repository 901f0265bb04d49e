//! The refusals that protect a service's data.

use serde_json::json;

use crate::deploy::plan::tests::recording::{REMOVED, Recording, UPLOADS, VOLUME, bind};

#[test]
fn data_in_another_checkout() {
    Recording::unchanged().edit("/data/paths/0/1/other_checkout", json!("/srv/shop")).refuses(
        "the project has its ./uploads in /srv/shop; run this command there, or move that data here",
    );
}

#[test]
fn container_with_other_mounts() {
    Recording::moved().edit("/fleet/hosts/@h1/containers/0/Mounts", json!([])).refuses(
        "shop-db-1 on h1 does not mount shop_data, so its data may be elsewhere; make the \
         project's files and .env agree on all hosts, and deploy them before you move the service",
    );
}

#[test]
fn data_that_an_orphan_uses() {
    let mount = json!({"Type": "bind", "Source": UPLOADS, "Destination": "/in", "RW": true});
    Recording::moved().container("h1", "shop/old", json!({"Mounts": [mount]})).refuses(
        "./uploads is in use on h1; run `docker stop shop-old-1` there, and repeat this command",
    );
}

#[test]
fn move_of_the_whole_directory() {
    Recording::moved().service("db", json!({"volumes": {"+": bind("/var/lib/shop", "/app")}})).refuses(
        "cannot move db, which can write the project's whole directory; add :ro to its mount of \
         /var/lib/shop, and give its data a subdirectory or a volume",
    );
}

const NOT_COPYABLE: &str = "cannot move db, because weft cannot copy its volume shop_data from a device, server or \
     plugin; if the new hosts reach the same storage, create the volume there with the same \
     options, or else mount a path instead";

#[test]
fn move_of_a_device() {
    Recording::moved()
        .edit(
            "/fleet/hosts/@h1/volumes/shop_data/options",
            json!({"type": "ext4", "device": "/dev/sdb"}),
        )
        .refuses(NOT_COPYABLE);
}

#[test]
fn move_of_a_plugins_volume_that_the_new_host_lacks() {
    Recording::moved()
        .project(json!({"volumes": {"data": {"driver": "lvm"}}}))
        .edit("/fleet/hosts/@h1/volumes/shop_data/driver", json!("lvm"))
        .refuses(NOT_COPYABLE);
}

#[test]
fn read_only_mount_of_departed_data() {
    Recording::unchanged()
        .service("db", json!({"volumes": {"1": {"read_only": true}}}))
        .path("h1", UPLOADS, "Placeholder")
        .host("h2", json!({"login_words": ["ssh", "backend1"]}))
        .edit("/fleet/hosts/@h2/copies/1/1/current", json!(true))
        .refuses(
            "./uploads has left this directory as data, and is on h2; undo your edit of its mount or of x-weft, \
             or fetch it with `rm -df /var/lib/shop/uploads && ssh backend1 'echo; echo ARCHIVE; \
             tar -C /var/lib/shop -cf - ./uploads' | sed '1,/^ARCHIVE$/d' | tar -C /var/lib/shop \
             -xpof -`",
        );
}

#[test]
fn several_copies_need_a_choice() {
    let with_copy = || Recording::moved().path("h2", UPLOADS, "Filled");

    with_copy().refuses(
        "several copies of ./uploads may be current for db. Choose one, and repeat this command.",
    );
    with_copy().refuses("\n  touch /var/lib/shop/.weft-choice.2.db.keep-h1");
    with_copy().edit("/data/answers", json!({".weft-choice.2.db.keep-h1": 1})).plan().unwrap();
}

#[test]
fn data_that_has_vanished() {
    Recording::unchanged()
        .path("h1", UPLOADS, "Missing")
        .refuses("./uploads of db is missing from its host. Choose one");
}

#[test]
fn only_a_retired_copy() {
    Recording::unchanged()
        .path("h1", UPLOADS, "Missing")
        .edit("/fleet/hosts/@h2/copies/1/1/retired", json!(["/old/uploads.retired"]))
        .refuses("only old or unconfirmed copies of ./uploads remain for db. Choose one");
}

#[test]
fn data_on_another_host_than_its_service() {
    Recording::unchanged().placed(json!({"db": ["@h2"]})).refuses(
        "./uploads is on h1, but db is placed on h2; move the data with --place db=h2, or the \
         service with --place db=h1. If the service only reads it, add :ro to its mount",
    );
}

#[test]
fn filled_external_volume_on_the_new_host() {
    Recording::moved()
        .project(json!({"volumes": {"data": {"external": true}}}))
        .edit(
            "/fleet/hosts/@h2/volumes/shop_data/options",
            json!({"device": REMOVED, "o": REMOVED, "type": REMOVED}),
        )
        .path("h2", VOLUME, "Filled")
        .edit("/data/answers", json!({".weft-choice.2.db.keep-h1": 1}))
        .refuses(&format!(
            "shop_data is not empty on h2, and others may use it; to set its content aside, run \
             `mkdir {VOLUME}.old-2 && find -H {VOLUME} -mindepth 1 -maxdepth 1 -not -name \
             .weft-deploy -exec mv -t {VOLUME}.old-2 {{}} +` there as root"
        ));
}

#[test]
fn data_that_may_be_on_an_unreachable_host() {
    Recording::unchanged()
        .path("h1", UPLOADS, "Missing")
        .without_h2()
        .refuses("cannot move or locate ./uploads of db, because h2 is unreachable");
}

#[test]
fn move_between_user_mappings() {
    Recording::moved().host("h2", json!({"system": {"user_mapping": "165536.165536"}})).refuses(
        "cannot move shop_data, because db would not own it on h2, whose Docker has another \
         userns-remap than that of h1; give both the same mapping, or name another host",
    );
}

#[test]
fn move_beside_a_broken_release() {
    Recording::moved()
        .edit("/fleet/hosts/@h2/containers/0/State", json!({"Status": "exited", "ExitCode": 1}))
        .host("h2", json!({"deployment": {"replaced": ["web"]}}))
        .refuses(
            "cannot stop db for a move, because web on h2 has not worked since a deployment \
             replaced it; correct it first with `weft compose deploy web`, or name only the \
             services that move",
        );
}

#[test]
fn mount_in_another_users_home() {
    let mount = json!({
        "service": "db", "target": "/keys", "source": "/root/keys", "pattern": "/keys",
        "is_in_home": true,
    });

    Recording::unchanged()
        .edit("/data/user_mounts", json!([mount]))
        .host("h1", json!({"system": {"users": [{"name": "ann", "home": "/home/ann"}]}}))
        .path("h1", "/root/keys", "Missing")
        .path("h1", "/home/ann/keys", "Filled")
        .refuses(
            "db has its files in /home/ann/keys on h1, but this command would use /root/keys, \
             because the mount at /keys depends on the user; write /home/ann/keys in its place in \
             the Compose file",
        );
}

#[test]
fn move_of_a_volume_that_the_image_no_longer_declares() {
    Recording::moved().with_anonymous_volume().refuses(
        "cannot move the data in /old of db to h2, because neither the service nor the image \
         weft-test declares that exact path; add `- /old` to the volumes of db",
    );
}
