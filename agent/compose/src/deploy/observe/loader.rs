//! The readings that run this host's Compose once the hosts are known.

use weft_api::client::Client;

use super::{observer::Observer, source, user_mounts, views};
use crate::{
    deploy::facts::{data::UserMount, source::Review, views::Views},
    place::placement::Placement,
    read::{files::Files, program::Program, project::Project},
};

/// Loads the project with [`Compose`], or with a simulation's model of it.
pub(crate) trait Loader {
    /// Reviews the project as it will run with the override for `placement`.
    async fn review(&mut self, placement: &Placement<'_>) -> anyhow::Result<Review>;

    fn user_mounts(&self, project: &Project) -> anyhow::Result<Vec<UserMount>>;

    /// Loads the project as each host will see it. Call [`Self::review`] first.
    fn views(&self, observer: &Observer<'_>) -> anyhow::Result<Views>;
}

pub(super) struct Compose<'a> {
    pub(super) agent: &'a Client,
    pub(super) program: &'a Program,
    pub(super) files: &'a Files,
    /// The program that also loads weft's settings, which the review decides.
    pub(super) with_settings: Option<Program>,
}

impl Loader for Compose<'_> {
    async fn review(&mut self, placement: &Placement<'_>) -> anyhow::Result<Review> {
        let (review, with_settings) =
            source::review(self.agent, self.program, self.files, placement).await?;
        self.with_settings = Some(with_settings);
        Ok(review)
    }

    fn user_mounts(&self, project: &Project) -> anyhow::Result<Vec<UserMount>> {
        user_mounts::read(project, self.program)
    }

    fn views(&self, observer: &Observer<'_>) -> anyhow::Result<Views> {
        views::read(self.with_settings.as_ref().expect("the review comes first"), observer)
    }
}
