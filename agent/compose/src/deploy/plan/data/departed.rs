//! Refuses to turn data into files while this directory lacks its current copy.

use std::path::Path;

use anyhow::{bail, ensure};
use weft_executor::protocol::data::Content;
use weft_shell::command;

use crate::deploy::facts::{fleet::Fleet, records::Item};

/// Fails if a path that has left this directory as data is now one of the project's files, as after
/// adding `:ro`. `former_data` lists the paths that have changed their class.
pub(super) fn refuse(former_data: &[Item], fleet: &Fleet) -> anyhow::Result<()> {
    for item in former_data {
        let Item::ProjectPath(path) = item else { continue };
        ensure!(
            !fleet.is_moving(item),
            "{item} cannot become files, because its move is unfinished; undo your edit of its mount \
             or of x-weft, and deploy to finish that move first"
        );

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
                "{item} has left this directory as data, and is on {}; undo your edit of its mount \
                 or of x-weft, or fetch it with `{fetch}`",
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
