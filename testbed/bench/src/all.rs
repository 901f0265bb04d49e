//! Runs the comparisons in separate processes and collects the results in a table and a chart. A
//! benchmark that fails is listed below it. Those that start a thousand containers are left out.

use std::{
    fmt::Write as _,
    fs,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Instant,
};

use anyhow::{Context as _, ensure};
use clap::Args;

use super::chart::{Bar, Panel, svg};

/// Run the main benchmarks and write a table and a chart of the results
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// Output directory for benchmarks.md and benchmarks.svg
    #[arg(long, default_value = "target/bench", value_name = "DIRECTORY")]
    into: PathBuf,
}

#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let own = std::env::current_exe()?;
    let [names, gossip] = ["bench", "scale"].map(|name| own.with_file_name("examples").join(name));
    let runs: [(&str, &Path, &str); 10] = [
        ("paths", &own, "bench-paths"),
        ("policies", &own, "bench-policy"),
        ("attach", &own, "bench-converge"),
        ("plain networks", &own, "bench-plain"),
        ("encrypted networks", &own, "bench-apps"),
        ("encrypted round trips", &own, "bench-latency"),
        ("services", &own, "bench-ingress --rounds 5"),
        ("DNS", &names, ""),
        ("Docker", &own, "bench-docker"),
        ("gossip", &gossip, ""),
    ];
    let started = Instant::now();
    let (mut rows, mut failed) = (Vec::new(), Vec::new());
    for (what, program, arguments) in runs {
        println!("\n==== {what}");
        let (found, outcome) = results(program, arguments);
        rows.extend(found);
        if let Err(error) = outcome {
            println!("{what}: {error:#}");
            failed.push(format!("{what}: {error:#}"));
        }
    }
    ensure!(!rows.is_empty(), "no benchmark produced a result: {}", failed.join("; "));

    let text = table(&rows, &failed);
    println!("\n{text}\nfinished in {} s", started.elapsed().as_secs());
    fs::create_dir_all(&options.into)?;
    for (name, content) in [("benchmarks.md", &text), ("benchmarks.svg", &chart(&rows))] {
        let file = options.into.join(name);
        fs::write(&file, content).with_context(|| format!("cannot write {}", file.display()))?;
        println!("{}", file.display());
    }
    ensure!(failed.is_empty() && rows.iter().all(|row| row.met), "a benchmark failed or regressed");
    Ok(())
}

/// One parsed result line: `RESULT name value unit target cmp value met|missed`.
#[derive(Clone, Debug, PartialEq)]
struct Row {
    name: String,
    value: f64,
    unit: String,
    at_least: bool,
    bound: f64,
    met: bool,
}

impl Row {
    fn parse(line: &str) -> Option<Self> {
        let (measured, target) = line.strip_prefix("RESULT ")?.split_once(" target ")?;
        let mut measured = measured.splitn(3, ' ');
        let mut target = target.split(' ');
        Some(Self {
            name: measured.next()?.to_owned(),
            value: measured.next()?.parse().ok()?,
            unit: measured.next()?.to_owned(),
            at_least: target.next()?.starts_with('>'),
            bound: target.next()?.parse().ok()?,
            met: target.next()? == "met",
        })
    }

    /// Returns the result relative to its target: 1 meets the target exactly, and higher is better.
    fn share(&self) -> f64 {
        if self.at_least { self.value / self.bound } else { self.bound / self.value }
    }
}

/// Runs a benchmark and echoes its output. Returns its results, including any printed before a
/// failure.
#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
fn results(program: &Path, arguments: &str) -> (Vec<Row>, anyhow::Result<()>) {
    let mut rows = Vec::new();
    let mut run = || -> anyhow::Result<()> {
        let mut command = Command::new(program);
        command.args(arguments.split_whitespace()).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process =
            command.spawn().with_context(|| format!("cannot start {}", program.display()))?;
        let output = process.stdout.take().context("the benchmark's stdout is not piped")?;
        for line in BufReader::new(output).lines() {
            let line = line?;
            println!("{line}");
            rows.extend(Row::parse(&line));
        }
        let status = process.wait()?;
        ensure!(status.success(), "the benchmark failed with {status}");
        Ok(())
    };
    let outcome = run();
    (rows, outcome)
}

fn table(rows: &[Row], failed: &[String]) -> String {
    let mut text = String::from("| figure | value | target | |\n|---|---|---|---|\n");
    for Row { name, value, unit, at_least, bound, met } in rows {
        let comparison = if *at_least { "at least" } else { "at most" };
        let verdict = if *met { "met" } else { "missed" };
        let _ = writeln!(text, "| {name} | {value} {unit} | {comparison} {bound} | {verdict} |");
    }
    for row in failed {
        let _ = writeln!(text, "\nFailed: {row}");
    }
    text
}

fn chart(rows: &[Row]) -> String {
    let bar = |row: &Row| Bar { label: row.name.clone(), value: row.share(), highlighted: row.met };
    let bars = rows.iter().map(bar).collect();
    svg(&[Panel { title: "Result relative to target".into(), unit: "1 = target met", bars }])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{Figure, Target};

    #[test]
    fn result_lines_are_parsed_into_table() {
        let figure =
            Figure { name: "gone", value: 0.5, unit: "of swarm's", target: Target::AtMost(1.0) };
        let row = Row::parse(&figure.to_string()).unwrap();
        assert_eq!((row.unit.as_str(), row.share()), ("of swarm's", 2.0));
        assert_eq!(Row::parse("median 3.0"), None);
        let text = table(&[row], &["dns: exit status 1".into()]);
        assert!(text.contains("| gone | 0.5 of swarm's | at most 1 | met |"), "{text}");
        assert!(text.contains("Failed: dns: exit status 1"), "{text}");
    }
}
