//! Decides which of the cluster's problems are new since the start of an upgrade.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_api::types::{ClusterFindings, FindingText, Severity};
use weft_model::{CollectTree as _, Label};

/// The cluster's problems before an upgrade.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Baseline {
    /// The node, ID and subject of each error.
    errors: BTreeSet<(Label, String, String)>,
    /// The nodes that did not report their findings.
    silent: BTreeSet<Label>,
}

/// The problems that the operator has accepted.
#[derive(Debug, Default)]
pub(super) struct Ignored {
    /// Finding IDs.
    pub(super) ids: BTreeSet<String>,
    /// The skipped nodes that were already down. All findings about them are ignored, because a
    /// restarted agent may report the same outage under another finding ID.
    pub(super) nodes: BTreeSet<Label>,
}

impl Ignored {
    /// Returns whether the operator has accepted this finding.
    fn includes(&self, FindingText { id, subject, about, .. }: &FindingText) -> bool {
        let is_about_skipped_node = if about.nodes.is_empty() {
            // An agent of 0.9.0 sends no fields, and drops those of its peers. It serves this
            // command until the last step of an upgrade, so compare the finding's identity instead.
            self.nodes.iter().any(|down| *subject == format!("node {down}"))
        } else {
            about.nodes.is_subset(&self.nodes)
        };
        self.ids.contains(id) || is_about_skipped_node
    }
}

impl Baseline {
    pub(super) fn of(findings: &ClusterFindings) -> Self {
        Self {
            errors: errors(findings).map(|(text, node)| key(text, node)).collect_tree(),
            silent: findings.unknown_nodes.iter().map(|silent| silent.node.clone()).collect_tree(),
        }
    }

    pub(super) fn is_silent(&self, node: &Label) -> bool {
        self.silent.contains(node)
    }

    /// Describes each new error, and each node that has stopped reporting.
    ///
    /// The new release may word the subject of an existing error differently. An error whose
    /// subject is not in the baseline therefore counts as new only if its node also has more errors
    /// with that finding ID than before.
    pub(super) fn new_problems(&self, now: &ClusterFindings, ignored: &Ignored) -> Vec<String> {
        let current = Self::of(now);
        let is_watched = |node: &Label| !self.is_silent(node) && !ignored.nodes.contains(node);

        let mut problems = Vec::new();
        for (text, node) in errors(now) {
            if !is_watched(node) || ignored.includes(text) {
                continue;
            }

            let FindingText { id, problem, remedy, .. } = text;
            let is_new = !self.errors.contains(&key(text, node))
                && current.count(node, id) > self.count(node, id);
            if is_new {
                problems.push(format!("new error {id} on {node}: {problem}\n  → {remedy}"));
            }
        }

        for silent in now.unknown_nodes.iter().filter(|silent| is_watched(&silent.node)) {
            problems.push(format!("{} has stopped reporting: {}", silent.node, silent.reason));
        }
        problems
    }

    /// Counts the errors on `node` that have the finding ID `id`.
    fn count(&self, node: &Label, id: &str) -> usize {
        self.errors.iter().filter(|(on_node, with_id, _)| on_node == node && with_id == id).count()
    }
}

fn errors(findings: &ClusterFindings) -> impl Iterator<Item = (&FindingText, &Label)> {
    findings.by_node().filter(|(text, _)| text.severity == Severity::Error)
}

fn key(text: &FindingText, node: &Label) -> (Label, String, String) {
    (node.clone(), text.id.clone(), text.subject.clone())
}

#[cfg(test)]
mod tests {
    use weft_api::types::{About, UnknownNode};

    use super::*;

    const WEB: [&str; 3] = ["h1", "service-down", "service web"];

    #[test]
    fn only_additional_errors_are_new() {
        let baseline = Baseline::of(&findings(&[WEB], &[]));
        for (now, expected) in [
            (vec![], 0),
            (vec![WEB], 0),
            (vec![["h1", "service-down", "service web.shop"]], 0),
            (vec![WEB, ["h1", "service-down", "service db"]], 1),
            (vec![WEB, ["h2", "service-down", "service web"]], 1),
            (vec![["h1", "from-a-later-release", "service web"]], 1),
        ] {
            let problems = baseline.new_problems(&findings(&now, &[]), &Ignored::default());
            assert_eq!(problems.len(), expected, "{now:?}: {problems:?}");
        }
    }

    #[test]
    fn warnings_and_ignored_ids_are_not_problems() {
        let mut now = findings(&[WEB], &[]);
        let ignored = Ignored { ids: ["service-down".into()].into(), ..Ignored::default() };
        assert!(Baseline::default().new_problems(&now, &ignored).is_empty());
        now.findings[0].text.severity = Severity::Warning;
        assert!(Baseline::default().new_problems(&now, &Ignored::default()).is_empty());
    }

    #[test]
    fn silent_node_is_a_problem_unless_it_was_down() {
        let now = findings(&[["h1", "node-silent", "node h3"]], &["h2", "h3"]);
        let ignored = Ignored { nodes: ["h3".parse().unwrap()].into(), ..Ignored::default() };
        let problems = Baseline::default().new_problems(&now, &ignored);
        assert_eq!(problems, ["h2 has stopped reporting: no response"]);
    }

    #[test]
    fn finding_is_ignored_only_if_all_of_its_nodes_were_down() {
        let ignored = Ignored { nodes: ["h3".parse().unwrap()].into(), ..Ignored::default() };
        for (nodes, expected) in [(&["h3"][..], 0), (&["h2"], 1), (&["h2", "h3"], 1)] {
            let mut now = findings(&[["h1", "vxlan-unreachable", "any words"]], &[]);
            now.findings[0].text.about.nodes =
                nodes.iter().map(|node| node.parse().unwrap()).collect_tree();

            let problems = Baseline::default().new_problems(&now, &ignored);
            assert_eq!(problems.len(), expected, "{nodes:?}");
        }
    }

    #[test]
    fn errors_of_a_returning_node_are_not_new() {
        let baseline = Baseline::of(&findings(&[], &["h1"]));
        assert!(baseline.new_problems(&findings(&[WEB], &[]), &Ignored::default()).is_empty());
    }

    fn findings(errors: &[[&str; 3]], silent: &[&str]) -> ClusterFindings {
        let errors = errors.iter().map(|&[node, id, subject]| {
            let text = FindingText {
                severity: Severity::Error,
                id: id.into(),
                subject: subject.into(),
                problem: String::new(),
                remedy: String::new(),
                about: About::default(),
            };
            (text, node.parse().unwrap())
        });
        let unknown =
            |node: &&str| UnknownNode { node: node.parse().unwrap(), reason: "no response".into() };
        ClusterFindings::merge(errors, silent.iter().map(unknown).collect())
    }
}
