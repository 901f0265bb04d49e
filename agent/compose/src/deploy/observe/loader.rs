//! The readings that run this host's Compose once the hosts are known.

use super::{
    observer::Observer,
    source::{Compose, WithSettings},
    views,
};
use crate::{
    deploy::facts::{
        source::{Finding, Review},
        views::Views,
    },
    place::placement::Placement,
    review::{self, advice::Level},
    write::{self, settings},
};

/// Loads the project with [`Compose`], or with a simulation's model of it.
pub(crate) trait Loader {
    /// Reviews the project as it will run with the override for `placement`.
    async fn review(&mut self, placement: &Placement<'_>) -> anyhow::Result<Review>;

    /// Loads the project as each host will see it. Call [`Self::review`] first.
    fn views(&self, observer: &Observer<'_>) -> anyhow::Result<Views>;
}

impl Loader for Compose<'_> {
    /// Returns the review, and keeps the project with weft's settings.
    async fn review(&mut self, placement: &Placement<'_>) -> anyhow::Result<Review> {
        let Self { agent, program, files, .. } = *self;
        let mut rendered = write::render(agent, program, files, placement).await?;
        review::add_advice(&mut rendered.outcome, placement.layout.state);

        let mut advice = rendered.outcome.advice;
        if placement.is_unchanged() {
            // Keep only the problems, because the operator has already seen this placement's notes.
            advice.retain(|advice| advice.severity == Level::Problem);
        }

        let findings = advice.into_iter().map(Finding::new).collect();
        let review = Review {
            encrypts_new: rendered.layout.encrypts_new,
            tunnel_faults: rendered.tunnel_faults,
            findings,
        };
        let program = program.merging(&settings::text(&rendered.layout));
        self.with_settings = Some(WithSettings { program, project: rendered.outcome.project });
        Ok(review)
    }

    fn views(&self, observer: &Observer<'_>) -> anyhow::Result<Views> {
        views::read(self.with_settings.as_ref().expect("the review comes first"), observer)
    }
}
