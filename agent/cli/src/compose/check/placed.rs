//! Writes or checks the override of a project that has a placement.

use anyhow::Context as _;
use weft_model::command;

use crate::{
    Client,
    compose::{
        by_hand::{
            data_moves, directory_copy,
            guards::check_running_data,
            plan::{Plan, Step},
            steps,
        },
        legacy_profiles,
        place::{
            drift::{self, not_loaded},
            guards,
            host_resources::Copier,
            layout::Layout,
            placement::{Earlier, Placement},
            request::Request,
        },
        read::{
            files::Files, host_state::HostState, own_file::file_name, program::Program,
            project::Project,
        },
        review::{
            Outcome,
            advice::{Advice, Level},
        },
        write::{self, new_file::NewFile, text},
    },
};

const RECOMMENDATION: &str = "`weft compose deploy` with the same --place options runs the steps \
    below for you. By hand, stop at the first step that fails.";
const ONLY_DEPLOY: &str =
    "This placement moves data. Copy no files and run no Compose command before the step below.";

/// Writes the files for a placement, and returns the advice and the steps that apply them.
/// `requests` are the values of `--place`. Fails before writing if the placement is unsafe or
/// Compose rejects it.
pub(super) async fn write(
    agent: &Client,
    program: &Program,
    files: &Files,
    project: &Project,
    state: &HostState,
    requests: Option<&[Request]>,
) -> anyhow::Result<(Outcome, Plan)> {
    let layout = Layout::new(project, state, files.earlier());
    let earlier = Earlier::read(files);
    let placement = Placement::new(&layout, &earlier, requests)?;

    let directory = files.directory()?;
    let moving = data_moves::moving(&placement, &directory);
    let deploy = program.with_project_options(command!("weft compose deploy"));
    let deploy = steps::with_places(deploy, &placement, &moving);

    guards::check_hosts(&placement)?;
    check_running_data(&placement, &deploy)?;

    let copier = if moving.is_empty() { Copier::Operator } else { Copier::Deploy };
    let mut rendered = write::render(agent, program, files, &placement, copier).await?;
    rendered.files.extend(legacy_profiles::updated(
        program,
        files,
        &rendered.layout,
        &placement.record,
    )?);
    NewFile::write_all(&rendered.files)?;

    let mut outcome = rendered.outcome;
    outcome.advice.extend(data_moves::notes(&placement, &directory));

    // Report an override that Compose does not load. With `--place`, that is expected at this
    // point, and the printed instructions tell the user how to load it.
    if requests.is_none() && lacks_override(files) {
        outcome.advice.push(not_loaded(program, files));
    } else if files.hiding_file().is_some() {
        // Compose loads the user's own override instead. Report that only as a note, because the
        // printed instructions start with the remedy.
        outcome.advice.push(Advice { severity: Level::Note, ..not_loaded(program, files) });
    }

    let override_path = &files.override_file()?.path;
    let mut plan = Plan::new(&rendered.layout, &outcome.hosts, override_path, &directory);
    plan.env = files.missing_line();
    plan.introduction = describe_files(program, files)?;

    match copier {
        Copier::Deploy => {
            let purpose = "move the data and apply the placement";
            plan.introduction.push(ONLY_DEPLOY.into());
            plan.commands = vec![Step::new(&placement.here().name, purpose, deploy)];
        }
        Copier::Operator => {
            plan.introduction.push(RECOMMENDATION.into());
            plan.introduction.extend(directory_copy::instructions(&placement, &directory));
            plan.commands = steps::all(&placement, &program.plain_command());
        }
    }
    Ok((outcome, plan))
}

/// Compares the override with the project's own files, and with the containers of all hosts.
pub(super) fn check(
    program: &Program,
    files: &Files,
    project: &Project,
    state: &HostState,
) -> anyhow::Result<Outcome> {
    let record = files.record().context("the project has no placement")?;
    let layout = Layout::new(project, state, files.earlier());

    let selection = files.selection()?;
    let expected_override = text::body(&layout, &record, &file_name(&selection.path));
    let is_current = files.override_file()?.body == Some(expected_override)
        && selection.body == Some(text::selection(&layout, &record));

    let mut outcome = write::whole_project(program, &layout, &record)?;
    outcome.advice.extend(drift::of_name(&layout, &record));
    outcome.advice.extend(drift::of_files(&layout, &record, is_current));
    outcome.advice.extend(drift::of_containers(&layout, &record, &program.plain_command()));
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
    let written = format!(
        "Wrote {} and {}.",
        files.override_file()?.path.display(),
        files.selection()?.path.display()
    );
    let Some(line) = files.missing_line() else {
        return Ok(vec![format!("{written} The next Compose command applies them.")]);
    };

    let instruction = format!(
        "Put this line in {}. The next Compose command without -f then applies them:",
        program.variables_source()
    );
    Ok(vec![written, instruction, format!("  {line}")])
}
