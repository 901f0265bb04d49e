//! The readings that run this host's Compose once the hosts are known.

use weft_api::client::Client;

use super::{
    observer::Observer,
    source::{self, WithSettings},
    views,
};
use crate::{
    deploy::facts::{source::Review, views::Views},
    place::placement::Placement,
    read::{files::Files, program::Program},
};

/// Loads the project with [`Compose`], or with a simulation's model of it.
pub(crate) trait Loader {
    /// Reviews the project as it will run with the override for `placement`.
    async fn review(&mut self, placement: &Placement<'_>) -> anyhow::Result<Review>;

    /// Loads the project as each host will see it. Call [`Self::review`] first.
    fn views(&self, observer: &Observer<'_>) -> anyhow::Result<Views>;
}

pub(super) struct Compose<'a> {
    pub(super) agent: &'a Client,
    pub(super) program: &'a Program,
    pub(super) files: &'a Files,
    /// The review decides weft's settings.
    pub(super) with_settings: Option<WithSettings>,
}

impl Loader for Compose<'_> {
    async fn review(&mut self, placement: &Placement<'_>) -> anyhow::Result<Review> {
        let (review, with_settings) =
            source::review(self.agent, self.program, self.files, placement).await?;
        self.with_settings = Some(with_settings);
        Ok(review)
    }

    fn views(&self, observer: &Observer<'_>) -> anyhow::Result<Views> {
        views::read(self.with_settings.as_ref().expect("the review comes first"), observer)
    }
}
