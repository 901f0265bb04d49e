//! Lists the single-label names, such as `db`, that belong to each project. A name stays listed
//! while its container is stopped, so that it does not resolve to another project's container.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};
use weft_model::{CollectTree as _, DnsName, Endpoint, Label, NetworkId, Pending, dependencies};

use crate::former::is_short_id;

/// Short names by project.
pub type ProjectNames = BTreeMap<String, BTreeSet<Label>>;

/// The names of each project that has a running or stopped container on one host.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct ProjectList {
    /// The names of the host's containers.
    pub present: ProjectNames,
    /// The dependencies of the host's containers, and the project's other names that existed on any
    /// host during those containers' lifetime.
    pub seen: ProjectNames,
}

/// The names that belong to this host's projects.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct OwnedNames {
    names: ProjectNames,
    /// The addresses of the local containers whose project is not known yet.
    unidentified: BTreeSet<(NetworkId, IpAddr)>,
    /// The service and project of each local container whose aliases are not known yet.
    starting: BTreeSet<(Label, Option<String>)>,
}

impl OwnedNames {
    /// Combines the project lists of all hosts with the `local` endpoints.
    pub fn new<'a>(
        own: &'a ProjectList,
        peers: impl Iterator<Item = &'a ProjectList>,
        local: impl Iterator<Item = &'a Endpoint>,
    ) -> Self {
        let mut owned = Self { names: own.present.clone(), ..Self::default() };
        for endpoint in local {
            // Note the services whose aliases the engine has not reported yet.
            let is_starting = Pending::of(&endpoint.labels) == Some(Pending::Aliases);
            if let Some(service) = &endpoint.service
                && is_starting
                && !endpoint.is_one_off()
            {
                owned.starting.insert((service.clone(), endpoint.project()));
            }

            // A project owns its containers' names and the names that they depend on. If the labels
            // have not arrived, the project is unknown, so note the container's addresses instead.
            if let Some(project) = endpoint.project() {
                let names = short_names(endpoint).into_iter().chain(dependencies(&endpoint.labels));
                owned.names.entry(project).or_default().extend(names);
            } else if Pending::of(&endpoint.labels) == Some(Pending::All) {
                owned.unidentified.extend(endpoint.ips().map(|ip| (endpoint.network, ip)));
            }
        }

        // Add the listed names only to projects that run on this host, because its DNS server has
        // no other clients.
        let lists = peers.chain([own]);
        for (project, names) in lists.flat_map(|list| list.present.iter().chain(&list.seen)) {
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
        self.names
            .iter()
            .filter(|(_, names)| names.contains(name))
            .map(|(project, _)| project.as_str())
    }

    /// Returns whether `name` belongs to `project`, and is also the service of another project's
    /// container that is just starting on this host.
    pub(crate) fn is_starting_in_other_project(&self, project: &str, name: &Label) -> bool {
        self.starting
            .iter()
            .any(|(service, owner)| service == name && owner.as_deref() != Some(project))
            && self.has(project, name)
    }

    pub(crate) fn is_unidentified(&self, network: NetworkId, address: IpAddr) -> bool {
        self.unidentified.contains(&(network, address))
    }
}

/// Returns the single-label names of `endpoint` that count as belonging to its project.
pub fn short_names(endpoint: &Endpoint) -> BTreeSet<Label> {
    let names = endpoint.aliases.iter().map(DnsName::as_str).chain([endpoint.name.as_str()]);
    lasting_names(&endpoint.project().unwrap_or_default(), endpoint.service.as_ref(), names)
}

/// Returns the names that a container contributes to its project: `service`, and those of `names`
/// that are a single label. IDs and the names that engines generate for each replica are omitted.
pub fn lasting_names<'a>(
    project: &str,
    service: Option<&Label>,
    names: impl Iterator<Item = &'a str>,
) -> BTreeSet<Label> {
    names
        .filter(|name| !is_short_id(name))
        .filter(|name| service.is_none_or(|service| !is_generated(name, project, service.as_str())))
        .filter_map(|name| name.parse().ok())
        .chain(service.cloned())
        .collect_tree()
}

/// Returns whether `name` is Nomad's `SERVICE-ALLOCATION`, or Compose's `PROJECT-SERVICE-N`.
fn is_generated(name: &str, project: &str, service: &str) -> bool {
    let allocation = name.strip_prefix(service).and_then(|rest| rest.strip_prefix('-'));
    if allocation.is_some_and(|id| id.len() == 8 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
    {
        return true;
    }
    ['-', '_'].iter().any(|dash| name.contains(&format!("{project}{dash}{service}{dash}")))
}
