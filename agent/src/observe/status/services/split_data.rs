//! The finding about replicas that share a service's traffic but not its data.

use std::collections::{BTreeMap, BTreeSet};

use weft_control::{
    cluster::{Backend, Cluster},
    projection::weight,
};
use weft_model::{Label, NodeId, Prefer};

use crate::{
    api::{
        findings::{Found, found},
        types::FindingId,
    },
    labels::{REPLICATED, VOLUME, is_replicated},
};

/// The replicas of one service and project that have their own volumes.
#[derive(Default)]
struct Copies<'a> {
    hosts: BTreeSet<NodeId>,
    volumes: BTreeSet<&'a str>,
}

/// Reports each service whose clients reach separate copies of its data on several hosts.
pub(in crate::observe::status) fn split_data(cluster: &Cluster) -> Vec<Found> {
    let mut all = Vec::new();
    for service in cluster.networks().flat_map(|network| cluster.services(network.id)) {
        let mut by_project: BTreeMap<_, Copies<'_>> = BTreeMap::new();
        for backend in service.backends().filter(shares_traffic) {
            let labels = &backend.endpoint.labels;
            let Some(volume) = labels.get(VOLUME).filter(|_| !is_replicated(labels)) else {
                continue;
            };
            let copies = by_project.entry(backend.endpoint.project()).or_default();
            copies.hosts.insert(backend.node);
            copies.volumes.insert(volume);
        }
        let split = by_project.into_iter().filter(|(_, copies)| copies.hosts.len() > 1);
        all.extend(
            split
                .map(|(project, copies)| describe(cluster, service.short_name(), project, &copies)),
        );
    }
    // A service that is on several networks has one finding.
    let mut seen = BTreeSet::new();
    all.retain(|finding| seen.insert(finding.subject.clone()));
    all
}

fn shares_traffic(backend: &Backend<'_>) -> bool {
    backend.state.is_ready() && weight(backend.endpoint) > 0 && backend.prefer() != Prefer::Standby
}

fn describe(
    cluster: &Cluster,
    name: &Label,
    project: Option<String>,
    copies: &Copies<'_>,
) -> Found {
    let (subject, prevention) = match project {
        Some(project) => (
            format!("service {name} of project {project}"),
            format!(
                "; then give {name} a Compose profile, or start the other services with `docker \
                 compose up --no-deps`"
            ),
        ),
        None => (format!("service {name}"), String::new()),
    };
    let hosts: BTreeSet<_> = copies.hosts.iter().map(|host| cluster.node_name(*host)).collect();
    let hosts = Vec::from_iter(hosts).join(", ");
    let volumes = Vec::from_iter(copies.volumes.iter().copied()).join(" or ");
    found(
        FindingId::DataSplit,
        &subject,
        format!(
            "the replicas of {subject} on {hosts} share its connections, but each has its own \
             writable volume at {volumes}, so clients can get different data"
        ),
        format!(
            "keep the replica that has the data and remove the others{prevention}. If the replicas \
             copy their data to each other or need none in common, add the label {REPLICATED}=true"
        ),
    )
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
        assert!(found.remedy.contains("--no-deps") && !found.remedy.contains("standby"));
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
}
