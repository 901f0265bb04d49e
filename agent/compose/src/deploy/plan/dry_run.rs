//! Reads from the dry runs of a host's Compose which containers `up` would replace.
//!
//! Only Compose knows all of its reasons to replace a container. Its older releases have no JSON
//! for this, so the events come from lines such as `Container shop-web-1 Recreate`.

use std::collections::BTreeSet;

use anyhow::ensure;
use weft_executor::protocol::compose::DryRunResult;

use super::{
    externals, health::keeps_restarting, mounts::replicas::inline_contents,
    scope::with_dependencies,
};
use crate::{
    deploy::facts::{
        container::Container,
        host::{Host, ServicesDryRun},
        views::View,
    },
    place::placement::Placement,
};

#[derive(Default)]
pub(crate) struct Prediction {
    running: BTreeSet<String>,
    replaced: BTreeSet<String>,
    /// Whether a network's settings have changed, which stops all of its containers.
    pub(crate) replaces_network: bool,
    /// The services that a dry run has covered.
    known: BTreeSet<String>,
    /// The services whose dry run has failed for a known reason.
    pub(crate) unknown: BTreeSet<String>,
}

impl Prediction {
    /// Fails if a dry run has failed, unless that has one of its two known causes.
    pub(crate) fn new(placement: &Placement<'_>, host: &Host, view: &View) -> anyhow::Result<Self> {
        let lacks_external = !externals::creations(placement, &host.member).is_empty();
        let mut events = String::new();
        let mut known = BTreeSet::new();
        let mut unknown = BTreeSet::new();

        for ServicesDryRun { services, result } in &host.readings.dry_runs {
            match result {
                DryRunResult::Events(text) => {
                    events += &format!("{text}\n");
                    known.extend(services.clone());
                }
                DryRunResult::Unavailable => unknown.extend(services.clone()),
                DryRunResult::Failed(text) => {
                    let error = text.lines().last().unwrap_or_default().trim();
                    ensure!(
                        (lacks_external && error.contains("external"))
                            || has_inline_content(view, services),
                        "Compose's dry run fails on {}: {error}; correct that in the project, or in the \
                         host's own files in {}",
                        host.name,
                        host.directory
                    );
                    unknown.extend(services.clone());
                }
            }
        }
        Ok(Self { known, unknown, ..Self::parse(&events) })
    }

    /// Returns whether `up` replaces the container. Output that cannot be read leads to an update,
    /// and never to stale code.
    pub(crate) fn is_outdated(&self, container: &Container) -> bool {
        // Compose confirms only the containers that it finds running, and it looks later than weft.
        let is_unconfirmed = container.state.status == "running"
            && !keeps_restarting(container)
            && !self.running.contains(container.name());
        self.known.contains(container.service())
            && (is_unconfirmed || self.replaced.contains(container.name()))
    }

    fn parse(output: &str) -> Self {
        let mut prediction = Self::default();
        let mut stopped = BTreeSet::new();
        for line in output.lines() {
            let words: Vec<_> = line.split_whitespace().collect();
            let start = words.iter().position(|word| ["Container", "Network"].contains(word));
            match words[start.unwrap_or(words.len())..] {
                ["Container", name, "Running", ..] => drop(prediction.running.insert(name.into())),
                ["Container", name, "Recreate" | "Removing", ..] => {
                    prediction.replaced.insert(name.into());
                }
                ["Container", name, "Stopping", ..] => drop(stopped.insert(name.to_owned())),
                ["Network", _, "Removing" | "Removed", ..] => prediction.replaces_network = true,
                _ => {}
            }
        }

        // Otherwise Compose only stops the dependents with `restart: true`, which are up to date.
        if prediction.replaces_network {
            prediction.replaced.extend(stopped);
        } else {
            prediction.running.extend(stopped);
        }
        prediction
    }
}

/// Returns whether the services or their dependencies have a config or secret without a file. The
/// dry run of an older Compose fails when it replaces such a container.
pub(crate) fn has_inline_content(view: &View, services: &BTreeSet<String>) -> bool {
    let needed = with_dependencies(&view.project, services.clone());
    let mut services = needed.iter().filter_map(|name| view.project.services.get(name));
    services.any(|service| !inline_contents(view, service).is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn running_container_is_kept_only_if_compose_confirms_it() {
        let prediction = predict(
            " DRY-RUN MODE -  Container db  Running
              Container api Recreate
              Container web Stopping",
        );

        let outdated = ["db", "api", "web", "cron"]
            .map(|name| prediction.is_outdated(&container(name, "running")));
        assert_eq!(outdated, [false, true, false, true]);
        assert!(!prediction.is_outdated(&container("cron", "restarting")));
    }

    #[test]
    fn new_network_replaces_its_containers() {
        let prediction = predict("Container web Stopping\nNetwork shop_default Removed");

        assert!(
            prediction.replaces_network && prediction.is_outdated(&container("web", "running"))
        );
    }

    fn predict(events: &str) -> Prediction {
        Prediction { known: ["app".into()].into(), ..Prediction::parse(events) }
    }

    fn container(name: &str, status: &str) -> Container {
        let config = json!({"Labels": {"com.docker.compose.service": "app"}});
        from_value(
            json!({"Name": name, "State": {"Status": status}, "Config": config, "Mounts": []}),
        )
        .unwrap()
    }
}
