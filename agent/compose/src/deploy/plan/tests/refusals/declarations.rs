//! The refusals of a writable path that lacks a declaration, or has a wrong one.

use serde_json::{Value, json};

use crate::deploy::plan::tests::recording::{Recording, UPLOADS, bind};

const APP: &str = "/var/lib/shop/app";

#[test]
fn all_undeclared_paths_are_in_one_refusal() {
    let mounts = [bind(APP, "/app"), bind("/var/lib/shop/app/my $tore", "/store")];
    Recording::unchanged()
        .service("web", json!({"volumes": mounts}))
        .edit("/data", json!({"tracked": ["./app/code", "./app/my $tore/.gitkeep"]}))
        .refuses(
            "a service can write ./app and ./app/my $tore, so weft cannot tell whether to send your \
             edits or to move the service's data. Check the list of each path below, and add these \
             lines to compose.yaml:\nx-weft:\n  \
             files: # Each deployment sends your edits, without what Git ignores.\n    - ./app\n  \
             data: # Moves with its service, and never gets your edits.\n    - \"./app/my $$tore\"",
        );
}

#[test]
fn refusal_repeats_the_earlier_declarations() {
    let refusal = web_writes(APP).project(declaring(json!({"data": ["uploads/"]}))).plan().err();

    let text = refusal.unwrap().to_string();
    assert!(text.contains("replace x-weft with these lines in compose.yaml"), "{text}");
    assert!(text.ends_with("    - ./app\n    - ./uploads"), "{text}");
}

#[test]
fn tracked_path_needs_a_declaration_only_on_another_host() {
    let tracked = json!({"tracked": ["./uploads/.gitkeep"]});

    Recording::unchanged().edit("/data", tracked.clone()).plan().unwrap();
    Recording::moved().edit("/data", tracked.clone()).refuses("a service can write ./uploads");
    Recording::moved()
        .edit("/data", tracked)
        .project(declaring(json!({"data": ["./uploads"]})))
        .plan()
        .unwrap();
}

#[test]
fn label_declares_only_untracked_paths() {
    let replicated = || {
        Recording::moved()
            .place("db=h1,h2")
            .service("db", json!({"labels": {"weft.replicated": "true"}}))
    };

    Recording::moved().place("db=h1,h2").refuses("a service can write ./uploads");
    replicated().plan().unwrap();
    replicated().edit("/data", json!({"tracked": ["./uploads/a"]})).refuses("can write ./uploads");
}

#[test]
fn path_that_was_sent_as_files_does_not_turn_into_data() {
    let writable = || {
        Recording::unchanged()
            .service("web", json!({"volumes": [bind("/var/lib/shop/web.conf", "/etc/web.conf")]}))
            .place("web=h2")
    };

    writable().refuses("without what Git ignores.\n    - ./web.conf");
    writable().project(declaring(json!({"files": ["./web.conf"]}))).plan().unwrap();
}

#[test]
fn single_file_is_listed_under_files_without_git() {
    let settings = "/var/lib/shop/settings.php";
    let shared = || {
        Recording::unchanged()
            .service("web", json!({"volumes": [bind(settings, "/settings.php")]}))
            .edit("/source/state/files", json!([settings]))
            .place("web=h1,h2")
    };

    shared().refuses("never gets your edits.\n    - ./settings.php");
    shared()
        .edit("/data", json!({"lacks_git": true}))
        .refuses("without what Git ignores.\n    - ./settings.php");
}

#[test]
fn shared_file_takes_no_unnamed_service_along() {
    let mounts = json!({"volumes": {"+": bind("/var/lib/shop/start.sh", "/start.sh")}});
    Recording::moved()
        .service("db", mounts.clone())
        .service("web", mounts)
        .edit("/source/state/files", json!(["/var/lib/shop/start.sh"]))
        .place("web=h2")
        .refuses("a service can write ./start.sh,");
}

#[test]
fn shared_env_file_takes_no_unnamed_service_along() {
    let mounts = json!({"volumes": {"+": bind("/var/lib/shop/.env", "/.env")}});
    Recording::moved()
        .service("db", mounts.clone())
        .service("web", mounts)
        .edit("/source/state/files", json!(["/var/lib/shop/.env"]))
        .place("web=h2")
        .refuses("without what Git ignores.\n    - ./.env");
}

#[test]
fn tracked_path_inside_another_hosts_mount_needs_a_declaration() {
    let mut code = bind(APP, "/app");
    code["read_only"] = true.into();
    let migrations = "/var/lib/shop/app/migrations";
    let tool = json!({"image": "tool", "profiles": ["tools"], "volumes": [bind(migrations, "/m")]});

    Recording::unchanged()
        .service("web", json!({"volumes": {"+": code}}))
        .service("tool", tool)
        .edit("/source/state/disabled", json!(["tool"]))
        .edit("/data", json!({"tracked": ["./app/migrations/1.sql"]}))
        .refuses("without what Git ignores.\n    - ./app/migrations");
}

#[test]
fn recorded_data_with_tracked_files_may_be_either() {
    Recording::moved()
        .edit("/fleet/hosts/@h1/copies/1/1/current", json!(false))
        .edit("/fleet/hosts/@h2/copies/1/1/current", json!(true))
        .edit("/data", json!({"tracked": ["./uploads/main.py"]}))
        .refuses("- ./uploads # It also has your files. List it under files if you edit them.");
}

#[test]
fn data_has_no_file_that_compose_reads() {
    Recording::unchanged()
        .edit("/fleet/workspace", json!({"inputs": ["./uploads/app.env"]}))
        .project(declaring(json!({"data": ["./uploads"]})))
        .refuses(
            "every host needs ./uploads/app.env, which Compose reads, but x-weft declares it as \
             data; move that file out of the data, or list the mount under files instead",
        );
}

#[test]
fn dormant_service_needs_no_declaration() {
    let tool = json!({"image": "tool", "profiles": ["tools"], "volumes": [bind(UPLOADS, "/data")]});
    Recording::unchanged()
        .service("tool", tool)
        .edit("/source/state/disabled", json!(["tool"]))
        .placed(json!({"tool": ["@h1", "@h2"]}))
        .edit("/data", json!({"tracked": ["./uploads/.gitkeep"]}))
        .plan()
        .unwrap();
}

#[test]
fn unfinished_move_ends_before_its_path_changes_class() {
    let interrupted = || {
        let incoming = json!({"from": "@h1", "deployment": "1", "path": "/store/uploads.received"});
        Recording::moved()
            .host("h2", json!({"deployment": {"pending": {}}}))
            .edit("/fleet/hosts/@h2/copies/1/1/incoming", incoming)
            .edit("/data", json!({"tracked": ["./uploads/.gitkeep"]}))
    };

    interrupted().plan().unwrap();
    interrupted().project(declaring(json!({"files": ["./uploads"]}))).refuses(
        "./uploads cannot become files, because its move is unfinished; undo your edit of its mount \
         or of x-weft, and deploy to finish that move first",
    );
}

#[test]
fn declaration_without_effect() {
    for (declarations, refusal) in [
        (json!({"file": ["./app"]}), "cannot read x-weft"),
        (json!({"files": "./app"}), "cannot read x-weft"),
        (json!({"data": ["."]}), "x-weft lists /var/lib/shop, which is not below the project's"),
        (json!({"files": ["../blog"]}), "x-weft lists /var/lib/blog, which is not below"),
        (
            json!({"files": ["./ap"]}),
            "x-weft lists ./ap under files, but no service mounts it; list the path that a service \
             mounts, or remove the entry",
        ),
        (
            json!({"data": ["./web.conf"]}),
            "x-weft lists ./web.conf under data, but no service can write it; list the path that a \
             service mounts without :ro, or remove the entry",
        ),
        (
            json!({"files": ["./app"], "data": ["./app"]}),
            "x-weft lists ./app under files, but all of ./app is data; list that only under files, \
             or remove the entry",
        ),
    ] {
        web_writes(APP).project(declaring(declarations)).refuses(refusal);
    }
}

fn web_writes(path: &str) -> Recording {
    Recording::unchanged().service("web", json!({"volumes": {"+": bind(path, "/app")}}))
}

fn declaring(declarations: Value) -> Value {
    json!({"x-weft": declarations})
}
