//! Reports services whose replicas each have a separate volume, so that clients see different data
//! depending on the replica.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::FindingId;
use weft_control::{
    cluster::{Backend, BackendState, Cluster},
    projection::weight,
};
use weft_host::container::{
    labels::{REPLICATED, VOLUME, is_replicated},
    naming::SERVICE,
};
use weft_model::{CollectTree as _, Endpoint, Label, NodeId, Prefer, dependencies};
use weft_shell::command;

use crate::findings::{Found, found};

/// The replicas of one service and project that have their own volumes.
#[derive(Default)]
struct Copies<'a> {
    hosts: BTreeSet<NodeId>,
    volumes: BTreeSet<&'a str>,
    is_standby: bool,
    /// The service's name in its Compose file, which can differ from its name in weft.
    compose_service: Option<&'a str>,
}

impl<'a> Copies<'a> {
    fn add(&mut self, backend: &Backend<'a>, volume: &'a str) {
        self.compose_service = backend.endpoint.labels.get(SERVICE).map(String::as_str);
        self.is_standby |= backend.prefer() == Prefer::Standby;
        self.hosts.insert(backend.node);
        self.volumes.insert(volume);
    }

    fn is_split(&self) -> bool {
        self.hosts.len() > 1
    }
}

/// Reports each service whose clients reach separate copies of its data on several hosts.
pub(super) fn split_data(cluster: &Cluster) -> Vec<Found> {
    let mut findings = Vec::new();
    let mut subjects = BTreeSet::new();

    for service in cluster.networks().flat_map(|network| cluster.services(network.id)) {
        let mut by_project: BTreeMap<_, Copies<'_>> = BTreeMap::new();
        for backend in service.backends() {
            if let Some(volume) = own_volume(backend.endpoint)
                && serves_data(cluster, &backend)
            {
                by_project.entry(backend.endpoint.project()).or_default().add(&backend, volume);
            }
        }

        for (project, copies) in by_project.into_iter().filter(|(_, copies)| copies.is_split()) {
            let finding = describe(cluster, service.short_name(), project, &copies);
            // Report a service once, even if it is on several networks.
            if subjects.insert(finding.subject.clone()) {
                findings.push(finding);
            }
        }
    }
    findings
}

/// Returns the path of the container's writable volume, unless the container is marked as replicated.
fn own_volume(endpoint: &Endpoint) -> Option<&str> {
    if is_replicated(&endpoint.labels) {
        return None;
    }
    endpoint.labels.get(VOLUME).map(String::as_str)
}

/// Returns whether clients can get the backend's data, now or after a failover. An active/standby
/// service that no container depends on is assumed to be a proxy, whose volume holds only
/// certificates.
fn serves_data(cluster: &Cluster, backend: &Backend<'_>) -> bool {
    matches!(backend.state, BackendState::Ready | BackendState::Standby)
        && weight(backend.endpoint) > 0
        && (backend.prefer() != Prefer::Standby || is_dependency(cluster, backend.endpoint))
}

/// Returns whether a container of the same Compose project depends on the endpoint's service.
fn is_dependency(cluster: &Cluster, endpoint: &Endpoint) -> bool {
    let in_file = endpoint.labels.get(SERVICE);
    let name = in_file.and_then(|name| name.parse().ok()).or_else(|| endpoint.service.clone());
    cluster.endpoints(endpoint.network).any(|other| {
        dependencies(&other.endpoint.labels).any(|needed| Some(&needed) == name.as_ref())
            && other.endpoint.project() == endpoint.project()
    })
}

fn describe(
    cluster: &Cluster,
    name: &Label,
    project: Option<String>,
    copies: &Copies<'_>,
) -> Found {
    let mut subject = format!("service {name}");
    let mut remedy = String::from("keep the replica that has the data and remove the others");
    if let Some(project) = project {
        subject += &format!(" of project {project}");
        let place = command!(
            "weft compose deploy --place {}=HOST",
            copies.compose_service.unwrap_or(name.as_str())
        );
        remedy += &format!("; then keep it on that host with `{place}`");
    }

    remedy += &format!(
        ". If the replicas copy their data to each other or need none in common, add the label \
         {REPLICATED}=true"
    );
    found(FindingId::DataSplit, &subject, problem(cluster, &subject, copies), remedy)
        .about_service(name)
}

fn problem(cluster: &Cluster, subject: &str, copies: &Copies<'_>) -> String {
    let hosts = host_names(cluster, &copies.hosts);
    let volumes = copies.volumes.iter().copied().collect::<Vec<_>>().join(" or ");
    let traffic =
        if copies.is_standby { "fail over to each other" } else { "share its connections" };

    format!(
        "the replicas of {subject} on {hosts} {traffic}, but each has its own writable volume at \
         {volumes}, so clients can get different data"
    )
}

fn host_names(cluster: &Cluster, hosts: &BTreeSet<NodeId>) -> String {
    let names: BTreeSet<_> = hosts.iter().map(|host| cluster.node_name(*host)).collect_tree();
    names.into_iter().collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, network};
    use weft_model::Service;

    use super::*;

    #[test]
    fn own_volumes_on_two_hosts_are_reported() {
        let app = network(1, "app");
        let findings = |node, key: &str, value: &str| {
            let mut builder = Builder::default().node(1).node(2).network(1, &app);
            for (node, name, ip) in [(1, "db-1", "10.1.0.8"), (node, "db-2", "10.1.0.9")] {
                builder = builder.endpoint(node, &app, name, ip);
                builder = builder.change_endpoint(node, &app, ip, |endpoint| {
                    endpoint.service = "db".parse().ok();
                    let labels = [("com.docker.compose.project", "shop"), (VOLUME, "/data")];
                    let own = (name == "db-2").then_some((key, value));
                    let labels = labels.into_iter().chain(own);
                    endpoint.labels = labels.map(|(key, text)| (key.into(), text.into())).collect();
                    endpoint.labels.retain(|_, value| !value.is_empty());
                });
            }
            if key == "weft.prefer" {
                let bare = Service::bare("db".parse().unwrap(), app.id);
                builder = builder.service(1, 1, &Service { prefer: Prefer::Standby, ..bare });
            }
            split_data(&builder.build())
        };
        let [found] = &findings(2, REPLICATED, "false")[..] else { panic!("expected one finding") };
        assert_eq!(found.subject, "service db of project shop");
        assert!(found.problem.contains("h1, h2") && found.problem.contains("/data"), "{found:?}");
        assert!(!found.remedy.contains("profile") && !found.remedy.contains("standby"));
        assert!(found.remedy.contains("--place db=HOST"), "{found:?}");
        for (node, key, value) in [
            (1, VOLUME, "/data"),
            (2, VOLUME, ""),
            (2, REPLICATED, "true"),
            (2, "weft.prefer", "standby"),
            (2, "weft.weight", "0"),
            (2, "com.docker.compose.project", "blog"),
            (2, "com.docker.compose.oneoff", "True"),
        ] {
            assert_eq!(findings(node, key, value), [], "{key}={value} on h{node}");
        }
    }

    #[test]
    fn standby_dependency_is_reported() {
        let app = network(1, "app");
        let findings = |project: &str| {
            let bare = Service::bare("db".parse().unwrap(), app.id);
            let builder = replicas().endpoint(1, &app, "web", "10.1.0.7");
            let builder = builder.change_endpoint(1, &app, "10.1.0.7", |endpoint| {
                let needs = "db:service_started:false";
                endpoint.labels.insert("com.docker.compose.project".into(), project.into());
                endpoint.labels.insert("com.docker.compose.depends_on".into(), needs.into());
            });
            split_data(&builder.service(1, 1, &Service { prefer: Prefer::Standby, ..bare }).build())
        };
        let [found] = &findings("shop")[..] else { panic!("expected one finding") };
        assert!(found.problem.contains("h1, h2 fail over"), "{found:?}");
        assert_eq!(findings("blog"), []);
    }

    /// Runs the service `db` of project `shop` on two hosts, each with a volume.
    fn replicas() -> Builder {
        let app = network(1, "app");
        let mut builder = Builder::default().node(1).node(2).network(1, &app);
        for (node, name, ip) in [(1, "db-1", "10.1.0.8"), (2, "db-2", "10.1.0.9")] {
            builder = builder.endpoint(node, &app, name, ip);
            builder = builder.change_endpoint(node, &app, ip, |endpoint| {
                endpoint.service = "db".parse().ok();
                endpoint.labels.insert("com.docker.compose.project".into(), "shop".into());
                endpoint.labels.insert(VOLUME.into(), "/data".into());
            });
        }
        builder
    }
}
