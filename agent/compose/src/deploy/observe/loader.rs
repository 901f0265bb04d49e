//! The readings that run this host's Compose once the hosts are known.

use super::{observer::Observer, source::Compose, views};
use crate::{
    deploy::facts::{source::Review, views::Views},
    place::placement::Placement,
};

/// Loads the project with [`Compose`], or with a simulation's model of it.
pub(crate) trait Loader {
    /// Reviews the project as it will run with the override for `placement`.
    async fn review(&mut self, placement: &Placement<'_>) -> anyhow::Result<Review>;

    /// Loads the project as each host will see it. Call [`Self::review`] first.
    fn views(&self, observer: &Observer<'_>) -> anyhow::Result<Views>;
}

impl Loader for Compose<'_> {
    async fn review(&mut self, placement: &Placement<'_>) -> anyhow::Result<Review> {
        self.review_settings(placement).await
    }

    fn views(&self, observer: &Observer<'_>) -> anyhow::Result<Views> {
        views::read(self.with_settings.as_ref().expect("the review comes first"), observer)
    }
}
