//! Builds one image under its draft tag: in place on this host, and from an archive on any other.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};
use weft_executor::{
    paths::Paths,
    protocol::images::{BuildArchive, BuildInPlace, Image, InspectImages, canonical_tag},
};

use super::{archive, snapshot::Snapshot};
use crate::deploy::{
    apply::session::LiveHost,
    facts::{
        Facts,
        recipes::{Base, Recipe, Secret},
    },
    plan::images::{BuildReason, Job, Supplier, Supply, bases::BaseSupplier},
};

pub(super) struct Builder<'a> {
    pub(super) facts: &'a Facts,
    pub(super) supply: &'a Supply,
    pub(super) job: &'a Job,
    pub(super) recipe: &'a Recipe,
    pub(super) host: &'a LiveHost<'a>,
}

pub(super) struct Product {
    pub(super) image: Image,
    /// Whether a service has put data in the context that the plan has not seen.
    pub(super) has_new_data: bool,
}

impl Builder<'_> {
    /// Fails if the sources differ from the plan's at any time. The draft is then never used.
    pub(super) fn build(&self) -> anyhow::Result<Product> {
        let before = Snapshot::take(self.recipe)?;
        if !before.is_as_planned {
            bail!(self.describe_edit("since the plan", &before.changed_after(self.facts.observed)));
        }

        for (base, supplier) in self.recipe.bases.iter().zip(&self.job.bases) {
            if *supplier == BaseSupplier::Build {
                self.run(&base.service)?;
            }
        }
        self.run(&self.recipe.service)?;

        let after = Snapshot::take(self.recipe)?;
        let changed = after.changed_since(&before);
        ensure!(
            after.is_as_planned && changed.is_empty(),
            self.describe_edit("during the build", &changed)
        );

        let new_data: Paths = before.new_data.iter().chain(&after.new_data).collect();
        let travels = self.supply.receivers.iter().any(|host| *host != self.facts.fleet.here);
        ensure!(
            new_data.is_empty() || !travels,
            "a service has written {} to the context, so the image cannot go to another host; \
             list that in .dockerignore",
            self.shown(&new_data)
        );

        let references = vec![self.recipe.draft_tag(&self.recipe.service)];
        let image = self.host.call(InspectImages { references })?.pop().flatten();
        let image = image.context("the builder has not stored the image in Docker")?;
        Ok(Product { image, has_new_data: !new_data.is_empty() })
    }

    fn run(&self, service: &str) -> anyhow::Result<()> {
        // BuildKit would also look for another service's image in a registry.
        let is_requested =
            matches!(self.supply.supplier, Supplier::Build { reason: BuildReason::Pull, .. });
        let pulls = is_requested && self.recipe.bases.is_empty();

        if self.host.id != self.facts.fleet.here {
            let document = self.document(&self.recipe.archived);
            let request = BuildArchive { service: service.into(), pulls };
            return self.host.connection.call_with_input(request, &mut |input| {
                archive::write(self.recipe, document.clone(), input)
            });
        }

        let mut document = self.document(&self.recipe.in_place);
        let mut secrets = BTreeMap::new();
        for (key, secret) in &self.recipe.secrets {
            match secret {
                Secret::File(file) => {
                    document["secrets"][key] =
                        json!({"file": file.to_string_lossy().replace('$', "$$")});
                }
                Secret::Value(value) => drop(secrets.insert(key.clone(), value.clone())),
            }
        }
        let invocation = self.host.plain_invocation();
        self.host.call(BuildInPlace {
            invocation,
            document,
            secrets,
            service: service.into(),
            pulls,
        })
    }

    /// Returns a Compose file that builds each of the `definitions` under its draft tag.
    fn document(&self, definitions: &BTreeMap<String, Value>) -> Value {
        let mut document = json!({"name": self.facts.fleet.workspace.project});
        for (service, definition) in definitions {
            let mut definition = definition.clone();
            definition["image"] = self.recipe.draft_tag(service).into();

            // A base starts only from those before it.
            let bases = self.recipe.bases.iter().zip(&self.job.bases);
            for (base, supplier) in bases.take_while(|(base, _)| base.service != *service) {
                if *supplier != BaseSupplier::Tag {
                    redirect(&mut definition["build"], base, &self.recipe.draft_tag(&base.service));
                }
            }

            // The classic builder would take what the Dockerfile's own ignore file leaves out. An
            // unused context makes Compose fail instead of falling back to it.
            if self.recipe.needs_buildkit {
                definition["build"]["additional_contexts"]["weft-needs-buildkit"] =
                    "docker-image://scratch".into();
            }
            document["services"][service] = definition;
        }
        document
    }

    fn describe_edit(&self, period: &str, changed: &Paths) -> String {
        let subject = if changed.is_empty() { "the sources".into() } else { self.shown(changed) };
        format!(
            "{subject} changed {period}, so the image is not used; if a program writes there, list \
             the path in .dockerignore"
        )
    }

    fn shown(&self, paths: &Paths) -> String {
        let workspace = &self.facts.fleet.workspace;
        let short = paths.iter().map(|path| workspace.inside(path).unwrap_or_else(|| path.clone()));
        short.collect::<Paths>().describe()
    }
}

/// Makes `build` use a draft in place of the base's tag. A named context replaces the image with
/// that name, and BuildKit ignores an unused one.
fn redirect(build: &mut Value, base: &Base, draft: &str) {
    let draft = Value::from(format!("docker-image://{draft}"));
    let contexts = &mut build["additional_contexts"];

    for context in contexts.as_object_mut().into_iter().flat_map(|contexts| contexts.values_mut()) {
        let image = context.as_str().and_then(|text| text.strip_prefix("docker-image://"));
        if image.is_some_and(|image| canonical_tag(image) == base.tag) {
            *context = draft.clone();
        }
    }

    let named = &mut contexts[base.tag.strip_suffix(":latest").unwrap_or(&base.tag)];
    if named.is_null() {
        *named = draft;
    }
}
