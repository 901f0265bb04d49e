//! Selects the part of a service that a name stands for: all of it, or one project's backends.
//!
//! For example, if the projects `shop` and `blog` both run an undeclared service `db`, the cluster
//! has one service `db` with the backends of both. The status can show it as one part for each
//! project.

use std::collections::BTreeSet;

use weft_control::cluster::{Backend, Cluster, ServiceView};
use weft_model::{
    CollectTree as _, Endpoint, Label, NetworkId, Publication, QualifiedName, Service,
    ServiceRecord,
};

pub(super) struct Part<'a> {
    pub(super) whole: ServiceView<'a>,
    /// The service record name for this part, whether or not such a record exists.
    pub(super) name: Label,
    is_whole: bool,
}

impl<'a> Part<'a> {
    /// Finds the service `name`. If there is none and `name` is qualified with a project, returns
    /// that project's backends of the unqualified service, if it has any.
    pub(super) fn find(cluster: &'a Cluster, network: NetworkId, name: &Label) -> Option<Self> {
        if let Some(whole) = cluster.service(network, name) {
            return Some(Self::whole(whole));
        }
        let whole = cluster.service(network, &QualifiedName::of_record(name)?.service)?;
        let part = Self { whole, name: name.clone(), is_whole: false };
        let has_backends = part.backends().next().is_some();
        has_backends.then_some(part)
    }

    /// Returns the services of `network`. With `by_project`, an undeclared service whose name several
    /// projects use has one part for each.
    pub(super) fn all(cluster: &'a Cluster, network: NetworkId, by_project: bool) -> Vec<Self> {
        // Collect the names of the services that are declared for a single project.
        let scoped =
            cluster.services(network).filter_map(|service| Some(&service.scope()?.service));
        let scoped: BTreeSet<&Label> = scoped.collect_tree();

        let mut parts = Vec::new();
        for whole in cluster.services(network) {
            let may_split = by_project && whole.definition().is_none();
            if may_split && let Some(names) = names_if_shared(whole, &scoped) {
                parts.extend(names.into_iter().map(|name| Self { whole, name, is_whole: false }));
            } else {
                parts.push(Self::whole(whole));
            }
        }
        parts
    }

    fn whole(whole: ServiceView<'a>) -> Self {
        Self { whole, name: whole.name.clone(), is_whole: true }
    }

    pub(super) fn definition(&self) -> Option<&'a Service> {
        if self.is_whole { self.whole.definition() } else { None }
    }

    pub(super) fn record(&self) -> Option<&'a ServiceRecord> {
        if self.is_whole { self.whole.record } else { None }
    }

    pub(super) fn backends(&self) -> impl Iterator<Item = Backend<'a>> {
        self.whole.backends().filter(|backend| self.has(backend))
    }

    /// Returns the ports that are published because of these backends' labels.
    pub(super) fn label_ports(&self) -> impl Iterator<Item = &'a Publication> {
        let ports = self.whole.published().filter(|_| self.whole.is_from_labels());
        ports.filter(|port| self.whole.backends_of(port).any(|backend| self.has(&backend)))
    }

    fn has(&self, backend: &Backend<'_>) -> bool {
        self.is_whole || part_name(self.whole.name, backend.endpoint) == self.name
    }
}

/// Returns the name of each project's part of `service` if several projects use the service's name,
/// and otherwise `None`.
///
/// `scoped` has the names of the services that are declared for a single project. A project that
/// has declared its own service with the same name counts as a further user of the name.
fn names_if_shared(service: ServiceView<'_>, scoped: &BTreeSet<&Label>) -> Option<BTreeSet<Label>> {
    let mut names = BTreeSet::new();
    names.extend(service.backends().map(|backend| part_name(service.name, backend.endpoint)));

    let users = names.len() + usize::from(scoped.contains(service.name));
    (users > 1).then_some(names)
}

fn part_name(service: &Label, endpoint: &Endpoint) -> Label {
    let qualified = QualifiedName::within(service, endpoint).and_then(|name| name.record_name());
    qualified.unwrap_or_else(|| service.clone())
}
