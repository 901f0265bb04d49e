//! Describes a host's files by how they differ from its record, which both sides have.
//!
//! A recorded path is expected to have its recorded version, and the owner of the entry before it.
//! Only the exceptions are sent, so the message for an untouched directory is nearly empty.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{
    paths::{Paths, text},
    tree::{Entry, Owner, Tree},
};

/// The [versions](Entry::version) that deployments have installed, by path.
pub type Versions = BTreeMap<PathBuf, BTreeSet<String>>;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Abridged {
    #[serde(with = "text::keys")]
    unexpected: Tree,
    /// The recorded paths that do not exist.
    missing: Paths,
}

impl Abridged {
    /// `tree` must have every recorded path that exists, and can have others.
    pub fn new(mut tree: Tree, recorded: &Versions) -> Self {
        let mut missing = Paths::default();
        let mut owner = Owner::default();
        for (path, versions) in recorded {
            let Some(entry) = tree.get(path) else {
                missing.insert(path);
                continue;
            };

            let is_expected = versions.first() == Some(&entry.version())
                && entry.owner == owner
                && !entry.is_dangling;
            owner = entry.owner;
            if is_expected {
                tree.remove(path);
            }
        }
        Self { unexpected: tree, missing }
    }

    /// Returns the whole description. An expected entry has neither a time nor a size.
    pub fn expand(self, recorded: &Versions) -> Option<Tree> {
        let mut tree = self.unexpected;
        let mut owner = Owner::default();
        for (path, versions) in recorded.iter().filter(|(path, _)| !self.missing.contains(path)) {
            if let Some(entry) = tree.get(path) {
                owner = entry.owner;
            } else {
                let entry = Entry::from_version(versions.first()?)?;
                tree.insert(path.clone(), Entry { owner, ..entry });
            }
        }
        Some(tree)
    }
}

/// Returns a checksum by which both sides know that they have the same versions.
pub fn versions_checksum(recorded: &Versions) -> String {
    let mut hasher = Sha256::new();
    for (path, versions) in recorded {
        hasher.update(format!("{:?} {versions:?}\n", text::encode(path)));
    }
    hex::encode(hasher.finalize())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use serde_json::json;
    use weft_model::CollectTree as _;

    use super::*;
    use crate::tree::Content;

    #[test]
    fn only_exceptions_are_sent() {
        let entry = |content| Entry { content, mode: 0o644, ..Entry::default() };
        let mut tree = Tree::new();
        for name in ["./a", "./deleted", "./edited", "./owned/1", "./owned/2", "./z"] {
            tree.insert(name.into(), entry(Content::File("sent".into())));
        }
        tree.insert("./directory".into(), entry(Content::Directory));
        tree.insert("./link".into(), entry(Content::Link("a b".into())));
        let recorded: Versions = tree
            .iter()
            .map(|(path, entry)| (path.clone(), [entry.version()].into()))
            .collect_tree();

        tree.remove(Path::new("./deleted"));
        for name in ["./edited", "./own"] {
            tree.insert(name.into(), entry(Content::File("written".into())));
        }
        for (_, entry) in tree.iter_mut().filter(|(path, _)| path.starts_with("./owned")) {
            entry.owner.uid = 33;
        }

        let abridged = Abridged::new(tree.clone(), &recorded);

        let sent = Paths::from_iter(abridged.unexpected.keys());
        assert_eq!(sent, Paths::from_iter(["./edited", "./own", "./owned/1", "./z"]));
        assert_eq!(json!(abridged.expand(&recorded).unwrap()), json!(tree));
    }
}
