use std::{collections::BTreeMap, io::Write as _, time::Duration};

use clap::Args;
use weft_api::types::{Flow, FlowGap, FlowGapReason, FlowReport, FlowVerdict};
use weft_model::Label;
use weft_shell::command;
use weft_terminal::{
    duration,
    output::{self, Format, Output},
};

use crate::{
    Client,
    common::flow_table::{HEADINGS, Row, Subject, rows},
};

/// Show the connections between services on all hosts
///
/// Sources and destinations are selectors and domains for `weft policy`, and the verdict is that of
/// the current policies. Every network that has a policy records its flows. To record without
/// blocking anything, run `weft policy deny NETWORK --audit`.
///
/// A Nomad group's short name works only in commands, and only while its job runs. JSON output has
/// the full selector.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft flows
  weft flows appnet --since 1d --containers
  weft flows appnet --denied --watch")]
pub(crate) struct Flows {
    /// Network name or ID (default: all networks)
    network: Option<String>,
    /// Show only flows that a policy denies, or that an audit policy would deny. JSON output selects
    /// by the verdict at the time
    #[arg(long)]
    denied: bool,
    /// Keep running and print each flow again when its count changes
    #[arg(long, short)]
    watch: bool,
    /// Show the flows that were seen within this time, up to 7d (default: 1h)
    #[arg(long, value_name = "DURATION", value_parser = duration::flow_period)]
    since: Option<u64>,
    /// Show containers and addresses instead of services and domains
    #[arg(long)]
    containers: bool,
}

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

impl Flows {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let report = self.read(agent, out.format).await?;
        if !self.watch {
            out.show(&report, |out| out.table(HEADINGS, self.rows(&report).into_values()))?;
            self.warnings(&report).into_values().for_each(output::warn);
            return Ok(());
        }
        self.follow(report, agent, out).await
    }

    /// Prints `report`, and then whatever changes between polls.
    async fn follow(
        &self,
        mut report: FlowReport,
        agent: &Client,
        out: &mut Output<'_>,
    ) -> anyhow::Result<()> {
        let agent = agent.without_progress();

        // Remember what has been printed, so that each poll shows only changes.
        let mut counts = Counts::default();
        let mut table = StreamedTable::default();
        let mut warned = BTreeMap::new();

        loop {
            match out.format {
                Format::Json => {
                    for flow in counts.update(&report) {
                        out.json_line(flow)?;
                    }
                }
                Format::Table => write!(out, "{}", table.update(self.rows(&report)))?,
            }
            out.flush()?;

            // Print only the warnings that the previous poll did not have.
            let warnings = self.warnings(&report);
            for (cause, text) in &warnings {
                if !warned.contains_key(cause) {
                    output::warn(text);
                }
            }
            warned = warnings;

            tokio::time::sleep(WATCH_INTERVAL).await;
            report = self.read(&agent, out.format).await?;
        }
    }

    async fn read(&self, agent: &Client, format: Format) -> anyhow::Result<FlowReport> {
        // Let the agent filter only for JSON output, because it uses the verdict that a flow had
        // when it was seen. A table filters by the current verdict, so it needs all flows.
        let only_denied = self.denied && format == Format::Json;
        Ok(agent.flows(self.network.as_deref(), self.since, only_denied).await?)
    }

    fn rows(&self, report: &FlowReport) -> BTreeMap<Subject, Row> {
        let mut rows = rows(report, self.containers);
        if self.denied {
            rows.retain(|[.., verdict, _], _| verdict != FlowVerdict::Allowed.as_str());
        }
        rows
    }

    /// Returns the warnings about `report`, each under a key that stays the same between polls, so
    /// that `--watch` prints it once.
    fn warnings(&self, report: &FlowReport) -> BTreeMap<Concern, String> {
        let mut warnings = BTreeMap::new();
        let mut counts = BTreeMap::new();
        for FlowGap { node, reason, message } in &report.gaps {
            let count = counts.entry((node, reason)).or_default();
            let concern = Concern::Gap { node: node.clone(), reason: *reason, index: *count };
            warnings.insert(concern, message.clone());
            *count += 1;
        }

        if report.recorded.is_empty() {
            let (subject, network) = match &self.network {
                Some(network) => (format!("network {network} has no policy"), network.as_str()),
                None => ("no network has a policy".to_owned(), "NETWORK"),
            };
            let text = format!(
                "{subject}, so no flows are recorded; to record them without blocking any, run \
                 `{}`",
                command!("weft policy deny {} --audit", network)
            );
            warnings.insert(Concern::NothingRecorded, text);
        }
        warnings
    }
}

/// The subject of a warning.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
enum Concern {
    NothingRecorded,
    /// A node can have several gaps for one reason, such as one in each network.
    Gap {
        node: Label,
        reason: FlowGapReason,
        index: usize,
    },
}

/// The latest count of each flow, keyed by the flow and its domain. In the key, the flow's count
/// and idle time are set to zero, so that the same flow has the same key in every poll.
#[derive(Default)]
struct Counts(BTreeMap<Flow, u64>);

impl Counts {
    /// Stores the counts of `report`, and returns the flows that are new or have changed.
    fn update<'a>(&mut self, report: &'a FlowReport) -> Vec<&'a Flow> {
        // Identify a flow without the fields that change while it is watched.
        let key = |flow: &Flow| Flow {
            count: 0,
            idle_seconds: 0,
            open: 0,
            source_selector: None,
            destination_selector: None,
            current_verdict: None,
            current_policy: None,
            remedy: None,
            ..flow.clone()
        };
        let changed =
            report.flows.iter().filter(|flow| self.0.get(&key(flow)) != Some(&flow.count));
        let changed = changed.collect();

        // Keep the counts of a node that did not respond, so that its flows are not repeated.
        let missing = report.gaps.iter().filter(|gap| gap.reason != FlowGapReason::Full);
        self.0.retain(|flow, _| missing.clone().any(|gap| gap.node == flow.node));
        self.0.extend(report.flows.iter().map(|flow| (key(flow), flow.count)));
        changed
    }
}

/// The table that `--watch` extends after each poll.
#[derive(Default)]
struct StreamedTable {
    /// The count that was last printed for each row.
    printed: BTreeMap<Subject, String>,
    /// The width of each column, or `None` until the headings have been printed.
    widths: Option<[usize; 9]>,
}

impl StreamedTable {
    /// Returns the text of those `rows` that are new or have changed since the last call.
    fn update(&mut self, rows: BTreeMap<Subject, Row>) -> String {
        let changed = changed_rows(&mut self.printed, rows);
        append_rows(&mut self.widths, changed)
    }
}

/// Returns the rows that are new or have a new count, and stores their counts in `printed`.
fn changed_rows(printed: &mut BTreeMap<Subject, String>, rows: BTreeMap<Subject, Row>) -> Vec<Row> {
    let mut changed = Vec::new();
    for (subject, row) in rows {
        let [.., count, _, _] = &row;
        let previous = printed.insert(subject, count.clone());
        if previous.as_ref() != Some(count) {
            changed.push(row);
        }
    }
    changed
}

/// Formats further rows of a streamed table, widening its columns as needed. `widths` is `None` on
/// the first call, which also prints the headings.
fn append_rows(widths: &mut Option<[usize; 9]>, mut rows: Vec<Row>) -> String {
    let widths = widths.get_or_insert_with(|| {
        rows.insert(0, HEADINGS.map(str::to_owned));
        [0; 9]
    });
    for row in &rows {
        *widths = std::array::from_fn(|column| widths[column].max(row[column].len()));
    }

    let line = |row: &Row| {
        let cells = row.iter().zip(*widths).map(|(cell, width)| format!("{cell:width$}   "));
        format!("{}\n", cells.collect::<String>().trim_end())
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_model::NetworkId;

    use super::*;

    /// Builds a report of flows from `web` to `db`, given as source address and count.
    fn report(flows: &[(&str, u64)], gaps: &[&str]) -> FlowReport {
        let flow = |(address, count): &(&str, u64)| {
            json!({
                "network": "app", "network_id": NetworkId::from([1; 16]), "node": "h2",
                "source": {"kind": "container", "name": "web", "address": address},
                "destination": {"kind": "container", "name": "db", "address": "10.0.0.9"},
                "protocol": "tcp", "port": 80, "verdict": "allowed",
                "count": count, "idle_seconds": gaps.len(),
            })
        };
        let gap = |reason| json!({"node": "h2", "reason": reason, "message": ""});
        let flows: Vec<_> = flows.iter().map(flow).collect();
        let gaps: Vec<_> = gaps.iter().map(gap).collect();
        serde_json::from_value(json!({"flows": flows, "gaps": gaps, "recorded": ["app"]})).unwrap()
    }

    #[test]
    fn table_groups_by_service_and_current_verdict() {
        let mut report = report(&[("10.0.0.2", 2), ("fd00::2", 3)], &[]);
        let lines = |report: &FlowReport, by_container| -> Vec<String> {
            rows(report, by_container).into_values().map(|row| row.join(" ")).collect()
        };
        assert_eq!(lines(&report, false), ["app web db 80/tcp allowed - 5 0 0s ago"]);
        for (flow, name) in report.flows.iter_mut().zip(["shop-web-1", "shop-web-2"]) {
            flow.source.name = name.parse().ok();
            (flow.verdict, flow.idle_seconds) = (FlowVerdict::Denied, 300);
            flow.source_selector = Some("web.shop".to_owned());
            flow.current_verdict = Some(FlowVerdict::Allowed);
            flow.current_policy = "allow-1".parse().ok();
        }
        let expected = "app web.shop db 80/tcp allowed allow-1 5 0 5m ago (was denied)";
        assert_eq!(lines(&report, false), [expected]);
        assert_eq!(lines(&report, true).len(), 2);
    }

    #[test]
    fn watch_repeats_only_changed_flows() {
        let mut counts = Counts::default();
        let mut changed = |flows: &[(&str, u64)], gaps: &[&str]| -> Vec<u64> {
            counts.update(&report(flows, gaps)).iter().map(|flow| flow.count).collect()
        };
        assert_eq!(changed(&[("10.0.0.2", 1), ("fd00::2", 5)], &[]), [1, 5]);
        assert_eq!(changed(&[("10.0.0.2", 2), ("fd00::2", 5)], &["full"]), [2]);
        assert!(changed(&[], &["unreachable"]).is_empty());
        assert!(changed(&[("fd00::2", 5)], &[]).is_empty());
        assert_eq!(changed(&[("10.0.0.2", 2)], &[]), [2], "an expired flow is new again");
    }
}
