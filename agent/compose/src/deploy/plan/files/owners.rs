//! Chooses the owner of each file on another host.
//!
//! Containers see numeric owners, so a mounted path keeps them. Any other file is for the people
//! who operate the project, and they can have other numbers on each host.

use std::path::Path;

use weft_executor::{
    paths::Paths,
    tree::{Entry, Owner},
};

use crate::deploy::facts::files::Namesakes;

pub(super) struct Rules<'a> {
    /// The SSH user.
    pub(super) login: Owner,
    pub(super) namesakes: &'a Namesakes,
    pub(super) mounted: &'a Paths,
    /// The files that Compose reads.
    pub(super) inputs: &'a Paths,
}

impl Rules<'_> {
    pub(super) fn owner(&self, path: &Path, entry: &Entry) -> Owner {
        if self.mounted.covers(path) && !self.is_needed_by_login(path, entry) {
            return entry.owner;
        }

        // Without a namesake, the number could belong to a stranger.
        Owner {
            uid: self.namesakes.users.get(&entry.owner.uid).copied().unwrap_or(self.login.uid),
            gid: self.namesakes.groups.get(&entry.owner.gid).copied().unwrap_or(self.login.gid),
        }
    }

    /// Returns whether Compose, which runs as the SSH user, only works if that user owns `entry`.
    fn is_needed_by_login(&self, path: &Path, entry: &Entry) -> bool {
        let access = if entry.is_directory() { 0o005 } else { 0o004 };
        let is_private_input = self.inputs.has_within(path) && entry.mode & access != access;
        self.login.uid != 0 && (path == Path::new(".") || is_private_input)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::from_words;

    const OPERATOR: Owner = Owner { uid: 1000, gid: 1000 };

    #[test]
    fn only_mounted_paths_keep_their_numbers() {
        let root_without_namesake = Rules {
            login: Owner::default(),
            namesakes: &Namesakes::default(),
            mounted: &Paths::from_iter(["./tls", "./.env"]),
            inputs: &Paths::from_iter(["./.env"]),
        };
        let namesakes = Namesakes { users: [(1000, 1005)].into(), ..Namesakes::default() };
        let root = Rules { namesakes: &namesakes, ..root_without_namesake };
        let admin = Rules { login: Owner { uid: 4321, gid: 4321 }, ..root_without_namesake };

        for (rules, file, expected) in [
            (&admin, "600:tls/key=1", 1000),
            (&admin, "notes=1", 4321),
            (&admin, "644:.env=1", 1000),
            (&admin, "600:.env=1", 4321),
            (&root, "600:.env=1", 1000),
            (&root, "notes=1", 1005),
            (&root_without_namesake, "notes=1", 0),
        ] {
            let (path, entry) = from_words(file).pop_first().unwrap();

            let owner = rules.owner(&path, &Entry { owner: OPERATOR, ..entry });

            assert_eq!(owner.uid, expected, "{file}");
        }
    }
}
