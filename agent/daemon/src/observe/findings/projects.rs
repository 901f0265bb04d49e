//! Reports the short names on which projects collide.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::FindingId;
use weft_control::{Snapshot, cluster::Cluster, names::project_lists::ProjectLists};
use weft_dns::{ClientKey, Collision};
use weft_model::{
    Capability, CollectTree as _, Endpoint, Label, Liveness, Network, NetworkId, QualifiedName,
    command,
};

use crate::findings::{Found, found};

/// Reports the `collisions` of local clients that still exist, and the hosts that cannot prevent any.
pub(super) fn findings(
    snapshot: &Snapshot,
    collisions: &[(ClientKey, Collision, Label)],
) -> Vec<Found> {
    let local = || snapshot.state.endpoints.by_id.values().map(|local| &local.endpoint);
    let mut all = BTreeMap::new();
    for ((network, address), collision, name) in collisions {
        let is_client =
            |it: &&Endpoint| it.network == *network && it.ips().any(|ip| Some(ip) == *address);
        let Some(client) = local().find(is_client) else { continue };
        let mut attached = local().filter(|it| it.sandbox == client.sandbox);
        let found = attached.find_map(|client| match collision {
            Collision::Ambiguous => ambiguous(&snapshot.cluster, client, name),
            Collision::Withheld => withheld(&snapshot.cluster, client, name),
        });
        all.extend(found.map(|found| ((found.id, found.subject.clone()), found)));
    }
    all.into_values().chain(outdated_hosts(&snapshot.cluster)).collect()
}

/// Returns the qualified names of the containers that have `name`, by project.
fn holders(
    cluster: &Cluster,
    network: NetworkId,
    name: &Label,
) -> BTreeMap<Option<String>, String> {
    let endpoints = cluster.endpoints(network).map(|placed| placed.endpoint);
    let named = endpoints.filter(|it| !it.is_one_off()).filter(|it| {
        it.service.as_ref() == Some(name) || it.names().any(|own| own.as_str() == name.as_str())
    });
    let qualified = |it: &Endpoint| {
        let service = it.service.as_ref().and_then(|service| QualifiedName::within(service, it));
        let unique = || if it.name == *name { it.id.short() } else { it.name.to_string() };
        service.map_or_else(unique, |name| name.to_string())
    };
    named.map(|endpoint| (endpoint.project(), qualified(endpoint))).collect_tree()
}

fn choices(holders: &BTreeMap<Option<String>, String>) -> String {
    Vec::from_iter(holders.values().map(String::as_str)).join(" or ")
}

fn ambiguous(cluster: &Cluster, client: &Endpoint, name: &Label) -> Option<Found> {
    let (network, holders) =
        (&cluster.network(client.network)?.name, holders(cluster, client.network, name));
    let project = client.project();
    let service = cluster.service_for(client, name).filter(|it| it.definition().is_some());
    let (problem, remedy) = match service {
        Some(service) if service.scope().is_some() => return None,
        Some(_) => {
            let own = QualifiedName::within(name, client)?;
            holders.keys().find(|holder| holder.is_some() && **holder != project)?;
            (
                format!(
                    "service {name} is declared for all projects, so {} can reach {}",
                    client.name,
                    choices(&holders)
                ),
                format!("run `{}`", command!("weft service create {} --network {}", own, network)),
            )
        }
        None if holders.keys().flatten().count() < 2
            || project.is_some() && holders.contains_key(&project) =>
        {
            return None;
        }
        None => (
            format!("{} uses the name {name}, which leads to several projects", client.name),
            format!("use {} instead", choices(&holders)),
        ),
    };
    let within = project.map(|it| format!(" in project {it}")).unwrap_or_default();
    let subject = format!("name {name}{within} of network {network}");
    Some(found(FindingId::NameAmbiguous, subject, format!("network {network}: {problem}"), remedy))
}

fn withheld(cluster: &Cluster, client: &Endpoint, name: &Label) -> Option<Found> {
    let (network, holders) =
        (&cluster.network(client.network)?.name, holders(cluster, client.network, name));
    let project = client.project()?;
    if holders.is_empty() || holders.contains_key(&Some(project.clone())) {
        return None;
    }
    let mut project_lists = ProjectLists::default();
    project_lists.update(cluster.members());
    let hosts = project_lists.iter().filter(|(_, project_list)| {
        [&project_list.present, &project_list.seen]
            .iter()
            .any(|it| it.get(&project).is_some_and(|it| it.contains(name)))
    });
    let hosts: Vec<_> = hosts.map(|(node, _)| cluster.node_name(node)).collect();
    Some(found(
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
    ))
}

/// Reports each older agent that serves a project whose service shares its name with another's.
fn outdated_hosts(cluster: &Cluster) -> Vec<Found> {
    let members = cluster.members().filter(|member| member.liveness != Liveness::Left);
    let old = members.filter_map(|it| Some((it.id, it.node.as_ref()?)));
    let mut old: BTreeMap<_, _> =
        old.filter(|(_, node)| !node.supports(Capability::Projects)).collect_tree();
    let mut all = Vec::new();
    for network in cluster.networks() {
        if old.is_empty() {
            break;
        }
        let shared = shared_names(cluster, network);
        for placed in cluster.endpoints(network.id) {
            let Some((project, name)) =
                placed.endpoint.project().and_then(|it| shared.get_key_value(&it))
            else {
                continue;
            };
            let Some(node) = old.remove(&placed.node) else { continue };
            all.push(found(
                FindingId::NameAmbiguous,
                format!("node {}", node.name),
                format!(
                    "node {} runs weft {}, so its containers of project {project} can reach another \
                     project's {name} while their own is down",
                    node.name, node.version
                ),
                format!("upgrade weft on {}", node.name),
            ));
        }
    }
    all
}

/// Returns, for each project, a service name that another project has too.
fn shared_names<'a>(cluster: &'a Cluster, network: &Network) -> BTreeMap<String, &'a Label> {
    let mut projects: BTreeMap<&Label, BTreeSet<String>> = BTreeMap::new();
    for endpoint in cluster.endpoints(network.id).map(|placed| placed.endpoint) {
        if let Some(service) = &endpoint.service {
            projects.entry(service).or_default().extend(endpoint.project());
        }
    }
    let shared = projects.into_iter().filter(|(_, projects)| projects.len() > 1);
    shared
        .flat_map(|(name, projects)| projects.into_iter().map(move |it| (it, name)))
        .collect_tree()
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, endpoint, network};
    use weft_model::Service;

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
        let spanning = two_projects(&app).service(1, 1, &Service::bare(db.clone(), app.id)).build();
        let remedy = ambiguous(&spanning, &client("prod"), &db).unwrap().remedy;
        assert_eq!(remedy, "run `weft service create db.prod --network app`");
    }

    #[test]
    fn only_older_hosts_with_a_colliding_project_are_named() {
        let downgrade = |node: &mut weft_model::Node| {
            node.capabilities = [Capability::Policies].into_iter().collect()
        };
        let cluster =
            two_projects(&network(1, "app")).change_node(2, downgrade).change_node(3, downgrade);
        let subjects: Vec<_> =
            outdated_hosts(&cluster.build()).into_iter().map(|it| it.subject).collect();
        assert_eq!(subjects, ["node h2"]);
    }
}
