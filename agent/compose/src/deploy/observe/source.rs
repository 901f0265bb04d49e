//! Reads the project with this host's Compose, and reviews it as it will run with the new override.

use weft_api::client::Client;

use crate::{
    deploy::{
        facts::source::{Finding, Review, Source},
        plan::placement::advice_as_error,
    },
    place::{
        drift::not_loaded,
        placement::{Earlier, Placement},
    },
    read::{files::Files, host_state::HostState, program::Program, project::Project},
    review::{self, advice::Level},
    write::{self, settings},
};

pub(super) struct Compose<'a> {
    pub(super) agent: &'a Client,
    pub(super) program: &'a Program,
    pub(super) files: &'a Files,
    /// The review decides weft's settings.
    pub(super) with_settings: Option<WithSettings>,
}

/// The project with weft's settings, but without the selection of hosts.
pub(super) struct WithSettings {
    /// The program that loads it.
    pub(super) program: Program,
    pub(super) project: Project,
}

/// Finds the project's Compose files, and points `program` at the originals. Fails unless a plain
/// Compose command would load the override.
pub(super) fn find_files(program: &mut Program) -> anyhow::Result<Files> {
    let files = Files::for_writing(program, None)?;
    if files.missing_line().is_some() {
        return Err(advice_as_error(&not_loaded(program, &files)));
    }

    program.project_options.file.clone_from(&files.originals);
    Ok(files)
}

impl Compose<'_> {
    pub(super) async fn read(&self, mut project: Project) -> anyhow::Result<Source> {
        let Self { agent, program, files, .. } = *self;
        let mut state = HostState::read_all(agent, program, &project).await?;
        state.complete(&mut project);
        state.read_hosts(agent, &project).await?;

        let override_file = files.override_file()?.clone();
        Ok(Source {
            project,
            state,
            earlier: Earlier::read(files),
            earlier_body: files.earlier().into(),
            override_file,
            selection_file: files.selection()?,
        })
    }

    /// Returns the review, and keeps the project with weft's settings.
    pub(super) async fn review_settings(
        &mut self,
        placement: &Placement<'_>,
    ) -> anyhow::Result<Review> {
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
}
