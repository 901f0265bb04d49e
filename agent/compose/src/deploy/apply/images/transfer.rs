//! Brings one image from a host that has it to another, without giving it a tag.

use anyhow::{Context as _, anyhow, bail, ensure};
use weft_executor::protocol::images::{
    Image, InspectImages, ListImages, LoadImage, ProveImage, PullImage, SaveImage, canonical_tag,
    repository,
};

use crate::deploy::{
    apply::session::LiveHost,
    plan::{images::Supply, size::size},
    progress::report,
};

/// Returns an image on `to` that equals `image` on `from`.
pub(crate) fn obtain(
    supply: &Supply,
    image: &Image,
    from: &LiveHost<'_>,
    to: &LiveHost<'_>,
) -> anyhow::Result<Image> {
    // Docker finds an image by its digest only if it has pulled it.
    if supply.tag.contains('@') {
        if let Some(present) =
            to.call(InspectImages { references: vec![supply.tag.clone()] })?.pop().flatten()
        {
            return Ok(present);
        }
        let failure = "each host must pull an image that has a digest; run `docker login` there";
        return pull(to, &supply.tag, supply).context(failure);
    }

    let present = to.call(ListImages)?;
    if let Some(equal) = find_equal(image, &present, to)? {
        return Ok(equal);
    }
    if from.id == to.id {
        return Ok(image.clone());
    }

    let is_foreign =
        supply.platform.is_none() && from.system.architecture != to.system.architecture;
    // Docker may be unable to describe an incomplete image, but its digest still identifies it.
    let is_comparable = !is_foreign && !image.layers.is_empty();
    if let Some(pulled) =
        pull_by_digest(supply, image, to).filter(|pulled| !is_comparable || pulled.is_same(image))
    {
        return Ok(pulled);
    }
    ensure!(
        !is_foreign,
        "it cannot pull the version that {} has, whose image is for another architecture; run \
         `docker login` there, or pass --pull",
        from.name
    );

    let request = ProveImage {
        id: image.id.clone(),
        repository: supply.is_published.then(|| repository(&supply.tag).into()),
        platform: supply.platform.clone(),
    };
    let image = from.call(request)?.map_err(|fault| {
        anyhow!("{} cannot send it: {fault}; pass --pull to get a new image", from.name)
    })?;
    send(&image, shared_layers(&image, &present), from, to)
}

/// Like [`obtain`], but asks no registry.
pub(crate) fn copy(image: &Image, from: &LiveHost<'_>, to: &LiveHost<'_>) -> anyhow::Result<Image> {
    let present = to.call(ListImages)?;
    match find_equal(image, &present, to)? {
        Some(equal) => Ok(equal),
        None => send(image, shared_layers(image, &present), from, to),
    }
}

/// Returns one of the images that are `present` on `host`, if it can stand for `image`.
fn find_equal(
    image: &Image,
    present: &[Image],
    host: &LiveHost<'_>,
) -> anyhow::Result<Option<Image>> {
    // Compose compares IDs, so prefer the image of a container, which then stays as it is.
    let equals: Vec<_> = present.iter().filter(|other| other.is_same(image)).collect();
    let is_in_use = |id: &str| host.own_containers().any(|container| container.image == id);
    if let Some(used) = equals.iter().find(|equal| is_in_use(&equal.id)) {
        return Ok(Some((*used).clone()));
    }

    // A trimmed archive can have left one that lacks a layer.
    for equal in equals {
        let request = ProveImage { id: equal.id.clone(), repository: None, platform: None };
        if let Ok(proved) = host.call(request)? {
            return Ok(Some(proved));
        }
    }
    Ok(None)
}

fn shared_layers(image: &Image, present: &[Image]) -> usize {
    present.iter().map(|other| image.shared_layers(other)).max().unwrap_or(0)
}

/// Pulls `reference` with the host's own login. The error has Docker's message.
pub(crate) fn pull(host: &LiveHost<'_>, reference: &str, supply: &Supply) -> anyhow::Result<Image> {
    host.call(PullImage { reference: reference.into(), platform: supply.platform.clone() })
}

/// Returns `None` if no registry has the image, or if the host has no access to it.
fn pull_by_digest(supply: &Supply, image: &Image, to: &LiveHost<'_>) -> Option<Image> {
    if !supply.is_published {
        return None;
    }
    let is_of_tag =
        |digest: &&String| repository(&canonical_tag(digest)) == repository(&supply.tag);
    image.digests.iter().filter(is_of_tag).find_map(|digest| pull(to, digest, supply).ok())
}

/// Sends the image without its first `shared_layers`, and checks the result.
fn send(
    image: &Image,
    shared_layers: usize,
    from: &LiveHost<'_>,
    to: &LiveHost<'_>,
) -> anyhow::Result<Image> {
    let save = SaveImage { id: image.id.clone(), omitted_layers: shared_layers };
    let mut sent_bytes = 0;
    let loaded =
        from.connection.relay(save, to.connection, LoadImage, &mut |bytes| sent_bytes = bytes)?;
    report(&to.name, &format!("received {} from {}", size(sent_bytes), from.name));

    match loaded {
        Ok(loaded) if loaded.is_same(image) => Ok(loaded),
        // The two hosts can store the same layer in different forms.
        _ if shared_layers > 0 => send(image, 0, from, to),
        Ok(_) => bail!("the image differs from its source"),
        Err(reason) => bail!(reason),
    }
}
