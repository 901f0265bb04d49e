//! Project scope: decides which entries answer a client when several projects use the same name.
//!
//! Projects are written as [`Endpoint::project`](weft_model::Endpoint::project) returns them. Only
//! Nomad jobs have a namespace.

mod history;
mod project_list;

pub use self::{
    history::{Container, ProjectHistory},
    project_list::{OwnedNames, ProjectList, ProjectNames, lasting_names, short_names},
};
use crate::{former::is_short_id, key::below};

const DEFAULT_NAMESPACE: &str = "default";

/// The effect that other projects have on the answer to a query.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Collision {
    /// The answer has addresses of containers in more than one project.
    Ambiguous,
    /// The answer is empty, because the client's project defines the service but does not run it
    /// now. Other projects run a service of the same name, and their addresses were left out.
    Withheld,
}

/// The distance between a client's project and an entry's project. Only the closest entries answer.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Distance {
    SameProject,
    /// The entry is in the client's namespace, or has no namespace.
    SameNamespace,
    OtherNamespace,
}

impl Distance {
    /// Returns the distance between two projects. A client that is not a Nomad job counts as part
    /// of the default namespace.
    pub(crate) fn between(client: Option<&str>, entry: Option<&str>) -> Self {
        let client_namespace =
            client.and_then(job).map_or(DEFAULT_NAMESPACE, |(namespace, _)| namespace);
        match entry.and_then(job) {
            _ if client.is_some() && client == entry => Self::SameProject,
            Some((namespace, _)) if namespace != client_namespace => Self::OtherNamespace,
            _ => Self::SameNamespace,
        }
    }
}

/// Returns whether an entry in another Nomad namespace may answer the query for `key`. `client` is
/// the client's project, and `key` does not include the network's name.
///
/// A Nomad job never gets another namespace's answer for the name of a task group: `GROUP`,
/// `tasks.GROUP`, or `GROUP.JOB` with the client's own job. Otherwise production would use
/// staging's database while its own database is down.
pub(crate) fn may_leave_namespace(client: Option<&str>, key: &str) -> bool {
    let Some((_, job)) = client.and_then(job) else { return true };
    let key = key.trim_suffix(".tasks");

    // Reverse the labels of the job's name, so that it can be compared with `key`, which is in that
    // order.
    let job_key = job.rsplit('.').collect::<Vec<_>>().join(".").to_ascii_lowercase();
    let is_group_of_own_job = below(key, &job_key).is_some_and(|group| !group.contains('.'));
    let is_qualified = key.contains('.');

    is_short_id(key) || (is_qualified && !is_group_of_own_job)
}

/// Splits the project of a Nomad job into its namespace and job ID.
fn job(project: &str) -> Option<(&str, &str)> {
    project.split_once('/')
}
