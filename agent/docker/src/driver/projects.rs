//! Lists Docker's containers of the projects that use weft, including those that do not run.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use weft_findings::{FindingId, Found, found};
use weft_model::{Chain, CollectTree as _, Label, dependencies, project_of};
use weft_zone::{Container, lasting_names};

use super::{jobs::Context, lost_networks, names, stranded};
use crate::{
    api::{ApiRequest, ClientError, ContainerSummary, NetworkInspect},
    effect::{Output, Topic},
    identifiers::{has_inherited_labels, is_weft_driver},
};

/// The minimum time between two listings.
const PAUSE: Duration = Duration::from_millis(250);

const INSPECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Updates the driver's list whenever the watcher reports that it may be outdated.
pub(super) async fn follow(cx: Context) {
    let mut aliases: BTreeMap<String, BTreeSet<Label>> = BTreeMap::new();
    let mut has_failed = false;
    loop {
        cx.until(|state| state.watch.needs_project_list).await;
        cx.edit(|state| state.watch.needs_project_list = false);
        let listed = list(&cx).await;
        // One failure is normal while Docker restarts, and the watcher reports a stopped daemon.
        let error =
            listed.as_ref().err().filter(|it| !matches!(it, ClientError::Unreachable { .. }));
        cx.report(Topic::Projects, error.filter(|_| has_failed).map(failure));
        has_failed = error.is_some();
        match listed {
            Ok(all) => {
                aliases.retain(|id, _| all.iter().any(|container| container.id == *id));
                // An inspection waits for a starting container, so the services come first.
                publish(&cx, &all, &aliases);
                for container in &all {
                    if !aliases.contains_key(&container.id) {
                        let found = aliases_of(&cx, container).await;
                        aliases.extend(found.map(|names| (container.id.clone(), names)));
                    }
                }
                publish(&cx, &all, &aliases);
            }
            // The watcher's next resync repeats the request.
            Err(error) => {
                tracing::debug!(error = %Chain(&error), "failed to list Docker containers");
            }
        }
        cx.sleep(PAUSE).await;
    }
}

fn failure(error: &ClientError) -> Found {
    found(
        FindingId::ContainerEngine,
        "Docker's projects",
        format!(
            "cannot list Docker's containers, so a stopped service's name may lead to another \
             project: {}",
            Chain(error)
        ),
        "check that `docker ps --all` responds",
    )
}

fn publish(cx: &Context, all: &[Container], aliases: &BTreeMap<String, BTreeSet<Label>>) {
    let mut all = all.to_vec();
    for container in &mut all {
        container.names.extend(aliases.get(&container.id).into_iter().flatten().cloned());
    }
    cx.show(Output::Projects(all));
}

/// Returns a container's names on all of its networks, which Docker's list omits.
async fn aliases_of(cx: &Context, container: &Container) -> Option<BTreeSet<Label>> {
    let inspection = cx.timeout(INSPECTION_TIMEOUT, cx.container(&container.id));
    let inspected = inspection.await?.ok()?;
    let networks = inspected.network_settings.networks.values();
    let all = networks.flat_map(|it| [&it.aliases, &it.dns_names]).flatten().flatten();
    let all = all.map(String::as_str).chain([inspected.name.trim_start_matches('/')]);
    Some(lasting_names(&container.project, container.names.first(), all))
}

/// Lists the projects' containers. The same two responses show stranded and disconnected ones.
async fn list(cx: &Context) -> Result<Vec<Container>, ClientError> {
    if cx.registry().networks.is_empty() && !lost_networks::needs_lists(cx) {
        lost_networks::update(cx, &[], &[]);
        cx.report(Topic::Stranded, None);
        return Ok(Vec::new());
    }
    let networks: Vec<NetworkInspect> = cx.get(ApiRequest::Networks).await?;
    let containers: Vec<ContainerSummary> = cx.get(ApiRequest::Containers).await?;
    cx.report(Topic::Stranded, stranded::findings(&containers, &networks, &cx.snapshot()));
    lost_networks::update(cx, &containers, &networks);
    let ours = networks.into_iter().filter(|it| is_weft_driver(&it.driver));
    Ok(of_projects(&containers, &ours.map(|it| it.name).collect_tree()))
}

/// Selects the containers of the projects that have one on any of `networks`.
fn of_projects(all: &[ContainerSummary], networks: &BTreeSet<String>) -> Vec<Container> {
    let (mut found, mut connected) = (Vec::new(), BTreeSet::new());
    for summary in all {
        let Some(labels) = &summary.labels else { continue };
        let Some(project) = project_of(labels).filter(|_| !has_inherited_labels(labels)) else {
            continue;
        };
        let mut own = summary.network_settings.iter().flat_map(|it| it.networks.keys());
        if own.any(|name| networks.contains(name)) {
            connected.insert(project.clone());
        }
        found.push(Container {
            id: summary.id.clone(),
            project,
            names: names::service(labels).into_iter().collect_tree(),
            dependencies: dependencies(labels).collect_tree(),
            lingers: false,
        });
    }
    found.retain(|container| connected.contains(&container.project));
    found.sort_by(|a, b| a.id.cmp(&b.id));
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_projects_on_weft_networks_are_listed() {
        let container = |project: &str, service: &str, network: &str, key: &str, value: &str| {
            json!({
                "Id": format!("{project}-{service}"), "NetworkSettings": {"Networks": {network: {}}},
                "Labels": {
                    "com.docker.compose.project": project, "com.docker.compose.service": service,
                    format!("com.docker.compose.{key}"): value,
                },
            })
        };
        let all = json!([
            container("shop", "api", "app", "depends_on", "cache:service_started:false"),
            container("shop", "db", "private", "config-hash", "1"),
            container("shop", "image", "app", "version", "2.40"),
            container("blog", "db", "private", "config-hash", "1"),
        ]);
        let all: Vec<ContainerSummary> = serde_json::from_value(all).unwrap();
        let found = of_projects(&all, &["app".to_owned()].into());
        let names: Vec<_> = found
            .iter()
            .flat_map(|it| it.names.iter().chain(&it.dependencies))
            .map(|it| it.as_str())
            .collect();
        assert_eq!(names, ["api", "cache", "db"]);
    }
}
