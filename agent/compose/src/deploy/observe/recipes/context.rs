//! Divides the files of a build context into sources and data.
//!
//! The builder gets every file that the ignore rules leave. Among those, an edit of a *source* causes
//! a build. *Data* causes none, and keeps the image on this host. Git's and weft's own files are
//! neither, because they change without an edit.

use std::{
    collections::BTreeMap,
    fs::{self, Metadata},
    io,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use sha2::{Digest as _, Sha256};
use weft_executor::{
    paths::{Paths, dotted},
    tree::{self, Tree, Visit, if_present},
};

use super::dockerignore::Rules;
use crate::{
    deploy::facts::recipes::{Context, IgnoreLine},
    read::own_file::{DRAFT_PREFIX, file_name},
};

/// The ignore rules of a context.
pub(crate) struct Filter {
    root: PathBuf,
    /// The file that has the rules, or that would have them.
    pub(super) file: PathBuf,
    rules: Rules,
    /// The files that Docker needs even if it ignores them, such as the Dockerfile.
    pub(super) required: Paths,
}

/// The present files of a context.
pub(crate) struct Survey {
    pub(super) sources: Tree,
    /// The data that the builder would get.
    pub(crate) data: Paths,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Class {
    /// A source, or a directory that can have one.
    Source,
    Data,
    Git,
    Other,
}

impl Filter {
    /// An ignore file beside the Dockerfile takes precedence.
    pub(crate) fn open(context: &Context) -> anyhow::Result<Self> {
        let root = &context.root;
        let dockerfile = context.dockerfile.as_deref();
        let general = root.join(".dockerignore");
        let specific = dockerfile.map(ignore_file).filter(|file| file.exists());

        let file = specific.unwrap_or_else(|| general.clone());
        let text = if_present(fs::read(&file))
            .with_context(|| format!("cannot read {}", file.display()))?;
        let rules = Rules::parse(&String::from_utf8_lossy(&text.unwrap_or_default()));

        let files = [general.as_path(), &file].into_iter().chain(dockerfile);
        let required = files.filter_map(|file| file.strip_prefix(root).ok()).map(dotted).collect();
        Ok(Self { root: root.clone(), file, rules, required })
    }

    /// Returns whether Docker would send a file at `path`.
    pub(super) fn includes(&self, path: &Path) -> bool {
        !self.rules.ignores(path)
    }

    /// Returns whether Docker may send `path`, or something below it.
    pub(super) fn reaches(&self, path: &Path) -> bool {
        self.includes(path) || self.rules.may_include_below(path)
    }

    pub(super) fn line_for(&self, path: &Path) -> IgnoreLine {
        let line = if self.root.join(path).is_dir() {
            self.rules.line_for_directory(path)
        } else {
            Rules::line_for_file(path)
        };
        IgnoreLine { file: self.file.clone(), line }
    }

    pub(crate) fn survey(&self, context: &Context) -> anyhow::Result<Survey> {
        let mut data = Paths::default();
        let mut sources = tree::read(&self.root, Path::new("."), &mut |path| {
            let class = self.classify(context, path);
            if class == Class::Data && self.sends_a_file(path) {
                data.insert(path);
            }
            visit_if(class == Class::Source)
        })?;

        sources.retain(|path, entry| {
            let is_required = self.required.contains(path) && !entry.is_directory();
            path != Path::new(".") && (self.includes(path) || is_required)
        });
        Ok(Survey { sources, data })
    }

    /// Lists the sources, and the directories that lead to them.
    pub(crate) fn list_sources(
        &self,
        context: &Context,
    ) -> anyhow::Result<BTreeMap<PathBuf, Metadata>> {
        tree::walk(&self.root, Path::new("."), &mut |path| {
            visit_if(self.classify(context, path) == Class::Source)
        })
    }

    /// Lists the paths that another host needs for the build, which may ask Git for its version.
    pub(crate) fn list_archive(&self, context: &Context) -> anyhow::Result<Paths> {
        let found = tree::walk(&self.root, Path::new("."), &mut |path| {
            visit_if(matches!(self.classify(context, path), Class::Source | Class::Git))
        })?;
        Ok(found.into_keys().collect())
    }

    fn classify(&self, context: &Context, path: &Path) -> Class {
        if self.required.has_within(path) {
            return Class::Source;
        }

        let is_directory =
            || self.root.join(path).symlink_metadata().is_ok_and(|found| found.is_dir());
        let is_sent = self.includes(path) || (self.rules.may_include_below(path) && is_directory());
        if !is_sent || context.generated.contains(path) {
            Class::Other
        } else if file_name(path).starts_with(DRAFT_PREFIX) {
            // weft's directories hold old copies of data, and files that a deployment has removed.
            if is_directory() { Class::Data } else { Class::Other }
        } else if path.iter().any(|name| name == ".git") {
            Class::Git
        } else if context.writable.covers(path) && !context.tracked.has_within(path) {
            Class::Data
        } else {
            Class::Source
        }
    }

    /// Returns whether the builder would get a regular file at or below `path`. A path that cannot be
    /// read counts, because Compose may run as root.
    fn sends_a_file(&self, path: &Path) -> bool {
        let search = || -> io::Result<bool> {
            let absolute = self.root.join(path);
            let metadata = absolute.symlink_metadata()?;
            if !metadata.is_dir() {
                return Ok(metadata.is_file() && self.includes(path));
            }

            if self.rules.may_include_below(path) {
                for entry in fs::read_dir(absolute)? {
                    if self.sends_a_file(&path.join(entry?.file_name())) {
                        return Ok(true);
                    }
                }
            }
            Ok(false)
        };
        search().unwrap_or_else(|error| error.kind() != io::ErrorKind::NotFound)
    }
}

impl Survey {
    pub(crate) fn digest(&self, context: &Context) -> String {
        let mut digest = Sha256::new();
        self.add_to(&mut digest, context);
        hex::encode(digest.finalize())
    }

    /// Hosts store digests of this text, so a change would rebuild every image.
    pub(super) fn add_to(&self, digest: &mut Sha256, context: &Context) {
        for (path, entry) in &self.sources {
            digest.update(format!("{} {}\0{}\0", context.name, path.display(), entry.version()));
        }
    }
}

/// Returns the path of the ignore rules that apply to one Dockerfile.
pub(super) fn ignore_file(dockerfile: &Path) -> PathBuf {
    dockerfile.with_file_name(format!("{}.dockerignore", file_name(dockerfile)))
}

fn visit_if(is_included: bool) -> Visit {
    if is_included { Visit::Include } else { Visit::Skip }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writable_file_is_a_source_only_if_it_is_tracked() {
        let directory = tempfile::tempdir().unwrap();
        let files = "Dockerfile main app/code app/web.log app/uploads/a data/rows cache/a \
                     .git/index override.yaml .weft-next.yaml .weft-deploy/shop/copy";
        for file in files.split(' ').map(|name| directory.path().join(name)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, "content").unwrap();
        }
        fs::create_dir(directory.path().join("empty")).unwrap();
        fs::write(directory.path().join(".dockerignore"), "cache\nDockerfile").unwrap();
        let context = Context {
            root: directory.path().into(),
            dockerfile: Some(directory.path().join("Dockerfile")),
            writable: paths("app data cache empty"),
            tracked: paths("app/code"),
            generated: paths("override.yaml"),
            ..Context::default()
        };

        let filter = Filter::open(&context).unwrap();
        let survey = filter.survey(&context).unwrap();

        let sources: Paths = survey.sources.into_keys().collect();
        assert_eq!(sources, paths(".dockerignore Dockerfile app app/code main"));
        assert_eq!(survey.data, paths(".weft-deploy app/uploads app/web.log data"));
        let archive = filter.list_archive(&context).unwrap();
        assert!(archive.contains(&dotted(".git/index")) && !archive.has_within(&dotted("data")));
    }

    fn paths(names: &str) -> Paths {
        names.split(' ').map(dotted).collect()
    }
}
