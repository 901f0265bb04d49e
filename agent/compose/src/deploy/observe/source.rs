//! Reads the project with this host's Compose.

use weft_api::client::Client;

use crate::{
    deploy::{facts::source::Source, plan::placement::advice_as_error},
    place::{drift::not_loaded, placement::Earlier},
    read::{files::Files, host_state::HostState, program::Program, project::Project},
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
}
