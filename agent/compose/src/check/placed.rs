//! Writes or checks the override of a project that has a placement.

use anyhow::Context as _;
use weft_api::client::Client;
use weft_shell::command;

use super::{
    guards::check_running_data,
    plan::{Plan, deploy_command},
};
use crate::{
    place::{
        drift::{self, not_loaded},
        guards::check_hosts,
        layout::Layout,
        placement::{Earlier, Placement},
        request::Request,
    },
    read::{files::Files, own_file::file_name, program::Program},
    review::{
        Outcome,
        advice::{Advice, Level},
    },
    write::{self, new_file::NewFile, text},
};

/// Writes the files for a placement, and returns the advice and the plan that applies them.
/// `requests` are the values of `--place`. Fails before writing if the placement is unsafe or
/// Compose rejects it.
pub(super) async fn write(
    agent: &Client,
    program: &Program,
    files: &Files,
    layout: &Layout<'_>,
    requests: Option<&[Request]>,
) -> anyhow::Result<(Outcome, Plan)> {
    let earlier = Earlier::read(files);
    let placement = Placement::new(layout, &earlier, requests)?;

    let deploy = program.with_project_options(command!("weft compose deploy"));
    let deploy = deploy_command(deploy, &placement);
    check_hosts(&placement)?;
    check_running_data(&placement, &deploy)?;

    let rendered = write::render(agent, program, files, &placement).await?;
    write::encryption::check_tunnels(&rendered.layout, &placement, &rendered.tunnel_faults)?;
    NewFile::write_all(&rendered.files)?;
    let mut outcome = rendered.outcome;

    // Report an override that Compose does not load. For a new placement, that is expected at this
    // point, and the printed instructions tell the user how to load it.
    let is_new_placement = requests.is_some() || earlier.record.is_none();
    if !is_new_placement && lacks_override(files) {
        outcome.advice.push(not_loaded(program, files));
    } else if files.hiding_file().is_some() {
        // Compose loads the user's own override instead. Report that only as a note, because the
        // printed instructions start with the remedy.
        outcome.advice.push(Advice { severity: Level::Note, ..not_loaded(program, files) });
    }

    let override_path = &files.override_file()?.path;
    let mut plan = Plan::new(&placement, &deploy, override_path, &files.directory()?);
    plan.env = files.missing_line();
    plan.introduction = describe_files(program, files)?;
    Ok((outcome, plan))
}

/// Compares the override with the project's own files, and with the containers of all hosts.
pub(super) fn check(
    program: &Program,
    files: &Files,
    layout: &Layout<'_>,
) -> anyhow::Result<Outcome> {
    let record = files.record().context("the project has no placement")?;

    let selection = files.selection()?;
    let expected_override = text::body(layout, &record, &file_name(&selection.path));
    let is_current = files.override_file()?.body == Some(expected_override)
        && selection.body == Some(text::selection(layout, &record));

    let mut outcome = write::whole_project(program, layout, &record)?;
    outcome.advice.extend(drift::of_name(layout, &record));
    outcome.advice.extend(drift::of_files(layout, &record, is_current));
    outcome.advice.extend(drift::of_containers(layout, &record, &program.plain_command()));
    if files.is_bypassed() || lacks_override(files) {
        outcome.advice.push(not_loaded(program, files));
    }
    Ok(outcome)
}

/// Returns whether neither plain commands nor the values of `--file` load the override.
fn lacks_override(files: &Files) -> bool {
    files.missing_line().is_some() && !files.is_override_given()
}

/// Returns the lines that report the written files, and explain how Compose loads them.
fn describe_files(program: &Program, files: &Files) -> anyhow::Result<Vec<String>> {
    let override_path = &files.override_file()?.path;
    let mut lines = vec![format!(
        "Wrote {} and {}.",
        override_path.display(),
        files.selection()?.path.display()
    )];

    if let Some(profiles) = &files.profiles {
        lines.push(format!(
            "They replace {}. Remove it from your Compose commands, and delete it.",
            profiles.path.display()
        ));
    }
    if let Some(line) = files.missing_line() {
        let source = program.variables_source();
        lines.push(format!("Put this line in {source}, so that Compose loads them without -f:"));
        lines.push(format!("  {line}"));
    }
    Ok(lines)
}
