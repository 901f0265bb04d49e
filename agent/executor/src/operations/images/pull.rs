//! Pulls an image, but leaves its tag to a later request.
//!
//! Docker's command cannot resolve a tag without moving it. So the tag is moved back as soon as the
//! pull has ended, also after a failure or a cancellation. Both stores keep an image that has lost
//! its tag.

use anyhow::{Context as _, anyhow};

use super::store;
use crate::{
    operations::{Operation, step::Step},
    protocol::images::{Image, ProveImage, PullImage, repository},
};

impl Operation for PullImage {
    const IS_CANCELLABLE: bool = true;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<Image> {
        let Self { reference, platform } = self;
        let host = step.host;
        let previous = store::inspect(host, &reference)?;

        let mut docker = host.docker();
        docker.args(["pull", "--quiet"]);
        if let Some(platform) = &platform {
            docker.args(["--platform", platform]);
        }
        let result = host.run(docker.args(["--", &reference]));

        let pulled = store::inspect(host, &reference)?;
        if let Some(previous) = previous
            && !reference.contains('@')
            && pulled.as_ref().is_none_or(|pulled| pulled.id != previous.id)
        {
            store::tag(host, &previous.id, &reference)
                .with_context(|| format!("cannot restore the tag {reference}"))?;
        }
        result?;

        let pulled = pulled.context("Docker lacks the image that it has pulled")?;
        let proof =
            ProveImage { id: pulled.id, repository: Some(repository(&reference).into()), platform };
        let proved = proof.perform(step)?.map_err(|fault| anyhow!(fault))?;

        // The containerd store shows a digest only while the image has a tag.
        Ok(Image { digests: pulled.digests, ..proved })
    }
}
