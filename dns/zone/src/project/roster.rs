//! The short names that belong to each project, even while no container answers for them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};
use weft_model::{Endpoint, Label, NetworkId, Pending, dependencies};

use crate::former::is_short_id;

/// Short names by project.
pub type ProjectNames = BTreeMap<String, BTreeSet<Label>>;

/// One host's account of the projects that have a container on it, running or not.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Roster {
    /// The names and dependencies of the host's containers.
    pub present: ProjectNames,
    /// The other names that existed anywhere in the lifetime of one of those containers.
    pub seen: ProjectNames,
}

/// The names that belong to this host's projects.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct OwnedNames {
    names: ProjectNames,
    /// The addresses of the local containers whose project is not known yet.
    unidentified: BTreeSet<(NetworkId, IpAddr)>,
}

impl OwnedNames {
    /// Combines the rosters of all hosts with the `local` endpoints.
    pub fn new<'a>(
        own: &'a Roster,
        peers: impl Iterator<Item = &'a Roster>,
        local: impl Iterator<Item = &'a Endpoint>,
    ) -> Self {
        let mut owned = Self { names: own.present.clone(), ..Self::default() };
        for endpoint in local {
            if let Some(project) = endpoint.project() {
                owned.names.entry(project).or_default().extend(short_names(endpoint));
            } else if Pending::of(&endpoint.labels) == Some(Pending::All) {
                owned.unidentified.extend(endpoint.ips().map(|ip| (endpoint.network, ip)));
            }
        }
        for (project, names) in peers.chain([own]).flat_map(|it| it.present.iter().chain(&it.seen))
        {
            if let Some(known) = owned.names.get_mut(project) {
                known.extend(names.iter().cloned());
            }
        }
        owned
    }

    /// Returns the names of `project`.
    pub fn of(&self, project: &str) -> impl Iterator<Item = &Label> {
        self.names.get(project).into_iter().flatten()
    }

    pub fn has(&self, project: &str, name: &Label) -> bool {
        self.names.get(project).is_some_and(|names| names.contains(name))
    }

    /// Returns the projects that have `name`.
    pub(crate) fn owners<'a>(&'a self, name: &'a Label) -> impl Iterator<Item = &'a str> {
        self.names.iter().filter(|it| it.1.contains(name)).map(|(project, _)| project.as_str())
    }

    pub(crate) fn is_unidentified(&self, network: NetworkId, address: IpAddr) -> bool {
        self.unidentified.contains(&(network, address))
    }
}

/// Returns the short names that `endpoint` shows to belong to its project: its own and those of its
/// dependencies. Omits the names that engines generate for each replica.
pub fn short_names(endpoint: &Endpoint) -> impl Iterator<Item = Label> {
    let name = endpoint.name.as_str();
    let is_generated = endpoint.service.as_ref().is_some_and(|service| {
        let after = name.split_once(service.as_str()).map(|(_, after)| after);
        after.is_some_and(|after| after.contains(|c: char| c.is_ascii_digit()))
    });
    let aliases = endpoint.aliases.iter().filter_map(|alias| alias.as_str().parse::<Label>().ok());
    let own = aliases.chain((!is_generated).then(|| endpoint.name.clone()));
    let own = own.filter(|name| !is_short_id(name.as_str()));
    own.chain(endpoint.service.clone()).chain(dependencies(&endpoint.labels))
}
