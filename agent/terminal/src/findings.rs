//! Reads and prints the findings of all hosts.

use std::{collections::BTreeSet, time::Duration};

use weft_api::{
    client::{Client, ClientError},
    types::{ClusterFindings, Finding, ServiceStatus, Severity, SharedFinding, Status},
};
use weft_model::{Label, PortRange};

use super::{escape, output};

/// The time that the hosts get to apply a change before a command reads their findings.
const SETTLE_TIME: Duration = Duration::from_millis(750);
/// The maximum number of nodes that a message lists by name.
const MAX_NAMES: usize = 5;

/// The error for findings or failed checks that the command has already printed. Maps to exit code
/// 5.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unhealthy(pub String);

/// Returns the findings of all hosts. Those of this host are taken from `status`.
pub async fn of_cluster(agent: &Client, status: &Status) -> Result<ClusterFindings, ClientError> {
    let me = &status.node.name;
    let cluster = agent.findings().await?;
    let others = cluster.by_node().filter(|(_, node)| *node != me);
    let others = others.map(|(text, node)| (text.clone(), node.clone()));
    let local = status.findings.iter().cloned().map(Finding::split);
    Ok(ClusterFindings::merge(local.chain(others), cluster.unknown_nodes.clone()))
}

/// Returns the first line of `weft status`, such as "Found 1 error, 2 warnings."
pub fn headline(cluster: &ClusterFindings) -> String {
    let count = |severity: Severity| {
        let count =
            cluster.findings.iter().filter(|finding| finding.text.severity == severity).count();
        (count > 0).then(|| plural(count, severity.as_str()))
    };
    let counts: Vec<_> =
        [Severity::Error, Severity::Warning].into_iter().filter_map(count).collect();
    match (counts.is_empty(), cluster.unknown_nodes.len()) {
        (true, 0) => "No problems found.".to_owned(),
        (true, hosts) => format!("No findings, but {} did not report.", plural(hosts, "host")),
        (false, _) => format!("Found {}.", counts.join(", ")),
    }
}

/// Formats a finding with its ID, and its remedy, on two lines.
pub fn describe(finding: &SharedFinding) -> String {
    format!("{}\n  → {}", describe_problem(finding), escape::line(&finding.text.remedy))
}

/// Formats a finding without its remedy.
pub fn describe_problem(SharedFinding { text, nodes }: &SharedFinding) -> String {
    let problem = escape::line(&text.problem);
    let id = escape::line(&text.id);
    format!("{} on {}: {problem} [{id}]", text.severity.as_str(), names(nodes))
}

/// Lists the first few of `nodes`.
pub fn names(nodes: &BTreeSet<Label>) -> String {
    let first = output::list(nodes.iter().take(MAX_NAMES));
    match nodes.len().saturating_sub(MAX_NAMES) {
        0 => first,
        more => format!("{first} and {}", plural(more, "other host")),
    }
}

fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The objects that a command has changed.
#[derive(Debug, Default)]
pub struct Changed {
    networks: BTreeSet<Label>,
    ports: Vec<PortRange>,
}

impl Changed {
    /// Adds a network whose settings or egress policies have changed.
    pub fn network(mut self, name: &Label) -> Self {
        self.networks.insert(name.clone());
        self
    }

    /// Adds the published ports of a service.
    pub fn ports(mut self, service: &ServiceStatus) -> Self {
        self.ports.extend(service.published.iter().map(|port| PortRange::of(&port.publication)));
        self
    }

    /// Waits briefly for the hosts to apply the change, then prints their findings about these
    /// objects.
    pub async fn warn_of_findings(self, agent: &Client) {
        if self.networks.is_empty() && self.ports.is_empty() {
            return;
        }
        tokio::time::sleep(SETTLE_TIME).await;
        // The change has been made, so a failed query must not fail the command.
        let cluster = match agent.findings().await {
            Ok(cluster) => cluster,
            Err(error) => {
                return output::warn(format_args!(
                    "cannot check the hosts for problems: {error}; run `weft status`"
                ));
            }
        };

        for finding in &cluster.findings {
            if finding.text.may_follow_change(&self.networks, &self.ports) {
                output::report(describe(finding));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_api::types::{About, FindingText, UnknownNode};

    use super::*;

    #[test]
    fn finding_of_500_hosts_is_printed_once() {
        let everywhere = (1..=500).map(|n| (text("node h0"), format!("h{n:03}").parse().unwrap()));
        let one = (text("port 0.0.0.0:80/tcp"), "h002".parse().unwrap());
        let all = ClusterFindings::merge(everywhere.chain([one]), Vec::new());
        assert_eq!(headline(&all), "Found 2 errors.");
        insta::assert_snapshot!(all.findings.iter().map(describe).collect::<Vec<_>>().join("\n"), @r"
        error on h001, h002, h003, h004, h005 and 495 other hosts: node h0 is broken [from-a-later-release]
          → repair it
        error on h002: port 0.0.0.0:80/tcp is broken [from-a-later-release]
          → repair it
        ");
    }

    #[test]
    fn unknown_host_is_not_reported_as_healthy() {
        let unknown = UnknownNode { node: "h2".parse().unwrap(), reason: String::new() };
        let all = ClusterFindings::merge([], vec![unknown]);
        assert_eq!(headline(&all), "No findings, but 1 host did not report.");
    }

    fn text(subject: &str) -> FindingText {
        FindingText {
            severity: Severity::Error,
            id: "from-a-later-release".into(),
            subject: subject.into(),
            problem: format!("{subject} is broken"),
            remedy: "repair it".into(),
            about: About::default(),
        }
    }
}
