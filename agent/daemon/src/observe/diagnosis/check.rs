//! `weft check`: checks this host's requirements, its peers and its containers, and lists its
//! findings.

use tokio::task::{JoinSet, spawn_blocking};
use weft_api::types::{Outcome, Step};
use weft_control::{Snapshot, state::EndpointState};
use weft_host::checks::{Cause, Steps, host};
use weft_model::{Liveness, NodeId};

use super::Diagnosis;

/// The maximum number of peers, and of containers, to check. Each check takes a few packets and
/// milliseconds.
const MAX_CHECKED: usize = 64;

impl Diagnosis {
    /// Checks this host, the underlay path to each peer, and each local container.
    pub async fn check(&self) -> Vec<Step> {
        let snapshot = self.report.snapshot();
        let mut steps = self.steps(&snapshot);

        let mut host_steps = self.steps(&snapshot);
        let config = self.config.clone();
        let examined = spawn_blocking(move || {
            host::check(&mut host_steps, &config, true);
            host_steps.into_inner()
        });
        match examined.await {
            Ok(results) => steps.extend(results),
            Err(error) => steps.unknown("host", format!("the checks of this host failed: {error}")),
        }

        self.check_routing(&mut steps).await;
        check_families(&mut steps, &snapshot);
        self.check_peers(&mut steps, &snapshot).await;
        self.check_containers(&mut steps, &snapshot).await;

        self.report.limits.refresh().await;
        for finding in self.report.findings(&self.report.encryption()) {
            steps.failed(finding.id.as_str(), finding.problem, finding.remedy);
        }
        steps.into_inner()
    }

    /// Checks the underlay path to each live peer.
    async fn check_peers(&self, steps: &mut Steps, snapshot: &Snapshot) {
        let peers = snapshot.cluster.members().filter(|member| member.id != snapshot.me);
        let peers = peers.filter(|member| member.liveness == Liveness::Alive);
        let ids: Vec<NodeId> = peers.map(|member| member.id).collect();

        let mut checks = JoinSet::new();
        for node in ids.iter().copied().take(MAX_CHECKED) {
            let diagnosis = self.clone();
            checks.spawn(async move { diagnosis.underlay(node).await });
        }
        let mut results: Vec<Step> = checks.join_all().await.into_iter().flatten().collect();
        results.sort_by(|a, b| a.evidence.cmp(&b.evidence));
        steps.extend(results);

        if ids.len() > MAX_CHECKED {
            steps.unknown(
                "underlay",
                format!(
                    "{} more hosts were skipped; run `weft ping HOST` to check one",
                    ids.len() - MAX_CHECKED
                ),
            );
        }
    }

    async fn check_containers(&self, steps: &mut Steps, snapshot: &Snapshot) {
        let attached = snapshot.state.endpoints.by_id.values();
        let attached: Vec<_> =
            attached.filter(|local| local.state == EndpointState::Attached).collect();
        for local in attached.iter().take(MAX_CHECKED) {
            match self.look(local.endpoint.id, None).await {
                Ok(results) => steps.extend(results),
                // The container exited during the check.
                Err(refusal) => steps.unknown("container", refusal.message),
            }
        }

        if attached.len() > MAX_CHECKED {
            steps.unknown(
                "container",
                format!(
                    "{} more containers were skipped; run `weft ping NAME` to check one",
                    attached.len() - MAX_CHECKED
                ),
            );
        }
    }
}

/// Adds a note for each network that has no egress because this host lacks IPv4. That may be
/// intended, so it is not a failure.
fn check_families(steps: &mut Steps, snapshot: &Snapshot) {
    let cluster = &snapshot.cluster;
    if cluster.node(snapshot.me).is_some_and(|node| node.routes.is_ipv6_only) {
        for cause in cluster.networks().filter_map(|network| Cause::ipv6_only("this host", network))
        {
            steps.note("egress", Outcome::Unknown, cause.evidence, Some(cause.remedy));
        }
    }
}
