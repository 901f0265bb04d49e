//! The data of the dashboard's page.
//!
//! Each view is the agent's response, extended with the states and texts that the commands print.
//! They come from the commands' own functions, so that the page cannot disagree with them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::{Json, extract::State};
use serde_json::{Value, json};
use weft_api::types::{Finding, NodeStatus, PolicyStatus, ServiceStatus};
use weft_model::{PortRange, QualifiedName, Selector, project_name};
use weft_terminal::findings::headline;

use super::BadGateway;
use crate::{
    Client,
    cluster::nodes,
    containers::ps,
    monitoring::{causes, top},
    networks::policy,
    services::service,
};

/// The time for which the page shows its data as current while the agent hangs.
const CLUSTER_DEADLINE: Duration = Duration::from_secs(8);

/// Returns the facts that the local agent has without asking another host.
pub(super) async fn cluster(State(agent): State<Arc<Client>>) -> Result<Json<Value>, BadGateway> {
    let agent = agent.with_deadline(CLUSTER_DEADLINE);
    let (status, nodes, mut members, networks, services) = tokio::try_join!(
        agent.status(),
        agent.nodes(),
        agent.members(),
        agent.networks(),
        agent.services_by_project(None),
    )?;
    members.retain(|member| nodes.iter().all(|node| node.id != member.id));

    Ok(Json(json!({
        "endpoints": ps::details::rows(&agent, &nodes).await?,
        "nodes": Value::from_iter(nodes.iter().map(|node| node_view(node, &status.findings))),
        "services": Value::from_iter(services.iter().map(service_view)),
        "members": members,
        "networks": networks,
        "status": status,
    })))
}

/// Returns the facts that each host is asked for: the findings and notes of `weft status`, the ports
/// of `weft ps`, and the bytes that `weft top` counts for each endpoint.
pub(super) async fn hosts(State(agent): State<Arc<Client>>) -> Result<Json<Value>, BadGateway> {
    let nodes = agent.nodes().await?;
    let (findings, notes, ports, traffic) = tokio::join!(
        agent.findings(),
        agent.notes(),
        ps::details::ports(&agent, &nodes),
        top::read_traffic(&agent, &nodes),
    );
    let findings = findings?;
    let bytes = traffic.values().flatten().map(|counters| {
        (counters.id.to_string(), counters.received_bytes.saturating_add(counters.sent_bytes))
    });

    Ok(Json(json!({
        "headline": headline(&findings),
        "findings": causes::group(&findings),
        "unknown_nodes": findings.unknown_nodes,
        "notes": notes?,
        "ports": ports?,
        "bytes": Value::from_iter(bytes),
    })))
}

pub(super) async fn policies(State(agent): State<Arc<Client>>) -> Result<Json<Value>, BadGateway> {
    Ok(Json(agent.policies(None).await?.iter().map(policy_view).collect()))
}

fn node_view(node: &NodeStatus, findings: &[Finding]) -> Value {
    let mut view = json!(node);
    view["shown"] = nodes::state(node, findings).into();
    view["loss_percent"] = nodes::loss_percent(node).into();
    view
}

fn service_view(status: &ServiceStatus) -> Value {
    // A project's own service belongs to that project even while it has no backend.
    let mut projects = status.projects.clone();
    projects.extend(QualifiedName::of_record(&status.name).map(|name| name.project()));

    let mut view = json!(status);
    view["name"] = status.name.as_service().into();
    view["projects"] = json!(projects);
    for (at, port) in status.ports.iter().enumerate() {
        view["ports"][at]["text"] = service::port(port).into();
    }
    for (at, port) in status.published.iter().enumerate() {
        view["published"][at]["text"] = service::describe_publication(&port.publication).into();
    }
    for (at, backend) in status.backends.iter().enumerate() {
        view["backends"][at]["can_serve"] = backend.can_serve().into();
    }
    view
}

/// Returns the cells of `weft policy ls`, of which `from`, `to` and `ports` are null if they match
/// everything. Adds the labels, projects and port ranges for the page's filters.
fn policy_view(status: &PolicyStatus) -> Value {
    let policy = status.policy.to_policy();
    let labels = [&status.policy.from.labels, &status.policy.to.labels];
    let projects: BTreeSet<String> = labels.into_iter().filter_map(project_name).collect();
    let has_destination = !policy.destination().is_some_and(Selector::is_any);

    json!({
        "name": status.name,
        "network": status.network,
        "network_id": status.network_id,
        "action": policy.action.as_str(),
        "mode": policy::mode(&policy),
        "from": (!policy.from.is_any()).then(|| policy.from.to_string()),
        "to": has_destination.then(|| policy::destination_cell(&policy)),
        "ports": policy::ports_cell(&policy),
        "refused": status.refused,
        "sources": status.sources,
        "destinations": status.destinations,
        "labels": labels,
        "projects": projects,
        "ranges": Value::from_iter(policy.ports.merged().into_iter().map(range_view)),
    })
}

fn range_view(range: PortRange) -> Value {
    let (first, _) = range.ends();
    json!({"port": first.port, "count": range.span().count(), "protocol": range.protocol()})
}
