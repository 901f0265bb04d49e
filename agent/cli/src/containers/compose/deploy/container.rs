//! The parts of Docker's inspections that a deployment reads. Performs no I/O.

use std::collections::BTreeMap;

use serde::Deserialize;
use weft_host::container::{
    naming::{PROJECT, SERVICE},
    volumes::PLACEHOLDER,
};

use crate::containers::compose::project::ONE_OFF;

/// The template for `docker inspect`. It omits the environment, which has other projects' secrets.
pub(super) const FORMAT: &str = r#"{"Name":{{json .Name}},"State":{{json .State}},"Labels":{{json .Config.Labels}},"Mounts":{{json .Mounts}}}"#;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Container {
    name: String,
    pub(super) state: State,
    labels: Option<BTreeMap<String, String>>,
    pub(super) mounts: Vec<Mounted>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct State {
    status: String,
    exit_code: i32,
    pub(super) started_at: String,
    health: Option<Health>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Health {
    status: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Mounted {
    /// The name of the volume, or empty for a path.
    pub(super) name: String,
    pub(super) source: String,
    pub(super) destination: String,
    #[serde(rename = "RW")]
    pub(super) is_writable: bool,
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

    /// Returns whether `docker compose up` has created it for `project`.
    pub(super) fn belongs_to(&self, project: &str) -> bool {
        self.project() == project && self.label(ONE_OFF) == "False"
    }

    pub(super) fn is_running(&self) -> bool {
        !["created", "exited", "dead"].contains(&self.state.status.as_str())
    }

    pub(super) fn has_run(&self) -> bool {
        self.state.status != "created"
    }

    /// Returns whether it runs and passes its health check, if it has one.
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
        self.labels.as_ref().and_then(|labels| labels.get(key)).map_or("", String::as_str)
    }
}

impl Mounted {
    pub(super) fn is_anonymous(&self) -> bool {
        self.name.len() == 64 && self.name.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

impl DockerVolume {
    pub(super) fn is_placeholder(&self) -> bool {
        self.option("device") == PLACEHOLDER
    }

    /// Returns whether its data is on a device, a server or a plugin, rather than in Docker's directory.
    pub(super) fn is_mounted_storage(&self) -> bool {
        self.driver != "local" || !self.option("device").is_empty() && !self.is_placeholder()
    }

    pub(super) fn option(&self, key: &str) -> &str {
        self.options.as_ref().and_then(|options| options.get(key)).map_or("", String::as_str)
    }
}
