//! Asks all hosts which services started while flows were being recorded, so that
//! `weft policy suggest` can warn that the startup traffic of other services may be missing.

use std::{collections::BTreeSet, sync::Arc};

use weft_api::{text::first_names, types::FLOW_HISTORY};
use weft_control::Snapshot;
use weft_flows::starts::Starts;
use weft_host::container::labels::readable;
use weft_model::{Endpoint, Network};

use super::{Diagnosis, Question};
use crate::observe::flows::peers::peers;

impl Diagnosis {
    /// Returns warnings about the services of `networks` whose startup was not recorded in the last
    /// `since` seconds. The suggested policies may miss connections that they make only at startup.
    pub(super) async fn unseen_starts(
        &self,
        networks: &[Arc<Network>],
        since: Option<u64>,
        exited: &[Endpoint],
    ) -> Vec<String> {
        let snapshot = self.report.snapshot();
        let mut unseen = BTreeSet::new();
        let mut unread = BTreeSet::new();
        let since = since.unwrap_or(FLOW_HISTORY.as_secs());
        for network in networks {
            let starts = self.cluster_starts(&snapshot, network, since, &mut unread).await;
            unseen.extend(starts.unseen(&snapshot.cluster, network.id, exited));
        }

        let mut warnings = Vec::new();
        if !unseen.is_empty() {
            warnings.push(format!(
                "the audit did not see the start of {}; the file may deny connections that they \
                 need only then, so recreate them, as with `docker compose up -d \
                 --force-recreate`, and suggest again",
                unseen.iter().map(|service| readable(service)).collect::<Vec<_>>().join(", ")
            ));
        }
        if !unread.is_empty() {
            warnings.push(format!(
                "cannot list the starts or exited jobs on {}; each host needs a responding \
                 agent and container engine",
                first_names(&unread.into_iter().collect::<Vec<_>>())
            ));
        }
        warnings
    }

    /// Asks all hosts of `network` for their starts, and merges the responses. Adds the name of
    /// each host whose response is missing or incomplete to `unread`.
    async fn cluster_starts(
        &self,
        snapshot: &Snapshot,
        network: &Arc<Network>,
        since: u64,
        unread: &mut BTreeSet<String>,
    ) -> Starts {
        let mut nodes = peers(snapshot, &[network]);
        nodes.insert(snapshot.me);
        let question =
            Question::new(format!("/v1/flows/starts?network={}&since={since}", network.id));

        let mut merged = Starts::default();
        for (node, answer) in self.ask_all::<Starts>(snapshot, nodes, &question).await {
            let is_complete = answer.as_ref().is_ok_and(|starts| !starts.incomplete);
            if !is_complete {
                unread.insert(snapshot.cluster.node_name(node));
            }
            if let Ok(Starts { seen, stopped, .. }) = answer {
                merged.seen.extend(seen);
                merged.stopped.extend(stopped);
            }
        }
        merged
    }
}
