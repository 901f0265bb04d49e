//! Describes the builds, pulls and transfers of images, and the differences that remain.

use weft_shell::command;
use weft_terminal::output::join_with_and;

use super::sections::Sections;
use crate::{
    deploy::{
        facts::fleet::Fleet,
        plan::{
            history::date,
            images::{BuildReason, Note, Supplier, Supply},
            release::Release,
        },
    },
    read::record::Nodes,
};

pub(crate) fn add(sections: &mut Sections, release: &Release<'_>, fleet: &Fleet) {
    for supply in release.images.supplies.iter().filter(|supply| !supply.receivers.is_empty()) {
        sections.changes.push(supplier(supply, fleet));
    }
    sections.risks.extend(release.images.notes.iter().map(|note| describe(note, fleet)));
}

fn supplier(supply: &Supply, fleet: &Fleet) -> String {
    let services = join_with_and(&supply.services);
    let tag = &supply.tag;
    let receivers = fleet.names(&supply.receivers);

    match &supply.supplier {
        Supplier::Build { host, reason } => {
            let others = &supply.receivers - &Nodes::from([*host]);
            let transfer = if others.is_empty() {
                String::new()
            } else {
                format!(" and sent to {}", fleet.names(&others))
            };
            format!(
                "The image of {services} will be built on {}{transfer}, because {}.",
                fleet.name(*host),
                cause(*reason)
            )
        }
        Supplier::Pull(_) => match &supply.job {
            Some(job) => format!(
                "{receivers} will get the latest {tag}. If it cannot be pulled, it will be built on {}.",
                fleet.name(job.host)
            ),
            None => format!("{receivers} will get the latest {tag}."),
        },
        Supplier::Existing { image, .. } if supply.is_reused => format!(
            "The image of {services} will be its earlier build of {}, which has the same sources \
             and settings.",
            date(image.created)
        ),
        Supplier::Existing { host, .. } => {
            format!("{receivers} will get the version of {tag} that {} has.", fleet.name(*host))
        }
    }
}

fn cause(reason: BuildReason) -> &'static str {
    match reason {
        BuildReason::Missing => "no host has it",
        BuildReason::Unrecorded => "no deployment has recorded its sources",
        BuildReason::Sources => "its sources have changed",
        BuildReason::Settings => "its build settings have changed",
        BuildReason::HasData => "the present one may contain data or a secret",
        BuildReason::Pull => "of --pull",
        BuildReason::Policy => "of its pull_policy",
    }
}

fn describe(note: &Note, fleet: &Fleet) -> String {
    let pull = |service: &String| command!("weft compose deploy --pull {}", service);
    match note {
        Note::Unrecorded { service } => format!(
            "{service} has data, so it keeps an image that may not match its sources. To build it, run `{}`.",
            pull(service)
        ),
        Note::ReplicasDiffer { service, tag, hosts } => format!(
            "The replicas of {service} on {} run different versions of {tag}. To give all the latest, run `{}`.",
            fleet.names(hosts),
            pull(service)
        ),
        Note::NewerHere { service, tag } => format!(
            "{service} keeps its version of {tag}, although this host has a newer one. To update it, run `{}`.",
            pull(service)
        ),
        Note::MovedTag { host, tag, users, has_data } => format!(
            "On {}, {tag} will name another version than {} runs{}. To keep both, give one a tag \
             with its version.",
            fleet.name(*host),
            join_with_and(users),
            if *has_data { " on its data" } else { "" }
        ),
        Note::LostImage { service, host, .. } => format!(
            "{} no longer has the image that {service} runs, so {service} will get the version that \
             its tag names there now.",
            fleet.name(*host)
        ),
    }
}
