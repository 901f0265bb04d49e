//! The whole plans of the recorded deployments, and of some variants.

use serde_json::json;

use super::recording::{REMOVED, Recording, UPLOADS, bind};

#[test]
fn first_placement_leaves_the_bridge() {
    let planned = Recording::first().plan().unwrap();

    assert_eq!(planned.text,
        "\
HOST   SERVICES
h1     db, web
h2     web

CHANGES
web will start on h2.
The image of web will be built on h1 and sent to h2, because no deployment has recorded its sources.
h2 will get 1 kB of files in /var/lib/shop.
h2 will get a placeholder for shop_data and ./uploads, so that no service starts there without that data.
The bridge shop_default will become a weft network.
Network shop_default is not encrypted.

INTERRUPTIONS
The project will restart on h1, to leave its bridge network.

RISKS
note: containers get addresses from 10.32.0.0/12 if that range is free, and a host sees its containers in 10.119.0.0/16
  → if firewall rules or application settings trust only 172.16.0.0/12, add the new addresses

");
    assert_eq!(planned.tasks, ["h1 db: Rerun", "h1 web: Rerun", "h2 web: Start"]);
    assert_eq!(planned.consent, None);
}

#[test]
fn unchanged_project_does_nothing() {
    let planned = Recording::unchanged().plan().unwrap();

    assert_eq!(planned.text, "Every host is up to date.\n");
    assert_eq!(planned.tasks, [""; 0]);
    assert_eq!(planned.consent, None);
}

#[test]
fn edit_replaces_only_its_service() {
    let planned = Recording::edited().plan().unwrap();

    assert_eq!(
        planned.text,
        "\
HOST   SERVICES
h1     db, web
h2     web

CHANGES
web will restart on h1 and h2, because of the changes to ./web.conf.
The image of web will be built on h1 and sent to h2, because its sources have changed.
h2 will get 1 kB of files in /var/lib/shop.

"
    );
    assert_eq!(planned.tasks, ["h1 web: Recreate", "h2 web: Recreate"]);
    assert_eq!(planned.consent, None);
}

#[test]
fn file_restarts_a_service_with_data_only_if_it_has_several_hosts() {
    let volume = json!({"volumes": {"+": {"type": "volume", "target": "/certificates"}}});
    let restart = "because of the changes to ./web.conf";

    let replicated = Recording::edited().service("web", volume.clone()).plan().unwrap();
    let single = Recording::edited().service("web", volume).place("web=h1").plan().unwrap();

    assert!(replicated.text.contains(&format!("h1 and h2, {restart}")), "{}", replicated.text);
    assert!(!single.text.contains(restart), "{}", single.text);
}

#[test]
fn only_a_directory_with_data_gets_a_placeholder() {
    let is_blocked = |recording: Recording| {
        let planned = recording.path("h2", UPLOADS, "Missing").plan().unwrap();
        planned.text.contains("h2 will get a placeholder for ./uploads,")
    };

    assert!(is_blocked(Recording::unchanged()));
    assert!(!is_blocked(
        Recording::unchanged().edit("/fleet/hosts/@h1/copies/1/1/file", json!(true))
    ));
}

#[test]
fn move_stops_only_the_service_with_the_data() {
    let planned = Recording::moved().plan().unwrap();

    assert_eq!(planned.text,
        "\
HOST   SERVICES
h1     web
h2     db, web

CHANGES
db will move from h1 to h2.
The old copy of shop_data on h1 will be kept in /var/lib/docker/.weft-deploy/shop.
The old copy of ./uploads on h1 will be kept in /var/lib/weft-deploy/shop/copies.
Network shop_default is not encrypted.

INTERRUPTIONS
db will stop while shop_data (9 kB) and ./uploads (9 kB) are copied from h1 to h2.

RISKS
If a backup job or a script on h1 uses the data that leaves, move it yourself.
db gets another address. If web cannot look it up again, as with nginx, run `weft compose restart web` afterwards, or add `restart: true` to that dependency.

");
    assert_eq!(planned.tasks, ["h1 db: Remove", "h2 db: Start"]);
}

#[test]
fn plan_names_the_last_release_and_starts_with_a_divergence() {
    let plan = |ancestry: &str| {
        let release = json!({
            "commit": "0123456789abcdef", "edited": true, "user": "ada", "host": "h2", "time": 86_460,
        });
        let recording = Recording::edited().edit("", json!({"ancestry": ancestry}));
        // The last deployment has missed this host.
        let record = json!({"deployment": {"revision": 9, "release": release}});
        recording.host("h2", record).plan().unwrap().text
    };
    let last =
        "commit 0123456789ab with uncommitted edits, deployed by ada on h2 at 1970-01-02 00:01 UTC";

    for (ancestry, start) in [
        ("Descends", "HOST".into()),
        ("Diverges", format!("HEAD does not descend from the last release: {last}.\nHOST")),
        ("Unknown", "HEAD of this shallow clone may not descend".into()),
    ] {
        let text = plan(ancestry);
        assert!(text.starts_with(&start), "{text}");
        assert!(text.contains(&format!("\nThis release replaces {last}.\n")), "{text}");
    }
}

#[test]
fn missing_override_is_named_with_its_holders() {
    let planned = Recording::unchanged()
        .edit("/source/earlier/record", json!(null))
        .host("h1", json!({"override_file": null}))
        .plan()
        .unwrap();

    let line = "compose.override.yaml is missing from this directory, but is on h2.";
    assert!(planned.text.contains(line), "{}", planned.text);
}

#[test]
fn label_is_not_advised_to_a_service_that_has_it() {
    let plan = |labels| {
        let port = json!({"published": "80", "target": 80, "protocol": "tcp"});
        let web = json!({"ports": [port], "labels": labels});
        Recording::edited().service("web", web).plan().unwrap().text
    };

    assert!(plan(json!({})).contains("use the label weft.publish"));
    assert!(!plan(json!({"weft.publish": "443"})).contains("weft.publish"));
}

#[test]
fn sidecar_of_a_database_is_not_sent_to_a_second_host() {
    let plan = |web| Recording::edited().service("web", web).place("web=h1").plan().unwrap().text;

    let text = plan(json!({"pid": "service:db"}));
    assert!(text.contains("web will be down"), "{text}");
    assert!(!text.contains("second host"), "{text}");
    assert!(plan(json!({})).contains("place it on a second host"));
}

#[test]
fn leaving_logs_are_not_taken_for_configuration() {
    let plan = |target: &str| {
        let db = json!({"volumes": {"1": {"target": target}}});
        Recording::moved().service("db", db).plan().unwrap().text
    };
    let hint = "./uploads counts as data, and leaves this directory.";

    assert!(plan("/etc/db").contains(hint));
    assert!(!plan("/var/log/db").contains(hint));
}

#[test]
fn named_deployment_lists_the_other_new_containers() {
    let planned = Recording::moved().edit("/options/services", json!(["web"])).plan().unwrap();

    let line = "Only web will be updated, apart from the new containers of db.";
    assert!(planned.text.contains(line), "{}", planned.text);
}

#[test]
fn dormant_tool_changes_no_move() {
    let volume = json!({"type": "volume", "source": "data", "target": "/data"});
    let mounts = [bind("/var/lib/shop", "/app"), bind(UPLOADS, "/uploads"), volume];
    let tool = json!({"image": "tool", "profiles": ["tools"], "volumes": mounts});

    let planned = Recording::moved()
        .service("tool", tool)
        .edit("/source/state/disabled", json!(["tool"]))
        .placed(json!({"tool": ["@h1"]}))
        .plan()
        .unwrap();

    assert!(planned.text.contains("db, tool, web"), "{}", planned.text);
    assert_eq!(planned.tasks, Recording::moved().plan().unwrap().tasks);
}

#[test]
fn dormant_services_lost_data_blocks_nothing() {
    let tool = json!({"image": "tool", "profiles": ["tools"], "volumes": [bind(UPLOADS, "/data")]});
    let with_lost_data = || {
        Recording::unchanged()
            .service("db", json!({"volumes": {"1": REMOVED}}))
            .service("tool", tool.clone())
            .placed(json!({"tool": ["@h1"]}))
            .path("h1", UPLOADS, "Missing")
    };

    with_lost_data().refuses("./uploads of tool is missing from its host");
    with_lost_data().edit("/source/state/disabled", json!(["tool"])).plan().unwrap();
}

#[test]
fn placeholder_in_the_checkout_is_hidden_from_git() {
    assert_eq!(Recording::moved().plan().unwrap().placeholders.describe(), "./uploads");
    assert!(Recording::unchanged().plan().unwrap().placeholders.is_empty());
}

#[test]
fn empty_data_inside_files_is_created_on_its_new_host() {
    let plan_with = |content_on_h2: &str| {
        let uploads = "/var/lib/shop/app/uploads";
        let mount = json!({"type": "bind", "source": "/var/lib/shop/app", "target": "/app"});
        let copies = json!({"copies": {"+": [{"project_path": "app/uploads"}, {}]}});
        let mut directory = Recording::file();
        directory["content"] = "Directory".into();

        let recording = Recording::unchanged()
            .new_service("wiki", json!({"volumes": [mount]}))
            .project(json!({"x-weft": {"files": ["./app"], "data": ["./app/uploads"]}}))
            .edit("/files/directory/tree", json!({"./app/uploads": directory}))
            .host("h1", copies.clone())
            .host("h2", copies)
            .path("h1", uploads, "Empty")
            .path("h2", uploads, content_on_h2)
            .place("wiki=h2");
        recording.plan().unwrap().text
    };
    let line = "h2 will get the untracked ./app/uploads for the first time.";

    let text = plan_with("Missing");
    assert!(text.contains(line), "{text}");
    assert!(!plan_with("Empty").contains(line));
}

#[test]
fn job_that_had_ended_on_its_host_may_end_again() {
    let after_exit = |code: u8| {
        let state = json!({"Running": false, "Status": "exited", "ExitCode": code});
        Recording::unchanged().edit("/fleet/hosts/@h2/containers/0/State", state).plan().unwrap()
    };

    assert_eq!(after_exit(0).successors, ["h1 db", "h1 web"]);
    assert_eq!(after_exit(1).successors, ["h1 db", "h1 web", "h2 web"]);
}

#[test]
fn dormant_mount_does_not_detach_inner_data_from_its_service() {
    let inner = "/var/lib/shop/uploads/photos";
    let backup = json!({"image": "tool", "profiles": ["tools"], "volumes": [bind(inner, "/data")]});
    let item = json!({"project_path": "uploads/photos"});

    let planned = Recording::moved()
        .project(json!({"x-weft": {"files": ["./uploads"], "data": ["./uploads/photos"]}}))
        .service("backup", backup)
        .edit("/source/state/disabled", json!(["backup"]))
        .placed(json!({"backup": ["@h1"]}))
        .edit("/fleet/hosts/@h1/copies/1/0", item.clone())
        .edit("/fleet/hosts/@h2/copies/1/0", item)
        .host("h1", json!({"readings": {"sizes": {inner: 1}}}))
        .path("h1", inner, "Filled")
        .path("h2", inner, "Missing")
        .plan()
        .unwrap();

    let mut lines = planned.text.lines();
    let is_moved = lines.any(|line| line.contains("./uploads/photos") && line.contains("db"));
    assert!(is_moved, "{}", planned.text);
}
