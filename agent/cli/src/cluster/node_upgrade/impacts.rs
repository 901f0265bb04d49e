//! Names the traffic that an upgrade from release 0.9.0, or a rollback to it, opens or interrupts.
//!
//! The local agent may run either release, so this reads the policies and containers through the
//! API that both have, and [`differences`] compares their rules.

use std::{collections::BTreeMap, io::Write as _};

use serde::Serialize;
use weft_api::types::{NetworkStatus, NodeStatus};
use weft_control::projection::UNUSED_PORT;
use weft_model::{Chain, Driver, EndpointId, Label, PortRange, Selector};
use weft_shell::{ShellCommand, command};
use weft_terminal::output::{self, Output};
use weft_vxlan::exposed_name;

use super::{
    contested_ports::{self, ContestedPort},
    differences::{self, Difference, NetworkFacts},
    versions::Versions,
};
use crate::Client;

/// Traffic that the other release treats differently, in the JSON output.
#[derive(Debug, Serialize)]
pub(super) struct Impact {
    object: String,
    /// Whether access widens. Otherwise something stops working.
    opens: bool,
    problem: String,
    remedy: String,
    /// The commands that keep the traffic as it is, to run first. Empty if there are none.
    commands: Vec<String>,
}

/// Prints and returns the impacts of installing `version`. `nodes` are the ones that take part.
pub(super) async fn announce(
    version: &str,
    versions: &Versions<'_>,
    nodes: &[&NodeStatus],
    agent: &Client,
    out: &mut Output<'_>,
) -> anyhow::Result<Vec<Impact>> {
    let describe = if versions.is_upgrade_from_previous(version) {
        of_upgrade
    } else if versions.is_rollback_to_previous(version) {
        of_rollback
    } else {
        return Ok(Vec::new());
    };

    let networks = read(nodes, agent).await?;
    let mut impacts = Vec::new();
    for facts in &networks {
        let found = differences::find(facts, &networks);
        impacts.extend(found.iter().map(|difference| describe(&facts.network.name, difference)));
    }

    if versions.is_upgrade_from_previous(version) {
        let services = agent.services_by_project(None).await?;
        let contested = contested_ports::find(&agent.networks().await?, &services);
        impacts.extend(contested.iter().map(of_contested_port));
    }

    for (opens, verb) in [(true, "open"), (false, "interrupt")] {
        let mut listed = impacts.iter().filter(|impact| impact.opens == opens).peekable();
        if listed.peek().is_some() {
            writeln!(out, "{version} would {verb} this traffic:")?;
        }
        for Impact { object, problem, remedy, .. } in listed {
            writeln!(out, "  {object}: {problem}\n    → {remedy}")?;
        }
    }
    Ok(impacts)
}

async fn read(nodes: &[&NodeStatus], agent: &Client) -> anyhow::Result<Vec<NetworkFacts>> {
    let networks = agent.networks().await?;
    let policies = agent.policies(None).await?;

    let mut exposed = BTreeMap::new();
    for node in nodes {
        match inspect(node, agent).await {
            Ok(endpoints) => exposed.extend(endpoints.into_iter().map(|id| (id, node.vtep.ip()))),
            // Continue, because this run may be the one that repairs the node's agent.
            Err(error) => output::warn(format_args!(
                "cannot check which traffic changes on {}: {}",
                node.name,
                Chain(error.as_ref())
            )),
        }
    }

    let facts = networks.into_iter().map(|NetworkStatus { network, endpoints, .. }| {
        let own = policies.iter().filter(|status| status.network_id == network.id);
        let policies = own.map(|status| status.policy.to_policy()).collect();
        NetworkFacts::new(network, policies, endpoints, &exposed)
    });
    Ok(facts.collect())
}

/// Returns the endpoints that `weft expose` has given `node`. Warns if the node has networks whose
/// policies this host cannot read.
async fn inspect(node: &NodeStatus, agent: &Client) -> anyhow::Result<Vec<EndpointId>> {
    if !node.this {
        let networks: Vec<NetworkStatus> =
            serde_json::from_value(agent.resource_json(node, "networks").await?)?;
        let bridges = networks.iter().filter(|status| status.network.driver == Driver::Bridge);
        let names: Vec<_> = bridges.map(|status| &status.network.name).collect();
        if !names.is_empty() {
            output::warn(format_args!(
                "only {} knows the policies of its bridge networks ({}), so repeat the dry run there",
                node.name,
                output::list(names)
            ));
        }
    }

    let mut endpoints = agent.endpoints_on(node).await?;
    endpoints.retain(|endpoint| endpoint.ifname == Some(exposed_name(endpoint.network_id)));
    Ok(endpoints.iter().map(|endpoint| endpoint.id).collect())
}

fn of_upgrade(network: &Label, difference: &Difference) -> Impact {
    let allow = command!("weft policy allow {}", network);
    let (problem, keep) = match difference {
        Difference::Routing { forwarder, sources } => {
            let problem = format!(
                "policies will deny connections from {} through {forwarder}, as they do those to \
                 its own ports",
                output::list(sources)
            );
            // Only the operator knows the clients, and an allow for all would expose the forwarder.
            let allow = allow.option("from", "CLIENT").option("to", forwarder);
            return Impact::new(network, false, problem).with_advice(format!(
                "for each client that routes through it, first run `{allow}`; that also opens the \
                 forwarder's own ports to the client, so limit it with --port"
            ));
        }
        Difference::ExposedHost { source, host, ports, .. } => (
            format!("the egress deny of {source} will also cover the exposed host {host}"),
            allow.option("from", source).option("to", host).option("port", port_list(ports)),
        ),
        Difference::Lookups { source } => (
            format!("DNS will refuse external names to {source} while it has no egress"),
            allow.option("from", source).option("resolve", "*"),
        ),
        Difference::Multicast => (
            "icc=false will drop broadcast and multicast until the network has an allow, even one \
             that selects no container"
                .to_owned(),
            allow.option("from", NO_CONTAINER).option("to", NO_CONTAINER),
        ),
        Difference::HostAccess { to } => (
            format!(
                "hosts will reach their own containers ({}), because only a deny without --from \
                 closes them",
                describe(to)
            ),
            command!("weft policy deny {} --to {} --port {}", network, to, UNUSED_PORT),
        ),
    };

    let opens = matches!(difference, Difference::HostAccess { .. });
    Impact::new(network, opens, problem).kept_by(&keep)
}

fn of_contested_port(contested: &ContestedPort) -> Impact {
    let ContestedPort { network, container, port, holder } = contested;
    let problem =
        format!("{container} will not start again, because service {holder} has its port {port}");
    Impact::new(network, false, problem)
        .with_advice(format!("first take that port out of the label weft.publish of {container}"))
}

fn of_rollback(network: &Label, difference: &Difference) -> Impact {
    let opening = |problem| Impact::new(network, true, problem);
    match difference {
        Difference::Routing { forwarder, sources } => {
            let problem =
                format!("{} can connect through {forwarder} despite a deny", output::list(sources));
            opening(problem).with_advice(format!("to prevent that, stop {forwarder} first"))
        }
        Difference::ExposedHost { source, node, .. } => {
            let problem =
                format!("{source} can reach the exposed host {node} despite its egress deny");
            let hide = command!("weft hide {}", network);
            opening(problem).with_advice(format!("to prevent that, first run `{hide}` on {node}"))
        }
        Difference::Lookups { source } => {
            // That release refuses names under any domain policy, and this domain cannot exist.
            let keep = command!("weft policy allow {} --from {}", network, source)
                .option("to-domain", "none.invalid");
            opening(format!("{source} can resolve external names without egress")).kept_by(&keep)
        }
        Difference::Multicast => opening("broadcast and multicast cross icc=false".to_owned())
            .with_advice("to prevent that, move the containers to separate networks".to_owned()),
        Difference::HostAccess { to } => {
            let problem = format!(
                "a deny with --from will cut the hosts off from their own containers ({})",
                describe(to)
            );
            let expose = command!("weft expose {}", network);
            Impact::new(network, false, problem)
                .with_advice(format!("if a host connects there, first run `{expose}` on it"))
        }
    }
}

impl Impact {
    fn new(network: &Label, opens: bool, problem: String) -> Self {
        let object = format!("network {network}");
        Self { object, opens, problem, remedy: String::new(), commands: Vec::new() }
    }

    /// Adds a command that keeps the traffic as it is.
    fn kept_by(self, command: &ShellCommand) -> Self {
        let remedy = format!("to keep it as it is, first run `{command}`");
        Self { remedy, commands: vec![command.to_string()], ..self }
    }

    /// Adds a remedy that needs the operator's judgement, or another host.
    fn with_advice(self, remedy: String) -> Self {
        Self { remedy, ..self }
    }
}

fn describe(selector: &Selector) -> String {
    if selector.is_any() { "all of them".to_owned() } else { selector.to_string() }
}

/// Formats the value of `--port`, or returns `None` for all ports.
fn port_list(ports: &[PortRange]) -> Option<String> {
    let ranges: Vec<_> = ports.iter().map(ToString::to_string).collect();
    (!ranges.is_empty()).then(|| ranges.join(","))
}

/// A selector for a label that no container has.
const NO_CONTAINER: &str = "keep=multicast";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarder_is_not_opened_to_everyone() {
        let forwarder = "vpn".parse().unwrap();
        let routing = Difference::Routing { forwarder, sources: ["db".to_owned()].into() };

        let impact = of_upgrade(&"app".parse().unwrap(), &routing);

        assert!(impact.commands.is_empty(), "{impact:?}");
        assert!(impact.remedy.contains("--from CLIENT --to vpn`"), "{impact:?}");
    }
}
