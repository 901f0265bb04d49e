//! Finds the accounts on another host that have the names of the files' owners.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use weft_executor::{Connection, protocol::system::FindAccounts, tree::Tree};
use weft_host::accounts::Database;
use weft_model::CollectTree as _;

use crate::deploy::facts::{files::Namesakes, host::Host};

/// Looks up the owners in `tree`. Only a login as root gives files to other accounts.
pub(super) fn namesakes(
    host: &Host,
    connection: &Connection,
    tree: &Tree,
) -> anyhow::Result<Namesakes> {
    if host.system.login.uid != 0 {
        return Ok(Namesakes::default());
    }

    let users =
        local_names(Database::Users, tree.values().map(|entry| entry.owner.uid).collect_tree())?;
    let groups =
        local_names(Database::Groups, tree.values().map(|entry| entry.owner.gid).collect_tree())?;
    if users.is_empty() && groups.is_empty() {
        return Ok(Namesakes::default());
    }

    let remote = connection.call(FindAccounts {
        users: users.values().cloned().collect_tree(),
        groups: groups.values().cloned().collect_tree(),
    })?;
    Ok(Namesakes { users: by_name(users, &remote.users), groups: by_name(groups, &remote.groups) })
}

/// Returns the names that this host has for `ids`, apart from root's.
fn local_names(database: Database, ids: BTreeSet<u32>) -> anyhow::Result<BTreeMap<u32, String>> {
    let mut names = BTreeMap::new();
    for id in ids.into_iter().filter(|id| *id != 0) {
        let entry = database.find(&id.to_string());
        if let Some(entry) = entry.with_context(|| format!("cannot look up the account {id}"))? {
            names.insert(id, entry.name);
        }
    }
    Ok(names)
}

/// Maps each local ID to the `remote` one with the same name.
fn by_name(local: BTreeMap<u32, String>, remote: &BTreeMap<String, u32>) -> BTreeMap<u32, u32> {
    local.into_iter().filter_map(|(id, name)| Some((id, *remote.get(&name)?))).collect_tree()
}
