//! Requests about the host itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    net::IpAddr,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::docker::{Bridge, Containers, Volume};
use crate::tree::Owner;

/// Takes the host's deployment lock, which lasts until the login ends.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Lock {
    /// The time for which to wait if another command holds the lock.
    pub wait: Duration,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum LockResult {
    Acquired,
    /// Another command holds the lock. An older release does not record its project.
    Taken {
        project: Option<String>,
    },
}

/// Does nothing, and so tests the login.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Ping;

/// Reads everything about the host that does not depend on the project.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct InspectHost;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Inspection {
    pub system: System,
    /// The containers of all projects.
    pub containers: Containers,
    pub volumes: Vec<Volume>,
    /// The names of Docker's networks.
    pub networks: BTreeSet<String>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct System {
    pub compose_version: String,
    /// Docker's data directory.
    pub docker_root: String,
    /// The first user and group of Docker's `userns-remap`, as `UID.GID`.
    pub user_mapping: Option<String>,
    /// The architecture of Docker, such as `amd64`.
    pub architecture: String,
    /// The SSH user's name.
    pub login_name: String,
    pub login: Owner,
    /// Root, the ordinary users, and the names of the directories in `/home`.
    pub users: Vec<User>,
    pub addresses: BTreeSet<IpAddr>,
    /// Whether programs may bind to an IPv4 address that the host lacks.
    pub binds_any_ipv4: bool,
    /// The same for IPv6.
    pub binds_any_ipv6: bool,
}

#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct User {
    pub name: String,
    pub home: String,
}

/// Names a firewall chain with a rule that may drop forwarded traffic by the bridge's subnet or
/// interface. Docker's own rules do not count.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct FindBridgeRule {
    pub bridge: Bridge,
}

/// Looks up users and groups by their names.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct FindAccounts {
    pub users: BTreeSet<String>,
    pub groups: BTreeSet<String>,
}

/// The IDs of those users and groups that exist.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Namesakes {
    pub users: BTreeMap<String, u32>,
    pub groups: BTreeMap<String, u32>,
}

/// A Compose command that has the login's own streams. It finds the containers by the project's
/// name, so it needs none of the project's files.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Foreground {
    pub project: String,
    pub verb: ForegroundVerb,
    pub arguments: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum ForegroundVerb {
    Exec,
    /// Ends with its input, or it would follow a quiet log for ever.
    Logs,
}

/// Keeps a command in a private file until the login ends, so that another login can run it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct StoreForeground {
    pub command: Foreground,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct StoredForeground {
    /// The path of the executor's binary.
    pub binary: String,
    pub file: String,
}
