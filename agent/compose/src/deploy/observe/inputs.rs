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
    /// Whether a Compose file names any other file, wherever that is.
    pub(super) names_files: bool,
}

/// Searches the [mirror] whose root directory is `root`, from which `program` reads the project.
pub(super) fn find(
    program: &Program,
    workspace: &Workspace,
    root: &Path,
) -> anyhow::Result<Inputs> {
    let directory = mirror::place(root, &workspace.directory);
    let inside = workspace.compose_inputs().map(dotted).collect();
    let mut search = Search {
        workspace,
        root,
        inputs: Inputs { inside, ..Inputs::default() },
        files: Vec::new(),
    };
    for name in &workspace.originals {
        search.add_file(ComposeFile {
            path: dotted(name),
            base: dotted(""),
            env_files: Vec::new(),
        });
    }

    let mut read_count = 0;
    while let Some(file) = search.files.get(read_count).cloned() {
        let references = References::read(&directory.join(&file.path))
            .and_then(|references| {
                references.interpolated(&file.program(program, &directory), &directory)
            })
            .with_context(|| format!("cannot find the files that {} names", file.path.display()))?;
        search.follow(&references, &file);
        read_count += 1;
    }
    Ok(search.inputs)
}

struct Search<'a> {
    workspace: &'a Workspace,
    root: &'a Path,
    inputs: Inputs,
    files: Vec<ComposeFile>,
}

#[derive(Clone, Eq, PartialEq)]
struct ComposeFile {
    path: PathBuf,
    /// The directory to which the names in the file are relative.
    base: PathBuf,
    /// The files with the variables of the includes that lead to it, innermost first.
    env_files: Vec<PathBuf>,
}

impl ComposeFile {
    /// Returns a program that also has the variables of this file's includes. Those of the including
    /// project take precedence, so their files come last.
    fn program(&self, main: &Program, directory: &Path) -> Program {
        let mut program = main.merging("");
        if !self.env_files.is_empty() {
            let given = &mut program.project_options.env_file;
            let default = given.is_empty().then(|| dotted(".env"));
            let files = self.env_files.iter().chain(&default).map(|file| directory.join(file));
            given.splice(..0, files.filter(|file| file.is_file()));
        }
        program
    }
}

impl Search<'_> {
    fn follow(&mut self, references: &References, file: &ComposeFile) {
        for name in &references.value_files {
            let path = self.locate(name, file);
            self.inputs.inside.extend(path);
        }
        for name in &references.extended_files {
            if let Some(path) = self.locate(name, file) {
                self.inputs.inside.insert(&path);
                let base = dotted(path.with_file_name(""));
                self.add_file(ComposeFile { path, base, env_files: file.env_files.clone() });
            }
        }
        for include in &references.includes {
            self.follow_include(include, file);
        }
    }

    /// An included project's directory is that of its first file by default. Compose reads the `.env`
    /// there, unless the entry names other files.
    fn follow_include(&mut self, include: &Include, file: &ComposeFile) {
        let directory = include.project_directory.first().and_then(|name| {
            let directory = self.workspace.directory.join(&file.base).join(self.unmirrored(name));
            self.workspace.inside(&normalise(&directory))
        });

        let paths: Vec<_> =
            include.paths.iter().filter_map(|name| self.locate(name, file)).collect();
        let base = directory.or_else(|| Some(dotted(paths.first()?.with_file_name(""))));

        let mut env_files: Vec<_> =
            include.env_files.iter().filter_map(|name| self.locate(name, file)).collect();
        if include.env_files.is_empty() {
            env_files.extend(base.as_ref().map(|base| base.join(".env")));
        }
        self.inputs.inside.extend(env_files.iter().chain(&paths));

        let Some(base) = base else { return };
        env_files.retain(|path| !file.env_files.contains(path));
        env_files.extend_from_slice(&file.env_files);
        for path in paths {
            self.add_file(ComposeFile { path, base: base.clone(), env_files: env_files.clone() });
        }
    }

    fn add_file(&mut self, file: ComposeFile) {
        if !self.files.contains(&file) {
            self.files.push(file);
        }
    }

    /// Returns the file in the project that `name` means, and notes if it leads nowhere. If the file's
    /// base lacks it, the file's own directory and the project's are tried too.
    fn locate(&mut self, name: &str, file: &ComposeFile) -> Option<PathBuf> {
        self.inputs.names_files = true;
        let name = self.unmirrored(name);
        let candidates = [file.base.clone(), file.path.with_file_name(""), dotted("")]
            .map(|directory| dotted(directory.join(&name)));

        for candidate in &candidates {
            let absolute = normalise(&self.workspace.directory.join(candidate));
            if mirror::place(self.root, &absolute).is_file() {
                return self.workspace.inside(&absolute);
            }
        }
        self.inputs.absent.extend(candidates);
        None
    }

    fn unmirrored(&self, name: &str) -> PathBuf {
        let name = Path::new(name);
        name.strip_prefix(self.root).map_or_else(|_| name.into(), |rest| Path::new("/").join(rest))
    }
}

/// The names of the files to which one Compose file refers.
#[derive(Default)]
struct References {
    includes: Vec<Include>,
    extended_files: Vec<String>,
    /// The services' files with variables or labels.
    value_files: Vec<String>,
}

/// An entry of `include`.
struct Include {
    paths: Vec<String>,
    /// Has at most one name.
    project_directory: Vec<String>,
    env_files: Vec<String>,
}

impl References {
    fn read(path: &Path) -> anyhow::Result<Self> {
        Ok(Self::parse(&text_file::read(path)?)?)
    }

    fn interpolated(mut self, program: &Program, directory: &Path) -> anyhow::Result<Self> {
        let included = self.includes.iter_mut().flat_map(|include| {
            [&mut include.paths, &mut include.project_directory, &mut include.env_files]
        });
        for names in included.chain([&mut self.extended_files, &mut self.value_files]) {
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
            self.includes.push(Include {
                paths: names(include),
                project_directory: names(&include["project_directory"]),
                env_files: names(&include["env_file"]),
            });
        }

        for (_, service) in document["services"].as_mapping().into_iter().flatten() {
            self.extended_files.extend(names(&service["extends"]["file"]));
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

        assert_eq!(references.includes[0].paths, ["short.yaml"]);
        assert_eq!(references.includes[1].paths, ["sub/compose.yaml"]);
        assert_eq!(references.includes[1].env_files, ["sub/own.env"]);
        assert_eq!(references.extended_files, ["base.yaml"]);
        assert_eq!(references.value_files, ["my web.env", "optional.env", "web.labels"]);
    }

    #[test]
    fn names_are_relative_to_their_own_project() {
        let main = "
include:
- {path: parts/db.yaml, project_directory: db}
- {path: [mail/compose.yaml, parts/mail.yaml], env_file: mail.env}
services:
  web: {extends: {file: web/base.yaml, service: web}}
";
        let part = "services: {any: {label_file: labels}}";
        let directory = tempfile::tempdir().unwrap();
        let files = "parts/db.yaml parts/mail.yaml mail/compose.yaml web/base.yaml mail.env \
                     db/labels mail/labels web/labels db/.env";
        let unread = "labels parts/labels parts/.env mail/.env web/.env";
        for name in files.split(' ').chain(unread.split(' ')) {
            let path = directory.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "").unwrap();
        }
        let workspace = Workspace { directory: directory.path().into(), ..Workspace::default() };
        let mut search = Search {
            workspace: &workspace,
            root: Path::new("/"),
            inputs: Inputs::default(),
            files: Vec::new(),
        };

        let file =
            ComposeFile { path: dotted("compose.yaml"), base: dotted(""), env_files: Vec::new() };
        search.follow(&References::parse(main).unwrap(), &file);
        for file in search.files.clone() {
            search.follow(&References::parse(part).unwrap(), &file);
        }

        assert_eq!(search.inputs.inside, files.split(' ').map(dotted).collect());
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

        assert_eq!(references.includes[0].paths, ["db.yaml"]);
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
