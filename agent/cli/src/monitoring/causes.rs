//! Arranges findings for a reader: each lost host or agent first, with its consequences below it.
//!
//! One dead host makes its peers report every tunnel and service that depended on it, and several of
//! those remedies suggest a firewall. Those findings are listed under their cause, without the remedy.

use std::fmt;

use serde::Serialize;
use weft_api::types::{ClusterFindings, FindingId, SharedFinding};
use weft_terminal::{escape, findings};

/// A finding, together with the findings that result from it.
#[derive(Debug, Serialize)]
pub(super) struct Group<'a> {
    #[serde(flatten)]
    finding: &'a SharedFinding,
    consequences: Vec<Consequence<'a>>,
}

#[derive(Debug, Serialize)]
struct Consequence<'a> {
    #[serde(flatten)]
    finding: &'a SharedFinding,
    /// Whether to show the remedy. It is shown only if it helps while the host is still lost, such
    /// as starting another replica.
    shows_remedy: bool,
}

/// Returns every finding once: unreachable hosts, then unreachable agents, then the rest in order.
pub(super) fn group(cluster: &ClusterFindings) -> Vec<Group<'_>> {
    let mut groups = Vec::new();
    for (finding, explained) in cluster.by_cause() {
        let mut consequences: Vec<_> = explained.into_iter().map(Consequence::new).collect();

        // Services come first, because they are what users notice.
        consequences.sort_by_key(|consequence| !consequence.shows_remedy);
        groups.push(Group { finding, consequences });
    }
    groups
}

impl<'a> Group<'a> {
    /// Returns the finding, followed by its consequences.
    pub(super) fn findings(&self) -> impl Iterator<Item = &'a SharedFinding> {
        let consequences = self.consequences.iter().map(|consequence| consequence.finding);
        std::iter::once(self.finding).chain(consequences)
    }
}

impl fmt::Display for Group<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&findings::describe(self.finding))?;
        if !self.consequences.is_empty() {
            f.write_str("\n  As a result:")?;
        }

        for Consequence { finding, shows_remedy } in &self.consequences {
            write!(f, "\n  - {}", findings::describe_problem(finding))?;
            if *shows_remedy {
                write!(f, "\n    → {}", escape::line(&finding.text.remedy))?;
            }
        }
        Ok(())
    }
}

impl<'a> Consequence<'a> {
    fn new(finding: &'a SharedFinding) -> Self {
        Self { finding, shows_remedy: finding.text.is(FindingId::ServiceDown) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn dead_host_precedes_its_consequences() {
        let from_h3 = json!({"causes": [{"id": "node-silent", "node": "h3"}]});
        let findings = [
            reported("agent-unreachable", "h3 does not respond", &from_h3),
            reported("node-silent", "h3 is unreachable", &json!({"nodes": ["h3"]})),
            reported("service-down", "db is down", &from_h3),
            reported("service-down", "web is paused", &json!({})),
        ];
        let cluster = json!({"findings": findings, "unknown_nodes": []});
        let cluster = serde_json::from_value(cluster).unwrap();

        let shown: Vec<_> = group(&cluster).iter().map(Group::to_string).collect();
        insta::assert_snapshot!(shown.join("\n"), @r"
        error on h1: h3 is unreachable [node-silent]
          → repair it
          As a result:
          - error on h1: db is down [service-down]
            → repair it
          - error on h1: h3 does not respond [agent-unreachable]
        error on h1: web is paused [service-down]
          → repair it
        ");
    }

    fn reported(id: &str, problem: &str, about: &Value) -> Value {
        json!({"severity": "error", "id": id, "subject": "", "problem": problem,
            "remedy": "repair it", "about": about, "nodes": ["h1"]})
    }
}
