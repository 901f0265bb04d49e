//! Derives this host's notes, and collects the notes of all hosts on request. A note is advice in
//! `weft status` that, unlike a finding, does not count as a problem.

mod packet_loss;

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::Note;
use weft_model::Label;

use super::{
    cluster_findings::{shorten, status_question},
    diagnosis::Diagnosis,
    label, peers_of,
    status::Report,
};

/// The maximum number of notes that are taken from one host.
const MAX_PER_HOST: usize = 50;

impl Report {
    /// Returns the notes that only this host can derive. Their `nodes` field is left empty, and is
    /// filled in when the notes of all hosts are merged.
    pub(crate) fn local_notes(&self) -> Vec<Note> {
        let mut lossy = self.plane.lossy_peers();
        for (&peer, loss) in self.encryption.loss().iter() {
            if loss.is_lasting {
                lossy.insert(peer);
            }
        }

        let loss = packet_loss::note(&self.snapshot().cluster, &lossy);
        loss.into_iter().chain(self.recorder.notes()).collect()
    }
}

impl Diagnosis {
    /// Returns the notes of all hosts. Skips a host that does
    /// not respond, because the findings already report it.
    pub(crate) async fn cluster_notes(&self) -> Vec<Note> {
        let snapshot = self.report.snapshot();
        let cluster = &snapshot.cluster;
        let peers = peers_of(&snapshot);
        let question = status_question("/v1/notes/local");

        let mut by_host = vec![(label(cluster, snapshot.me), self.report.local_notes())];
        for (peer, answer) in self.ask_all(&snapshot, peers, &question).await {
            if let Ok(notes) = answer {
                by_host.push((label(cluster, peer), notes));
            }
        }
        merge(by_host).collect()
    }
}

/// Merges the notes that several hosts report in the same words.
fn merge(by_host: Vec<(Label, Vec<Note>)>) -> impl Iterator<Item = Note> {
    let mut merged: BTreeMap<_, BTreeSet<Label>> = BTreeMap::new();
    for (host, notes) in by_host {
        for Note { text, remedy, .. } in notes.iter().take(MAX_PER_HOST) {
            merged.entry((shorten(text), shorten(remedy))).or_default().insert(host.clone());
        }
    }
    merged.into_iter().map(|((text, remedy), nodes)| Note { text, remedy, nodes })
}
