//! Gives each restart its reason, and prints the commands for those that are left to the operator.

use std::collections::BTreeMap;

use weft_model::{command, shell::ShellCommand};

use crate::compose::{
    deploy::{
        fleet::Fleet,
        release::Release,
        restarts::{Reason, Waiting},
    },
    read::record::Nodes,
};

/// `compose` is the command that selects the project on any host.
pub(super) fn all(release: &Release<'_>, fleet: &Fleet<'_>, compose: &ShellCommand) -> Vec<String> {
    let mut restarts: BTreeMap<(&String, &Reason), Nodes> = BTreeMap::new();
    let mut waiting: BTreeMap<(&String, &Waiting), Nodes> = BTreeMap::new();
    for (host, plan) in &release.restarts {
        for restart in &plan.restarts {
            restarts.entry(restart).or_default().insert(*host);
        }
        for change in &plan.waiting {
            waiting.entry(change).or_default().insert(*host);
        }
    }

    let mut lines = Vec::new();
    for ((service, reason), hosts) in restarts {
        lines.push(format!("{service} will restart on {}{}.", fleet.names(&hosts), cause(reason)));
    }
    for ((service, Waiting { changed, needs_new_container }), hosts) in waiting {
        let restart = if *needs_new_container {
            command!("up -d --no-deps --no-build --force-recreate {}", service)
                .option("pull", "never")
        } else {
            command!("restart {}", service)
        };
        lines.push(format!(
            "{service} may not use the changes to {changed} until you run `{compose} {restart}` on {}.",
            fleet.names(&hosts)
        ));
    }
    lines
}

fn cause(reason: &Reason) -> String {
    match reason {
        Reason::Settings => ", because its settings have changed".into(),
        Reason::Image => ", because its image has changed".into(),
        Reason::Files(names) => format!(", because of the changes to {names}"),
        Reason::Follows(leader) => format!(" if {leader} does"),
        Reason::PossibleImage => " if its image changes".into(),
    }
}
