//! Runs Git on one repository. Every command works with Git 2.34, and none writes to the index.

use std::{
    ffi::OsStr,
    io::{self, Seek as _, Write as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, chown},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, anyhow, bail};
use nix::unistd::geteuid;
use weft_executor::tree::{Owner, if_present};
use weft_host::accounts::Database;
use weft_shell::command;

use crate::read::paths::{Paths, dotted};

/// A directory in a repository. All paths are relative to that directory, and start with `./`.
#[derive(Clone)]
pub(super) struct Repository {
    pub(super) directory: PathBuf,
    /// The directory that has `.git`.
    top: PathBuf,
    owner: Owner,
    /// The home directory of the owner, if it has an account.
    owner_home: Option<String>,
}

/// An entry of Git's index.
#[derive(Clone)]
pub(super) struct Staged {
    pub(super) path: PathBuf,
    mode: String,
    pub(super) object: String,
    /// Whether Git has been told to assume that the file is unchanged.
    is_overlooked: bool,
}

impl Repository {
    /// Returns the innermost repository that contains `directory`.
    pub(super) fn find(directory: &Path) -> anyhow::Result<Option<Self>> {
        for top in directory.ancestors() {
            let marker = top.join(".git");
            let metadata = if_present(marker.metadata())
                .with_context(|| format!("cannot read {}", marker.display()))?;
            let Some(metadata) = metadata else { continue };

            let owner = Owner { uid: metadata.uid(), gid: metadata.gid() };
            let account = Database::Users
                .find(&owner.uid.to_string())
                .with_context(|| format!("cannot look up the owner of {}", marker.display()))?;
            let owner_home = account.and_then(|account| Some(account.login?.home));

            return Ok(Some(Self {
                directory: directory.into(),
                top: top.into(),
                owner,
                owner_home,
            }));
        }
        Ok(None)
    }

    /// Returns whether the directory is the repository's top.
    pub(super) fn is_whole(&self) -> bool {
        self.directory == self.top
    }

    /// Lists the index. A submodule is one entry.
    pub(super) fn staged(&self) -> anyhow::Result<Vec<Staged>> {
        let listing = self.run(self.git(&["ls-files", "-z", "--stage", "-v"]), b"")?;
        let entries = fields(&listing).map(Staged::parse);
        entries.collect::<Option<_>>().context("unexpected output from Git")
    }

    /// Returns those of `files` whose content differs from Git's version after Git's conversions.
    pub(super) fn modified(&self, files: &[&Staged]) -> anyhow::Result<Paths> {
        // This is fast, because it compares only sizes and times. It lists too much after a `touch`,
        // and omits the overlooked files.
        let options = ["diff-files", "-z", "--name-only", "--relative", "--ignore-submodules"];
        let touched = self.paths(self.git(&options), b"")?;

        let mut suspects = files.to_vec();
        suspects.retain(|file| file.is_overlooked || touched.contains(&file.path));
        if suspects.is_empty() { Ok(Paths::default()) } else { self.compare_contents(&suspects) }
    }

    /// Lists the untracked paths that Git ignores.
    pub(super) fn ignored(&self) -> anyhow::Result<Paths> {
        let options =
            ["ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory"];
        self.paths(self.git(&options), b"")
    }

    /// Returns those of `paths` that Git would ignore. None may be below a link or a submodule.
    pub(super) fn ignored_among(&self, paths: &Paths) -> anyhow::Result<Paths> {
        let mut request = Vec::new();
        for path in paths {
            request.extend(path.as_os_str().as_bytes());
            request.push(0);
        }
        self.paths(self.git(&[CHECK_IGNORE, "-z", "--stdin"]), &request)
    }

    /// Puts `files` in a temporary index. That has neither times nor flags, so Git must read them.
    fn compare_contents(&self, files: &[&Staged]) -> anyhow::Result<Paths> {
        let scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
        if geteuid().is_root() {
            chown(scratch.path(), Some(self.owner.uid), Some(self.owner.gid))?;
        }
        let with_index = |arguments| {
            let mut git = self.git(arguments);
            git.env("GIT_INDEX_FILE", scratch.path().join("index"));
            git
        };

        // These paths are relative to the repository's top.
        let prefix = self.directory.strip_prefix(&self.top)?;
        let mut entries = Vec::new();
        for file in files {
            write!(entries, "{} {}\t", file.mode, file.object)?;
            entries.extend(prefix.join(file.path.strip_prefix(".")?).as_os_str().as_bytes());
            entries.push(0);
        }
        self.run(with_index(&["update-index", "-z", "--index-info"]), &entries)?;
        self.paths(with_index(&["ls-files", "-z", "--modified"]), b"")
    }

    /// Returns the output of a command that prints text.
    pub(super) fn text(&self, arguments: &[&str]) -> anyhow::Result<String> {
        Ok(String::from_utf8_lossy(&self.run(self.git(arguments), b"")?).into())
    }

    fn paths(&self, git: Command, input: &[u8]) -> anyhow::Result<Paths> {
        Ok(fields(&self.run(git, input)?).map(|name| dotted(OsStr::from_bytes(name))).collect())
    }

    fn run(&self, mut git: Command, input: &[u8]) -> anyhow::Result<Vec<u8>> {
        // Use a file for the input. With a pipe, Git and weft could wait for each other.
        let mut input_file = tempfile::tempfile()?;
        input_file.write_all(input)?;
        input_file.rewind()?;

        let output = match git.stdin(input_file).output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => bail!(
                "{} is a Git checkout, and only Git knows which of its files other hosts may get; \
                 install Git",
                self.top.display()
            ),
            result => result.map_err(|error| self.failure(&error.to_string()))?,
        };

        let has_found_nothing =
            output.status.code() == Some(1) && git.get_args().any(|word| word == CHECK_IGNORE);
        if output.status.success() || has_found_nothing {
            Ok(output.stdout)
        } else {
            Err(self.failure(&String::from_utf8_lossy(&output.stderr)))
        }
    }

    fn git(&self, arguments: &[&str]) -> Command {
        let mut git = Command::new("git");
        git.current_dir(&self.directory).args(SETTINGS.iter().flat_map(|setting| ["-c", setting]));

        // A hook that starts a deployment has these set for its own repository.
        for name in ["GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_OBJECT_DIRECTORY"] {
            git.env_remove(name);
        }

        // A repository's configuration can start programs, so root runs Git as its owner. That also
        // applies the owner's global ignore rules. Git checks no owner of a repository that is named.
        if geteuid().is_root() {
            git.env("HOME", self.owner_home.as_deref().unwrap_or("/nonexistent"));
            git.env("GIT_DIR", self.top.join(".git")).env("GIT_WORK_TREE", &self.top);
            git.uid(self.owner.uid).gid(self.owner.gid);
        }
        git.args(arguments);
        git
    }

    fn failure(&self, reason: &str) -> anyhow::Error {
        let marker = self.top.join(".git");
        let remedy = if geteuid().is_root() && self.owner.uid != 0 {
            let chown = command!("chown -R root: {}", marker.display());
            format!("it runs as user {}, who owns .git; to use root, run `{chown}`", self.owner.uid)
        } else {
            format!("make `git status` work there, or remove {}", marker.display())
        };
        anyhow!("Git failed in {}; {remedy}\n{}", self.directory.display(), reason.trim())
    }
}

impl Staged {
    pub(super) fn is_submodule(&self) -> bool {
        self.mode == "160000"
    }

    /// Parses `TAG MODE OBJECT STAGE<tab>PATH`.
    fn parse(entry: &[u8]) -> Option<Self> {
        let (attributes, path) = entry.split_at(memchr::memchr(b'\t', entry)?);
        let words: Vec<_> = str::from_utf8(attributes).ok()?.split(' ').collect();
        let [tag, mode, object, _] = words[..] else { return None };
        Some(Self {
            path: dotted(OsStr::from_bytes(&path[1..])),
            mode: mode.into(),
            object: object.into(),
            is_overlooked: tag != "H",
        })
    }
}

fn fields(output: &[u8]) -> impl Iterator<Item = &[u8]> {
    output.split(|byte| *byte == 0).filter(|field| !field.is_empty())
}

/// Exits with status 1 if it finds nothing.
const CHECK_IGNORE: &str = "check-ignore";
/// Turns off whatever would hide an edit, count a mode as one, or act on the temporary index.
const SETTINGS: [&str; 8] = [
    "core.checkStat=default",
    "core.fileMode=false",
    "core.fsmonitor=",
    "core.hooksPath=/dev/null",
    "core.ignoreStat=false",
    "core.splitIndex=false",
    "core.trustctime=true",
    "index.sparse=false",
];
