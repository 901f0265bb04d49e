//! Keeps the labels of endpoints up to date, except Docker's, which its watcher updates.
//!
//! Labels change when Podman reports them late, when a new policy selects one that did not fit into
//! the record, when a container joins or leaves a pod, or when an earlier release stored a spelling that is not canonical.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::{self, Instant};
use tokio_util::sync::CancellationToken;
use weft_api::types::FindingId;
use weft_container::inspected::{Inventory, shared_identity};
use weft_control::{
    request::{Description, Sandbox},
    state::{EndpointState, LocalEndpoint},
};
use weft_host::{
    container::{
        bandwidth::Bandwidth,
        labels::{self, Selected, engine_of},
        naming::{join_service, mark_one_off},
    },
    sandbox::Locate as _,
};
use weft_model::{
    Chain, EndpointId, Labels, OMITTED_LABEL, PENDING_LABEL, Pending, SharedIdentity, command,
};
use weft_vxlan::{DataPlane, Namespace};

use super::podman::{self, members::Members};
use crate::{
    control::{Control, Snapshots},
    findings::{Findings, Reporter, found},
};

/// The delay before an update that failed is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// The last update of an endpoint.
enum Outcome {
    /// The labels were fitted for these selectors.
    Done(Selected),
    Failed {
        at: Instant,
        _finding: Reporter,
    },
}

/// Updates labels until `stop`.
pub(crate) async fn follow(
    control: Control,
    mut snapshots: Snapshots,
    plane: DataPlane,
    mut members: Members,
    stop: CancellationToken,
) {
    let mut outcomes: BTreeMap<EndpointId, Outcome> = BTreeMap::new();
    let work = async {
        // Earlier releases wrote to the state only before this agent started.
        let mut is_first = true;
        loop {
            let snapshot = Arc::clone(&snapshots.borrow_and_update());
            let inventory = members.borrow_and_update().clone();
            let endpoints = &snapshot.state.endpoints.by_id;
            outcomes.retain(|id, _| endpoints.contains_key(id));
            for (id, local) in endpoints.iter().filter(|(_, local)| is_managed(local)) {
                let selected = || labels::selected(&snapshot.cluster, local.endpoint.network);
                let regrouped = inventory.as_deref().and_then(|it| regrouped(local, it, selected));
                let engine = engine_of(&local.endpoint.labels);
                let outdated = engine.filter(|_| regrouped.is_some() || is_incomplete(local));
                let result = if let Some((_, container)) = outdated {
                    let selected = selected();
                    match outcomes.get(id) {
                        Some(Outcome::Done(before))
                            if *before == selected && regrouped.is_none() =>
                        {
                            continue;
                        }
                        Some(Outcome::Failed { at, .. }) if at.elapsed() < RETRY_DELAY => continue,
                        _ => {}
                    }
                    let own = regrouped.unwrap_or_else(|| local.endpoint.labels.clone());
                    let result =
                        read_again(&control, &plane, local, (container, own), &selected).await;
                    let failed = |why: &String| failure(&control.findings, local, container, why);
                    let outcome = result.as_ref().map_or_else(failed, |()| Outcome::Done(selected));
                    outcomes.insert(*id, outcome);
                    result
                } else if is_first {
                    let mut labels = local.endpoint.labels.clone();
                    labels::normalise(&mut labels);
                    update(&control, local, labels).await
                } else {
                    Ok(())
                };
                if let Err(why) = result {
                    let name = &local.endpoint.name;
                    tracing::warn!(%name, %why, "failed to update container labels");
                }
            }
            is_first = false;
            tokio::select! {
                changed = snapshots.changed() => if changed.is_err() { return },
                Ok(()) = members.changed() => {}
                () = time::sleep(RETRY_DELAY) => {}
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

fn failure(findings: &Findings, local: &LocalEndpoint, container: &str, why: &str) -> Outcome {
    let name = &local.endpoint.name;
    let finding = found(
        FindingId::ContainerEngine,
        format!("container {name}"),
        format!("cannot apply the labels of Podman container {name}: {why}"),
        format!(
            "check that `{}` responds as root, or restart the container",
            command!("podman inspect {}", container)
        ),
    );
    Outcome::Failed { at: Instant::now(), _finding: findings.report(finding) }
}

fn is_managed(local: &LocalEndpoint) -> bool {
    local.state == EndpointState::Attached && !matches!(local.sandbox, Sandbox::Engine(_))
}

/// Returns whether the endpoint lacks some of its container's labels.
fn is_incomplete(local: &LocalEndpoint) -> bool {
    Pending::of(&local.endpoint.labels).is_some() || labels::is_oversized(&local.endpoint)
}

/// Returns the endpoint's labels for the containers that share it now, if those differ.
fn regrouped(
    local: &LocalEndpoint,
    inventory: &Inventory,
    selected: impl Fn() -> Selected,
) -> Option<Labels> {
    let before = &local.endpoint.labels;
    let members = inventory.members_of(engine_of(before)?.1);
    if members.is_empty() && !SharedIdentity::is_marked(before) {
        return None;
    }
    // The owner's labels in the record depend on the size of the marks, so they must not count.
    let mut after = before.clone();
    shared_identity(&members, &Labels::new()).mark(&selected(), &mut after);
    (after != *before).then_some(after)
}

/// Reads a container's labels from Podman and applies them to its endpoint, on top of `own`.
async fn read_again(
    control: &Control,
    plane: &DataPlane,
    local: &LocalEndpoint,
    (container, mut own): (&str, Labels),
    selected: &Selected,
) -> Result<(), String> {
    let endpoint = &local.endpoint;
    own.retain(|key, _| key != PENDING_LABEL && key != OMITTED_LABEL);
    let labels = labels::for_record(podman::labels::inspect(container).await?, own, selected);
    let bandwidth = Bandwidth::of(&labels).ok().flatten();
    update(control, local, labels).await?;
    let Some(bandwidth) = bandwidth else { return Ok(()) };
    let sandbox = Namespace::open(local.sandbox.path());
    let sandbox = sandbox.map_err(|error| Chain(&error).to_string())?;
    let applied = bandwidth.apply(plane, endpoint.network, endpoint.id, sandbox).await;
    applied.map_err(|refusal| refusal.message)
}

async fn update(
    control: &Control,
    local: &LocalEndpoint,
    mut labels: Labels,
) -> Result<(), String> {
    let endpoint = &local.endpoint;
    let (name, mut aliases) = (endpoint.name.clone(), endpoint.aliases.clone());
    mark_one_off(&name, &mut aliases, &mut labels);
    if labels == endpoint.labels {
        return Ok(());
    }
    let service = endpoint.service.clone().or_else(|| join_service(&name, &mut aliases, &labels));
    let description = Description { name, aliases, service, labels };
    control.describe(endpoint.id, description).await.map_err(|refusal| refusal.message)
}
