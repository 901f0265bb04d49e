//! The project that a container belongs to: a Compose project, a Swarm stack or a Nomad job.

use crate::Endpoint;

const COMPOSE_PROJECT: &str = "com.docker.compose.project";
const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";
const SWARM_STACK: &str = "com.docker.stack.namespace";
const NOMAD_NAMESPACE: &str = "com.hashicorp.nomad.namespace";
const NOMAD_JOB: &str = "com.hashicorp.nomad.job_id";

impl Endpoint {
    /// Returns the endpoint's project: `NAMESPACE/JOB` for Nomad, and otherwise a name without a
    /// slash.
    pub fn project(&self) -> Option<String> {
        let label = |key| self.labels.get(key).map(String::as_str);
        match label(NOMAD_JOB) {
            Some(job) => Some(format!("{}/{job}", label(NOMAD_NAMESPACE).unwrap_or("default"))),
            None => label(SWARM_STACK).or_else(|| label(COMPOSE_PROJECT)).map(str::to_owned),
        }
    }

    /// Returns whether `docker compose run` started the container. Policies treat it as part of its
    /// service, but it is not a backend.
    pub fn is_one_off(&self) -> bool {
        self.labels.get(COMPOSE_ONE_OFF).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }
}
