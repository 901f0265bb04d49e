//! The refusals of a project, of the command's options, and of the placement that follows.

use serde_json::json;

use crate::deploy::plan::tests::recording::{REMOVED, Recording};

#[test]
fn provider_and_model() {
    Recording::unchanged().service("db", json!({"provider": {"type": "cloud"}})).refuses(
        "weft cannot deploy db, because it has `provider`; create its resource outside the project",
    );
    Recording::unchanged()
        .service("web", json!({"models": {"llm": null}}))
        .refuses("weft cannot deploy web, because it has `models`; remove that key");
}

#[test]
fn unknown_service() {
    let refusal = "project shop has no service wen; it has db and web";
    Recording::unchanged().edit("/options/services", json!(["wen"])).refuses(refusal);
    Recording::unchanged().place("wen=h2").refuses(refusal);
}

#[test]
fn service_that_is_placed_twice() {
    Recording::unchanged()
        .place("web=h1 web=h2")
        .refuses("--place names web twice; list its hosts once, separated by commas");
}

#[test]
fn unknown_host() {
    Recording::unchanged()
        .place("web=h3")
        .refuses("the cluster has no host h3; choose one from `weft node ls`");
}

#[test]
fn ambiguous_host() {
    Recording::moved()
        .member("h1", json!({"name": "h2"}))
        .refuses("several hosts have the name h2; use an ID from `weft node ls`");
}

#[test]
fn override_of_another_project() {
    Recording::unchanged()
        .edit("/source/earlier/record/project", json!("blog"))
        .refuses("the override is for project blog, not for shop; use that name on every host");
}

#[test]
fn other_installation_on_a_named_host() {
    let container = json!({"name": "shop-db-1", "service": "db", "state": "running"});
    Recording::first().member("h2", json!({"part": {"containers": [container]}})).refuses(
        "this directory has no override, and another installation of project shop is on h2; if it \
         is separate, set another COMPOSE_PROJECT_NAME",
    );
}

#[test]
fn missing_override_is_blamed_for_a_refusal() {
    Recording::unchanged()
        .edit("/source/earlier/record", json!(null))
        .member("h1", json!({"part": {"containers": []}}))
        .refuses(
            "\nweft's override is missing from this directory, and the last deployment left it on \
             h2; first restore its two files, for example with `git stash pop`, or copy them from \
             there",
        );
}

#[test]
fn data_without_a_container() {
    Recording::unchanged()
        .project(json!({"volumes": {"mail": {"name": "shop_mail"}}}))
        .new_service("mail", json!({"volumes": [{"type": "volume", "source": "mail"}]}))
        .member("h2", json!({"part": {"volumes": {"+": "shop_mail"}}}))
        .refuses(
            "mail has volumes, and weft cannot find its container; name the host that has its \
             data with --place mail=HOST",
        );
}

#[test]
fn tied_services_on_different_hosts() {
    Recording::unchanged().service("web", json!({"pid": "service:db"})).refuses(
        "db would be on h1 and web on h1 and h2, but web uses a namespace of db; move them \
         together with only --place db=HOST, or remove that from the project",
    );
}

#[test]
fn unnamed_service_with_separate_data() {
    Recording::first().service("web", json!({"pid": "service:db"})).refuses(
        "you did not name db, but it gets separate data on each of h1 and h2, because web uses a \
         namespace of db; name one host",
    );
}

#[test]
fn fixed_address_on_two_hosts() {
    let networks = json!({"networks": {"default": {"ipv4_address": "10.1.0.9"}}});
    Recording::first().service("web", networks).refuses(
        "web has the fixed address 10.1.0.9, so it can run on only one host; name one, or remove \
         the address",
    );
}

#[test]
fn host_that_has_left_the_cluster() {
    Recording::unchanged()
        .edit("/source/state/hosts", json!({"1": REMOVED}))
        .refuses("a host of web has left the cluster; name its hosts with --place web=HOST");
}
