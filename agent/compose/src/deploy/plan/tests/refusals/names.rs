//! The refusals of a project that another one's bare names would capture.

use serde_json::json;

use crate::deploy::plan::tests::recording::Recording;

const ID: &str = "01010101010101010101010101010101";

#[test]
fn bare_allow_of_another_project() {
    let policy = json!({
        "name": "allow-1", "network": "shop_default", "network_id": ID, "refused": 0,
        "action": "allow", "to": {"name": "db"},
    });
    let state = json!({"policies": [policy]});
    with_db_of_blog().edit("/source/state", state).refuses(
        "policy allow-1 on network shop_default matches db in project blog, and would also match \
         this project's db; to keep it for project blog, run `weft policy allow shop_default --to \
         db.blog && weft policy rm shop_default allow-1`; to allow every Compose project, select \
         com.docker.compose.service=db instead",
    );
}

#[test]
fn bare_service_of_another_project() {
    with_db_of_blog().edit("/traffic/services/0", json!({"mode": "vip", "network_id": ID})).refuses(
        "service db on network shop_default matches db in project blog, and would also match this \
         project's db; to keep it for project blog, run `weft service create db.blog --network \
         shop_default && weft service rm db --network shop_default`",
    );
}

#[test]
fn bare_service_that_matches_an_alias() {
    with_db_of_blog()
        .edit("/source/state/networks/0/endpoints/0", json!({"service": "cache"}))
        .edit("/traffic/services/0", json!({"name": "cache", "mode": "vip", "network_id": ID}))
        .new_service("my.cache", json!({"networks": {"default": {"aliases": ["cache"]}}}))
        .refuses("service cache on network shop_default matches cache in project blog");
}

/// The only `db` on the network belongs to the project `blog`.
fn with_db_of_blog() -> Recording {
    let labels = json!({"com.docker.compose.project": "blog"});
    Recording::unchanged()
        .edit("/source/state/networks/0/id", json!(ID))
        .edit("/source/state/networks/0/endpoints/0/labels", labels)
}
