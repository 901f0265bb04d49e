//! Builds the finding for one network. Its Docker commands remove no container or volume.

use std::path::Path;

use weft_container::naming::PROJECT;
use weft_findings::{FindingId, Found, found};
use weft_model::{Label, command};

use crate::{
    api::{ContainerSummary, NetworkInspect},
    driver::{
        connections::{Connections, is_service},
        listing::Listing,
    },
    registry::{Connection, Losses},
};

pub(super) struct Repair<'a> {
    name: &'a str,
    listing: &'a Listing<'a>,
    connections: &'a Connections,
    foreign: Option<&'a NetworkInspect>,
    lost: Vec<(&'a ContainerSummary, &'a Connection)>,
}

impl<'a> Repair<'a> {
    pub(super) fn new(
        name: &'a str,
        listing: &'a Listing<'a>,
        losses: &'a Losses,
        connections: &'a Connections,
    ) -> Self {
        // Docker lists the newest container first, and Compose creates dependencies first.
        let all = listing.containers.iter().rev();
        let lost = all.filter_map(|it| Some((it, losses.get(name)?.get(&it.id)?))).collect();
        Self { name, listing, connections, foreign: listing.foreign(name), lost }
    }

    pub(super) fn finding(&self, host: &str) -> Option<Found> {
        let (name, lost) = (self.name, Vec::from_iter(self.lost.iter().map(|it| it.0)));
        let loss = (!lost.is_empty())
            .then(|| format!("Docker has disconnected {} from network {name}", some(&lost)));
        let conflict = self.foreign.map(|NetworkInspect { driver, .. }| {
            format!(
                "a local Docker network {name} (driver {driver}) has the same name as a weft \
                 network, so containers started on this host with --network {name} are not on the \
                 weft network, and its policies do not apply to them"
            )
        });
        let problem = loss.into_iter().chain(conflict).reduce(|a, b| format!("{a}, and {b}"))?;
        let mut remedy = self.with_compose().unwrap_or_else(|| self.with_docker());
        if remedy.len() > MAX_REMOTE_TEXT {
            remedy = format!("only `weft status` on {host} shows all of this text: {remedy}");
        }
        Some(found(FindingId::DockerNetwork, format!("network {name}"), problem, remedy))
    }

    /// Only the project's files have the network's definition and each service's host.
    fn with_compose(&self) -> Option<String> {
        let project = self.project()?;
        let is_own = |it: &&ContainerSummary| it.label(PROJECT) == Some(project) && is_service(it);
        let check = self.listing.containers.iter().filter(is_own).find_map(compose_check)?;
        let mut remedy = format!(
            "run `{check}`, then the commands that it prints, which stop and recreate this host's \
             containers of project {project}; first save any data that other hosts' services have \
             written here"
        );
        let mut others = self.listing.members(self.name);
        others.retain(|it| !is_own(it));
        if !others.is_empty() {
            let [before, after] = self.moves(&others).map(|it| it.join(" && "));
            remedy += &format!("; run `{before}` before those commands, and `{after}` after them");
        }
        Some(remedy + "; if this is a separate installation, give its network another name instead")
    }

    fn with_docker(&self) -> String {
        let members = self.listing.members(self.name);
        let [mut steps, connects] = self.moves(&members);
        steps.extend(self.reference().map(|it| command!("docker network rm {}", it).to_string()));
        // Compose rejects a network that it has not created.
        if self.project().is_none() || !members.is_empty() || !self.lost.is_empty() {
            steps.extend(self.creation());
        }
        steps.extend(connects);
        steps.extend(self.lost.iter().map(|(container, it)| self.connect(container, &it.options)));
        let stopped = self.lost.iter().filter(|it| it.1.needs_start);
        let stopped = Vec::from_iter(stopped.map(|it| name_of(it.0)));
        if !stopped.is_empty() {
            steps.push(command!("docker start {}", stopped).to_string());
        }
        let mut remedy = format!("run `{}`", steps.join(" && "));
        if !members.is_empty() {
            remedy += &format!(", which moves {} to the weft network", some(&members));
        }
        if self.lost.is_empty() {
            remedy += "; or use a different name for one of the networks";
        } else if self.lost.iter().any(|it| it.1.is_replaced || it.1.needs_start) {
            remedy += "; Compose and Ansible repeat this unless their definition of the network \
                       has weft's driver";
        }
        remedy
    }

    /// Returns the Compose project that must create the network.
    fn project(&self) -> Option<&str> {
        let labelled = self.foreign.and_then(|it| it.labels.get(PROJECT));
        let project = labelled.or_else(|| self.lost.first()?.1.project.as_ref())?;
        (self.listing.own(self.name).is_none() && !self.is_synced()).then_some(project)
    }

    fn is_synced(&self) -> bool {
        let (cluster, name) = (self.listing.cluster, Label::standing_for(self.name));
        let network = cluster.find_network(name.as_str());
        network.is_some_and(|it| it.name == name && cluster.is_synced_to_docker(it))
    }

    /// Returns the command after which Docker has the weft network, unless it has it now.
    fn creation(&self) -> Option<String> {
        let name = self.name;
        self.listing.own(name).is_none().then(|| match self.lost.first() {
            _ if self.is_synced() => {
                let inspect = command!("docker network inspect {}", name);
                format!("until {inspect} >/dev/null; do sleep 1; done")
            }
            Some((_, connection)) => connection.creation.clone(),
            None => {
                command!("docker network create -d weft --ipam-driver weft {}", name).to_string()
            }
        })
    }

    /// Returns the foreign network's name, or its ID if the name is ambiguous.
    fn reference(&self) -> Option<&str> {
        let id = &self.foreign?.id;
        Some(self.listing.own(self.name).and_then(|_| id.get(..12)).unwrap_or(self.name))
    }

    /// Returns the commands with which containers leave the foreign network, and join weft's.
    fn moves(&self, containers: &[&ContainerSummary]) -> [Vec<String>; 2] {
        let pairs = containers.iter().map(|it| {
            let leave = command!("docker network disconnect {} {}", self.reference(), name_of(it));
            (leave.to_string(), self.connect(it, &self.connections.options(it, self.name)))
        });
        let (before, after) = pairs.unzip();
        [before, after]
    }

    fn connect(&self, container: &ContainerSummary, options: &[String]) -> String {
        command!("docker network connect {} {} {}", options, self.name, name_of(container))
            .to_string()
    }
}

/// Returns the command that prints the steps for a container's project.
fn compose_check(container: &ContainerSummary) -> Option<String> {
    let label = |key: &str| container.label(&format!("{PROJECT}.{key}"));
    let directory = label("working_dir")?;
    let paths = |key| {
        let all = label(key).into_iter().flat_map(|it| it.split(',')).filter(|it| !it.is_empty());
        Vec::from_iter(all.map(|path| {
            Path::new(path).strip_prefix(directory).ok().and_then(Path::to_str).unwrap_or(path)
        }))
    };
    // Repeating `-f compose.yaml` would skip the overrides again.
    let files = Some(paths("config_files")).filter(|all| !all.iter().all(|it| is_found(it)));
    let check = command!("weft compose check --write")
        .option("project-name", container.label(PROJECT))
        .option("file", files)
        .option("env-file", paths("environment_file"));
    Some(format!("{} && {check}", command!("cd {}", directory)))
}

/// Returns whether `weft compose check` finds a file by itself.
fn is_found(file: &str) -> bool {
    let stem = file.strip_suffix(".yaml").or_else(|| file.strip_suffix(".yml"));
    let stem = stem.map(|it| it.trim_start_matches("docker-"));
    matches!(stem, Some("compose" | "compose.override" | "compose.weft"))
}

fn name_of(container: &ContainerSummary) -> &str {
    container.name().unwrap_or(&container.id)
}

fn some(containers: &[&ContainerSummary]) -> String {
    let names = Vec::from_iter(containers.iter().take(MAX_NAMES).map(|it| name_of(it))).join(", ");
    match containers.len().saturating_sub(MAX_NAMES) {
        0 => names,
        rest => format!("{names} and {rest} more"),
    }
}

const MAX_NAMES: usize = 5;
/// The length at which other hosts truncate a remedy.
const MAX_REMOTE_TEXT: usize = 1000;
