//! Describes how to build a service's image, in a form that any host can follow.
//!
//! A builder gets an archive with a Compose file for that one build, and with copies of its
//! contexts. The copies have neither the services' data nor weft's files, and the Compose file knows
//! nothing of the override.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use weft_executor::{
    paths::{Paths, dotted, normalise},
    protocol::images::canonical_tag,
    tree::{Entry, Tree},
};

use super::context::{BuildContext, NonSources, ignore_file};
use crate::deploy::{
    facts::{
        recipes::{ContextFiles, Identity, Recipe, draft_tag},
        views::View,
    },
    observe::{observer::Observer, origin::DirectoryCopy},
};

/// Reads the recipes of one host's configuration.
pub(crate) struct Reader<'a> {
    pub(crate) view: &'a View,
    pub(crate) observer: &'a Observer<'a>,
    pub(crate) others: &'a NonSources,
}

impl Reader<'_> {
    /// Returns `None` if the service has no build, or if it names an image and lacks its context,
    /// as where another machine builds and pushes it.
    pub(crate) fn read(&self, service: &str) -> anyhow::Result<Option<Recipe>> {
        let definition = &self.view.project.services[service];
        let Some(build) = &definition.build else { return Ok(None) };

        let copy = DirectoryCopy::of(self.observer);
        let original_sources = copy.and_then(|copy| copy.origin.sources.get(service));
        let lacks_context = local_path(&build["context"]).is_some_and(|context| !context.exists());
        if lacks_context && !definition.image.is_empty() && original_sources.is_none() {
            return Ok(None);
        }

        let mut draft = Draft::new(self, service);
        draft
            .add_build(service)
            .with_context(|| format!("cannot read the sources of {service}"))?;
        Ok(Some(draft.finish(original_sources)))
    }
}

/// A recipe that is being read.
struct Draft<'a> {
    reader: &'a Reader<'a>,
    recipe: Recipe,
    settings: Sha256,
    sources: Sha256,
    /// Whether this directory is a copy, and its sources differ from those that it has received.
    is_edited: bool,
    /// The services whose builds are being read, outermost first.
    stack: Vec<String>,
}

impl<'a> Draft<'a> {
    fn new(reader: &'a Reader<'a>, service: &str) -> Self {
        let recipe = Recipe {
            service: service.into(),
            identity: Identity::default(),
            depth: 0,
            bases: BTreeSet::new(),
            document: json!({"name": reader.view.project.name, "services": {}}),
            contexts: BTreeMap::new(),
            files: BTreeMap::new(),
        };
        Self {
            reader,
            recipe,
            settings: Sha256::new(),
            sources: Sha256::new(),
            is_edited: false,
            stack: Vec::new(),
        }
    }

    /// `original_sources` is the digest that the original has recorded in a copy of the directory.
    fn finish(self, original_sources: Option<&String>) -> Recipe {
        let sources = match original_sources {
            Some(digest) if !self.is_edited => digest.clone(),
            _ => hex::encode(self.sources.finalize()),
        };
        let settings = hex::encode(self.settings.finalize());
        Recipe { identity: Identity { settings, sources, ..self.recipe.identity }, ..self.recipe }
    }

    /// Adds a service's build, and those on which it is based.
    fn add_build(&mut self, service: &str) -> anyhow::Result<()> {
        let project = &self.reader.view.project;
        let definition = &project.document["services"][service];
        let is_known = self.recipe.document["services"].get(service).is_some()
            || self.stack.iter().any(|outer| outer == service);
        if is_known || definition["build"].is_null() {
            return Ok(());
        }
        self.recipe.depth = self.recipe.depth.max(self.stack.len());
        self.stack.push(service.into());

        let mut build = definition["build"].clone();
        let dockerfile = self.add_main_context(&mut build)?;
        for context in build
            .get_mut("additional_contexts")
            .and_then(Value::as_object_mut)
            .into_iter()
            .flat_map(|contexts| contexts.values_mut())
        {
            match context.as_str().and_then(|text| text.strip_prefix("service:")) {
                Some(base) => self.add_build(base)?,
                None => self.add_context(context, None)?,
            }
        }
        self.add_secrets(&build)?;

        // A Dockerfile can also name the image of another service.
        let words = dockerfile.split(|letter: char| letter.is_whitespace() || letter == '=');
        let references: Vec<_> = words.map(canonical_tag).collect();
        for base in project
            .services_where(|name, _| references.contains(&canonical_tag(&project.image_of(name))))
        {
            if project.services[base].build.is_some() {
                self.recipe.bases.insert(base.into());
            }
            self.add_build(base)?;
        }

        // The paths are now names in the archive, so the digest is the same for every checkout.
        self.settings.update(json!([build, definition["platform"]]).to_string());
        let mut entry = json!({"image": draft_tag(service), "build": build});
        if let Some(platform) = definition.get("platform") {
            entry["platform"] = platform.clone();
        }
        self.recipe.document["services"][service] = entry;
        self.stack.pop();
        Ok(())
    }

    /// Adds the context and the Dockerfile of `build`. Returns the Dockerfile's text if it is known.
    fn add_main_context(&mut self, build: &mut Value) -> anyhow::Result<String> {
        let root = local_path(&build["context"]);
        let Some((root, name)) = root.zip(build["dockerfile"].as_str()) else {
            self.add_context(&mut build["context"], None)?;
            return Ok(build["dockerfile_inline"].as_str().unwrap_or_default().into());
        };
        let dockerfile = normalise(&root.join(name.replace("$$", "$")));
        self.add_context(&mut build["context"], Some(&dockerfile))?;

        let name = match dockerfile.strip_prefix(&root) {
            Ok(inside) if !dockerfile.is_symlink() => {
                inside.display().to_string().replace('$', "$$")
            }
            _ => self.add_outside_dockerfile(&dockerfile)?,
        };
        build["dockerfile"] = name.into();
        // The builder reports a missing Dockerfile.
        Ok(String::from_utf8_lossy(&read_optional(&dockerfile)?.unwrap_or_default()).into())
    }

    /// Adds a Dockerfile that is not in its context, and returns its path from there.
    fn add_outside_dockerfile(&mut self, dockerfile: &Path) -> anyhow::Result<String> {
        let name = format!("Dockerfile-{}", self.recipe.contexts.len());
        self.recipe.identity.is_incomplete |= self.is_lacking(dockerfile);

        for (path, name) in [
            (dockerfile.into(), name.clone()),
            (ignore_file(dockerfile), format!("{name}.dockerignore")),
        ] {
            if let Some(content) = read_optional(&path)? {
                self.sources.update(Sha256::digest(&content));
                self.recipe.files.insert(name, content);
            }
        }
        Ok(format!("../{name}"))
    }

    /// Adds the directory that `setting` names, and replaces it with its name in the archive. Leaves
    /// a URL as it is.
    fn add_context(
        &mut self,
        setting: &mut Value,
        dockerfile: Option<&Path>,
    ) -> anyhow::Result<()> {
        let Some(root) = local_path(setting) else { return Ok(()) };
        let name = format!("context-{}", self.recipe.contexts.len());
        *setting = name.clone().into();

        if self.is_lacking(&root) {
            self.recipe.identity.is_incomplete = true;
            self.recipe.contexts.insert(name, ContextFiles { root, paths: Paths::default() });
            return Ok(());
        }

        let context = BuildContext::open(&root, dockerfile)?;
        let tree = context.sources(self.reader.others)?;
        for (path, entry) in &tree {
            self.sources.update(format!("{name} {}\0{}\0", path.display(), entry.version()));
        }
        self.compare_with_original(&context, &tree);
        self.recipe
            .contexts
            .insert(name, ContextFiles { paths: context.paths(self.reader.others)?, root });
        Ok(())
    }

    /// Returns whether this directory is a copy, to which no deployment has brought `path`.
    fn is_lacking(&self, path: &Path) -> bool {
        let observer = self.reader.observer;
        DirectoryCopy::of(observer).is_some_and(|copy| {
            observer.fleet.workspace.inside(path).is_none_or(|path| copy.lacks(&path))
        })
    }

    /// In a copy of the directory, finds out whether the context is complete and unedited.
    fn compare_with_original(&mut self, context: &BuildContext, tree: &Tree) {
        let observer = self.reader.observer;
        let Some(copy) = DirectoryCopy::of(observer) else { return };
        let Some(root) = observer.fleet.workspace.inside(&context.root) else { return };
        let is_source = |path: &Path| {
            let absolute = normalise(&observer.fleet.workspace.directory.join(path));
            context.includes(&absolute) && !self.reader.others.data.covers(&absolute)
        };

        let received = &observer.fleet.local().files.versions;
        let is_edit = |path: &Path, entry: &Entry| {
            // A host often has its own `.env`, which is not meant for the image.
            let is_hosts_own = self.reader.view.inputs.contains(path) || copy.lacks(path);
            let is_received =
                received.get(path).is_some_and(|versions| versions.contains(&entry.version()));
            !(entry.is_directory() || is_hosts_own || is_received)
        };
        let is_deleted = |path: &Path| {
            !copy.lacks(path)
                && observer.fleet.workspace.directory.join(path).symlink_metadata().is_err()
        };

        self.is_edited |= tree.iter().any(|(path, entry)| is_edit(&dotted(root.join(path)), entry));
        self.is_edited |= received.keys().any(|path| is_source(path) && is_deleted(path));
        self.recipe.identity.is_incomplete |=
            copy.lacking_in(&root).iter().any(|path| is_source(path));
    }

    /// Adds the secrets that `build` mounts. As for Docker's cache, they are not sources.
    fn add_secrets(&mut self, build: &Value) -> anyhow::Result<()> {
        let view = self.reader.view;
        for reference in build["secrets"].as_array().into_iter().flatten() {
            let key = reference.get("source").unwrap_or(reference).as_str().unwrap_or_default();
            let definition = &view.project.secrets[key];
            let content =
                match (local_path(&definition["file"]), definition["environment"].as_str()) {
                    (Some(file), _) => {
                        self.recipe.identity.is_incomplete |= self.is_lacking(&file);
                        read_optional(&file)?
                    }
                    (None, variable) => variable
                        .and_then(|name| view.variables.get(name))
                        .map(|value| value.clone().into()),
                };

            let name = format!("secret-{key}");
            self.recipe.document["secrets"][key] = json!({"file": name});
            self.recipe.files.extend(content.map(|content| (name, content)));
        }
        Ok(())
    }
}

/// Returns the path in a setting, or `None` for a URL. Compose prints every path as an absolute one.
fn local_path(setting: &Value) -> Option<PathBuf> {
    let path = setting.as_str().filter(|text| text.starts_with('/'))?;
    Some(path.replace("$$", "$").into())
}

fn read_optional(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        content => Ok(Some(content.with_context(|| format!("cannot read {}", path.display()))?)),
    }
}
