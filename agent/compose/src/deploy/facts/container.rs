//! The parts of Docker's inspections that a deployment reads. Performs no I/O.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use weft_executor::protocol::docker::Containers;
use weft_host::container::{
    engine::{ContainerInspect, ContainerState, Mount, Needs},
    naming::{PROJECT, SERVICE, is_compose_replica},
};
use weft_model::{CollectTree as _, Labels};

use super::claims::{Claims, HostPort};

/// The exit code of a container that has ended by SIGKILL.
const KILLED: i32 = 137;

const NEEDS: Needs = Needs {
    present: &["Name", "State", "Mounts"],
    valid: &[
        "Id",
        "Image",
        "Config.Image",
        "Name",
        "State.{Status,ExitCode,StartedAt}",
        "State.Health.Status",
        "Config.Labels",
        "Mounts",
    ],
};

#[derive(Clone, Deserialize, Serialize)]
#[serde(try_from = "Value", into = "Value")]
pub(crate) struct Container {
    pub(crate) id: String,
    name: String,
    /// The ID of its image.
    pub(crate) image: String,
    /// The name by which it was given that image.
    pub(crate) tag: String,
    pub(crate) state: ContainerState,
    pub(crate) labels: Labels,
    pub(crate) mounts: Vec<Mount>,
    /// The number of times that Docker has restarted it after an exit.
    pub(crate) restart_count: u64,
    stop_signal: String,
    pub(crate) networks: BTreeSet<String>,
    pub(crate) claims: Claims,
    /// The Unix time of the inspection on the host's clock, in nanoseconds.
    pub(crate) observed: i64,
    /// The inspection, with the time of it as `Observed`.
    json: Value,
}

impl Container {
    pub(crate) fn parse_all(listing: Containers) -> anyhow::Result<Vec<Self>> {
        let mut containers = Vec::new();
        for mut json in listing.inspections {
            json["Observed"] = listing.observed.into();
            containers.push(json.try_into().context("cannot parse Docker's output")?);
        }
        Ok(containers)
    }

    pub(crate) fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    pub(crate) fn project(&self) -> &str {
        self.label(PROJECT)
    }

    pub(crate) fn service(&self) -> &str {
        self.label(SERVICE)
    }

    pub(crate) fn replica(&self) -> u32 {
        self.label("com.docker.compose.container-number").parse().unwrap_or(1)
    }

    pub(crate) fn directory(&self) -> &str {
        self.label("com.docker.compose.project.working_dir")
    }

    /// Returns the Unix time of its last start, in nanoseconds.
    pub(crate) fn started(&self) -> i64 {
        nanoseconds(&self.state.started_at)
    }

    /// Returns whether Docker's last health probe has passed, unless it began before the Unix time
    /// `since`.
    pub(crate) fn probe_since(&self, since: i64) -> Option<bool> {
        let probe = self.json["State"]["Health"]["Log"].as_array()?.last()?;
        (nanoseconds(probe["Start"].as_str()?) > since).then(|| probe["ExitCode"] == 0)
    }

    pub(crate) fn uptime(&self) -> Duration {
        Duration::from_nanos((self.observed - self.started()).try_into().unwrap_or(0))
    }

    /// Returns whether a stop has ended with SIGKILL, although the container has another signal.
    pub(crate) fn was_killed(&self) -> bool {
        let wants_kill =
            ["9", "KILL", "SIGKILL"].contains(&self.stop_signal.to_uppercase().as_str());
        self.exit_code() == Some(KILLED) && !wants_kill
    }

    /// Returns whether `docker compose up` created this container for `project`.
    pub(crate) fn belongs_to(&self, project: &str) -> bool {
        self.project() == project && is_compose_replica(&self.labels)
    }

    pub(crate) fn is_running(&self) -> bool {
        !["created", "exited", "dead"].contains(&self.state.status.as_str())
    }

    pub(crate) fn has_run(&self) -> bool {
        self.state.status != "created"
    }

    /// Returns whether the container is running and, if it has a health check, passes it.
    pub(crate) fn is_healthy(&self) -> bool {
        self.state.status == "running"
            && self.state.health.as_ref().is_none_or(|health| health.status == "healthy")
    }

    pub(crate) fn exit_code(&self) -> Option<i32> {
        (self.state.status == "exited").then_some(self.state.exit_code)
    }

    pub(crate) fn status(&self) -> &str {
        match &self.state.health {
            Some(health) if self.state.status == "running" => &health.status,
            _ => &self.state.status,
        }
    }

    fn label(&self, key: &str) -> &str {
        self.labels.get(key).map_or("", String::as_str)
    }
}

impl TryFrom<Value> for Container {
    type Error = serde_json::Error;

    fn try_from(json: Value) -> serde_json::Result<Self> {
        let networks = json["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
        let fixed = networks.filter_map(|(_, network)| network["IPAMConfig"].as_object()).flatten();
        let addresses = fixed.filter_map(|(_, value)| value.as_str()?.parse().ok()).collect_tree();
        let inspection = ContainerInspect::decode(json.clone(), NEEDS)?;

        // Docker discards the bindings of a container in the host's network.
        let uses_host_network = inspection.host_config.network_mode == "host";
        let mut ports = Vec::new();
        for (target, bindings) in
            inspection.host_config.port_bindings.iter().filter(|_| !uses_host_network)
        {
            let protocol = target.split_once('/').map_or("", |(_, protocol)| protocol);
            for binding in bindings.iter().flatten() {
                ports.extend(HostPort::parse(&binding.host_ip, &binding.host_port, protocol));
            }
        }
        let claims = Claims {
            ports,
            addresses,
            name: Some(inspection.name.trim_start_matches('/').into()),
            uses_host_network,
        };

        Ok(Self {
            id: inspection.id,
            name: inspection.name,
            image: inspection.image,
            tag: inspection.config.image,
            state: inspection.state,
            labels: inspection.config.labels.unwrap_or_default(),
            mounts: inspection.mounts,
            restart_count: inspection.restart_count,
            stop_signal: inspection.config.stop_signal.unwrap_or_default(),
            networks: inspection.network_settings.networks.into_keys().collect_tree(),
            claims,
            observed: json["Observed"].as_i64().unwrap_or(0),
            json,
        })
    }
}

impl From<Container> for Value {
    fn from(container: Container) -> Self {
        container.json
    }
}

/// Returns 0 for Docker's zero time, which stands for "never".
fn nanoseconds(text: &str) -> i64 {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok();
    time.and_then(|time| time.unix_timestamp_nanos().try_into().ok()).unwrap_or(0)
}
