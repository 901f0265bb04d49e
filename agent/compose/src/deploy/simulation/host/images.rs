//! The images and tags on a modelled host. An image's ID states its version.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use weft_executor::protocol::{
    Request,
    images::{BuildInPlace, DRAFTS, Image, Provenance, TagImage, canonical_tag, repository},
};

use super::{Exchange, Host, Response, SECOND, respond};
use crate::deploy::simulation::definition::{Mount, Service};

/// The file in a build context that has the version of the sources.
pub(crate) const VERSION_FILE: &str = "version";

/// The published images, by tag and by digest.
#[derive(Clone, Default)]
pub(crate) struct Registry(BTreeMap<String, Image>);

impl Registry {
    pub(crate) fn push(&mut self, tag: &str, image: Image) {
        let digest = format!("{}@{}", repository(tag), image.id);
        let image =
            Image { digests: vec![digest.clone()], provenance: Provenance::Pulled, ..image };
        self.0.insert(digest, image.clone());
        self.0.insert(tag.into(), image);
    }
}

pub(crate) fn image_of(service: &Service, version: &str) -> Image {
    let id = format!("sha256:{}-{version}", service.name);
    let volumes = service.mounts.iter().filter(|mount| **mount == Mount::ImageVolume);
    Image {
        fingerprint: id.clone(),
        layers: vec!["base".into(), id.clone()],
        platform: "linux/amd64".into(),
        volumes: volumes.map(|mount| mount.target().into()).collect(),
        provenance: Provenance::Local,
        id,
        ..Image::default()
    }
}

impl Host {
    pub(super) fn read_images(&self, request: &Request, output: &mut Vec<u8>) -> Option<Response> {
        Some(match request {
            Request::InspectImages(request) => {
                respond(Vec::from_iter(request.references.iter().map(|name| self.image(name))))
            }
            Request::ListImages(_) => respond(Vec::from_iter(self.images.values())),
            Request::ProveImage(request) => respond(self.image(&request.id).ok_or("no such image")),
            Request::SaveImage(request) => self
                .image(&request.id)
                .context("no such image")
                .and_then(|image| respond(serde_json::to_writer(output, image)?)),
            _ => return None,
        })
    }

    pub(super) fn change_images(
        &mut self,
        request: &Request,
        exchange: &Exchange<'_>,
    ) -> Option<Response> {
        Some(match request {
            Request::PullImage(request) => {
                self.pull(&request.reference, exchange.registry).and_then(respond)
            }
            Request::LoadImage(_) => self.load_archive(exchange.input).and_then(respond),
            Request::BuildInPlace(request) => self.build(request).and_then(respond),
            Request::TagImage(TagImage { id, tag }) => self.tag(id, tag).and_then(respond),
            Request::UntagImage(request) => respond(self.untag(&request.tag)),
            Request::RemoveDrafts(_) => {
                self.remove_drafts();
                respond(())
            }
            _ => return None,
        })
    }

    /// Finds an image by its ID, a tag or a digest.
    pub(crate) fn image(&self, reference: &str) -> Option<&Image> {
        let id = self.tags.get(&canonical_tag(reference)).map_or(reference, String::as_str);
        let has_digest = |image: &&Image| image.digests.iter().any(|digest| digest == reference);
        self.images.get(id).or_else(|| self.images.values().find(has_digest))
    }

    pub(crate) fn add_image(&mut self, image: Image, tag: &str) {
        let id = image.id.clone();
        self.images.entry(id.clone()).or_insert(image);
        self.tag(&id, tag).unwrap();
    }

    pub(super) fn pull(&mut self, reference: &str, registry: &Registry) -> anyhow::Result<Image> {
        let image = registry.0.get(reference).context("pull access denied")?;
        self.images.insert(image.id.clone(), image.clone());
        if !reference.contains('@') {
            self.tags.entry(canonical_tag(reference)).or_insert_with(|| image.id.clone());
        }
        Ok(image.clone())
    }

    fn load_archive(&mut self, archive: &[u8]) -> anyhow::Result<Result<Image, String>> {
        let saved: Image = serde_json::from_slice(archive)?;
        let image =
            Image { digests: Vec::new(), provenance: Provenance::Local, tagged: 0, ..saved };
        Ok(Ok(self.images.entry(image.id.clone()).or_insert(image).clone()))
    }

    fn build(&mut self, request: &BuildInPlace) -> anyhow::Result<()> {
        let tag = request.document["services"][&request.service]["image"].as_str();
        let definition = self.definition()?;
        self.build_as(definition.service(&request.service), tag.context("the build has no tag")?)
    }

    pub(super) fn build_as(&mut self, service: &Service, tag: &str) -> anyhow::Result<()> {
        let version = self.text(service.build_context().join(VERSION_FILE));
        self.add_image(image_of(service, version.context("the context is missing")?), tag);
        Ok(())
    }

    fn tag(&mut self, id: &str, tag: &str) -> anyhow::Result<()> {
        ensure!(self.images.contains_key(id), "no such image: {id}");
        self.images.entry(id.into()).and_modify(|image| image.tagged = self.now / SECOND);
        self.tags.insert(canonical_tag(tag), id.into());
        Ok(())
    }

    /// Like Docker, refuses to remove the last tag of a container's image.
    fn untag(&mut self, tag: &str) -> bool {
        let Some(id) = self.tags.get(tag).cloned() else { return true };
        if self.tags.values().filter(|tagged| **tagged == id).count() == 1 {
            if self.containers.values().any(|container| container.image == id) {
                return false;
            }
            self.images.remove(&id);
        }
        self.tags.remove(tag);
        true
    }

    fn remove_drafts(&mut self) {
        let drafts: Vec<_> = self.tags.extract_if(.., |tag, _| tag.starts_with(DRAFTS)).collect();
        for (_, id) in drafts {
            let is_in_use = self.containers.values().any(|container| container.image == id);
            if !is_in_use && !self.tags.values().any(|tagged| *tagged == id) {
                self.images.remove(&id);
            }
        }
    }
}
