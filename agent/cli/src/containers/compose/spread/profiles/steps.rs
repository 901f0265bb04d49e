//! The commands that select each host's profiles, and their limits. Performs no I/O.

use std::collections::BTreeSet;

use weft_model::{CollectTree as _, command, shell::ShellCommand};

use super::groups::Profiles;
use crate::containers::compose::{
    advice::{Advice, Level, some},
    spread::{
        layout::Layout,
        plan::{Step, order, remote_needs, services_on},
        record::Hosts,
    },
};

/// `original` and `merged` run Compose without and with the file.
pub(super) fn all(
    profiles: &Profiles<'_>,
    hosts: &Hosts,
    [original, merged]: [ShellCommand; 2],
) -> Vec<Step> {
    let layout = profiles.layout;
    let (here, ordered) = (layout.surroundings.here(), order(layout.project, hosts));
    let staying = services_on(hosts, here);
    let leaving =
        Vec::from_iter(profiles.enabled.iter().copied().filter(|it| !staying.contains(it)));
    let needs = ordered.iter().flat_map(|host| remote_needs(layout.project, hosts, host));
    let awaited =
        Vec::from_iter(needs.filter(|it| it.1.condition == "service_healthy").map(|it| it.0));
    let start = |host: &str| {
        let services = services_on(hosts, host);
        let selected: BTreeSet<_> =
            services.iter().map(|it| profiles.of(it).remove(0)).collect_tree();
        // A stopped container still refers to the removed network.
        let up = command!("up -d")
            .flag("force-recreate", host == here && !layout.local_bridges().is_empty());
        let compose = merged.clone().option("profile", Vec::from_iter(selected));
        // Waiting for all services would fail for a job that exits.
        let command =
            match Vec::from_iter(services.iter().copied().filter(|it| awaited.contains(it))) {
                own if own.is_empty() => format!("{compose} {up}"),
                own => format!(
                    "{compose} {up} && {compose} {}",
                    command!("up -d --no-deps --wait {}", own)
                ),
            };
        Step::new(host, format!("start {}", some(&services)), command).starting(&services)
    };
    let purpose = "retire the present containers, which lose their files outside volumes";
    let first =
        release_networks(layout, &leaving, &original).map(|it| Step::new(here, purpose, it));
    first.into_iter().chain(ordered.into_iter().map(start)).collect()
}

/// Returns the command that frees the names and subnets of the project's bridges. `down` would detach
/// anonymous volumes, so it removes only the `leaving` containers that have none.
fn release_networks(
    layout: &Layout<'_>,
    leaving: &[&str],
    compose: &ShellCommand,
) -> Option<String> {
    let Layout { project, surroundings, .. } = layout;
    let old = layout.local_bridges();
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

pub(super) fn waits(profiles: &Profiles<'_>) -> Vec<Advice> {
    let pairs = profiles.enabled.iter().flat_map(|name| {
        profiles.layout.project.services[*name].depends_on.iter().map(|it| (*name, it))
    });
    let split = pairs.filter(|(name, (other, it))| {
        it.condition == "service_healthy" && profiles.group_of(name) != profiles.group_of(other)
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
pub(super) fn own_profiles(profiles: &Profiles<'_>, is_stopped: bool) -> Vec<Advice> {
    let mut all = Vec::new();
    for (name, service) in
        profiles.layout.project.services().filter(|it| !profiles.enabled.contains(it.0))
    {
        let option = command!("--profile {}", service.profiles.first());
        if is_stopped && profiles.layout.surroundings.containers_of(name).next().is_some() {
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
            profiles.group_of(name).and_then(|it| profiles.enabled_in(it).next())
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
