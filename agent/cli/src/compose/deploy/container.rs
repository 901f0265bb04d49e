//! The parts of Docker's inspections that a deployment reads. Performs no I/O.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use weft_host::container::{
    engine::{ContainerInspect, ContainerState, Mount, Needs},
    naming::{PROJECT, SERVICE, is_compose_replica},
    volumes::PLACEHOLDER,
};
use weft_model::Labels;

/// The template for `docker inspect`. It omits the environment, which has other projects' secrets.
pub(super) const FORMAT: &str = r#"{"Id":{{json .Id}},"Image":{{json .Image}},"Name":{{json .Name}},"State":{{json .State}},"Config":{"Image":{{json .Config.Image}},"Labels":{{json .Config.Labels}}},"Mounts":{{json .Mounts}}}"#;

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

#[derive(Deserialize)]
#[serde(try_from = "Value")]
pub(super) struct Container {
    pub(super) id: String,
    name: String,
    /// The ID of its image.
    pub(super) image: String,
    /// The name by which it was given that image.
    pub(super) tag: String,
    pub(super) state: ContainerState,
    labels: Labels,
    pub(super) mounts: Vec<Mount>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DockerVolume {
    pub(super) name: String,
    pub(super) driver: String,
    options: Option<BTreeMap<String, String>>,
}

impl Container {
    pub(super) fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    pub(super) fn project(&self) -> &str {
        self.label(PROJECT)
    }

    pub(super) fn service(&self) -> &str {
        self.label(SERVICE)
    }

    pub(super) fn replica(&self) -> u32 {
        self.label("com.docker.compose.container-number").parse().unwrap_or(1)
    }

    pub(super) fn directory(&self) -> &str {
        self.label("com.docker.compose.project.working_dir")
    }

    /// Returns Compose's hash of the settings with which it has created the container.
    pub(super) fn settings_hash(&self) -> &str {
        self.label("com.docker.compose.config-hash")
    }

    /// Returns the Unix time of its last start, in nanoseconds.
    pub(super) fn started(&self) -> i64 {
        let time = OffsetDateTime::parse(&self.state.started_at, &Rfc3339).ok();
        time.and_then(|time| time.unix_timestamp_nanos().try_into().ok()).unwrap_or(0)
    }

    /// Returns whether `docker compose up` created this container for `project`.
    pub(super) fn belongs_to(&self, project: &str) -> bool {
        self.project() == project && is_compose_replica(&self.labels)
    }

    pub(super) fn is_running(&self) -> bool {
        !["created", "exited", "dead"].contains(&self.state.status.as_str())
    }

    pub(super) fn has_run(&self) -> bool {
        self.state.status != "created"
    }

    /// Returns whether the container is running and, if it has a health check, passes it.
    pub(super) fn is_healthy(&self) -> bool {
        self.state.status == "running"
            && self.state.health.as_ref().is_none_or(|health| health.status == "healthy")
    }

    pub(super) fn exit_code(&self) -> Option<i32> {
        (self.state.status == "exited").then_some(self.state.exit_code)
    }

    pub(super) fn status(&self) -> &str {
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
        let ContainerInspect { id, image, name, state, config, mounts, .. } =
            ContainerInspect::decode(json, NEEDS)?;
        Ok(Self {
            id,
            name,
            image,
            tag: config.image,
            state,
            labels: config.labels.unwrap_or_default(),
            mounts,
        })
    }
}

impl DockerVolume {
    pub(super) fn is_placeholder(&self) -> bool {
        self.option("device") == PLACEHOLDER
    }

    /// Returns whether the volume's data is on a device, a server or a plugin, rather than in
    /// Docker's directory.
    pub(super) fn is_mounted_storage(&self) -> bool {
        let has_real_device = !self.option("device").is_empty() && !self.is_placeholder();
        self.driver != "local" || has_real_device
    }

    pub(super) fn option(&self, key: &str) -> &str {
        self.options.as_ref().and_then(|options| options.get(key)).map_or("", String::as_str)
    }
}
