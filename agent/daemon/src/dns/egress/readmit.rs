//! Allows connections to the addresses that a container resolved earlier, when a new domain policy
//! selects it or a kernel update has failed. Reports the containers for which this is not possible.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use tokio::time;
use tokio_util::sync::CancellationToken;
use weft_api::types::FindingId;
use weft_control::{
    Snapshot,
    projection::NameRules,
    state::{EndpointState, LocalEndpoint},
};
use weft_model::{Chain, EndpointId, Label, Network};
use weft_vxlan::{Admission, AdmitError};

use super::{
    EgressGate,
    client::{Client, Upstream},
    lock,
};
use crate::findings::{Found, Reporter, found};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// An endpoint whose recorded DNS answers have been processed for its current policies, so that
/// later passes can skip it.
struct Settled {
    policies: Vec<Label>,
    /// Whether a deny or audit policy also selects the endpoint. This affects the choice of
    /// upstream DNS servers.
    is_restricted: bool,
    finding: Option<Found>,
}

/// The outcome of one pass over the endpoints that domain policies select.
#[derive(Default)]
struct Pass {
    settled: BTreeMap<EndpointId, Settled>,
    /// The findings about endpoints whose addresses the kernel has rejected.
    failures: Vec<Found>,
    /// Whether an admission must be retried because the data plane had not yet applied the
    /// endpoint's rules.
    is_behind: bool,
}

impl EgressGate {
    /// Admits the addresses in recorded DNS answers after a policy change or a failed admission.
    /// Runs until `stop` is cancelled.
    pub(crate) async fn readmit(self: Arc<Self>, reporter: Reporter, stop: CancellationToken) {
        stop.run_until_cancelled(self.follow_policies(reporter)).await;
    }

    /// Runs an admission pass whenever the snapshot changes, an admission fails or the data plane
    /// resets its admissions. Retries incomplete passes.
    async fn follow_policies(&self, reporter: Reporter) {
        let mut snapshots = self.snapshots.clone();
        let mut status = self.plane.status();
        let mut settled = BTreeMap::<EndpointId, Settled>::new();
        let mut resets = self.plane.admission_resets();
        loop {
            let snapshot = Arc::clone(&snapshots.borrow_and_update());
            status.mark_unchanged();
            // A pass skips settled endpoints, so remove those whose admission has failed since.
            for endpoint in mem::take(&mut *lock(&self.failed)) {
                settled.remove(&endpoint);
            }

            let pass = self.admit_changed(&snapshot, settled).await;
            settled = pass.settled;
            let is_behind = pass.is_behind;
            let has_failures = !pass.failures.is_empty();

            let lasting = settled.values().filter_map(|endpoint| endpoint.finding.clone());
            reporter.set(pass.failures.into_iter().chain(lasting));
            drop(snapshot);

            tokio::select! {
                changed = snapshots.changed() => if changed.is_err() { return },
                Ok(()) = resets.changed() => settled.clear(),
                // After a failed pass, leave further failures to the retry timer.
                () = self.has_failed.notified(), if !has_failures => {}
                Ok(()) = status.changed(), if is_behind => {}
                () = time::sleep(RETRY_INTERVAL), if has_failures || is_behind => {}
            }
        }
    }

    /// Admits the recorded answers of each endpoint whose rules differ from those in `before`.
    async fn admit_changed(
        &self,
        snapshot: &Snapshot,
        mut before: BTreeMap<EndpointId, Settled>,
    ) -> Pass {
        let mut pass = Pass::default();
        for (network, local, rules) in selected(snapshot) {
            let id = local.endpoint.id;
            let policies: Vec<_> =
                rules.admitting.iter().map(|(name, _)| (*name).clone()).collect();
            let is_restricted = rules.is_restricted;
            if let Some(known) = before.remove(&id)
                && known.policies == policies
                && known.is_restricted == is_restricted
            {
                pass.settled.insert(id, known);
                continue;
            }

            match self.admit_history(snapshot, network, local).await {
                Ok(finding) => {
                    pass.settled.insert(id, Settled { policies, is_restricted, finding });
                }
                // Retry later without a finding, because the data plane itself reports rules that
                // it cannot apply.
                Err(AdmitError::NotApplied) => pass.is_behind = true,
                Err(AdmitError::Kernel(error)) => pass.failures.push(unadmitted(
                    network,
                    local,
                    &Chain(&error).to_string(),
                    "free memory on this host, or restart the container to release its \
                     addresses; the agent keeps retrying",
                )),
            }
        }
        pass
    }

    /// Admits the recorded answers of `local`. Returns a finding if they cannot be trusted.
    async fn admit_history(
        &self,
        snapshot: &Snapshot,
        network: &Network,
        local: &LocalEndpoint,
    ) -> Result<Option<Found>, AdmitError> {
        let client = Client::of(snapshot, local);
        let id = local.endpoint.id;
        if let Upstream::Sandbox(server) = client.upstream {
            let why = format!(
                "it could forge the answers of its DNS server {server}, which the agent can query \
                 only from inside the container"
            );
            let remedy = "create the container again without --dns and the label weft.dns, or with \
                          a DNS server outside its networks";
            return Ok(Some(unadmitted(network, local, &why, remedy)));
        }

        let mut admissions = Vec::new();
        for attachment in
            client.attachments.iter().filter(|attachment| attachment.source.endpoint == id)
        {
            for (name, address) in self.lookups.answers(id) {
                for admission in attachment.admissions(&name, address) {
                    admissions.push(Admission { is_replay: true, ..admission });
                }
            }
        }
        if !admissions.is_empty() {
            self.plane.admit(network.id, id, admissions).await?;
        }
        Ok(None)
    }
}

/// Returns the local endpoints that domain policies select, with their rules.
fn selected(snapshot: &Snapshot) -> Vec<(&Network, &LocalEndpoint, NameRules<'_>)> {
    let cluster = &snapshot.cluster;
    let mut selected = Vec::new();
    for network in cluster.networks() {
        if !cluster.policies(network.id).any(|(_, policy)| policy.has_domains()) {
            continue;
        }
        for local in snapshot.state.endpoints.of(network.id) {
            let rules = NameRules::of(cluster, network, Some(&local.endpoint));
            if !rules.admitting.is_empty() && local.state != EndpointState::Detaching {
                selected.push((&**network, local, rules));
            }
        }
    }
    selected
}

fn unadmitted(network: &Network, local: &LocalEndpoint, why: &str, remedy: &str) -> Found {
    let subject = format!("container {} in network {}", local.endpoint.name, network.name);
    let problem = format!("domain policies cannot admit new addresses for {subject}: {why}");
    found(FindingId::DomainUnadmitted, subject, problem, remedy).about_network(&network.name)
}
