//! Builds the DNS entries of services, and selects the endpoint names that they replace.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_model::{DnsName, Endpoint, EndpointId, Label, NetworkId, NodeId, QualifiedName};
use weft_zone::Entry;

use super::DnsBuilder;
use crate::cluster::{ServiceView, services::choice::Replicas};

/// The names that resolve to a service, and so are removed from the DNS entries of endpoints.
#[derive(Default)]
pub(super) struct HiddenNames<'a> {
    /// The names of the services that were declared without a project. They are hidden on every
    /// endpoint.
    everywhere: BTreeSet<&'a str>,
    of_backends: BTreeMap<(NodeId, EndpointId), Vec<DnsName>>,
}

impl HiddenNames<'_> {
    pub(super) fn has(&self, node: NodeId, endpoint: &Endpoint, name: &DnsName) -> bool {
        self.everywhere.contains(name.as_str())
            || self.of_backends.get(&(node, endpoint.id)).is_some_and(|names| names.contains(name))
    }
}

/// The addresses of one project's ready backends.
#[derive(Default)]
struct Addresses {
    /// The addresses that the service's own name may resolve to.
    named: Vec<IpAddr>,
    all: Vec<IpAddr>,
}

impl<'a> DnsBuilder<'a> {
    /// Collects the names under which DNS must not return an endpoint: those that a declared
    /// service has taken, and the service name of a backend that must receive no connections.
    pub(super) fn hidden_names(&self, network: NetworkId) -> HiddenNames<'a> {
        let mut hidden = HiddenNames::default();
        for service in self.cluster.services(network) {
            if service.definition().is_some() && service.scope().is_none() {
                hidden.everywhere.insert(service.name.as_str());
            }

            let name = service.short_name();
            let is_named = self.named_backends(service);
            for backend in
                service.backends().filter(|backend| service.scope().is_some() || !is_named(backend))
            {
                let names = qualified(name, backend.endpoint.project().as_deref());
                let hidden_names =
                    hidden.of_backends.entry((backend.node, backend.endpoint.id)).or_default();
                hidden_names.extend(names.into_iter().chain([name.clone().into()]));
            }
        }
        hidden
    }

    /// Returns the DNS entries of `service`. Each Compose project of its backends gets separate
    /// entries, even if none of that project's backends is ready.
    ///
    /// Entries come in pairs. The main name, such as `web`, resolves to the VIPs, or to the
    /// backends if there is no VIP. `tasks.web` always resolves to the backends.
    pub(super) fn service_entries(&self, service: ServiceView<'_>) -> Vec<Entry> {
        let spans_projects = service.definition().is_some() && service.scope().is_none();
        if spans_projects { self.spanning_entries(service) } else { self.scoped_entries(service) }
    }

    /// Returns the entries of a service that is declared without a project, and so spans all
    /// projects. The bare name `web` stands for the whole service, whereas `web.shop` resolves to
    /// the backends in the project `shop`, and never to a VIP.
    fn spanning_entries(&self, service: ServiceView<'_>) -> Vec<Entry> {
        let name = service.short_name();
        let projects = self.addresses_by_project(service);

        let backends: Vec<_> = self.answering(service, Replicas::All).collect();
        let backend_ips = backends.iter().flat_map(|backend| backend.endpoint.ips()).collect();
        let addresses = if has_vip(service) {
            self.applied_vips(service)
        } else {
            let used = backends.into_iter().filter(self.used_backends(service, Replicas::All));
            used.flat_map(|backend| backend.endpoint.ips()).collect()
        };
        let mut entries = Vec::new();
        entries.extend([Entry::service(name.clone(), addresses), Entry::tasks(name, backend_ips)]);

        for (project, Addresses { named, all }) in projects {
            // A project that declares its own service with this name gets its entries from that
            // service instead.
            if !self.has_own_service(service, project.as_deref()) {
                let names = qualified(name, project.as_deref());
                entries.extend(project_entries(project, names, named, all));
            }
        }
        entries
    }

    /// Returns the entries of a service that is declared for a project, or is not declared at all.
    /// Each project gets both the bare name `web` and the qualified names, such as `web.shop`.
    fn scoped_entries(&self, service: ServiceView<'_>) -> Vec<Entry> {
        let name = service.short_name();
        let mut projects = self.addresses_by_project(service);
        if projects.is_empty()
            && let Some(scope) = service.scope()
        {
            // The service is declared for a project but has no backends. Its names must still
            // exist, so add the project without addresses.
            projects.extend(scope.projects().map(|project| (Some(project), Addresses::default())));
        }

        let mut entries = Vec::new();
        for (project, Addresses { named, all }) in projects {
            let mut names = qualified(name, project.as_deref());
            names.push(name.clone().into());

            let addresses = if has_vip(service) { self.applied_vips(service) } else { named };
            entries.extend(project_entries(project, names, addresses, all));
        }
        entries
    }

    /// Returns the VIPs of `service` that the kernel already translates.
    fn applied_vips(&self, service: ServiceView<'_>) -> Vec<IpAddr> {
        service.vips.iter().copied().filter(|ip| self.is_vip_applied(*ip)).collect()
    }

    /// Groups the addresses of the service's usable backends by project. A project whose backends
    /// are all unusable gets an empty entry.
    fn addresses_by_project(
        &self,
        service: ServiceView<'_>,
    ) -> BTreeMap<Option<String>, Addresses> {
        let mut projects: BTreeMap<_, Addresses> = BTreeMap::new();
        for backend in service.backends() {
            projects.entry(backend.endpoint.project()).or_default();
        }

        let is_named = self.named_backends(service);
        for backend in self.answering(service, Replicas::SameProject) {
            let addresses = projects.entry(backend.endpoint.project()).or_default();
            addresses.all.extend(backend.endpoint.ips());
            if is_named(&backend) {
                addresses.named.extend(backend.endpoint.ips());
            }
        }
        projects
    }

    /// Returns whether a service with the name of `spanning` is declared for `project`.
    fn has_own_service(&self, spanning: ServiceView<'_>, project: Option<&str>) -> bool {
        let Some(project) = project else { return false };
        let Some(name) = QualifiedName::new(spanning.name, project) else { return false };
        let Some(record_name) = name.record_name() else { return false };
        self.cluster.service(spanning.network, &record_name).is_some()
    }
}

fn has_vip(service: ServiceView<'_>) -> bool {
    service.definition().is_some_and(|definition| !definition.vips.is_empty())
}

/// Builds the pair of entries for one project: `names` resolve to `addresses`, and the same names
/// with the prefix `tasks.` resolve to `backends`.
fn project_entries(
    project: Option<String>,
    names: Vec<DnsName>,
    addresses: Vec<IpAddr>,
    backends: Vec<IpAddr>,
) -> [Entry; 2] {
    let task_names = names.iter().filter_map(|name| format!("tasks.{name}").parse().ok());
    let tasks = Entry::new(task_names.collect(), backends);
    let main = Entry::new(names, addresses);
    [main, tasks].map(|entry| Entry { project: project.clone(), ..entry })
}

/// Returns the names of the service `name` that include `project`, such as `web.shop`.
fn qualified(name: &Label, project: Option<&str>) -> Vec<DnsName> {
    project.map_or_default(|project| QualifiedName::dns_names(name, project))
}
