//! Decides which of a container's names may also exist in the public DNS.
//!
//! A user can give a container a site's real name, such as `shop.example.com`, as an alias or a
//! hostname. weft overrides only the addresses of such a *public alias*, and only while a container
//! has it. All other names belong to the cluster alone. An upstream NXDOMAIN for an alias becomes
//! an empty answer, because a cache would apply it to the addresses too.
//!
//! An endpoint's record does not mark the aliases that weft has added, such as `db.shop`, so this
//! module recognises them by their form.

use weft_model::{DnsName, Endpoint, Label};

/// The top-level domains that are reserved for private use and for multicast DNS.
const PRIVATE_DOMAINS: [&str; 2] = ["internal", "local"];
const COMPOSE_SERVICE: &str = "com.docker.compose.service";
const SWARM_SERVICE: &str = "com.docker.swarm.service.name";
const SWARM_TASK_ID_LEN: usize = 25;

/// Returns the public aliases of `endpoint`, which belongs to `project`.
pub(crate) fn public_aliases(endpoint: &Endpoint, project: Option<&str>) -> Vec<DnsName> {
    let is_public = |alias: &&DnsName| {
        let Some((_, last_label)) = alias.as_str().rsplit_once('.') else { return false };
        !PRIVATE_DOMAINS.contains(&last_label)
            && !is_swarm_task_id(endpoint, last_label)
            && !project.is_some_and(|project| is_derived_from_project(endpoint, project, alias))
    };
    endpoint.aliases.iter().filter(is_public).cloned().collect()
}

/// Returns whether `label` ends the name that Swarm generates for a task, `SERVICE.SLOT.ID`.
fn is_swarm_task_id(endpoint: &Endpoint, label: &str) -> bool {
    label.len() == SWARM_TASK_ID_LEN && endpoint.labels.contains_key(SWARM_SERVICE)
}

fn is_derived_from_project(endpoint: &Endpoint, project: &str, alias: &DnsName) -> bool {
    match project.split_once('/') {
        Some((namespace, job)) => {
            is_qualified_name(endpoint, job, alias)
                || is_nomad_name(endpoint, namespace, job, alias)
        }
        None => {
            is_qualified_name(endpoint, project, alias)
                || is_compose_container_name(endpoint, project, alias)
        }
    }
}

/// Returns whether `alias` is a name that Compose generates for a container, such as
/// `PROJECT-SERVICE-1`. It has a dot if the service's name has one.
fn is_compose_container_name(endpoint: &Endpoint, project: &str, alias: &DnsName) -> bool {
    let Some(service) = endpoint.labels.get(COMPOSE_SERVICE) else { return false };
    [format!("{project}-{service}-"), format!("{project}_{service}_")]
        .iter()
        .any(|prefix| alias.as_str().starts_with(&prefix.to_ascii_lowercase()))
}

/// Returns whether `alias` is the `GROUP.JOB.NAMESPACE` or `GROUP.JOB` of a Nomad allocation. Takes
/// the group from the first of these, because the endpoint's service can differ or be missing.
fn is_nomad_name(endpoint: &Endpoint, namespace: &str, job: &str, alias: &DnsName) -> bool {
    let suffix = format!("{job}.{namespace}");
    let mut groups = endpoint.aliases.iter().filter_map(|name| without_suffix(name, &suffix));
    without_suffix(alias, &suffix).is_some()
        || groups.any(|group| without_suffix(alias, job) == Some(group))
}

/// Returns whether `alias` is the endpoint's `SERVICE.PROJECT`.
fn is_qualified_name(endpoint: &Endpoint, project: &str, alias: &DnsName) -> bool {
    let Some(service) = without_suffix(alias, project) else { return false };

    // Check the name and the aliases too. The service in the Compose file is among them even if it
    // has a dot, or if the label `weft.service` replaces it.
    let labels = endpoint.service.iter().chain([&endpoint.name]).map(Label::as_str);
    let aliases = endpoint.aliases.iter().map(DnsName::as_str);
    labels.chain(aliases).any(|name| name == service)
}

/// Removes `.SUFFIX` from `name`. Normalises `suffix` first, as the engines' drivers do with aliases.
fn without_suffix<'a>(name: &'a DnsName, suffix: &str) -> Option<&'a str> {
    let suffix = DnsName::askable(suffix).ok()?;
    name.as_str().strip_suffix(suffix.as_str())?.strip_suffix('.')
}
