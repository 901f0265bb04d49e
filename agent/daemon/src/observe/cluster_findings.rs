//! Collects the findings of all hosts, on request.
//!
//! Findings are not gossiped. A partition changes them on every host at once, and the records would
//! arrive only after it has ended.

use std::{collections::BTreeMap, time::Duration};

use weft_api::types::{
    ClusterFindings, Finding, FindingText, MemberState, MemberStatus, UnknownNode,
};
use weft_model::CollectTree as _;

use super::{
    diagnosis::{Diagnosis, Question},
    status::Report,
};

/// The maximum number of findings with the same ID that a host sends to a peer. Without a limit,
/// each host would report every failed host, and traffic would grow quadratically.
const MAX_PER_ID: usize = 20;
/// The maximum number of characters in each text from a peer.
const MAX_TEXT: usize = 1000;

impl Report {
    /// Returns the findings that this host gives to its peers.
    pub(crate) fn findings_for_peers(&self) -> Vec<Finding> {
        let mut counts = BTreeMap::new();
        let mut shared = Vec::new();
        for finding in self.findings(&self.encryption()) {
            let count = counts.entry(finding.id).or_insert(0);
            *count += 1;
            if *count <= MAX_PER_ID {
                shared.push(finding);
            }
        }
        shared
    }
}

impl Diagnosis {
    /// Returns the findings of `members`.
    pub(crate) async fn cluster_findings(&self, mut members: Vec<MemberStatus>) -> ClusterFindings {
        let snapshot = self.report.snapshot();
        members.retain(|member| member.id != snapshot.me);

        let peers = members.iter().filter(|member| member.state != MemberState::Blocked);
        let peers = peers.map(|member| member.id).collect_tree();
        let question = status_question("/v1/findings/local");
        let mut answers = self.ask_all::<Vec<FindingText>>(&snapshot, peers, &question).await;

        let local = self.report.findings(&self.report.encryption());
        let mut findings: Vec<_> = local.into_iter().map(Finding::split).collect();
        let mut unknown = Vec::new();
        for MemberStatus { id, name, .. } in members {
            let reason = match answers.remove(&id) {
                Some(Ok(texts)) => {
                    findings.extend(texts.into_iter().map(|text| (shortened(text), name.clone())));
                    continue;
                }
                Some(Err(silence)) => shorten(&silence.to_string()),
                None => "the node is blocked on this host".to_owned(),
            };
            unknown.push(UnknownNode { node: name, reason });
        }
        ClusterFindings::merge(findings, unknown)
    }
}

/// Returns a question for `weft status`, which asks every host and must stay quick.
pub(super) fn status_question(path: &str) -> Question {
    Question { path: path.to_owned(), timeout: Duration::from_secs(3), max_bytes: 512 << 10 }
}

fn shortened(mut finding: FindingText) -> FindingText {
    for text in [&mut finding.id, &mut finding.subject, &mut finding.problem, &mut finding.remedy] {
        *text = shorten(text);
    }
    finding
}

pub(super) fn shorten(text: &str) -> String {
    text.chars().take(MAX_TEXT).collect()
}
