//! Builds the finding for one network whose containers were disconnected or whose name was taken.
//! The suggested Docker commands never remove a container or a volume.

use std::path::Path;

use weft_container::{engine::ContainerSummary, naming::PROJECT};
use weft_findings::lists::first_few;
use weft_findings::{FindingId, Found, found};
use weft_model::Label;
use weft_shell::command;

use crate::{
    api::NetworkInspect,
    driver::{connections::Connections, listing::Listing},
    registry::{Connection, Losses},
};

pub(super) struct Repair<'a> {
    name: &'a str,
    listing: &'a Listing<'a>,
    connections: &'a Connections,
    /// The network of another driver that has taken the name.
    foreign: Option<&'a NetworkInspect>,
    lost: Vec<Loss<'a>>,
}

struct Loss<'a> {
    container: &'a ContainerSummary,
    connection: &'a Connection,
}

/// The commands that disconnect containers from the other driver's network and connect them to the
/// weft network.
#[derive(Default)]
struct Moves {
    disconnects: Vec<String>,
    connects: Vec<String>,
}

impl<'a> Repair<'a> {
    pub(super) fn new(
        name: &'a str,
        listing: &'a Listing<'a>,
        losses: &'a Losses,
        connections: &'a Connections,
    ) -> Self {
        // Reverse Docker's list to get the order of creation, in which Compose puts dependencies
        // first.
        let oldest_first = listing.containers.iter().rev();
        let lost = oldest_first.filter_map(|container| {
            let connection = losses.get(name)?.get(&container.id)?;
            Some(Loss { container, connection })
        });
        Self { name, listing, connections, foreign: listing.foreign(name), lost: lost.collect() }
    }

    /// Describes the network's problems and their remedy. Returns `None` if no container has lost
    /// the network and no other network has its name.
    pub(super) fn finding(&self, host: &str) -> Option<Found> {
        let name = self.name;

        let mut problems = Vec::new();
        if !self.lost.is_empty() {
            let containers: Vec<_> = self.lost.iter().map(|loss| loss.container).collect();
            let containers = list_names(&containers);
            problems.push(format!("Docker has disconnected {containers} from network {name}"));
        }
        if let Some(NetworkInspect { driver, .. }) = self.foreign {
            problems.push(format!(
                "a local Docker network {name} (driver {driver}) has the same name as a weft \
                 network, so containers started on this host with --network {name} are not on the \
                 weft network, and its policies do not apply to them"
            ));
        }
        if problems.is_empty() {
            return None;
        }
        let problem = problems.join(", and ");

        let mut remedy = self.compose_remedy().unwrap_or_else(|| self.docker_remedy());
        if remedy.len() > MAX_REMOTE_TEXT {
            remedy = format!("only `weft status` on {host} shows all of this text: {remedy}");
        }
        Some(
            found(FindingId::DockerNetwork, format!("network {name}"), problem, remedy)
                .about_network(&Label::standing_for(name)),
        )
    }

    /// Returns the remedy for a Compose project's network. It refers to `weft compose check`,
    /// because only the project's files have the network's definition and each service's host.
    fn compose_remedy(&self) -> Option<String> {
        let project = self.project()?;
        let is_in_project = |container: &&ContainerSummary| {
            container.label(PROJECT) == Some(project) && container.is_compose_replica()
        };

        let check = self.listing.containers.iter().filter(is_in_project).find_map(compose_check)?;
        let mut remedy = format!(
            "run `{check}`, then the commands that it prints, which stop and recreate this host's \
             containers of project {project}; first save any data that other hosts' services have \
             written here"
        );

        let mut others = self.listing.members(self.name);
        others.retain(|container| !is_in_project(container));
        if !others.is_empty() {
            let moves = self.moves(&others);
            let before = moves.disconnects.join(" && ");
            let after = moves.connects.join(" && ");
            remedy += &format!("; run `{before}` before those commands, and `{after}` after them");
        }

        Some(remedy + "; if this is a separate installation, give its network another name instead")
    }

    /// Returns the remedy as plain Docker commands, for when no Compose remedy applies.
    fn docker_remedy(&self) -> String {
        let members = self.listing.members(self.name);
        let mut remedy = format!("run `{}`", self.docker_commands(&members).join(" && "));
        if !members.is_empty() {
            remedy += &format!(", which moves {} to the weft network", list_names(&members));
        }

        let mut connections = self.lost.iter().map(|loss| loss.connection);
        if self.lost.is_empty() {
            remedy += "; or use a different name for one of the networks";
        } else if connections.any(|connection| connection.is_replaced || connection.needs_start) {
            remedy += "; Compose and Ansible repeat this unless their definition of the network \
                       has weft's driver";
        }
        remedy
    }

    /// Returns the commands that replace the foreign network, which has `members`, with weft's, and
    /// restore the lost connections.
    fn docker_commands(&self, members: &[&ContainerSummary]) -> Vec<String> {
        let Moves { disconnects, connects } = self.moves(members);
        let mut commands = disconnects;
        if let Some(foreign) = self.foreign_reference() {
            commands.push(command!("docker network rm {}", foreign).to_string());
        }

        // Do not create a Compose project's network unless a container needs it now, because
        // Compose rejects a network that it did not create itself.
        let is_needed_now = !members.is_empty() || !self.lost.is_empty();
        if is_needed_now || self.project().is_none() {
            commands.extend(self.creation());
        }

        commands.extend(connects);
        let mut stopped = Vec::new();
        for Loss { container, connection } in &self.lost {
            commands.push(self.connect(container, &connection.options));
            if connection.needs_start {
                stopped.push(name_of(container));
            }
        }

        if !stopped.is_empty() {
            commands.push(command!("docker start {}", stopped).to_string());
        }
        commands
    }

    /// Returns the Compose project that must recreate the network. Returns `None` if the network
    /// belongs to no project, if it still exists, or if the agent recreates it because it is
    /// synced.
    fn project(&self) -> Option<&str> {
        if self.listing.own(self.name).is_some() || self.is_synced() {
            return None;
        }

        match self.foreign.and_then(|network| network.labels.get(PROJECT)) {
            Some(project) => Some(project.as_str()),
            None => self.lost.first()?.connection.project.as_deref(),
        }
    }

    fn is_synced(&self) -> bool {
        let cluster = self.listing.cluster;
        let name = Label::standing_for(self.name);
        let network = cluster.find_network(name.as_str());
        network.is_some_and(|network| network.name == name && cluster.is_synced_to_docker(network))
    }

    /// Returns the command that creates the weft network in Docker, or waits for the agent to do
    /// so. Returns `None` if Docker already has the network.
    fn creation(&self) -> Option<String> {
        let name = self.name;
        if self.listing.own(name).is_some() {
            return None;
        }

        Some(if self.is_synced() {
            // The agent creates the network, so only wait for it.
            let inspect = command!("docker network inspect {}", name);
            format!("until {inspect} >/dev/null; do sleep 1; done")
        } else if let Some(loss) = self.lost.first() {
            loss.connection.creation.clone()
        } else {
            command!("docker network create -d weft --ipam-driver weft {}", name).to_string()
        })
    }

    /// Returns the foreign network's name, or its ID if the name is ambiguous.
    fn foreign_reference(&self) -> Option<&str> {
        let is_ambiguous = self.listing.own(self.name).is_some();
        match self.foreign?.id.get(..12) {
            Some(short_id) if is_ambiguous => Some(short_id),
            _ => Some(self.name),
        }
    }

    fn moves(&self, containers: &[&ContainerSummary]) -> Moves {
        let foreign = self.foreign_reference();
        let mut moves = Moves::default();

        for container in containers {
            let disconnect =
                command!("docker network disconnect {} {}", foreign, name_of(container));
            let options = self.connections.options(container, self.name);
            moves.disconnects.push(disconnect.to_string());
            moves.connects.push(self.connect(container, &options));
        }
        moves
    }

    fn connect(&self, container: &ContainerSummary, options: &[String]) -> String {
        command!("docker network connect {} {} {}", options, self.name, name_of(container))
            .to_string()
    }
}

/// Returns the `weft compose check` command for a container's project, or `None` if its labels lack
/// the project's directory.
fn compose_check(container: &ContainerSummary) -> Option<String> {
    let label = |key: &str| container.label(&format!("{PROJECT}.{key}"));
    let directory = label("working_dir")?;
    let files = relative_paths(label("config_files").unwrap_or_default(), directory);
    let env_files = relative_paths(label("environment_file").unwrap_or_default(), directory);

    // Pass `--file` only if a file would not be found by default, because `-f compose.yaml` would
    // leave out the override files.
    let needs_files = !files.iter().all(|file| is_found(file));
    let check = command!("weft compose check")
        .option("project-name", container.label(PROJECT))
        .option("file", needs_files.then_some(files))
        .option("env-file", env_files);
    Some(format!("{} && {check}", command!("cd {}", directory)))
}

/// Splits a comma-separated list of paths, and shortens those in `directory`.
fn relative_paths<'a>(list: &'a str, directory: &str) -> Vec<&'a str> {
    list.split(',')
        .filter(|path| !path.is_empty())
        .map(|path| {
            Path::new(path).strip_prefix(directory).ok().and_then(Path::to_str).unwrap_or(path)
        })
        .collect()
}

/// Returns whether `weft compose check` finds a file by itself.
fn is_found(file: &str) -> bool {
    let stem = file.strip_suffix(".yaml").or_else(|| file.strip_suffix(".yml"));
    let stem = stem.map(|stem| stem.trim_start_matches("docker-"));
    matches!(stem, Some("compose" | "compose.override" | "compose.weft"))
}

fn name_of(container: &ContainerSummary) -> &str {
    container.name().unwrap_or(&container.id)
}

fn list_names(containers: &[&ContainerSummary]) -> String {
    first_few(&containers.iter().copied().map(name_of).collect::<Vec<_>>(), MAX_NAMES)
}

const MAX_NAMES: usize = 5;
/// The length at which other hosts truncate a remedy.
const MAX_REMOTE_TEXT: usize = 1000;
