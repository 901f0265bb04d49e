//! Chooses the owner of each file on another host.
//!
//! Containers see numeric owners, so a mounted path keeps them. Any other file is for the people
//! who operate the project, and they can have other numbers on each host.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::Command,
};

use weft_executor::{
    Connection,
    paths::Paths,
    protocol::system::FindAccounts,
    tree::{Entry, Owner, Tree},
};
use weft_model::CollectTree as _;

use crate::{deploy::facts::host::Host, read::program::stdout};

/// The accounts on another host.
#[derive(Default)]
pub(crate) struct Accounts {
    /// The SSH user.
    pub(crate) login: Owner,
    /// For each user ID of this host, that of the user with the same name there.
    users: BTreeMap<u32, u32>,
    /// The same for groups.
    groups: BTreeMap<u32, u32>,
}

impl Accounts {
    /// Looks up the namesakes of the owners in `tree`.
    pub(crate) fn read(host: &Host, connection: &Connection, tree: &Tree) -> anyhow::Result<Self> {
        let login = host.system.login;
        if login.uid != 0 {
            return Ok(Self { login, ..Self::default() });
        }

        let users =
            local_names("passwd", tree.values().map(|entry| entry.owner.uid).collect_tree());
        let groups =
            local_names("group", tree.values().map(|entry| entry.owner.gid).collect_tree());
        if users.is_empty() && groups.is_empty() {
            return Ok(Self { login, ..Self::default() });
        }

        let remote = connection.call(FindAccounts {
            users: users.values().cloned().collect_tree(),
            groups: groups.values().cloned().collect_tree(),
        })?;
        Ok(Self {
            login,
            users: namesakes(users, &remote.users),
            groups: namesakes(groups, &remote.groups),
        })
    }

    /// Returns the owner that `entry` gets. `inputs` are the files that Compose reads.
    pub(crate) fn owner(
        &self,
        path: &Path,
        entry: &Entry,
        mounted: &Paths,
        inputs: &Paths,
    ) -> Owner {
        if mounted.covers(path) && !self.is_needed_by_login(path, entry, inputs) {
            return entry.owner;
        }

        // Without a namesake, the number could belong to a stranger.
        Owner {
            uid: self.users.get(&entry.owner.uid).copied().unwrap_or(self.login.uid),
            gid: self.groups.get(&entry.owner.gid).copied().unwrap_or(self.login.gid),
        }
    }

    /// Returns whether Compose, which runs as the SSH user, only works if that user owns `entry`.
    fn is_needed_by_login(&self, path: &Path, entry: &Entry, inputs: &Paths) -> bool {
        let access = if entry.is_directory() { 0o005 } else { 0o004 };
        let is_private_input = inputs.has_within(path) && entry.mode & access != access;
        self.login.uid != 0 && (path == Path::new(".") || is_private_input)
    }
}

/// Returns the names that this host's `getent` database has for `ids`, apart from root's.
fn local_names(database: &str, ids: BTreeSet<u32>) -> BTreeMap<u32, String> {
    let mut names = BTreeMap::new();
    for id in ids.into_iter().filter(|id| *id != 0) {
        let entry = stdout(Command::new("getent").args([database, &id.to_string()]));
        if let Some((name, _)) = entry.as_ref().and_then(|entry| entry.split_once(':')) {
            names.insert(id, name.into());
        }
    }
    names
}

/// Maps each local ID to the `remote` one with the same name.
fn namesakes(local: BTreeMap<u32, String>, remote: &BTreeMap<String, u32>) -> BTreeMap<u32, u32> {
    local.into_iter().filter_map(|(id, name)| Some((id, *remote.get(&name)?))).collect_tree()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{fixture::from_words, read::paths::dotted};

    const OPERATOR: Owner = Owner { uid: 1000, gid: 1000 };

    #[test]
    fn only_mounted_paths_keep_their_numbers() {
        let admin = Accounts { login: Owner { uid: 4321, gid: 4321 }, ..Accounts::default() };
        let root = Accounts { users: [(1000, 1005)].into(), ..Accounts::default() };
        let root_without_namesake = Accounts::default();

        for (accounts, file, expected) in [
            (&admin, "600:tls/key=1", 1000),
            (&admin, "notes=1", 4321),
            (&admin, "644:.env=1", 1000),
            (&admin, "600:.env=1", 4321),
            (&root, "600:.env=1", 1000),
            (&root, "notes=1", 1005),
            (&root_without_namesake, "notes=1", 0),
        ] {
            let (path, entry) = from_words(file).pop_first().unwrap();
            let entry = Entry { owner: OPERATOR, ..entry };
            let mounted = Paths::from_iter(["tls", ".env"].map(dotted));

            let owner = accounts.owner(&path, &entry, &mounted, &Paths::from_iter(["./.env"]));

            assert_eq!(owner.uid, expected, "{file}");
        }
    }
}
