//! The facts about the services' data that do not belong to one host.
//!
//! An item is a volume or a path with data.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weft_executor::{paths::Paths, protocol::system::User};

use super::records::Item;
use crate::read::record::Nodes;

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct DataFacts {
    /// The files that Git tracks in the writable paths without a declaration.
    pub(crate) tracked: Paths,
    pub(crate) lacks_git: bool,
    #[serde(with = "super::by_item")]
    pub(crate) paths: BTreeMap<Item, DataPath>,
    /// The Unix time in nanoseconds of each file by which the operator has chosen a copy, by name.
    pub(crate) answers: BTreeMap<String, i64>,
    /// The mounts whose source depends on the user who runs Compose.
    pub(crate) user_mounts: Vec<UserMount>,
}

/// An item that is a path.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct DataPath {
    /// The sets of hosts on which it is the same storage, such as one NFS export.
    pub(crate) shared_by: Vec<Nodes>,
    /// This host, if the path is exactly Git's version here.
    pub(crate) clean_checkouts: Nodes,
    /// Another directory on this host in which the project has the path.
    pub(crate) other_checkout: Option<String>,
}

/// Stands for the user's name while Compose reads the project.
pub(crate) const USER_MARK: &str = "weft-user-name";

#[derive(Deserialize, Serialize)]
pub(crate) struct UserMount {
    pub(crate) service: String,
    pub(crate) target: String,
    /// The source for the user who runs this command.
    pub(crate) source: String,
    /// The part of the source after the home directory, or else the whole source. It can have
    /// [`USER_MARK`].
    pub(crate) pattern: String,
    pub(crate) is_in_home: bool,
}

impl UserMount {
    pub(crate) fn path_for(&self, user: &User) -> String {
        let home = if self.is_in_home { user.home.trim_end_matches('/') } else { "" };
        format!("{home}{}", self.pattern.replace(USER_MARK, &user.name))
    }
}
