//! Reports the services whose last containers were lost when this host went down.
//!
//! While the host is away, its peers report them. Once it is back, nothing else shows that they
//! existed.

use std::{collections::BTreeSet, sync::Arc};

use tokio_util::sync::CancellationToken;
use weft_control::{
    cluster::Cluster,
    state::{EndpointState, LocalState},
};
use weft_model::{Endpoint, Label, NetworkId};

use crate::{
    api::{
        findings::{Found, Reporter, found},
        types::FindingId,
    },
    control::Snapshots,
};

/// Returns the attached endpoints that were not being stopped, if the host has restarted. `present`
/// lists the networks that have a namespace, of which a restart leaves none.
pub(crate) fn endpoints(state: &LocalState, present: &BTreeSet<NetworkId>) -> Vec<Endpoint> {
    let all = state.endpoints.by_id.values().filter(|it| it.state == EndpointState::Attached);
    let all = all.map(|local| &local.endpoint);
    let lost = all.filter(|it| present.is_empty() && !it.is_one_off());
    lost.filter(|it| !state.endpoints.stopping.contains_key(&it.id)).cloned().collect()
}

/// Reports the service of each `lost` endpoint until it has another backend or is removed.
pub(crate) async fn follow(
    mut lost: Vec<Endpoint>,
    mut snapshots: Snapshots,
    stop: CancellationToken,
) {
    let findings = Reporter::default();
    let work = async {
        let warm = snapshots.wait_for(|snapshot| !snapshot.warming_up).await.ok()?.clone();
        let declared = lost.iter().filter(|endpoint| is_declared(&warm.cluster, endpoint));
        let declared: BTreeSet<_> = declared.map(|endpoint| endpoint.id).collect();
        drop(warm);
        lost.retain(|endpoint| endpoint.service.is_some() || declared.contains(&endpoint.id));
        while !lost.is_empty() {
            let cluster = Arc::clone(&snapshots.borrow_and_update().cluster);
            lost.retain(|endpoint| {
                let is_removed =
                    declared.contains(&endpoint.id) && !is_declared(&cluster, endpoint);
                !is_removed
                    && cluster.network(endpoint.network).is_some()
                    && !has_backend(&cluster, endpoint)
            });
            let mut all = Vec::from_iter(lost.iter().filter_map(|it| finding(&cluster, it)));
            all.sort_by(|a, b| a.subject.cmp(&b.subject));
            all.dedup_by(|a, b| a.subject == b.subject);
            findings.set(all);
            drop(cluster);
            snapshots.changed().await.ok()?;
        }
        Some(())
    };
    stop.run_until_cancelled(work).await;
}

fn service_name(endpoint: &Endpoint) -> &Label {
    endpoint.service.as_ref().unwrap_or(&endpoint.name)
}

fn is_declared(cluster: &Cluster, endpoint: &Endpoint) -> bool {
    let service = cluster.service(endpoint.network, service_name(endpoint));
    service.is_some_and(|service| service.definition().is_some())
}

/// Returns whether a container has taken the place of `lost`.
fn has_backend(cluster: &Cluster, lost: &Endpoint) -> bool {
    cluster.service(lost.network, service_name(lost)).is_some_and(|service| {
        let is_declared = service.definition().is_some();
        service
            .backends()
            .any(|backend| is_declared || backend.endpoint.project() == lost.project())
    })
}

fn finding(cluster: &Cluster, lost: &Endpoint) -> Option<Found> {
    let network = &cluster.network(lost.network)?.name;
    let subject = format!("service {} of network {network}", service_name(lost));
    let problem = format!(
        "{subject}: no backend is left, because container {} did not return after this host \
         restarted",
        lost.name
    );
    let remedy = "start the container again; if you no longer need it, run `systemctl restart \
                  weft` on that host to dismiss this finding";
    Some(found(FindingId::ServiceDown, subject, problem, remedy))
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{network, state_with};

    use super::*;

    #[test]
    fn interrupted_operation_is_no_loss() {
        use EndpointState::{Attached, Attaching, Detaching};
        let mut state = state_with(&network(1, "app"), "web", "10.1.0.8");
        for (phase, count) in [(Attached, 1), (Attaching, 0), (Detaching, 0)] {
            state.endpoints.by_id.values_mut().for_each(|local| local.state = phase);
            assert_eq!(endpoints(&state, &BTreeSet::new()).len(), count, "{phase:?}");
        }
    }

    #[test]
    fn deleted_namespace_is_no_restart() {
        let state = state_with(&network(1, "app"), "web", "10.1.0.8");
        assert_eq!(endpoints(&state, &[network(2, "other").id].into()), []);
    }
}
