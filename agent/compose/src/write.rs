//! Turns a placement into the override with which plain Compose commands follow it.
//!
//! Compose creates the project's networks with weft's driver under their own names, so the settings
//! in the original files keep applying. [`text`] explains how each host selects its own services.

pub(super) mod encryption;
pub(super) mod text;
mod limits;
pub(super) mod settings;
pub(super) mod networks;
pub(super) mod new_file;

use anyhow::{Context as _, ensure};
use weft_api::client::Client;
use weft_storage::Draft;

use self::{new_file::NewFile, settings::drops_links};
use super::{
    place::{drift, layout::Layout, notes, placement::Placement},
    read::{files::Files, own_file::file_name, program::Program, project::Project, record::Record},
    review::{Outcome, advice::Relevance},
};

/// The files for a placement, which Compose has accepted. They are not written yet.
pub(crate) struct Rendered<'a> {
    /// The placement's layout, with the decision on encryption.
    pub(crate) layout: Layout<'a>,
    pub(crate) files: Vec<NewFile>,
    pub(crate) outcome: Outcome,
    /// The input of [`encryption::check_tunnels`], which can still refuse the placement.
    pub(crate) tunnel_faults: Vec<String>,
}

/// Returns the files for a placement, and the advice on its effects.
pub(crate) async fn render<'a>(
    agent: &Client,
    program: &Program,
    files: &Files,
    placement: &Placement<'a>,
) -> anyhow::Result<Rendered<'a>> {
    let record = &placement.record;
    let detours = encryption::find_detours(agent, placement).await?;
    let encrypts_new = encryption::needs_option(placement.layout, &detours);
    let layout = Layout { encrypts_new, ..placement.layout.clone() };
    let tunnel_faults = encryption::find_faults(agent, &layout, placement).await?;
    let new_files = texts(files, &layout, record)?;
    if new_files.iter().any(NewFile::is_changed) {
        verify(program, files, &layout, record)?;
    }

    let mut outcome = whole_project(program, &layout, record)?;
    outcome.advice.extend(encryption::broken_tunnels(&layout, &tunnel_faults));
    outcome.advice.extend(encryption::unusable_detours(&layout, &detours));
    outcome.advice.extend(notes::all(placement, &files.directory()?));
    if placement.earlier.record.is_none() {
        let recreated = notes::recreated(placement, &changed_services(program, &layout)?);
        outcome.advice.extend(recreated.map(|advice| advice.relevant(Relevance::Never)));
    }

    Ok(Rendered { files: new_files, layout, outcome, tunnel_faults })
}

/// Renders the file that selects each host's services, followed by the override that includes it.
pub(crate) fn texts(
    files: &Files,
    layout: &Layout<'_>,
    record: &Record,
) -> anyhow::Result<Vec<NewFile>> {
    let selection = files.selection()?;
    let override_body = text::body(layout, record, &file_name(&selection.path));
    Ok(vec![
        NewFile::new(&selection, &text::selection(layout, record)),
        NewFile::new(files.override_file()?, &override_body),
    ])
}

/// Loads the project with weft's settings but without the selection of hosts, so that the checks
/// see every service. Returns it together with the placement and the advice on its limits.
pub(crate) fn whole_project(
    program: &Program,
    layout: &Layout<'_>,
    record: &Record,
) -> anyhow::Result<Outcome> {
    let mut project = program.merging(&settings::text(layout)).project()?;
    for service in project.services.values_mut() {
        service.has_hosts = true;
    }

    let hosts = record.by_name();
    let mut advice = limits::all(layout, &hosts);
    advice.extend(drift::of_record(layout, record));
    Ok(Outcome { project, hosts, advice })
}

/// Loads the new files in Compose, and fails unless it applies them completely. Some releases
/// silently ignore YAML tags, or every document after the first.
fn verify(
    program: &Program,
    files: &Files,
    layout: &Layout<'_>,
    record: &Record,
) -> anyhow::Result<()> {
    let failure = format!("cannot write {}", files.override_file()?.path.display());
    let selection = NewFile::new(&files.selection()?, &text::selection(layout, record));
    let draft = selection.is_changed().then(|| selection.draft()).transpose()?;
    let path = draft.as_ref().map_or(selection.path.as_path(), Draft::path);
    let trial = program.merging(&text::body(layout, record, &file_name(path)));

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
fn changed_services<'a>(program: &Program, layout: &Layout<'a>) -> anyhow::Result<Vec<&'a str>> {
    let before = configuration_hashes(program, layout.earlier)?;
    let after = configuration_hashes(program, &settings::text(layout))?;

    let same_lines = before.lines().filter(|line| after.lines().any(|other| other == *line));
    let unchanged: Vec<_> = same_lines.filter_map(|line| line.split(' ').next()).collect();
    Ok(layout.project.services_where(|name, _| !unchanged.contains(&name)))
}

/// Returns a line `SERVICE HASH` for each service. If the profiles do not load together, only the
/// enabled services have one.
fn configuration_hashes(program: &Program, settings: &str) -> anyhow::Result<String> {
    let program = program.merging(settings);
    program
        .run(&["--profile", "*", "config", "--hash", "*"])
        .or_else(|_| program.run(&["config", "--hash", "*"]))
}
