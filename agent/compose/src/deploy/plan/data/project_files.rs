//! Refuses the deployments that would treat one of the project's files as data, or the reverse.

use std::{collections::BTreeSet, path::Path};

use anyhow::bail;
use weft_executor::{paths::Paths, protocol::data::Content};
use weft_shell::command;

use super::survey::Surveyed;
use crate::{
    deploy::facts::{fleet::Fleet, records::Item},
    place::{layout::Layout, placement::Placement},
};

/// Fails if a service would move with its data only because it shares a writable file with a
/// service that the operator has named.
pub(crate) fn refuse_dragged_data(
    placement: &Placement<'_>,
    items: &[Surveyed],
) -> anyhow::Result<()> {
    let project = placement.layout.project;
    let state = placement.layout.state;
    let mut files: BTreeSet<&str> = state.files.iter().map(String::as_str).collect();
    files.extend(state.hosts.iter().flat_map(|host| &host.part.files).map(String::as_str));
    let without_file_ties = Layout { untying_files: files, ..placement.layout.clone() };

    for group in without_file_ties.groups() {
        if group.iter().any(|service| placement.requests.contains_key(*service)) {
            continue;
        }

        for surveyed in items.iter().filter(|surveyed| !is_single_file(surveyed)) {
            let Some(service) =
                group.iter().find(|service| surveyed.usage.services.contains(**service))
            else {
                continue;
            };
            if !surveyed.usage.is_essential
                || !placement.is_named(service)
                || placement.lost(service).is_empty()
            {
                continue;
            }

            let mounts = group.iter().flat_map(|member| &project.services[*member].volumes);
            let shared = mounts
                .filter(|mount| without_file_ties.untying_files.contains(mount.source.as_str()));
            bail!(
                "you did not name {service}, but it would move with {}, because it shares the writable \
                 file {}; add :ro to every mount of that file, or add --place {service}={}",
                surveyed.item,
                shared.map(|mount| &mount.source).collect::<Paths>().describe(),
                placement.record.hosts_of(service).join(",")
            );
        }
    }
    Ok(())
}

fn is_single_file(surveyed: &Surveyed) -> bool {
    surveyed.situation.hosts.values().any(|observation| observation.copies.file)
}

/// Fails if a path that has left this directory as data is now one of the project's files, as after
/// adding `:ro`. `former_data` lists the paths that have changed their class.
pub(crate) fn refuse_departed(former_data: &[Item], fleet: &Fleet) -> anyhow::Result<()> {
    for item in former_data {
        let Item::ProjectPath(path) = item else { continue };
        let local = fleet.workspace.directory.join(path);
        let probe = fleet.local().probe(&fleet.local().path(path))?;
        if probe.is_file || probe.content == Content::Filled {
            continue;
        }

        for host in fleet.hosts.values().filter(|host| host.id != fleet.here) {
            let Some(copies) = host.copies.get(item) else { continue };
            let place = copies.current.then(|| host.path(path));
            let Some(remote) = copies.parked.clone().or(place) else { continue };

            let fetch = fetch_command(&host.login_words, Path::new(&remote), &local);
            bail!(
                "{item} has left this directory as data, and is on {}; remove :ro from its mount, or \
                 fetch it with `{fetch}`",
                host.name
            );
        }
    }
    Ok(())
}

/// Returns a shell command that copies `remote` to `local` through `login`. It uses tar, because
/// scp has other options than ssh, and cannot use a command such as `tsh ssh`.
fn fetch_command(login: &[String], remote: &Path, local: &Path) -> String {
    let (source_directory, source_name) = directory_and_name(remote);
    let (target_directory, target_name) = directory_and_name(local);

    // Mark the start of the archive, because a login script may print text before it.
    let pack = command!("echo; echo ARCHIVE; tar -C {} -cf - ./{}", source_directory, source_name);
    let send = command!("{} {}", login.to_vec(), pack.to_string());
    let mut unpack = command!("tar -C {} -xpof -", target_directory);
    if source_name != target_name {
        // A parked copy has another name. `S` leaves the targets of symbolic links unchanged.
        let escaped = target_name.replace('\\', r"\\").replace('&', r"\&").replace(',', r"\,");
        unpack = unpack.option("transform", format!(r"s,^\./[^/]*,{escaped},S"));
    }

    // A placeholder, or an empty directory that Docker has created, may be in the way.
    let clear = command!("rm -df {}", local.display());
    format!("{clear} && {send} | sed '1,/^ARCHIVE$/d' | {unpack}")
}

fn directory_and_name(path: &Path) -> (String, String) {
    let directory = path.parent().unwrap_or(path);
    let name = path.file_name().unwrap_or_default();
    (directory.display().to_string(), name.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fetch_uses_the_login_of_the_deployment() {
        let login = ["ssh", "-p", "2222", "admin@db.example.com"].map(String::from);
        let fetch = |remote| fetch_command(&login, Path::new(remote), Path::new("/srv/shop/conf"));

        assert_eq!(
            fetch("/home/admin/shop/conf"),
            "rm -df /srv/shop/conf && ssh -p 2222 admin@db.example.com \
             'echo; echo ARCHIVE; tar -C /home/admin/shop -cf - ./conf' | sed '1,/^ARCHIVE$/d' | \
             tar -C /srv/shop -xpof -"
        );
        let parked = fetch("/store/conf.received");
        assert!(parked.ends_with(r"--transform 's,^\./[^/]*,conf,S'"), "{parked}");
    }
}
