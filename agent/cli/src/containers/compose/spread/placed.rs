//! Writes and checks the override with which plain Compose commands follow a placement.
//!
//! [`placement`] decides on each service's hosts, [`guards`] refuses a decision that cannot work,
//! and [`render`] turns the placement into files. [`steps`] lists the commands that apply them.

mod directory_copy;
pub(crate) mod steps;
mod leftovers;
pub(crate) mod notes;
mod host_resources;
mod encryption;
pub(crate) mod guards;
mod copies;
mod holders;
pub(crate) mod placement;
pub(crate) mod drift;
pub(crate) mod volumes;
pub(crate) mod text;
mod request;
#[cfg(test)]
mod tests;

use anyhow::{Context as _, ensure};
use weft_model::command;

use self::placement::{Earlier, Placement};
pub(crate) use self::{host_resources::Copier, request::Request};
use super::{
    file::{NewFile, file_name},
    files::Files,
    layout::Layout,
    limits,
    overrides::drops_links,
    plan::{Outcome, Plan},
    profiles,
    record::Record,
};
use crate::{
    Client,
    containers::compose::{
        advice::{Advice, Level},
        host_state::HostState,
        program::Program,
        project::Project,
    },
};

const RECOMMENDATION: &str = "`weft compose deploy` with the same --place options runs the steps \
    below for you, and verifies each copy. By hand, stop at the first step that fails.";
const ONLY_DEPLOY: &str = "`weft compose deploy` keeps track of this project's data. Copy no files \
    and run no Compose command before the step below.";

/// The files for a placement, which Compose has accepted. They are not written yet.
pub(crate) struct Rendered<'a> {
    /// The placement's layout, with the decision on encryption.
    pub(crate) layout: Layout<'a>,
    pub(crate) files: Vec<NewFile>,
    pub(crate) outcome: Outcome,
}

/// Writes the files for a placement, and returns the advice and the steps that apply them.
/// `requests` are the values of `--place`. Fails before writing if the placement is unsafe or
/// Compose rejects it.
pub(crate) async fn write(
    agent: &Client,
    program: &Program,
    files: &Files,
    project: &Project,
    state: &HostState,
    requests: Option<&[Request]>,
) -> anyhow::Result<Outcome> {
    let layout = Layout::new(project, state, files.earlier());
    let earlier = Earlier::read(files);
    let placement = Placement::new(&layout, &earlier, requests)?;

    let compose = program.plain_command();
    let directory = files.directory()?;
    guards::check_hosts(&placement)?;
    guards::check_copies(&placement, &compose, &directory)?;

    let rendered = render(agent, program, files, &placement, Copier::Operator).await?;
    NewFile::write_all(&rendered.files)?;

    // Report an override that Compose does not load. With `--place`, that is expected at this
    // point, and the printed instructions tell the user how to load it.
    let mut outcome = rendered.outcome;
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

    // If `weft compose deploy` has recorded where the data is, only that command may move it.
    // Otherwise, list the commands that apply the placement by hand.
    let deploy = program.with_project_options(command!("weft compose deploy --force"));
    if let Some(step) = steps::by_deploy(&placement, deploy) {
        plan.introduction.push(ONLY_DEPLOY.into());
        plan.commands = vec![step];
    } else {
        outcome.advice.extend(leftovers::all(&placement, &directory));
        plan.introduction.push(RECOMMENDATION.into());
        plan.introduction.extend(directory_copy::instructions(&placement, &directory));
        plan.commands = steps::all(&placement, &compose, &directory);
    }
    Ok(Outcome { plan: Some(plan), ..outcome })
}

/// Returns the files for a placement, and the advice on its effects.
pub(crate) async fn render<'a>(
    agent: &Client,
    program: &Program,
    files: &Files,
    placement: &Placement<'a>,
    copier: Copier,
) -> anyhow::Result<Rendered<'a>> {
    let record = &placement.record;
    let encryption = encryption::decide(agent, placement.layout, record).await;
    let layout =
        Layout { encrypts_new: matches!(encryption, Ok(true)), ..placement.layout.clone() };
    verify(program, files, &layout, record)?;

    let mut outcome = whole_project(program, &layout, record)?;
    outcome.advice.extend(encryption.err());
    outcome.advice.extend(notes::all(placement, &files.directory()?, copier));
    if placement.earlier.record.is_none() {
        outcome.advice.extend(notes::recreated(placement, &changed_services(program, &layout)));
    }

    Ok(Rendered { files: texts(program, files, &layout, record)?, layout, outcome })
}

/// Renders the generated files, in this order: the file that selects each host's services, the
/// override that includes it, and the file with profiles if the project has one.
pub(crate) fn texts(
    program: &Program,
    files: &Files,
    layout: &Layout<'_>,
    record: &Record,
) -> anyhow::Result<Vec<NewFile>> {
    let selection = files.selection()?;
    let mut texts = vec![
        selection.with_body(&text::selection(layout, record)),
        files.override_file()?.with_body(&text::body(layout, record, &file_name(&selection.path))),
    ];
    if let Some(file) = &files.profiles {
        texts.push(file.with_body(&profiles::body(program, layout, &record.by_name())?));
    }
    Ok(texts)
}

/// Compares the override with the project's own files, and with the containers of all hosts.
pub(crate) fn check(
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

    let mut outcome = whole_project(program, &layout, &record)?;
    outcome.advice.extend(drift::of_name(&layout, &record));
    outcome.advice.extend(drift::of_files(&layout, &record, is_current));
    outcome.advice.extend(drift::of_containers(&layout, &record, &program.plain_command()));
    if files.is_bypassed() || lacks_override(files) {
        outcome.advice.push(not_loaded(program, files));
    }
    Ok(outcome)
}

/// Returns the problem of an override that Compose does not load.
pub(crate) fn not_loaded(program: &Program, files: &Files) -> Advice {
    let name = files.placed.as_ref().map(|file| file.path.to_string_lossy()).unwrap_or_default();
    let cause = match files.hiding_file() {
        Some(hiding) => format!("Compose loads {} instead of {name}", hiding.display()),
        None => format!("Compose does not load {name} after the project's files"),
    };
    let problem = format!("{cause}, so it can ignore the placement");

    let remedy = match files.missing_line() {
        Some(line) => {
            format!("put `{line}` in {}, and run Compose without -f", program.variables_source())
        }
        None => "run Compose without -f".into(),
    };
    Advice::problem("network-not-weft", &[], problem, remedy)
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

/// Loads the project with weft's settings but without the selection of hosts, so that the checks
/// see every service. Returns it together with the placement and the advice on its limits.
fn whole_project(
    program: &Program,
    layout: &Layout<'_>,
    record: &Record,
) -> anyhow::Result<Outcome> {
    let mut project = program.merging(&text::settings(layout)).project()?;
    for service in project.services.values_mut() {
        service.has_hosts = true;
    }

    let hosts = record.by_name();
    let mut advice = limits::all(layout, &hosts);
    advice.extend(drift::of_record(layout, record));
    Ok(Outcome { project, hosts, advice, plan: None })
}

/// Loads drafts of the new files in Compose, and fails unless it applies them completely. Some
/// releases silently ignore YAML tags, or every document after the first.
fn verify(
    program: &Program,
    files: &Files,
    layout: &Layout<'_>,
    record: &Record,
) -> anyhow::Result<()> {
    let failure = format!("cannot write {}", files.override_file()?.path.display());
    let selection = files.selection()?.with_body(&text::selection(layout, record)).draft()?;
    let trial = program.merging(&text::body(layout, record, &file_name(&selection.path)));

    let merged = trial.project().with_context(|| failure.clone())?;
    ensure!(
        is_applied(&merged, layout, record),
        "{failure}: Compose {} ignores a part of it; install 2.26 or later on every host",
        program.version
    );
    Ok(())
}

/// Returns whether the `merged` project reflects every part of the override.
fn is_applied(merged: &Project, layout: &Layout<'_>, record: &Record) -> bool {
    let here = layout.state.hosts[0].id;
    let has_no_templates = merged.services.keys().eq(layout.project.services.keys());
    let follows_placement = merged
        .services()
        .all(|(name, service)| record.places(name, here) || service.scale == Some(0));
    let has_dropped_links = !merged.services.values().any(|service| drops_links(layout, service));

    let mut networks = layout.converted.iter().filter_map(|key| merged.networks.get(*key));
    let is_on_weft = networks.all(|network| network.driver.as_deref() == Some("weft"));

    has_no_templates && follows_placement && has_dropped_links && is_on_weft
}

/// Returns the services whose containers Compose may recreate for the override's settings.
fn changed_services<'a>(program: &Program, layout: &Layout<'a>) -> Vec<&'a str> {
    let before = configuration_hashes(program, layout.earlier);
    let after = configuration_hashes(program, &text::settings(layout));

    let same_lines = before.lines().filter(|line| after.contains(line));
    let unchanged = Vec::from_iter(same_lines.filter_map(|line| line.split(' ').next()));
    layout.project.services_where(|name, _| !unchanged.contains(&name))
}

/// Returns a line `SERVICE HASH` for each service, or none if Compose fails.
fn configuration_hashes(program: &Program, settings: &str) -> String {
    program.merging(settings).run(&["--profile", "*", "config", "--hash", "*"]).unwrap_or_default()
}
