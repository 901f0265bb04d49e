//! Lists Docker's containers of the projects that use weft, including those that do not run.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::time;
use weft_dns::Container;
use weft_model::{Chain, dependencies, project_of};

use super::{
    client::{ClientError, ContainerSummary},
    driver::Driver,
    identifiers::is_weft_driver,
    names,
};

/// The minimum time between two listings.
const PAUSE: Duration = Duration::from_millis(250);

/// Updates the driver's list whenever the watcher reports that it may be outdated.
pub(super) async fn follow(driver: Arc<Driver>) {
    loop {
        driver.projects_changed.notified().await;
        match list(&driver).await {
            Ok(all) => drop(driver.projects.send_if_modified(|known| {
                known.replace(all.clone()).is_none_or(|before| before != all)
            })),
            // The watcher's next resync repeats the request.
            Err(error) => {
                tracing::debug!(error = %Chain(&error), "failed to list Docker containers")
            }
        }
        time::sleep(PAUSE).await;
    }
}

async fn list(driver: &Driver) -> Result<Vec<Container>, ClientError> {
    if driver.registry.current().networks.is_empty() {
        return Ok(Vec::new());
    }
    let networks = driver.client.networks().await?.into_iter();
    let ours = networks.filter(|it| is_weft_driver(&it.driver)).map(|it| it.name).collect();
    Ok(of_projects(&driver.client.containers().await?, &ours))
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
        let names = names::service(labels).into_iter().chain(dependencies(labels)).collect();
        found.push(Container { id: summary.id.clone(), project, names, lingers: false });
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
        let names: Vec<_> = found.iter().flat_map(|it| &it.names).map(|it| it.as_str()).collect();
        assert_eq!(names, ["api", "cache", "db"]);
    }
}
