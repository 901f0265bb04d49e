//! Runs the checks that apply to every project, and prints the result.

use std::io::{self, Write as _};

use serde_json::json;

use super::{
    clear_text, data,
    host_state::HostState,
    networking, replicas,
    spread::{Outcome, Plan},
};
use crate::common::{escape, output::Output};

/// Adds the advice on the project's data and networks, and puts the problems first.
pub(super) fn add_advice(outcome: &mut Outcome, state: &HostState) {
    state.complete(&mut outcome.project);
    let project = &outcome.project;

    let mut advice = data::check(project, &|path| state.is_local(path));
    advice.extend(replicas::check(project, &advice));
    advice.extend(networking::check(project, state));
    advice.extend(clear_text::check(project, state));

    advice.append(&mut outcome.advice);
    advice.sort_by_key(|advice| advice.severity);
    outcome.advice = advice;
}

/// Prints the hosts, the advice and the next steps.
pub(super) fn print(outcome: &Outcome, out: &mut Output<'_>) -> io::Result<()> {
    let report = json!({
        "project": outcome.project.name,
        "findings": outcome.advice,
        "services": replicas::verdicts(&outcome.project),
        "hosts": outcome.hosts,
        "plan": outcome.plan,
    });
    out.show(&report, |out| print_text(outcome, out))
}

pub(super) fn headline(outcome: &Outcome) -> String {
    let project = &outcome.project.name;
    match outcome.problem_count() {
        0 => format!("No problems found in project {project}."),
        1 => format!("1 problem found in project {project}."),
        count => format!("{count} problems found in project {project}."),
    }
}

fn print_text(outcome: &Outcome, out: &mut Output<'_>) -> io::Result<()> {
    writeln!(out, "{}", headline(outcome))?;
    if !outcome.hosts.is_empty() {
        writeln!(out)?;
        out.table(["HOST", "SERVICES"], outcome.rows())?;
    }

    for advice in &outcome.advice {
        writeln!(out, "\n{}: {}", advice.severity.as_str(), escape::line(&advice.problem))?;
        writeln!(out, "  → {}", escape::line(&advice.remedy))?;
    }

    for line in outcome.plan.iter().flat_map(Plan::lines) {
        writeln!(out, "{}", escape::line(&line))?;
    }
    Ok(())
}
