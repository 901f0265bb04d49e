//! The project that a container belongs to: a Compose project, a Swarm stack or a Nomad job.

mod qualified_name;

pub use self::qualified_name::{QualifiedName, project_name};
use crate::{CollectTree as _, Endpoint, Label, Labels};

pub(crate) const COMPOSE_PROJECT: &str = "com.docker.compose.project";
const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";
const COMPOSE_DEPENDS_ON: &str = "com.docker.compose.depends_on";
const SWARM_STACK: &str = "com.docker.stack.namespace";
const NOMAD_NAMESPACE: &str = "com.hashicorp.nomad.namespace";
const NOMAD_JOB: &str = "com.hashicorp.nomad.job_id";

impl Endpoint {
    /// Returns the endpoint's project: `NAMESPACE/JOB` for Nomad, and otherwise a name without a
    /// slash.
    pub fn project(&self) -> Option<String> {
        project_of(&self.labels)
    }

    /// Returns whether `docker compose run` or a hook started the container. Policies treat it as part
    /// of its service, but it is not a backend.
    pub fn is_one_off(&self) -> bool {
        one_off_label(&self.labels) == Some(true)
    }
}

/// Reads Compose's one-off label. It is true after `docker compose run`, false after
/// `docker compose up`, and absent from other containers.
pub fn one_off_label(labels: &Labels) -> Option<bool> {
    match labels.get(COMPOSE_ONE_OFF)? {
        value if value.eq_ignore_ascii_case("true") => Some(true),
        value if value.eq_ignore_ascii_case("false") => Some(false),
        _ => None,
    }
}

/// Returns the [project](Endpoint::project) of a container with these labels.
pub fn project_of(labels: &Labels) -> Option<String> {
    let label = |key| labels.get(key).map(String::as_str);
    match label(NOMAD_JOB) {
        Some(job) => Some(format!("{}/{job}", label(NOMAD_NAMESPACE).unwrap_or("default"))),
        None => label(SWARM_STACK).or_else(|| label(COMPOSE_PROJECT)).map(str::to_owned),
    }
}

/// Returns the services of its own project that a Compose container depends on.
pub fn dependencies(labels: &Labels) -> impl Iterator<Item = Label> {
    // Each entry is `SERVICE:CONDITION:RESTART`.
    let entries = labels.get(COMPOSE_DEPENDS_ON).into_iter().flat_map(|text| text.split(','));
    entries.filter_map(|entry| entry.split(':').next()?.parse().ok())
}

/// Returns those of a container's `labels` that determine its [project](Endpoint::project).
pub fn project_labels(labels: &Labels) -> Labels {
    let keys: &[&str] = if labels.contains_key(NOMAD_JOB) {
        &[NOMAD_JOB, NOMAD_NAMESPACE]
    } else if labels.contains_key(SWARM_STACK) {
        &[SWARM_STACK]
    } else {
        &[COMPOSE_PROJECT]
    };

    labels
        .iter()
        .filter(|(key, _)| keys.contains(&key.as_str()))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect_tree()
}
