//! Lists Docker's containers of the projects that use weft, including those that do not run.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::time;
use weft_api::types::FindingId;
use weft_dns::{Container, lasting_names};
use weft_model::{Chain, CollectTree as _, Label, dependencies, project_of};

use super::{
    client::{ClientError, ContainerSummary},
    driver::Driver,
    identifiers::is_weft_driver,
    names, stranded,
};
use crate::findings::{Found, Reporter, found};

/// The minimum time between two listings.
const PAUSE: Duration = Duration::from_millis(250);

const INSPECTION_TIMEOUT: Duration = Duration::from_millis(500);

/// Updates the driver's list whenever the watcher reports that it may be outdated.
pub(super) async fn follow(driver: Arc<Driver>) {
    let mut aliases: BTreeMap<String, BTreeSet<Label>> = BTreeMap::new();
    let (findings, mut has_failed) = (driver.control.findings.reporter(), false);
    let stranded = driver.control.findings.reporter();
    loop {
        driver.projects_changed.notified().await;
        let listed = list(&driver, &stranded).await;
        // One failure is normal while Docker restarts, and the watcher reports a stopped daemon.
        let error =
            listed.as_ref().err().filter(|it| !matches!(it, ClientError::Unreachable { .. }));
        findings.set(error.filter(|_| has_failed).map(failure));
        has_failed = error.is_some();
        match listed {
            Ok(all) => {
                aliases.retain(|id, _| all.iter().any(|container| container.id == *id));
                // An inspection waits for a starting container, so the services come first.
                publish(&driver, &all, &aliases);
                for container in &all {
                    if !aliases.contains_key(&container.id) {
                        let found = aliases_of(&driver, container).await;
                        aliases.extend(found.map(|names| (container.id.clone(), names)));
                    }
                }
                publish(&driver, &all, &aliases);
            }
            // The watcher's next resync repeats the request.
            Err(error) => {
                tracing::debug!(error = %Chain(&error), "failed to list Docker containers");
            }
        }
        time::sleep(PAUSE).await;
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

fn publish(driver: &Driver, all: &[Container], aliases: &BTreeMap<String, BTreeSet<Label>>) {
    let mut all = all.to_vec();
    for container in &mut all {
        container.names.extend(aliases.get(&container.id).into_iter().flatten().cloned());
    }
    driver.projects.send_if_modified(|known| known.replace(all.clone()).as_ref() != Some(&all));
}

/// Returns a container's names on all of its networks, which Docker's list omits.
async fn aliases_of(driver: &Driver, container: &Container) -> Option<BTreeSet<Label>> {
    let inspection = time::timeout(INSPECTION_TIMEOUT, driver.client.container(&container.id));
    let inspected = inspection.await.ok()?.ok()?;
    let networks = inspected.network_settings.networks.values();
    let all = networks.flat_map(|it| [&it.aliases, &it.dns_names]).flatten().flatten();
    let all = all.map(String::as_str).chain([inspected.name.trim_start_matches('/')]);
    Some(lasting_names(&container.project, container.names.first(), all))
}

/// Lists the projects' containers. The same two responses show the stranded containers.
async fn list(driver: &Driver, stranded: &Reporter) -> Result<Vec<Container>, ClientError> {
    if driver.registry.current().networks.is_empty() {
        stranded.set(None);
        return Ok(Vec::new());
    }
    let (networks, containers) =
        (driver.client.networks().await?, driver.client.containers().await?);
    stranded.set(stranded::findings(&containers, &networks));
    let ours = networks.into_iter().filter(|it| is_weft_driver(&it.driver));
    Ok(of_projects(&containers, &ours.map(|it| it.name).collect_tree()))
}

/// Selects the containers of the projects that have one on any of `networks`.
fn of_projects(all: &[ContainerSummary], networks: &BTreeSet<String>) -> Vec<Container> {
    let (mut found, mut connected) = (Vec::new(), BTreeSet::new());
    for summary in all {
        let Some(labels) = &summary.labels else { continue };
        // Compose also labels the images that it builds, but gives them no hash.
        let is_inherited = labels.contains_key("com.docker.compose.version")
            && !labels.keys().any(|key| key.ends_with(".config-hash") || key.contains(".swarm."));
        let Some(project) = project_of(labels).filter(|_| !is_inherited) else { continue };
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
