//! Gives each restart its reason, and prints the commands for those that are left to the operator.

use std::collections::BTreeMap;

use weft_shell::command;

use super::sections::Sections;
use crate::{
    deploy::{
        facts::Facts,
        plan::{deployment::Deployment, mounts::Waiting, unit::Reason},
    },
    read::record::Nodes,
};

pub(super) fn add(sections: &mut Sections, deployment: &Deployment<'_>) {
    let Facts { fleet, options, .. } = deployment.release.facts;
    let mut reasons: BTreeMap<(&String, Reason), Nodes> = BTreeMap::new();
    for unit in &deployment.units {
        let is_running = unit.status.is_running;
        let mut own: Vec<_> = unit.reason.iter().filter(|_| is_running).cloned().collect();
        if unit.may_keep_running() || !is_running {
            own.extend(unit.leaders.iter().cloned().map(Reason::Follows));
        }
        for reason in own {
            reasons.entry((&unit.service, reason)).or_default().insert(unit.host);
        }
    }
    for ((service, reason), hosts) in reasons {
        sections.changes.extend(describe(service, &fleet.names(&hosts), &reason));
    }

    add_reductions(sections, deployment);

    for service in &deployment.held {
        sections.risks.push(format!(
            "{service} will not be updated, because its other replicas are unreachable. To replace the \
             last one anyway, run `{} {}`.",
            options.deploy_command,
            command!("{}", service)
        ));
    }
    add_waiting(sections, deployment);
}

/// Returns `None` for a reason that [`add_reductions`] covers.
fn describe(service: &str, hosts: &str, reason: &Reason) -> Option<String> {
    let restart = format!("{service} will restart on {hosts}");
    Some(match reason {
        Reason::Requested => format!("{restart}."),
        Reason::Image => format!("{restart}, because its image has changed."),
        Reason::FewerReplicas => return None,
        Reason::NetworkSettings => {
            format!("{restart}, because the settings of a network have changed.")
        }
        Reason::Settings => format!("{restart}, because its settings have changed."),
        Reason::Files(names) => format!("{restart}, because of the changes to {names}."),
        Reason::NewNetwork => format!("{restart}, to join its new network."),
        Reason::Dependency(leader) => format!("{restart}, to reconnect to {leader}."),
        Reason::Follows(leader) => format!("{restart} if {leader} does."),
        Reason::PossibleImage => format!("{restart} if its image changes."),
        Reason::Unknown => {
            format!("{service} may restart on {hosts}, where Compose's dry run cannot tell.")
        }
        Reason::Directories(names) => {
            format!("{service} will get the changes to {names} on {hosts}, without a restart.")
        }
    })
}

/// Adds the changes that a container may not use, because it keeps running.
fn add_waiting(sections: &mut Sections, deployment: &Deployment<'_>) {
    let Facts { fleet, options, .. } = deployment.release.facts;
    let mut waiting: BTreeMap<(String, Waiting), Nodes> = BTreeMap::new();
    for host in fleet.hosts.values() {
        for replica in deployment.release.replicas(host) {
            let keeps_running = deployment.units.iter().any(|unit| {
                unit.host == host.id && unit.service == replica.service && unit.may_keep_running()
            });
            if let Some(changes) = replica
                .waiting(&host.mounts)
                .filter(|_| keeps_running && !deployment.held.contains(&replica.service))
            {
                waiting.entry((replica.service, changes)).or_default().insert(host.id);
            }
        }
    }

    for ((service, Waiting { changed, needs_new_container }), hosts) in waiting {
        let hosts = fleet.names(&hosts);
        let duration = if needs_new_container {
            let up = command!("up -d --no-deps --no-build --force-recreate {}", service);
            format!(
                "until you run `{} {}` on {hosts}",
                options.compose_command,
                up.option("pull", "never")
            )
        } else {
            format!(
                "on {hosts} until you run `{} {}`",
                options.restart_command,
                command!("{}", service)
            )
        };
        sections.risks.push(format!("{service} may not use the changes to {changed} {duration}."));
    }
}

/// Adds the services that lose some of their containers on a host.
fn add_reductions(sections: &mut Sections, deployment: &Deployment<'_>) {
    let Facts { fleet, views, .. } = deployment.release.facts;
    let mut reductions: BTreeMap<(&String, usize), Nodes> = BTreeMap::new();
    for unit in deployment.units.iter().filter(|unit| unit.restarts()) {
        let Some(service) = views.of(unit.host).project.services.get(&unit.service) else {
            continue;
        };
        if fleet.hosts[&unit.host].containers_of(&unit.service).count() > service.replicas() {
            reductions.entry((&unit.service, service.replicas())).or_default().insert(unit.host);
        }
    }

    for ((service, count), hosts) in reductions {
        sections.changes.push(format!(
            "{service} will keep only {count} of its replicas on {}.",
            fleet.names(&hosts)
        ));
    }
}
