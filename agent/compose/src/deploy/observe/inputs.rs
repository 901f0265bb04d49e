//! Finds the files that Compose reads when it loads a project.
//!
//! Compose lists no included or extended files, and its older versions list no `env_file` either.
//! This module therefore reads those names from the Compose files.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use weft_executor::paths::{Paths, dotted, normalise};
use weft_host::text_file;
use yaml_serde::Value;

use super::mirror;
use crate::{
    deploy::facts::workspace::Workspace,
    read::{program::Program, yaml},
};

#[derive(Default)]
pub(super) struct Inputs {
    /// The inputs in the project's directory. `.env` is one even if it does not exist.
    pub(super) inside: Paths,
    /// The named files that do not exist. Each path is absolute, or relative to the project.
    pub(super) absent: Paths,
}

/// Searches the [mirror] whose root directory is `root`, from which `program` reads the project.
pub(super) fn find(
    program: &Program,
    workspace: &Workspace,
    root: &Path,
) -> anyhow::Result<Inputs> {
    let directory = mirror::place(root, &workspace.directory);
    let inside = workspace.compose_inputs().map(dotted).collect();
    let mut search = Search { workspace, root, inputs: Inputs { inside, ..Inputs::default() } };
    let mut unread: Vec<_> = workspace.originals.iter().map(dotted).collect();

    while let Some(file) = unread.pop() {
        let references = References::read(&directory.join(&file))
            .and_then(|references| references.interpolated(program, &directory))
            .with_context(|| format!("cannot find the files that {} names", file.display()))?;

        for name in &references.value_files {
            let paths = search.locate(name, &file);
            search.inputs.inside.extend(paths);
        }
        for name in &references.compose_files {
            for path in search.locate(name, &file) {
                if search.inputs.inside.insert(&path) {
                    search.inputs.inside.insert(path.with_file_name(".env"));
                    unread.push(path);
                }
            }
        }
    }
    Ok(search.inputs)
}

struct Search<'a> {
    workspace: &'a Workspace,
    root: &'a Path,
    inputs: Inputs,
}

impl Search<'_> {
    /// Returns the files in the project that `name` can mean, and notes if it leads nowhere. A name is
    /// relative to the `file` that has it, or in an override to the project.
    fn locate(&mut self, name: &str, file: &Path) -> Vec<PathBuf> {
        let name = Path::new(name);
        let name = name
            .strip_prefix(self.root)
            .map_or_else(|_| name.into(), |rest| Path::new("/").join(rest));
        let candidates = [dotted(file.with_file_name("").join(&name)), dotted(name)];

        let mut existing = Vec::new();
        for candidate in &candidates {
            let absolute = normalise(&self.workspace.directory.join(candidate));
            if mirror::place(self.root, &absolute).is_file() {
                existing.push(absolute);
            }
        }

        if existing.is_empty() {
            self.inputs.absent.extend(candidates);
        }
        existing.iter().filter_map(|path| self.workspace.inside(path)).collect()
    }
}

/// The names of the files to which one Compose file refers.
#[derive(Default)]
struct References {
    /// The included and extended files, which can refer to more.
    compose_files: Vec<String>,
    /// The files with variables or labels.
    value_files: Vec<String>,
}

impl References {
    fn read(path: &Path) -> anyhow::Result<Self> {
        Ok(Self::parse(&text_file::read(path)?)?)
    }

    fn interpolated(mut self, program: &Program, directory: &Path) -> anyhow::Result<Self> {
        for names in [&mut self.compose_files, &mut self.value_files] {
            if names.iter().any(|name| name.contains('$')) {
                // An included file can require a variable that only its own `.env` has.
                let optional: Vec<_> = names.iter().map(|name| name.replace(":?", ":-")).collect();
                *names = program.interpolate(directory, &optional)?;
            }
        }
        Ok(self)
    }

    fn parse(text: &str) -> yaml_serde::Result<Self> {
        let mut references = Self::default();
        for mut document in yaml::parse(text)? {
            apply_merge_keys(&mut document)?;
            references.add(&document);
        }
        Ok(references)
    }

    fn add(&mut self, document: &Value) {
        for include in document["include"].as_sequence().into_iter().flatten() {
            self.compose_files.extend(names(include));
            self.value_files.extend(names(&include["env_file"]));
            let directories = names(&include["project_directory"]);
            self.value_files.extend(directories.iter().map(|name| format!("{name}/.env")));
        }

        for (_, service) in document["services"].as_mapping().into_iter().flatten() {
            self.compose_files.extend(names(&service["extends"]["file"]));
            self.value_files.extend(names(&service["env_file"]));
            self.value_files.extend(names(&service["label_file"]));
        }
    }
}

/// Replaces each `<<` with the entries that it refers to. Those can have a `<<` themselves, so start
/// with the innermost. Otherwise only the first `<<` of a list of mappings would survive.
fn apply_merge_keys(value: &mut Value) -> yaml_serde::Result<()> {
    match value {
        Value::Mapping(entries) => entries.values_mut().try_for_each(apply_merge_keys)?,
        Value::Sequence(items) => items.iter_mut().try_for_each(apply_merge_keys)?,
        Value::Tagged(tagged) => apply_merge_keys(&mut tagged.value)?,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
    value.apply_merge()
}

/// Returns the file names in a value, which is a name, a mapping with a `path`, or a list of those.
fn names(value: &Value) -> Vec<String> {
    match value {
        Value::String(name) => vec![name.clone()],
        Value::Mapping(_) => names(&value["path"]),
        Value::Sequence(items) => items.iter().flat_map(names).collect(),
        Value::Tagged(tagged) => names(&tagged.value),
        Value::Null | Value::Bool(_) | Value::Number(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_values_of_file_keys_count() {
        let text = "
include:
- short.yaml
- {path: [sub/compose.yaml], env_file: sub/own.env}
# - old.yaml
services:
  web:
    extends: {file: 'base.yaml', service: web}
    command: psql -f dump.sql
    env_file: !override
      - my web.env
      - {path: optional.env, required: false}
    label_file: web.labels
    image: dump.tar
";
        let references = References::parse(text).unwrap();

        assert_eq!(references.compose_files, ["short.yaml", "sub/compose.yaml", "base.yaml"]);
        assert_eq!(
            references.value_files,
            ["sub/own.env", "my web.env", "optional.env", "web.labels"]
        );
    }

    #[test]
    fn aliases_and_nested_merge_keys_are_followed() {
        let text = "
x-files: &files [common.env]
x-base: &base {env_file: *files}
x-worker: &worker {<<: *base, init: true}
services:
  worker: {<<: *worker}
";
        assert_eq!(References::parse(text).unwrap().value_files, ["common.env"]);
    }

    #[test]
    fn each_merged_mapping_keeps_its_own_base() {
        let text = "
x-variables: &variables {env_file: web.env}
x-labels: &labels {label_file: web.labels}
x-first: &first {<<: *variables}
x-second: &second {<<: *labels}
services:
  web: {<<: [*first, *second]}
";
        assert_eq!(References::parse(text).unwrap().value_files, ["web.env", "web.labels"]);
    }

    #[test]
    fn file_from_windows_reads_like_a_clean_one() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "\u{feff}include: [db.yaml]\r\nservices:\r\n  web: {env_file: web.env}\r\n";
        std::fs::write(&file, text).unwrap();

        let references = References::read(file.path()).unwrap();

        assert_eq!(references.compose_files, ["db.yaml"]);
        assert_eq!(references.value_files, ["web.env"]);
    }

    /// Compose accepts this indentation, although YAML 1.2 does not.
    #[test]
    fn continuation_lines_need_no_indentation() {
        let text = r#"
services:
  web:
    command: "sleep
    1d"
    env_file: [
    web.env
    ]
"#;
        assert_eq!(References::parse(text).unwrap().value_files, ["web.env"]);
    }
}
