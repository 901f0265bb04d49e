//! The API route that reports what a list of changes would do, without applying them. It serves
//! `weft apply`, and the commands that may close a published port.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use axum::extract::State;
use weft_api::types::{
    ClosedPort, ClosedToHosts, DryRun, DryRunOutcome, FlowReport, PolicyStatus, RefusedChange,
    ReplacedLabels,
};
use weft_control::{
    HOST_SANDBOX,
    apply::Change,
    cluster::{Cluster, lookup},
    policies::effect::Judge,
    projection::{closed_to_host, refusing_host},
    refusal::Refusal,
    request::Planned,
};
use weft_flows::{FlowQuery, broken};
use weft_model::{CollectTree as _, Network, Service};
use weft_storage::off_worker;

use super::{Answer, Api, Body, Json, name_refusals, routes::routes};
use crate::observe::status::policy_statuses;

routes! { Api;
    "/v1/dry-run": post dry_run;
}

async fn dry_run(State(api): State<Api>, Body(request): Body<DryRun>) -> Answer<DryRunOutcome> {
    let before = Arc::clone(&api.report.snapshot().cluster);
    let after = match api.control.dry_run(request.changes.clone()).await? {
        Ok(cluster) => cluster,
        Err((index, refusal)) => {
            let refused = Some(RefusedChange { index, error: refusal.message });
            return Ok(Json(DryRunOutcome { refused, ..DryRunOutcome::default() }));
        }
    };

    let mut outcome = DryRunOutcome::default();
    for network in after.networks() {
        outcome.policies.extend(policy_statuses(&after, network));
        outcome.closed_to_hosts.extend(closed_to_hosts(&before, &after, network));

        // The API does not show host access.
        outcome.networks.push(Network { host_access: false, ..Network::clone(network) });
    }

    outcome.unmatched = first_unmatched(&before, &request.changes);
    outcome.closed_ports = closed_ports(&before, &after);
    outcome.replaced_labels = replaced_labels(&before, &after, &request.changes);
    outcome.name_refusals = name_refusals::after(&api, &request.changes, &after).await?;
    if request.flows {
        let networks = networks_with_policy_changes(&request.changes);
        outcome.broken = Some(broken_flows(&api, networks, after).await?);
    }
    Ok(Json(outcome))
}

/// Returns the first of `changes` that adds a deny which matches none of the running containers.
fn first_unmatched(cluster: &Cluster, changes: &[Change]) -> Option<RefusedChange> {
    let nothing_else = Planned::default();
    let mut judges = BTreeMap::new();
    changes.iter().enumerate().find_map(|(index, change)| {
        let Change::AddPolicy { network, policy, .. } = change else { return None };
        let network = cluster.find_network(network.as_str())?;
        let judge =
            judges.entry(network.id).or_insert_with(|| Judge::new(cluster, network, &nothing_else));
        let refusal = judge.check_matches(&policy.to_policy()).err()?;
        Some(RefusedChange { index, error: refusal.message })
    })
}

/// Returns the names of the networks in which `changes` add or remove a policy.
fn networks_with_policy_changes(changes: &[Change]) -> BTreeSet<String> {
    let networks = changes.iter().filter_map(|change| match change {
        Change::AddPolicy { network, .. } | Change::RemovePolicy { network, .. } => {
            Some(network.to_string())
        }
        _ => None,
    });
    networks.collect_tree()
}

fn closed_ports(before: &Cluster, after: &Cluster) -> Vec<ClosedPort> {
    let closed = before.label_ports_closed_in(after).into_iter().filter_map(|(service, port)| {
        let network = before.network(service.network)?.name.clone();
        Some(ClosedPort { network, service: service.name.clone(), publication: *port })
    });
    closed.collect()
}

/// Returns the label settings that `changes` override without stating them.
fn replaced_labels(before: &Cluster, after: &Cluster, changes: &[Change]) -> Vec<ReplacedLabels> {
    let mut replaced = Vec::new();
    for (definition, mut settings) in before.labels_replaced_in(after) {
        let stated = match changes {
            // Publishing a port copies the labels' other settings. Do not count those, because the
            // copies would ignore a later edit of the labels.
            [Change::PublishPort { publication, .. }] => Service {
                published: vec![**publication],
                ..Service::bare(definition.name.clone(), definition.network)
            },
            _ => definition.clone(),
        };
        settings.retain(|setting| !setting.is_kept_by(&stated));

        if let Some(network) = after.network(definition.network)
            && !settings.is_empty()
        {
            let service = definition.name.clone();
            replaced.push(ReplacedLabels { network: network.name.clone(), service, settings });
        }
    }
    replaced
}

/// Returns the containers of `network` that their hosts can reach directly `before` a change, but
/// not `after` it. Returns `None` if there is nothing to warn about.
fn closed_to_hosts(before: &Cluster, after: &Cluster, network: &Network) -> Option<ClosedToHosts> {
    if !network.host_access || network.internal {
        return None;
    }
    let denies = new_denies(before, after, network);
    if denies.is_empty() {
        return None;
    }

    // Leave out the hosts that have joined the network with `weft expose`. They connect from their
    // own endpoint, to which the policies apply as to any container.
    let exposed: BTreeSet<_> = after
        .endpoints(network.id)
        .filter(|placed| placed.endpoint.sandbox == HOST_SANDBOX)
        .map(|placed| placed.node)
        .collect_tree();

    let mut closed = ClosedToHosts::new(network.name.clone());
    for placed in after.endpoints(network.id).filter(|placed| !exposed.contains(&placed.node)) {
        let was_open = refusing_host(before, network, placed.endpoint).is_none();
        if was_open && refusing_host(after, network, placed.endpoint).is_some() {
            closed.containers.insert(placed.endpoint.name.clone());
            closed.nodes.insert(after.node_name(placed.node));
        }
    }

    // Also warn if a new deny selects no container yet, because it will affect future ones.
    let awaits_containers = denies.iter().any(|deny| deny.destinations == Some(0));
    (awaits_containers || !closed.containers.is_empty()).then_some(closed)
}

/// Returns the policies of `network` that close containers to their host, and that only `after` has.
fn new_denies(before: &Cluster, after: &Cluster, network: &Network) -> Vec<PolicyStatus> {
    let mut known = Vec::new();
    if before.network(network.id).is_some() {
        known.extend(policy_statuses(before, network));
    }

    let mut denies = Vec::new();
    for status in policy_statuses(after, network) {
        let closes_host = closed_to_host(&status.policy.to_policy()).is_some();
        if closes_host && known.iter().all(|old| old.policy != status.policy) {
            denies.push(status);
        }
    }
    denies
}

/// Returns the observed flows of `networks` that the policies of `after` would break.
async fn broken_flows(
    api: &Api,
    networks: BTreeSet<String>,
    after: Arc<Cluster>,
) -> Result<FlowReport, Refusal> {
    let snapshot = api.report.snapshot();
    let mut report = FlowReport::default();

    // Skip the networks that the changes create, because they have no flows yet.
    for network in
        networks.into_iter().filter(|name| lookup::network(&snapshot.cluster, name).is_ok())
    {
        report.merge(api.diagnosis.flows(&FlowQuery::all_of(network)).await?);
    }
    Ok(off_worker(move || broken(report, &after)).await)
}
