//! A model of the files that a host may receive, which never asks weft.
//!
//! A host may get what Compose reads, and what its own services mount. A deployment takes no file
//! back, so the model remembers every placement.
//!
//! Names reveal a leak only in the project's directory. Each confidential file therefore also has the
//! line `planted:PATH`, which is sought on the host's whole disk. That includes weft's store, and the
//! unpacked layers of Docker's images.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use memchr::memmem;

use super::super::site::Site;

const READ_BY_COMPOSE: [&str; 5] =
    [".env", "api.env", "compose.override.hosts.yaml", "compose.override.yaml", "compose.yaml"];

const PLANTED: &str = "planted:";
/// The planted file that is no secret. Finding it in web's image shows that the search works.
const PUBLIC: &str = "src/public";

/// Returns the paths that `service` mounts, including the files of its secrets.
fn mounts(service: &str) -> &'static [&'static str] {
    match service {
        "api" => &["licence.txt", "start.sh"],
        "db" => &["data", "password.txt", "start.sh", "tls"],
        "web" => &["conf.d", "site.conf", "src", "start.sh", "theme"],
        _ => unreachable!("{service} never leaves h1"),
    }
}

#[derive(Default)]
pub(super) struct AllowedFiles {
    /// The services that have ever been placed on each host.
    services: BTreeMap<usize, BTreeSet<&'static str>>,
}

impl AllowedFiles {
    pub(super) fn place(&mut self, service: &'static str, host: usize) {
        self.services.entry(host).or_default().insert(service);
    }

    /// Checks the hosts other than h1, which has the original.
    pub(super) fn check(&self, site: &Site) -> anyhow::Result<()> {
        for host in [2, 3] {
            self.check_names(site, host)?;
            self.check_contents(site, host)?;
        }
        Ok(())
    }

    fn check_names(&self, site: &Site, host: usize) -> anyhow::Result<()> {
        let directory = site.directory(host);
        let mut surplus = Vec::new();
        for file in files_below(&directory)? {
            let path = file.path.strip_prefix(&directory)?;
            let is_placeholder =
                fs::read_link(&file.path).is_ok_and(|to| to.starts_with("/dev/null"));
            if !self.allows(host, path) && !is_placeholder {
                surplus.push(path.to_owned());
            }
        }

        ensure!(surplus.is_empty(), "h{host} has received {surplus:?}");
        Ok(())
    }

    fn check_contents(&self, site: &Site, host: usize) -> anyhow::Result<()> {
        let disk = site.lab.host(host.try_into()?).dir().join("lib");
        let mut has_public_image = false;

        for Planted { original, copy } in planted_below(&disk)? {
            let is_in_docker = copy.starts_with(disk.join("docker"));
            if original == Path::new(PUBLIC) {
                has_public_image |= is_in_docker;
            } else {
                ensure!(
                    self.is_mounted(host, &original) && !is_in_docker,
                    "h{host} has the content of {original:?} in {copy:?}"
                );
            }
        }

        let runs_web = site.running(host)?.contains("web");
        ensure!(has_public_image || !runs_web, "the search has missed web's image on h{host}");
        Ok(())
    }

    fn allows(&self, host: usize, path: &Path) -> bool {
        if path.iter().any(|name| name == ".git") {
            return false;
        }

        let is_read = READ_BY_COMPOSE.map(Path::new).contains(&path);
        is_read || self.is_mounted(host, path)
    }

    fn is_mounted(&self, host: usize, path: &Path) -> bool {
        let services = self.services.get(&host).into_iter().flatten();
        services.flat_map(|service| mounts(service)).any(|mount| path.starts_with(mount))
    }
}

/// A planted line that a host has.
struct Planted {
    /// The file in which it was planted, relative to the project.
    original: PathBuf,
    copy: PathBuf,
}

fn planted_below(directory: &Path) -> anyhow::Result<Vec<Planted>> {
    let mut planted = Vec::new();
    // The test image has hundreds of hard links to BusyBox. Read such a file only once.
    let mut clean_inodes = BTreeSet::new();

    for File { path, metadata } in files_below(directory)? {
        if !metadata.is_file() || clean_inodes.contains(&metadata.ino()) {
            continue;
        }
        let Some(content) = unless_deleted(fs::read(&path), &path)? else { continue };

        let Some(start) = memmem::find(&content, PLANTED.as_bytes()) else {
            clean_inodes.insert(metadata.ino());
            continue;
        };
        // An archive can have several.
        for offset in memmem::find_iter(&content[start..], PLANTED) {
            let rest = content[start + offset + PLANTED.len()..].iter();
            let name: String =
                rest.take_while(|byte| byte.is_ascii_graphic()).copied().map(char::from).collect();
            planted.push(Planted { original: name.into(), copy: path.clone() });
        }
    }
    Ok(planted)
}

/// Anything but a directory.
struct File {
    path: PathBuf,
    metadata: fs::Metadata,
}

fn files_below(directory: &Path) -> anyhow::Result<Vec<File>> {
    let mut files = Vec::new();
    for entry in unless_deleted(fs::read_dir(directory), directory)?.into_iter().flatten() {
        let path = entry?.path();
        let Some(metadata) = unless_deleted(path.symlink_metadata(), &path)? else { continue };

        if metadata.is_dir() {
            files.extend(files_below(&path)?);
        } else {
            files.push(File { path, metadata });
        }
    }
    Ok(files)
}

/// Docker and the agent delete files during the search. Any other failure is an error.
fn unless_deleted<T>(result: io::Result<T>, path: &Path) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        _ => result.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}
