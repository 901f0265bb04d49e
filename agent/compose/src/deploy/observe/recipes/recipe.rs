//! Reads how to build a service's image, and the digests that decide whether to build it again.
//!
//! A builder gets a Compose file for that one build, which knows nothing of the override. The digests
//! use the names that the paths have in an archive, so they are the same for every checkout.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use weft_executor::{paths::normalise, protocol::images::canonical_tag, tree::if_present};
use weft_model::CollectTree as _;

use super::{
    context::{Filter, ignore_file},
    dockerfile::References,
    exposure::Holdings,
};
use crate::deploy::facts::recipes::{Base, Context, Identity, OutsideFile, Recipe, Secret};

/// Returns `None` if the service has no build, or if it names an image and lacks its context,
/// as where another machine builds and pushes it.
pub(super) fn read(holdings: &Holdings<'_>, service: &str) -> anyhow::Result<Option<Recipe>> {
    let definition = &holdings.view.project.services[service];
    let Some(build) = &definition.build else { return Ok(None) };

    let lacks_context = local_path(&build["context"]).is_some_and(|context| !context.exists());
    if lacks_context && !definition.image.is_empty() {
        return Ok(None);
    }

    let mut partial = PartialRecipe::new(holdings, service);
    partial
            .add_build(service)
            .with_context(|| format!("cannot read the sources of {service}, which are the files that .dockerignore does not list"))?;
    Ok(Some(partial.finish()))
}

/// A recipe that is being read.
struct PartialRecipe<'a> {
    holdings: &'a Holdings<'a>,
    recipe: Recipe,
    settings: Sha256,
    sources: Sha256,
    /// The services whose builds are being read, outermost first.
    stack: Vec<String>,
}

impl<'a> PartialRecipe<'a> {
    fn new(holdings: &'a Holdings<'a>, service: &str) -> Self {
        let definition = &holdings.view.project.document["services"][service];
        let recipe = Recipe {
            service: service.into(),
            is_named: !holdings.view.project.services[service].image.is_empty(),
            aliases: strings(&definition["build"]["tags"]).map(Into::into).collect(),
            ..Recipe::default()
        };
        Self { holdings, recipe, settings: Sha256::new(), sources: Sha256::new(), stack: vec![] }
    }

    fn finish(self) -> Recipe {
        let sources = hex::encode(self.sources.finalize());
        let settings = hex::encode(self.settings.finalize());
        Recipe { identity: Identity { settings, sources }, ..self.recipe }
    }

    /// Adds a service's build, and those on which it is based.
    fn add_build(&mut self, service: &str) -> anyhow::Result<()> {
        if self.recipe.in_place.contains_key(service) || self.is_being_read(service) {
            return Ok(());
        }
        let definition = &self.holdings.view.project.document["services"][service];
        let original = &definition["build"];
        if original.is_null() {
            return Ok(());
        }
        self.stack.push(service.into());

        let mut build = original.clone();
        let dockerfile = self.add_main_context(&mut build)?;
        let additional = build.get_mut("additional_contexts").and_then(Value::as_object_mut);
        for context in additional.into_iter().flat_map(|contexts| contexts.values_mut()) {
            match context.as_str().and_then(|text| text.strip_prefix("service:")) {
                Some(base) => self.add_build(base)?,
                None => self.add_context(context, None)?,
            }
        }
        self.add_secrets(&build);
        self.add_bases(&dockerfile, original)?;

        // As for Docker's cache, the path of a key is no setting.
        if let Some(ssh) = build.get_mut("ssh") {
            self.recipe.uses_ssh = true;
            *ssh = strings(ssh).filter_map(|key| key.split(": ").next()).collect();
        }
        self.settings.update(json!([build, definition["platform"]]).to_string());

        self.recipe.in_place.insert(service.into(), reduced(original, &definition["platform"]));
        self.recipe.archived.insert(service.into(), reduced(&build, &definition["platform"]));
        self.stack.pop();
        Ok(())
    }

    fn is_being_read(&self, service: &str) -> bool {
        self.stack.iter().any(|outer| outer == service)
    }

    /// Adds the builds of the other services whose images `build` names by their tags.
    fn add_bases(&mut self, dockerfile: &str, build: &Value) -> anyhow::Result<()> {
        let arguments = build["args"].as_object().into_iter().flatten();
        let arguments: BTreeMap<_, _> = arguments
            .filter_map(|(name, value)| Some((name.clone(), value.as_str()?.replace("$$", "$"))))
            .collect_tree();
        let references = References::parse(dockerfile, &arguments);

        let contexts = build["additional_contexts"].as_object().into_iter().flatten();
        let images: Vec<_> = contexts
            .filter_map(|(_, context)| context.as_str()?.strip_prefix("docker-image://"))
            .map(canonical_tag)
            .collect();

        let project = &self.holdings.view.project;
        let own_tag = canonical_tag(&project.image_of(&self.recipe.service));
        for service in project.services_where(|_, service| service.build.is_some()) {
            let tag = canonical_tag(&project.image_of(service));
            let is_named = references.may_name(&tag) || images.contains(&tag);
            if !is_named || tag == own_tag || self.is_being_read(service) {
                continue;
            }

            self.add_build(service)?;
            if !self.recipe.bases.iter().any(|base| base.tag == tag) {
                self.recipe.bases.push(Base { service: service.into(), tag });
            }
        }
        Ok(())
    }

    /// Adds the context and the Dockerfile of `build`. Returns the Dockerfile's text if it is known.
    fn add_main_context(&mut self, build: &mut Value) -> anyhow::Result<String> {
        let root = local_path(&build["context"]);
        let Some((root, name)) = root.zip(build["dockerfile"].as_str()) else {
            self.add_context(&mut build["context"], None)?;
            return Ok(build["dockerfile_inline"].as_str().unwrap_or_default().replace("$$", "$"));
        };
        let dockerfile = normalise(&root.join(name.replace("$$", "$")));
        self.add_context(&mut build["context"], Some(&dockerfile))?;
        self.recipe.needs_buildkit |= ignore_file(&dockerfile).exists();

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
        for (path, name) in [
            (dockerfile.into(), name.clone()),
            (ignore_file(dockerfile), format!("{name}.dockerignore")),
        ] {
            if let Some(content) = read_optional(&path)? {
                let checksum = Sha256::digest(&content);
                self.sources.update(checksum);
                self.recipe.outside_files.push(OutsideFile {
                    name,
                    path,
                    checksum: hex::encode(checksum),
                });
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

        let mut context =
            Context { name, root, dockerfile: dockerfile.map(Into::into), ..Context::default() };
        let filter = Filter::open(&context)?;
        let survey = self.holdings.survey(&mut context, &filter, &mut self.recipe)?;
        survey.add_to(&mut self.sources, &context);
        self.recipe.contexts.push(context);
        Ok(())
    }

    /// Adds the secrets that `build` mounts. As for Docker's cache, they are not sources.
    fn add_secrets(&mut self, build: &Value) {
        let view = self.holdings.view;
        for reference in build["secrets"].as_array().into_iter().flatten() {
            let key = reference.get("source").unwrap_or(reference).as_str().unwrap_or_default();
            let definition = &view.project.secrets[key];

            let secret = match local_path(&definition["file"]) {
                Some(file) => Secret::File(file),
                None => {
                    let variable = definition["environment"].as_str().unwrap_or_default();
                    Secret::Value(view.variables.get(variable).cloned().unwrap_or_default())
                }
            };
            self.recipe.secrets.insert(key.into(), secret);
        }
    }
}

/// Returns the definition of a service that only builds. Like `docker compose up --build`, it builds
/// for one platform. It sets none of the user's tags.
fn reduced(build: &Value, platform: &Value) -> Value {
    let mut build = build.as_object().cloned().unwrap_or_default();
    build.remove("tags");
    if !platform.is_null() || build.get("platforms").is_some_and(|list| strings(list).count() > 1) {
        build.remove("platforms");
    }

    // Compose prints a key as `ID: PATH`, but reads it as `ID=PATH`.
    if let Some(ssh) = build.get_mut("ssh") {
        *ssh = strings(ssh).map(|key| key.replacen(": ", "=", 1)).collect();
    }

    let mut service = json!({"build": build});
    if !platform.is_null() {
        service["platform"] = platform.clone();
    }
    service
}

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Returns the path in a setting, or `None` for a URL. Compose prints every path as an absolute one.
fn local_path(setting: &Value) -> Option<PathBuf> {
    let path = setting.as_str().filter(|text| text.starts_with('/'))?;
    Some(path.replace("$$", "$").into())
}

fn read_optional(path: &Path) -> anyhow::Result<Option<Vec<u8>>> {
    if_present(fs::read(path)).with_context(|| format!("cannot read {}", path.display()))
}
