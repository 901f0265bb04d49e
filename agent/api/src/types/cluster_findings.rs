//! The findings of all hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::{Label, PortRange};

use super::{About, Finding, FindingId, Severity};

/// The findings of all hosts: the response to `GET /v1/findings`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, Serialize)]
pub struct ClusterFindings {
    /// The findings, most severe first.
    pub findings: Vec<SharedFinding>,
    /// The members whose findings are missing.
    pub unknown_nodes: Vec<UnknownNode>,
}

/// A finding, with all nodes that report it in the same words.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct SharedFinding {
    #[serde(flatten)]
    pub text: FindingText,
    pub nodes: BTreeSet<Label>,
}

/// A finding without its node.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub struct FindingText {
    pub severity: Severity,
    /// The finding's ID. A node that runs a later release may report one that is not documented
    /// for this release.
    pub id: String,
    pub subject: String,
    pub problem: String,
    pub remedy: String,
    #[serde(default)]
    pub about: About,
}

/// A member whose findings could not be read.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub struct UnknownNode {
    pub node: Label,
    pub reason: String,
}

impl ClusterFindings {
    /// Merges the findings that several nodes report.
    pub fn merge(
        findings: impl IntoIterator<Item = (FindingText, Label)>,
        mut unknown_nodes: Vec<UnknownNode>,
    ) -> Self {
        let mut merged: BTreeMap<FindingText, (About, BTreeSet<Label>)> = BTreeMap::new();
        for (mut text, node) in findings {
            // A 0.9.0 node reports the same words without fields. Empty fields sort first, so the
            // finding keeps those of the other nodes.
            let about = mem::take(&mut text.about);
            let (fields, nodes) = merged.entry(text).or_default();
            *fields = about.max(mem::take(fields));
            nodes.insert(node);
        }

        let findings = merged.into_iter().map(|(text, (about, nodes))| SharedFinding {
            text: FindingText { about, ..text },
            nodes,
        });
        unknown_nodes.sort();
        Self { findings: findings.collect(), unknown_nodes }
    }

    /// Returns each finding once for every node that reports it.
    pub fn by_node(&self) -> impl Iterator<Item = (&FindingText, &Label)> {
        self.findings
            .iter()
            .flat_map(|shared| shared.nodes.iter().map(move |node| (&shared.text, node)))
    }

    /// Returns every finding once, either by itself or among the consequences of another:
    /// unreachable hosts, then unreachable agents, then the rest in order.
    pub fn by_cause(&self) -> Vec<(&SharedFinding, Vec<&SharedFinding>)> {
        let mut remaining: Vec<_> = self.findings.iter().collect();
        let mut groups = Vec::new();

        for id in [FindingId::NodeSilent, FindingId::AgentUnreachable] {
            let mut causes: Vec<_> =
                remaining.extract_if(.., |finding| finding.text.is(id)).collect();
            causes.sort_by_key(|&cause| &cause.text.about);
            for cause in causes {
                let consequences =
                    remaining.extract_if(.., |finding| self.explains(cause, finding));
                groups.push((cause, consequences.collect()));
            }
        }

        groups.extend(remaining.into_iter().map(|finding| (finding, Vec::new())));
        groups
    }

    fn explains(&self, cause: &SharedFinding, finding: &SharedFinding) -> bool {
        let Some(node) = cause.text.about.nodes.first() else { return false };
        let mut declared = finding.text.about.causes.iter();
        let is_declared = declared.any(|other| other.id == cause.text.id && other.node == *node);

        // A node that has sent its own findings is still running, and only some hosts cannot reach
        // it. It then explains only the findings of those hosts.
        let is_lost = || self.unknown_nodes.iter().any(|unknown| unknown.node == *node);
        is_declared && (is_lost() || finding.nodes.is_subset(&cause.nodes))
    }
}

impl FindingText {
    pub fn is(&self, id: FindingId) -> bool {
        self.id == id.as_str()
    }

    /// Returns whether a change to `networks` or to the published `ports` may have led to this
    /// finding. That excludes an outage of a service, and whatever a lost node explains.
    pub fn may_follow_change(&self, networks: &BTreeSet<Label>, ports: &[PortRange]) -> bool {
        let is_changed =
            |own: &PortRange| ports.iter().any(|changed| changed.intersection(own).is_some());
        let is_about_change =
            !self.about.networks.is_disjoint(networks) || self.about.ports.iter().any(is_changed);
        is_about_change && self.about.causes.is_empty() && !self.is(FindingId::ServiceDown)
    }
}

impl Finding {
    pub fn split(self) -> (FindingText, Label) {
        let Self { severity, id, node, subject, problem, remedy, about } = self;
        (
            FindingText { severity, id: id.as_str().to_owned(), subject, problem, remedy, about },
            node,
        )
    }
}
