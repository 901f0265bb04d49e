//! Prints the result of `weft compose check`.

use std::io::{self, Write as _};

use serde_json::json;
use weft_terminal::{escape, output::Output};

use super::plan::Plan;
use crate::{
    read::record::host_rows,
    review::{Outcome, replicas},
};

/// Prints the hosts, the advice and the next step.
pub(super) fn print(
    outcome: &Outcome,
    plan: Option<&Plan>,
    out: &mut Output<'_>,
) -> io::Result<()> {
    let report = json!({
        "project": outcome.project.name,
        "findings": outcome.advice,
        "services": replicas::verdicts(&outcome.project),
        "hosts": outcome.hosts,
        "plan": plan,
    });
    out.show(&report, |out| print_text(outcome, plan, out))
}

pub(super) fn headline(outcome: &Outcome) -> String {
    let project = &outcome.project.name;
    match outcome.problem_count() {
        0 => format!("No problems found in project {project}."),
        1 => format!("1 problem found in project {project}."),
        count => format!("{count} problems found in project {project}."),
    }
}

fn print_text(outcome: &Outcome, plan: Option<&Plan>, out: &mut Output<'_>) -> io::Result<()> {
    writeln!(out, "{}", headline(outcome))?;
    if !outcome.hosts.is_empty() {
        writeln!(out)?;
        out.table(["HOST", "SERVICES"], host_rows(&outcome.hosts))?;
    }

    for advice in &outcome.advice {
        writeln!(out, "\n{}: {}", advice.severity.as_str(), escape::line(&advice.problem))?;
        writeln!(out, "  → {}", escape::line(&advice.remedy))?;
    }

    for line in plan.into_iter().flat_map(Plan::lines) {
        writeln!(out, "{}", escape::line(&line))?;
    }
    Ok(())
}
