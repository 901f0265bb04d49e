//! Reports names that several projects on one network use, such as a `db` service in two Compose
//! projects. A client may then reach the wrong project's container, or get no address.

use std::collections::BTreeMap;

use weft_api::types::FindingId;
use weft_control::{
    Snapshot, captures::Capture, cluster::Cluster, records::project_lists::ProjectLists,
};
use weft_dns::{ClientKey, Collision};
use weft_model::{CollectTree as _, Endpoint, Label, NetworkId, QualifiedName};

use crate::findings::{Found, Subject, found};

/// Reports the services and allow policies whose bare names match in several projects.
pub(super) fn captures(cluster: &Cluster) -> Vec<Found> {
    let mut findings = Vec::new();
    for network in cluster.networks() {
        for Capture { object, name, projects, remedy } in cluster.captures(network) {
            let network = &network.name;
            let problem = format!(
                "{object} on network {network} matches {name} in {}",
                projects.join(" and ")
            );
            let subject = Subject::in_network(object, network);
            findings.push(found(FindingId::NameAmbiguous, subject, problem, remedy));
        }
    }
    findings
}

/// Reports the name `collisions` that affect running local containers.
pub(super) fn findings(
    snapshot: &Snapshot,
    collisions: &[(ClientKey, Collision, Label)],
) -> Vec<Found> {
    let local = || snapshot.state.endpoints.by_id.values().map(|local| &local.endpoint);
    let mut by_subject = BTreeMap::new();
    for ((network, address), collision, name) in collisions {
        let is_client = |endpoint: &&Endpoint| {
            endpoint.network == *network && endpoint.ips().any(|ip| Some(ip) == *address)
        };
        let Some(client) = local().find(is_client) else { continue };

        // The name may collide on any of the client's networks, so try each of its endpoints.
        let mut attached = local().filter(|endpoint| endpoint.sandbox == client.sandbox);
        let finding = attached.find_map(|client| match collision {
            Collision::Ambiguous => ambiguous(&snapshot.cluster, client, name),
            Collision::Withheld => withheld(&snapshot.cluster, client, name),
        });
        if let Some(finding) = finding {
            by_subject.insert((finding.id, finding.subject.clone()), finding);
        }
    }
    by_subject.into_values().collect()
}

/// Finds the containers on `network` that have `name`. Returns, for each of their projects, an
/// unambiguous name that clients can use instead. The key is `None` for containers outside any
/// project.
fn holders(
    cluster: &Cluster,
    network: NetworkId,
    name: &Label,
) -> BTreeMap<Option<String>, String> {
    let endpoints = cluster.endpoints(network).map(|placed| placed.endpoint);
    let named = endpoints.filter(|endpoint| !endpoint.is_one_off()).filter(|endpoint| {
        endpoint.service.as_ref() == Some(name)
            || endpoint.names().any(|alias| alias.as_str() == name.as_str())
    });
    named.map(|endpoint| (endpoint.project(), unambiguous_name(endpoint, name))).collect_tree()
}

/// Returns a name that clients can use for `endpoint` in place of the `shared` one.
fn unambiguous_name(endpoint: &Endpoint, shared: &Label) -> String {
    match endpoint.service.as_ref().and_then(|service| QualifiedName::within(service, endpoint)) {
        Some(qualified) => qualified.to_string(),
        None if endpoint.name == *shared => endpoint.id.short(),
        None => endpoint.name.to_string(),
    }
}

fn choices(holders: &BTreeMap<Option<String>, String>) -> String {
    holders.values().map(String::as_str).collect::<Vec<_>>().join(" or ")
}

/// Reports that `name` can lead `client` to the containers of several projects.
fn ambiguous(cluster: &Cluster, client: &Endpoint, name: &Label) -> Option<Found> {
    let network = &cluster.network(client.network)?.name;
    let holders = holders(cluster, client.network, name);
    let project = client.project();

    // The name is ambiguous only if the client's project lacks it, and at least two others have it.
    let is_in_own_project = project.is_some() && holders.contains_key(&project);
    if is_in_own_project || holders.keys().flatten().count() < 2 {
        return None;
    }

    let within = project.map_or_default(|project| format!(" in project {project}"));
    let subject = format!("name {name}{within} of network {network}");
    let problem = format!(
        "network {network}: {} uses the name {name}, which leads to several projects",
        client.name
    );
    let remedy = format!("use {} instead", choices(&holders));
    Some(found(FindingId::NameAmbiguous, subject, problem, remedy).about_network(network))
}

/// Reports that `client` gets no address for `name`, because only other projects are running it.
fn withheld(cluster: &Cluster, client: &Endpoint, name: &Label) -> Option<Found> {
    let network = &cluster.network(client.network)?.name;
    let holders = holders(cluster, client.network, name);
    let project = client.project()?;
    if holders.is_empty() || holders.contains_key(&Some(project.clone())) {
        return None;
    }

    // Each host publishes a list of the service names in its projects. Find the hosts that list
    // this name for the client's project, so that the remedy can name them.
    let mut project_lists = ProjectLists::default();
    project_lists.update(cluster.members());
    let hosts = project_lists.iter().filter(|(_, project_list)| {
        [&project_list.present, &project_list.seen]
            .iter()
            .any(|projects| projects.get(&project).is_some_and(|names| names.contains(name)))
    });
    let hosts: Vec<_> = hosts.map(|(node, _)| cluster.node_name(node)).collect();

    let finding = found(
        FindingId::NameWithheld,
        format!("name {name} in project {project} of network {network}"),
        format!(
            "{} gets no address for {name}, because project {project} has its own {name}, which is \
             not running on network {network}",
            client.name
        ),
        format!(
            "start it, or use {}; to drop it from the project, remove it and any depends_on, and \
             recreate the project's containers on {}",
            choices(&holders),
            hosts.join(", ")
        ),
    );
    Some(finding.about_network(network))
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, endpoint, network};
    use weft_model::{Network, Service};

    use super::*;

    fn two_projects(app: &Network) -> Builder {
        let hosts = Builder::default().node(1).node(2).node(3).network(1, app);
        [(1, "prod", "10.1.0.8"), (2, "staging", "10.1.0.9")].into_iter().fold(
            hosts,
            |all, (node, project, ip)| {
                all.endpoint(node, app, &format!("{project}-db-1"), ip).change_endpoint(
                    node,
                    app,
                    ip,
                    |own| {
                        own.service = "db".parse().ok();
                        own.labels.insert("com.docker.compose.project".into(), project.into());
                    },
                )
            },
        )
    }

    #[test]
    fn findings_name_the_qualified_forms() {
        let (app, db) = (network(1, "app"), "db".parse().unwrap());
        let client = |project: &str| {
            let mut own = endpoint(&app, "api-1", "10.1.0.20");
            own.labels.insert("com.docker.compose.project".into(), project.into());
            own
        };
        let cluster = two_projects(&app).build();
        for check in [ambiguous, withheld] {
            let remedy = check(&cluster, &client("blog"), &db).unwrap().remedy;
            assert!(remedy.contains("use db.prod or db.staging"), "{remedy}");
            assert!(check(&cluster, &client("prod"), &db).is_none());
        }
    }

    #[test]
    fn service_for_several_projects_is_reported() {
        let app = network(1, "app");
        assert_eq!(captures(&two_projects(&app).build()), []);

        let db = Service::bare("db".parse().unwrap(), app.id);
        let findings = captures(&two_projects(&app).service(1, 1, &db).build());

        let [Found { subject, remedy, .. }] = &findings[..] else { panic!("{findings:?}") };
        assert_eq!(subject, "service db in network app");
        assert!(remedy.contains("--vip none && weft service rm db --network app`"), "{remedy}");
        for project in ["prod", "staging"] {
            let offer = format!("for project {project}, run `weft service create db.{project} ");
            assert!(remedy.contains(&offer), "{remedy}");
        }
    }
}
