use std::{collections::BTreeMap, io::Write as _, time::Duration};

use clap::Args;

use super::{
    Client,
    client::encode,
    output::{self, Format, Output},
};
use crate::api::types::{Flow, FlowEnd, FlowGapReason, FlowReport};

/// Show allowed and denied connections on all hosts
///
/// Every network that has a policy records its flows, and keeps each for an hour after the last
/// attempt. To record without blocking anything, run `weft policy deny NETWORK --audit`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft flows
  weft flows appnet --denied --watch")]
pub(super) struct Flows {
    /// Network name or ID (default: all networks)
    network: Option<String>,
    /// Show only flows that a policy denied, or that an audit policy would deny
    #[arg(long)]
    denied: bool,
    /// Keep running and print each flow again when its count changes
    #[arg(long, short)]
    watch: bool,
}

const HEADINGS: [&str; 7] =
    ["NETWORK", "SOURCE", "DESTINATION", "PORT", "VERDICT", "POLICY", "COUNT"];
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

impl Flows {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let mut path = format!("/v1/flows?denied={}", self.denied);
        if let Some(network) = &self.network {
            path.push_str(&format!("&network={}", encode(network)));
        }
        let mut report: FlowReport = agent.get(&path).await?;
        if !self.watch {
            out.show(&report, |out| out.table(HEADINGS, rows(&report.flows)))?;
            self.warnings(&report).into_values().for_each(output::warn);
            return Ok(());
        }
        let agent = agent.without_progress();
        let (mut counts, mut warned) = (Counts::default(), BTreeMap::new());
        let mut widths = None;
        loop {
            let changed = counts.update(&report);
            match out.format {
                Format::Json => changed.iter().try_for_each(|flow| out.json_line(flow))?,
                Format::Table => {
                    // Print the total of each changed row, which can include unchanged flows.
                    let changed = totals(&changed);
                    let mut rows = rows(&report.flows);
                    rows.retain(|[cells @ .., _]| changed.contains_key(cells));
                    write!(out, "{}", append_rows(&mut widths, rows))?;
                }
            }
            out.flush()?;
            let warnings = self.warnings(&report);
            let new = warnings.iter().filter(|(cause, _)| !warned.contains_key(*cause));
            new.for_each(|(_, text)| output::warn(text));
            warned = warnings;
            tokio::time::sleep(WATCH_INTERVAL).await;
            report = agent.get(&path).await?;
        }
    }

    /// Returns the warnings about `report`. The keys leave out numbers, which change between polls.
    fn warnings(&self, report: &FlowReport) -> BTreeMap<(String, String), String> {
        let unrecorded = report.recorded.is_empty().then(|| {
            let (subject, network) = match &self.network {
                Some(network) => (format!("network {network} has no policy"), network.as_str()),
                None => ("no network has a policy".to_owned(), "NETWORK"),
            };
            let text = format!(
                "{subject}, so no flows are recorded; to record them without blocking any, run \
                 `weft policy deny {network} --audit`"
            );
            (String::new(), text)
        });
        let gaps = report.gaps.iter().map(|gap| (gap.node.to_string(), gap.message.clone()));
        let keyed = |(node, text): (String, String)| {
            ((node, text.replace(|c: char| c.is_ascii_digit(), "")), text)
        };
        gaps.chain(unrecorded).map(keyed).collect()
    }
}

/// The latest count of each flow. The keys have their count and idle time set to zero.
#[derive(Default)]
struct Counts(BTreeMap<Flow, u64>);

impl Counts {
    /// Stores the counts of `report`, and returns the flows that are new or have changed.
    fn update(&mut self, report: &FlowReport) -> Vec<Flow> {
        let key = |flow: &Flow| Flow { count: 0, idle_seconds: 0, ..flow.clone() };
        let changed =
            report.flows.iter().filter(|flow| self.0.get(&key(flow)) != Some(&flow.count));
        let changed = changed.cloned().collect();
        // Keep the counts of a node that did not respond, so that its flows are not repeated.
        let missing = report.gaps.iter().filter(|gap| gap.reason != FlowGapReason::Full);
        self.0.retain(|flow, _| missing.clone().any(|gap| gap.node == flow.node));
        self.0.extend(report.flows.iter().map(|flow| (key(flow), flow.count)));
        changed
    }
}

/// Adds up the flows that differ only in details that the table omits, such as the address family.
fn totals(flows: &[Flow]) -> BTreeMap<[String; 6], u64> {
    let name = |end: &FlowEnd| {
        end.name.as_ref().map_or_else(|| end.address.to_string(), ToString::to_string)
    };
    let mut totals = BTreeMap::new();
    for flow in flows {
        let protocol = &flow.protocol;
        let cells = [
            flow.network.to_string(),
            name(&flow.source),
            name(&flow.destination),
            flow.port.map_or_else(|| protocol.clone(), |port| format!("{port}/{protocol}")),
            flow.verdict.as_str().to_owned(),
            output::list(&flow.policy),
        ];
        let total: &mut u64 = totals.entry(cells).or_default();
        *total = total.saturating_add(flow.count);
    }
    totals
}

fn rows(flows: &[Flow]) -> Vec<[String; 7]> {
    let row = |([network, from, to, port, verdict, policy], count): ([String; 6], u64)| {
        [network, from, to, port, verdict, policy, count.to_string()]
    };
    totals(flows).into_iter().map(row).collect()
}

/// Formats further rows of a table whose columns only grow. The first rows get the headings.
fn append_rows(widths: &mut Option<[usize; 7]>, mut rows: Vec<[String; 7]>) -> String {
    let widths = widths.get_or_insert_with(|| {
        rows.insert(0, HEADINGS.map(str::to_owned));
        [0; 7]
    });
    for row in &rows {
        *widths = std::array::from_fn(|column| widths[column].max(row[column].len()));
    }
    let line = |row: &[String; 7]| {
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
    fn table_adds_up_address_families() {
        let flows = report(&[("10.0.0.2", 2), ("fd00::2", 3)], &[]).flows;
        assert_eq!(rows(&flows), [["app", "web", "db", "80/tcp", "allowed", "-", "5"]]);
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
