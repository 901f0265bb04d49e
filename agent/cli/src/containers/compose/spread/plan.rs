//! The commands for each host, and the differences that the file cannot remove. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use serde::Serialize;
use weft_model::{CollectTree as _, command, shell::ShellCommand};

use super::{layout::Layout, placement::Placement};
use crate::containers::compose::{
    advice::{Advice, Level, some},
    conversion::NAME_OPTION,
    data::is_of_host,
    program::release,
};

#[derive(Serialize)]
pub(in crate::containers::compose) struct Plan {
    file: String,
    /// The reason for each service that stays on this host.
    pinned: BTreeMap<String, &'static str>,
    /// The paths outside the project's directory that services on other hosts read.
    paths: BTreeSet<String>,
    /// The commands, in the order in which they must run.
    pub(super) commands: Vec<Step>,
    #[serde(skip)]
    pub(in crate::containers::compose) advice: Vec<Advice>,
}

#[derive(Serialize)]
pub(super) struct Step {
    pub(super) host: String,
    /// The services that the command starts.
    pub(super) services: Vec<String>,
    pub(super) command: String,
}

impl Plan {
    /// `original` and `merged` run Compose without and with the file.
    pub(super) fn new(
        layout: &Layout<'_>,
        placement: &Placement,
        (file, directory): (&Path, &Path),
        [original, merged]: [ShellCommand; 2],
    ) -> Self {
        let (here, hosts) = (&layout.surroundings.hosts[0], placement.order(layout).concat());
        let staying = placement.services_on(layout, here);
        let leaving =
            Vec::from_iter(layout.enabled.iter().copied().filter(|it| !staying.contains(it)));
        let release = release_networks(layout, &leaving, &original);
        let needs = hosts.iter().flat_map(|host| placement.remote_needs(layout, host));
        let awaited =
            Vec::from_iter(needs.filter(|it| it.1.condition == "service_healthy").map(|it| it.0));
        let start = |host: &String| {
            let services = placement.services_on(layout, host);
            let profiles: BTreeSet<_> =
                services.iter().map(|it| layout.profiles(it).remove(0)).collect_tree();
            // A stopped container still refers to the removed network.
            let up = command!("up -d")
                .flag("force-recreate", host == here && !old_networks(layout).is_empty());
            let compose = merged.clone().option("profile", Vec::from_iter(profiles));
            // Waiting for all services would fail for a job that exits.
            let command =
                match Vec::from_iter(services.iter().copied().filter(|it| awaited.contains(it))) {
                    own if own.is_empty() => format!("{compose} {up}"),
                    own => format!(
                        "{compose} {up} && {compose} {}",
                        command!("up -d --no-deps --wait {}", own)
                    ),
                };
            Step {
                host: host.clone(),
                services: services.into_iter().map(Into::into).collect(),
                command,
            }
        };
        let first =
            release.map(|command| Step { host: here.clone(), services: Vec::new(), command });
        let mounts = leaving.iter().flat_map(|it| &layout.project.services[*it].volumes);
        let outside = mounts.filter(|it| {
            it.kind == "bind"
                && it.read_only
                && !is_of_host(it)
                && !Path::new(&it.source).starts_with(directory)
        });
        Self {
            file: file.display().to_string(),
            pinned: placement.pinned.clone(),
            paths: outside.map(|it| it.source.clone()).collect_tree(),
            commands: first
                .into_iter()
                .chain(hosts.into_iter().map(start).filter(|it| !it.services.is_empty()))
                .collect(),
            advice: [
                networks(layout),
                waits(layout),
                own_profiles(layout, !old_networks(layout).is_empty()),
                docker_faults(layout),
            ]
            .into_iter()
            .flatten()
            .collect(),
        }
    }

    pub(in crate::containers::compose) fn lines(&self) -> Vec<String> {
        let mut lines = vec![String::new(), format!("Wrote {}.", self.file)];
        lines.extend(
            self.pinned
                .iter()
                .map(|(name, reason)| format!("  {name} stays on this host, because it {reason}.")),
        );
        let paths = self.paths.iter().map(String::as_str);
        let needed = some(&Vec::from_iter(
            ["the project's files", "images", "secrets", "variables"].into_iter().chain(paths),
        ));
        lines.extend([
            String::new(),
            format!("Give the other hosts {needed}. Then run, in this order:"),
        ]);
        for Step { host, services, command } in &self.commands {
            let purpose = if services.is_empty() {
                "retire the present containers, which lose their files outside volumes".into()
            } else {
                format!("start {}", some(services))
            };
            lines.extend([
                String::new(),
                format!("On {host}, to {purpose}:"),
                format!("  {command}"),
            ]);
        }
        lines.extend([
            String::new(),
            "Before a service has started or has data, you can move its --profile to another host."
                .into(),
            "Always pass these options, because a plain `up` starts every service.".into(),
        ]);
        lines
    }
}

/// Returns the command that frees the names and subnets of the project's bridges. `down` would detach
/// anonymous volumes, so it removes only the `leaving` containers that have none.
fn release_networks(
    layout: &Layout<'_>,
    leaving: &[&str],
    compose: &ShellCommand,
) -> Option<String> {
    let Layout { project, surroundings, .. } = layout;
    let old = old_networks(layout);
    let existing = Vec::from_iter(
        project
            .services()
            .map(|it| it.0)
            .filter(|it| surroundings.containers_of(it).next().is_some()),
    );
    let has_volume = |name| {
        surroundings
            .containers_of(name)
            .filter_map(|it| it["Mounts"].as_array())
            .flatten()
            .any(|it| it["Type"] == "volume")
    };
    let removed = Vec::from_iter(
        existing.iter().copied().filter(|it| leaving.contains(it) && !has_volume(it)),
    );
    let parts = [
        (!old.is_empty() && !existing.is_empty())
            .then(|| format!("{compose} {}", command!("stop {}", existing))),
        (!removed.is_empty()).then(|| format!("{compose} {}", command!("rm -sf {}", removed))),
        (!old.is_empty()).then(|| command!("docker network rm {}", old).to_string()),
    ];
    parts.into_iter().flatten().reduce(|all, next| format!("{all} && {next}"))
}

fn old_networks<'a>(layout: &Layout<'a>) -> Vec<&'a String> {
    let Layout { project, surroundings, .. } = *layout;
    let is_old = |name: &&String| {
        surroundings.docker_networks.get(*name).is_some_and(|it| it["IPAM"]["Driver"] != "weft")
    };
    Vec::from_iter(layout.converted.iter().map(|key| &project.networks[*key].name).filter(is_old))
}

fn networks(layout: &Layout<'_>) -> Vec<Advice> {
    let mut all = Vec::new();
    for (key, network) in layout.project.networks.iter().filter(|(_, it)| !it.external) {
        let (members, strangers) = (layout.project.members(key), layout.strangers(network));
        if !strangers.is_empty() && !layout.spans_hosts(key) {
            let problem = format!(
                "network {key} keeps its driver, because a network named {} also has {}",
                network.name,
                some(&strangers)
            );
            all.push(Level::Problem.advice(
                "network-not-weft",
                &members,
                problem,
                "disconnect them or rename the network, and repeat this command",
            ));
        }
        if let Some(name) = network.driver_opts.get(NAME_OPTION).filter(|_| layout.spans_hosts(key))
        {
            let problem = format!(
                "network {key} loses the interface {name}, so firewall rules with that name stop applying"
            );
            all.push(Level::Problem.advice(
                "unsupported",
                &members,
                problem,
                "replace such rules with weft's policies before you start the project",
            ));
        }
    }
    all
}

fn waits(layout: &Layout<'_>) -> Vec<Advice> {
    let pairs = layout
        .enabled
        .iter()
        .flat_map(|name| layout.project.services[*name].depends_on.iter().map(|it| (*name, it)));
    let split = pairs.filter(|(name, (other, it))| {
        it.condition == "service_healthy" && layout.group_of(name) != layout.group_of(other)
    });
    let (names, others): (BTreeSet<_>, BTreeSet<_>) =
        split.map(|(name, (other, _))| (name, other.as_str())).unzip();
    let [names, others] = [names, others].map(Vec::from_iter);
    let problem = format!(
        "Compose waits for the health of {} only on the same host, and starts {} even if that fails",
        some(&others),
        some(&names)
    );
    let remedy = "run the hosts' commands in order, and stop if one fails or warns";
    Vec::from_iter(
        (!names.is_empty())
            .then(|| Level::Note.advice("required-dependency", &names, problem, remedy)),
    )
}

/// Reports the services behind the user's own profiles that need attention.
fn own_profiles(layout: &Layout<'_>, is_stopped: bool) -> Vec<Advice> {
    let mut all = Vec::new();
    for (name, service) in layout.project.services().filter(|it| !layout.enabled.contains(it.0)) {
        let option = command!("--profile {}", service.profiles.first());
        if is_stopped && layout.surroundings.containers_of(name).next().is_some() {
            let problem = format!(
                "the commands stop {name}, and do not start it, because it has its own profile"
            );
            all.push(Level::Note.advice(
                "shared-profile",
                &[name],
                problem,
                format!("add `{option}` before `up` on this host"),
            ));
        } else if let Some(other) =
            layout.group_of(name).and_then(|it| layout.enabled_in(it).next())
        {
            let problem = format!("{name} works only on the host of {other}");
            all.push(Level::Note.advice(
                "shared-volume",
                &[name],
                problem,
                format!("add `{option}` only to that host's options, also for `run`"),
            ));
        }
    }
    all
}

fn docker_faults(layout: &Layout<'_>) -> Vec<Advice> {
    let version = &layout.surroundings.docker_version;
    let [major, minor, _] = release(version);
    let faults = [
        (
            (1..29).contains(&major) && layout.groups.len() > 1,
            "changes addresses when it restarts, which a proxy on another host may have cached",
            "give the proxy's backends a VIP",
        ),
        (
            (major, minor) == (28, 5),
            "makes `hostname -i` print ::ffff:ADDRESS, which misleads start scripts",
            "use `hostname -I`",
        ),
    ];
    let present = faults.into_iter().filter(|it| it.0);
    present
        .map(|(_, fault, remedy)| {
            Level::Note.advice(
                "unsupported",
                &[],
                format!("Docker {version} {fault}"),
                format!("upgrade to Docker 29, or {remedy}"),
            )
        })
        .collect()
}
