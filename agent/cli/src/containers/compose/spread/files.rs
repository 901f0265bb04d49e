//! Separates a project's own files from those that weft has written, and names the new ones.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{bail, ensure};

use super::{
    file::{Kind, OwnFile},
    record::{HOSTS, Hosts, RECORD, Record},
};
use crate::containers::compose::program::{Defaults, Program};

const PROFILES: &str = "compose.weft.yaml";
/// The override's name if Compose cannot load it by itself.
const LISTED_OVERRIDE: &str = "compose.placement.yaml";

pub(in crate::containers::compose) struct Files {
    /// The project's own files, of which there is at least one.
    pub(in crate::containers::compose) originals: Vec<PathBuf>,
    pub(super) profiles: Option<OwnFile>,
    pub(super) placed: Option<OwnFile>,
    /// The values of `--file`.
    given: Vec<PathBuf>,
    defaults: Defaults,
}

impl Files {
    /// Returns `None` if the project has no files of its own.
    pub(in crate::containers::compose) fn find(program: &Program) -> anyhow::Result<Option<Self>> {
        if program.is_piped() {
            return Ok(None);
        }
        let (given, defaults) = (program.sources.file.clone(), program.defaults()?);
        let mut originals = if given.is_empty() { &defaults.files } else { &given }.clone();
        let profiles = originals.extract_if(.., |it| existing(Kind::Profiles, it).is_some()).last();
        let is_override = |it: &mut PathBuf| {
            Kind::Override.matches(it) || it.ends_with(LISTED_OVERRIDE) && !it.exists()
        };
        let placed = originals.extract_if(.., is_override).last();
        let Some(first) = originals.first() else { return Ok(None) };
        let profiles =
            existing(Kind::Profiles, &profiles.unwrap_or_else(|| first.with_file_name(PROFILES)));
        let placed = placed.map(|it| OwnFile::open(Kind::Override, it)).transpose()?;
        let placed = placed.or_else(|| override_beside(first));
        Ok(Some(Self { originals, profiles, placed, given, defaults }))
    }

    /// Adds the file that `--write` creates. `path` is its value.
    pub(super) fn choose(&mut self, path: Option<PathBuf>, places: bool) -> anyhow::Result<()> {
        let mut path =
            path.filter(|it| !self.placed.as_ref().is_some_and(|own| is_same(&own.path, it)));
        if let Some(path) = path.take_if(|it| !places || Kind::Profiles.matches(it)) {
            self.profiles = Some(OwnFile::open(Kind::Profiles, path)?);
        }
        if let Some(OwnFile { path: own, .. }) = &self.placed {
            ensure!(
                path.is_none(),
                "{} already places this project; pass no name to --write",
                own.display()
            );
            let defaults = &self.defaults.files;
            let known =
                self.originals.iter().chain([own]).chain(self.profiles.iter().map(|it| &it.path));
            let omitted = defaults.iter().find(|it| !known.clone().any(|known| is_same(it, known)));
            if let Some(omitted) = omitted.filter(|_| defaults.iter().any(|it| is_same(it, own))) {
                bail!(
                    "{} also places the services of {}; omit --file",
                    own.display(),
                    omitted.display()
                );
            }
        } else if places {
            let file = OwnFile::open(Kind::Override, path.unwrap_or_else(|| self.override_name()))?;
            ensure!(
                file.comment(RECORD).is_none_or(|it: Record| it.file == self.first_name()),
                "{} belongs to another Compose file; pass another name to --write",
                file.path.display()
            );
            self.placed = Some(file);
        } else if self.profiles.is_none() {
            self.profiles =
                Some(OwnFile::open(Kind::Profiles, self.originals[0].with_file_name(PROFILES))?);
        }
        Ok(())
    }

    pub(in crate::containers::compose) fn is_placed(&self) -> bool {
        self.record().is_some()
    }

    /// Returns whether the override exists, or is about to.
    pub(in crate::containers::compose) fn has_override(&self) -> bool {
        self.placed.is_some()
    }

    pub(super) fn record(&self) -> Option<Record> {
        self.placed.as_ref()?.comment(RECORD)
    }

    /// Returns the hosts in the file with profiles.
    pub(super) fn proposed(&self) -> Hosts {
        self.profiles.as_ref().and_then(|it| it.comment(HOSTS)).unwrap_or_default()
    }

    /// Returns the text of the file with which the project may be running.
    pub(super) fn earlier(&self) -> &str {
        self.placed
            .iter()
            .chain(&self.profiles)
            .find_map(|it| it.body.as_deref())
            .unwrap_or_default()
    }

    pub(super) fn first_name(&self) -> String {
        name(&self.originals[0])
    }

    pub(super) fn directory(&self) -> anyhow::Result<PathBuf> {
        Ok(self.originals[0].with_file_name(".").canonicalize()?)
    }

    /// Opens the file that the override includes. Compose looks for it beside the first file.
    pub(super) fn selection(&self, placed: &OwnFile) -> anyhow::Result<OwnFile> {
        let name = name(&placed.path.with_extension("hosts.yaml"));
        OwnFile::open(Kind::Selection, self.originals[0].with_file_name(name))
    }

    /// Returns whether `--file` lists the project's files without one of weft's.
    pub(super) fn is_bypassed(&self) -> bool {
        self.given.len() == self.originals.len()
    }

    pub(super) fn is_given(&self, file: &OwnFile) -> bool {
        self.given.iter().any(|it| is_same(it, &file.path))
    }

    /// Returns the line that `.env` needs, unless plain commands load exactly the project's files, and then
    /// the override.
    pub(super) fn missing_line(&self, placed: &OwnFile) -> Option<String> {
        let Defaults { files, free_override, .. } = &self.defaults;
        let loaded = files.iter().chain(free_override.iter().filter(|it| **it == placed.path));
        let all = self.originals.iter().chain([&placed.path]);
        let is_fine = loaded.clone().count() == self.originals.len() + 1
            && loaded.zip(all.clone()).all(|(a, b)| is_same(a, b));
        let all = all.map(|it| it.display().to_string());
        (!is_fine)
            .then(|| format!("COMPOSE_FILE={}", Vec::from_iter(all).join(&self.defaults.separator)))
    }

    fn override_name(&self) -> PathBuf {
        let free = self.defaults.free_override.clone().filter(|_| self.given.is_empty());
        free.unwrap_or_else(|| self.originals[0].with_file_name(LISTED_OVERRIDE))
    }
}

pub(super) fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into()
}

fn existing(kind: Kind, path: &Path) -> Option<OwnFile> {
    OwnFile::open(kind, path.into()).ok().filter(|it| it.body.is_some())
}

/// Finds an override that Compose does not load.
fn override_beside(first: &Path) -> Option<OwnFile> {
    let entries = fs::read_dir(first.with_file_name(".")).ok()?.flatten();
    let paths = entries.map(|it| first.with_file_name(it.file_name()));
    paths
        .filter(|it| {
            it.extension().is_some_and(|it| it == "yaml" || it == "yml")
                && !name(it).starts_with(".weft-")
        })
        .filter_map(|it| existing(Kind::Override, &it))
        .filter(|it| it.comment(RECORD).is_some_and(|it: Record| it.file == name(first)))
        .min_by(|a, b| a.path.cmp(&b.path))
}

fn is_same(a: &Path, b: &Path) -> bool {
    a == b || a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}
