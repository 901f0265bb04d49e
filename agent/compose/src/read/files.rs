//! Separates a project's own files from those that weft has written, and names the new ones.
//!
//! weft writes an override, which places each service on named hosts. Releases up to 0.8.0 could
//! instead write `compose.weft.yaml`, which gives each service a profile. A first placement adopts
//! the hosts and the network settings in that *file with profiles*.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};

use super::{
    own_file::{DRAFT_PREFIX, Kind, OwnFile, file_name},
    program::{Defaults, Program, release},
    record::{HOSTS, Hosts, Record, parse_comment},
};

/// The error of a command that needs the project's own files.
pub(crate) const NO_FILES: &str =
    "cannot find the project's own Compose files; run the command in its directory, or add --file";

const PROFILES: &str = "compose.weft.yaml";
/// The override's name if weft cannot use a name that Compose loads automatically. The user must
/// then list it in `COMPOSE_FILE`.
const LISTED_OVERRIDE: &str = "compose.placement.yaml";

/// The oldest Compose version that supports `!override`.
const MIN_COMPOSE: &str = "2.24.4";

pub(crate) struct Files {
    /// The project's own files, of which there is at least one.
    pub(crate) originals: Vec<PathBuf>,
    pub(crate) profiles: Option<OwnFile>,
    pub(crate) placed: Option<OwnFile>,
    /// The values of `--file`.
    given: Vec<PathBuf>,
    defaults: Defaults,
}

impl Files {
    /// Separates the project's own Compose files from those that weft generated. Returns `None` if
    /// the project comes from standard input, or has no files of its own.
    pub(crate) fn find(program: &Program) -> anyhow::Result<Option<Self>> {
        if program.project_options.is_piped() {
            return Ok(None);
        }
        let given = program.project_options.file.clone();
        let defaults = program.defaults()?;

        let mut originals = Vec::new();
        let mut profiles = None;
        let mut override_path = None;
        for path in if given.is_empty() { &defaults.files } else { &given } {
            if let Some(file) = existing(Kind::Profiles, path) {
                profiles = Some(file);
            } else if is_override(path) {
                override_path = Some(path.clone());
            } else {
                originals.push(path.clone());
            }
        }

        // weft's files may exist although Compose does not load them, so also look for them beside
        // the project's first file.
        let Some(first) = originals.first() else { return Ok(None) };
        let profiles =
            profiles.or_else(|| existing(Kind::Profiles, &first.with_file_name(PROFILES)));
        let placed = match override_path {
            Some(path) => Some(OwnFile::open(Kind::Override, path)?),
            None => override_beside(first),
        };
        Ok(Some(Self { originals, profiles, placed, given, defaults }))
    }

    /// Returns the files to write. `path` is the value of `--write`.
    pub(crate) fn for_writing(program: &Program, path: Option<PathBuf>) -> anyhow::Result<Self> {
        // A version without a number, such as `dev`, parses as 0.0.0 and is accepted. Before writing,
        // weft loads the generated file in Compose, which reveals missing support for the YAML tags.
        let too_old = [1, 0, 0]..release(MIN_COMPOSE);
        ensure!(
            !too_old.contains(&release(&program.version)),
            "Compose {} lacks !override and !reset; install {MIN_COMPOSE} or later on every host",
            program.version
        );
        ensure!(
            !program.is_for_podman(),
            "only Docker can run a placement; `weft compose check` lists the changes for Podman"
        );
        ensure!(
            !program.project_options.is_piped(),
            "the Compose file cannot come from standard input, because each host needs it"
        );

        let mut files = Self::find(program)?.context(NO_FILES)?;
        files.choose(path)?;
        Ok(files)
    }

    /// Opens the file that `--write` creates or updates. `path` is the option's value. An existing
    /// override stays in use, and naming a second one is an error.
    fn choose(&mut self, path: Option<PathBuf>) -> anyhow::Result<()> {
        // Classify the path from `--write`. Unless it is the existing override, it names either a
        // file with profiles to adopt, or a new override.
        let mut new_override = None;
        if let Some(path) = path
            && !self.is_override_at(&path)
        {
            if Kind::Profiles.matches(&path) {
                self.profiles = Some(OwnFile::open(Kind::Profiles, path)?);
            } else {
                new_override = Some(path);
            }
        }

        if let Some(placed) = &self.placed {
            ensure!(
                new_override.is_none(),
                "{} already places this project; pass no name to --write",
                placed.path.display()
            );
            self.refuse_omitted_files(placed)?;
        } else {
            self.refuse_edited_profiles()?;
            self.placed = Some(self.open_override(new_override)?);
        }
        Ok(())
    }

    /// Fails if the file with profiles has been edited. A first placement would lose its hosts.
    fn refuse_edited_profiles(&self) -> anyhow::Result<()> {
        let path = self.originals[0].with_file_name(PROFILES);
        ensure!(
            self.profiles.is_some() || !Kind::Profiles.matches(&path),
            "{} has been edited, so its hosts cannot be adopted; restore it, or move it away and \
             name each service's hosts with --place",
            path.display()
        );
        Ok(())
    }

    pub(crate) fn is_placed(&self) -> bool {
        self.record().is_some()
    }

    pub(crate) fn override_file(&self) -> anyhow::Result<&OwnFile> {
        self.placed.as_ref().context("the project has no placement")
    }

    pub(crate) fn record(&self) -> Option<Record> {
        record_in(self.placed.as_ref()?)
    }

    /// Returns each service's hosts as recorded in the file with profiles. The result is empty
    /// if there is no such file.
    pub(crate) fn proposed(&self) -> Hosts {
        let body = self.profiles.as_ref().and_then(|file| file.body.as_ref());
        body.and_then(|body| parse_comment(body, HOSTS)).unwrap_or_default()
    }

    /// Returns the body of the existing override, or else of the file with profiles. The project
    /// may be running with that file. The result is empty if neither exists.
    pub(crate) fn earlier(&self) -> &str {
        self.written().find_map(|file| file.body.as_deref()).unwrap_or_default()
    }

    pub(crate) fn first_name(&self) -> String {
        file_name(&self.originals[0])
    }

    pub(crate) fn directory(&self) -> anyhow::Result<PathBuf> {
        Ok(self.originals[0].with_file_name(".").canonicalize()?)
    }

    /// Opens the file that the override includes. Compose looks for it beside the first file.
    pub(crate) fn selection(&self) -> anyhow::Result<OwnFile> {
        let name = file_name(&self.override_file()?.path.with_extension("hosts.yaml"));
        let path = self.originals[0].with_file_name(name);
        OwnFile::open_with_record(Kind::Selection, path, self.record().as_ref())
    }

    /// Returns whether `--file` is given and lists only the project's own files, so that Compose
    /// ignores the files that weft generated.
    pub(crate) fn is_bypassed(&self) -> bool {
        self.given.len() == self.originals.len()
    }

    /// Returns whether `--file` lists the override.
    pub(crate) fn is_override_given(&self) -> bool {
        self.placed.as_ref().is_some_and(|placed| includes(&self.given, &placed.path))
    }

    /// Returns the `COMPOSE_FILE` line that `.env` needs to load the override. Returns `None` if
    /// there is no override, or if plain commands already load exactly the project's files and then
    /// the override.
    pub(crate) fn missing_line(&self) -> Option<String> {
        let placed = &self.placed.as_ref()?.path;
        let needed: Vec<_> = self.originals.iter().chain([placed]).collect();

        let mut loaded: Vec<_> = self.defaults.files.iter().collect();
        if self.defaults.free_override.as_ref() == Some(placed) {
            loaded.push(placed);
        }
        if loaded.len() == needed.len() && loaded.iter().zip(&needed).all(|(a, b)| is_same(a, b)) {
            return None;
        }

        let names: Vec<_> = needed.iter().map(|path| path.to_string_lossy()).collect();
        Some(format!("COMPOSE_FILE={}", names.join(&self.defaults.separator)))
    }

    /// Returns the user's override if Compose loads it instead of weft's.
    pub(crate) fn hiding_file(&self) -> Option<&Path> {
        let placed = self.placed.as_ref()?;
        if !includes(&self.defaults.hidden_overrides, &placed.path) {
            return None;
        }
        self.defaults.files.last().map(PathBuf::as_path)
    }

    fn is_override_at(&self, path: &Path) -> bool {
        self.placed.as_ref().is_some_and(|file| is_same(&file.path, path))
    }

    fn written(&self) -> impl Iterator<Item = &OwnFile> {
        self.placed.iter().chain(&self.profiles)
    }

    /// Fails if `--file` omits a Compose file that plain commands load together with the override.
    /// Rewriting the override would then drop the placement of that file's services.
    fn refuse_omitted_files(&self, placed: &OwnFile) -> anyhow::Result<()> {
        if !includes(&self.defaults.files, &placed.path) {
            return Ok(());
        }

        for path in &self.defaults.files {
            let is_written = self.written().any(|file| is_same(&file.path, path));
            ensure!(
                is_written || includes(&self.originals, path),
                "{} also places the services of {}; omit --file",
                placed.path.display(),
                path.display()
            );
        }
        Ok(())
    }

    /// Opens the override at `path`, or at its default path. Fails if that override was generated
    /// for a different Compose file.
    fn open_override(&self, path: Option<PathBuf>) -> anyhow::Result<OwnFile> {
        let file = OwnFile::open(Kind::Override, path.unwrap_or_else(|| self.override_name()))?;
        ensure!(
            record_in(&file).is_none_or(|record| record.file == self.first_name()),
            "{} belongs to another Compose file; pass another name to --write",
            file.path.display()
        );
        Ok(file)
    }

    /// Returns the default path of a new override, preferring one that Compose loads automatically.
    fn override_name(&self) -> PathBuf {
        match &self.defaults.free_override {
            Some(path) if self.given.is_empty() => path.clone(),
            _ => self.originals[0].with_file_name(LISTED_OVERRIDE),
        }
    }
}

/// Opens a file that weft generated. Returns `None` if it is missing, edited or of another kind.
fn existing(kind: Kind, path: &Path) -> Option<OwnFile> {
    OwnFile::open(kind, path.into()).ok().filter(|file| file.body.is_some())
}

fn record_in(file: &OwnFile) -> Option<Record> {
    Record::parse(file.body.as_ref()?)
}

/// Returns whether `path` is weft's override. A missing file named [`LISTED_OVERRIDE`] also counts,
/// because `COMPOSE_FILE` can list it before it is written.
fn is_override(path: &Path) -> bool {
    Kind::Override.matches(path) || (path.ends_with(LISTED_OVERRIDE) && !path.exists())
}

/// Searches the directory of the Compose file `first` for its override. If there are several,
/// returns the first by name.
fn override_beside(first: &Path) -> Option<OwnFile> {
    let entries = fs::read_dir(first.with_file_name(".")).ok()?.flatten();
    entries
        .map(|entry| first.with_file_name(entry.file_name()))
        .filter(|path| is_yaml(path) && !file_name(path).starts_with(DRAFT_PREFIX))
        .filter_map(|path| existing(Kind::Override, &path))
        .filter(|file| record_in(file).is_some_and(|record| record.file == file_name(first)))
        .min_by(|a, b| a.path.cmp(&b.path))
}

fn is_yaml(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
}

fn includes(files: &[PathBuf], path: &Path) -> bool {
    files.iter().any(|file| is_same(file, path))
}

fn is_same(a: &Path, b: &Path) -> bool {
    a == b || a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}
