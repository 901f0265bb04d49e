//! Detects an edit of a build's sources since the plan.
//!
//! An image is recorded under the digest that the plan has read, so it must come from exactly those
//! files. Their change times also reveal an edit that is undone before the build ends.

use std::{
    collections::BTreeMap,
    fs::Metadata,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use weft_executor::{
    paths::{Paths, checksum, normalise},
    tree::change_time,
};

use crate::deploy::{facts::recipes::Recipe, observe::recipes::context::Filter};

pub(super) struct Snapshot {
    /// Whether the contents are those that the plan has read.
    pub(super) is_as_planned: bool,
    /// The Unix time of each source's last change, in nanoseconds, by its absolute path.
    changes: BTreeMap<PathBuf, i64>,
    /// The absolute paths of the data that has appeared in a context since the plan.
    pub(super) new_data: Paths,
}

impl Snapshot {
    pub(super) fn take(recipe: &Recipe) -> anyhow::Result<Self> {
        let mut snapshot =
            Self { is_as_planned: true, changes: BTreeMap::new(), new_data: Paths::default() };
        for context in &recipe.contexts {
            let filter = Filter::open(context)?;
            for (path, metadata) in filter.list_sources(context)? {
                snapshot.add(&context.root.join(path), &metadata);
            }

            let survey = filter.survey(context)?;
            snapshot.is_as_planned &= survey.digest(context) == context.digest;
            let new_data = survey.data.iter().filter(|path| !context.data.contains(path));
            snapshot.new_data.extend(new_data.map(|path| normalise(&context.root.join(path))));
        }

        for file in &recipe.outside_files {
            let failure = || format!("cannot read {}", file.path.display());
            snapshot.add(&file.path, &file.path.metadata().with_context(failure)?);
            snapshot.is_as_planned &= checksum(&file.path).with_context(failure)? == file.checksum;
        }
        Ok(snapshot)
    }

    /// Returns the sources that have changed after the Unix time `nanoseconds`.
    pub(super) fn changed_after(&self, nanoseconds: i64) -> Paths {
        self.changes.iter().filter(|(_, time)| **time > nanoseconds).map(|(path, _)| path).collect()
    }

    /// Returns the sources that have been written, added or removed since an `earlier` snapshot.
    pub(super) fn changed_since(&self, earlier: &Self) -> Paths {
        let paths = self.changes.keys().chain(earlier.changes.keys());
        paths.filter(|path| self.changes.get(*path) != earlier.changes.get(*path)).collect()
    }

    fn add(&mut self, path: &Path, metadata: &Metadata) {
        // A directory's time also changes with the files in it that are no sources.
        if !metadata.is_dir() {
            self.changes.insert(normalise(path), change_time(metadata));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weft_executor::paths::dotted;

    use super::*;
    use crate::deploy::facts::recipes::Context;

    #[test]
    fn edit_of_a_source_is_noticed_even_if_it_is_undone() {
        let directory = tempfile::tempdir().unwrap();
        let main = directory.path().join("main");
        let log = directory.path().join("log");
        fs::write(&main, "1").unwrap();
        let mut context = Context {
            root: directory.path().into(),
            writable: Paths::from_iter([dotted("log")]),
            ..Context::default()
        };
        context.digest = Filter::open(&context).unwrap().survey(&context).unwrap().digest(&context);
        let recipe = Recipe { contexts: vec![context], ..Recipe::default() };
        let before = Snapshot::take(&recipe).unwrap();

        fs::write(&log, "visit").unwrap();
        let logged = Snapshot::take(&recipe).unwrap();
        assert!(logged.is_as_planned && logged.changed_since(&before).is_empty());
        assert!(logged.new_data.contains(&log));

        // The kernel's clock for files advances in ticks.
        while Snapshot::take(&recipe).unwrap().changed_since(&before).is_empty() {
            fs::write(&main, "2").unwrap();
        }
        assert!(!Snapshot::take(&recipe).unwrap().is_as_planned);

        fs::write(&main, "1").unwrap();
        let undone = Snapshot::take(&recipe).unwrap();
        assert!(undone.is_as_planned && undone.changed_since(&before).contains(&main));
    }
}
