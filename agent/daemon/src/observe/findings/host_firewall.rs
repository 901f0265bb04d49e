//! Findings about rules of the host's firewall that drop all egress, or all traffic to a published
//! port, and about programs that turn off IP forwarding.

use weft_api::types::FindingId;
use weft_control::Snapshot;
use weft_desired::{HostPort, PlaneStatus, Status, port_runs};
use weft_model::NetworkId;

use super::paths::list;
use crate::{
    findings::{Found, found},
    observe::causes::Cause,
};

pub(super) fn findings(snapshot: &Snapshot, status: &Status, observed: &PlaneStatus) -> Vec<Found> {
    let mut findings = blocked_ports(status, observed);
    findings.extend(blocked_egress(snapshot, observed));
    findings.extend(observed.forwarding_resets.iter().cloned().map(forwarding_reset));
    findings
}

/// Reports the published ports whose traffic a rule of the host's firewall drops.
fn blocked_ports(status: &Status, observed: &PlaneStatus) -> Vec<Found> {
    // Skip a port that another process has taken, because it has its own finding.
    let is_open = |port: &HostPort| status.services.host.open.contains(port);
    let blocked = observed.firewall_blocks.ports.iter().filter(|(port, _)| is_open(port));
    let ports = port_runs(blocked).into_iter().map(|run| {
        let subject = format!("port {}/{}", run.numbers(), run.first.protocol);
        let cause = Cause::firewall(&format!("connections to published {subject}"), run.value);
        finding(subject, cause).about_ports(run.first.up_to(run.last))
    });

    // Report a port once, even if it is blocked on several addresses.
    let mut findings: Vec<_> = ports.collect();
    findings.sort_by(|a, b| a.subject.cmp(&b.subject));
    findings.dedup_by(|a, b| a.subject == b.subject);
    findings
}

/// Reports the first rule that drops a network's egress, with all networks that it affects.
fn blocked_egress(snapshot: &Snapshot, observed: &PlaneStatus) -> Option<Found> {
    // Skip networks without a default route. Docker's containers may use `docker_gwbridge` instead.
    let is_used = |id: NetworkId| snapshot.state.endpoints.of(id).any(|local| local.default_route);
    let blocked: Vec<_> =
        observed.firewall_blocks.egress.iter().filter(|(id, _)| is_used(**id)).collect();
    let &(_, first_rule) = blocked.first()?;

    let networks = blocked.into_iter().filter(|(_, rule)| *rule == first_rule);
    let names = networks.filter_map(|(id, _)| Some(&snapshot.cluster.network(*id)?.name));
    let traffic = format!("the egress of containers on {}", list(names));
    Some(finding("egress".into(), Cause::firewall(&traffic, first_rule)))
}

fn finding(subject: String, Cause { evidence, remedy }: Cause) -> Found {
    found(FindingId::HostFirewall, subject, evidence, remedy)
}

fn forwarding_reset(sysctl: String) -> Found {
    let problem = format!(
        "another program set {sysctl} to 0 in the last hour, which stopped egress and published \
         ports until the agent restored it, for weft's networks only"
    );
    let remedy = format!(
        "change the value in /etc/sysctl.d or your configuration management to 2, which forwards \
         only weft's traffic; if Docker or a router needs forwarding too, change it to 1 and run \
         `sysctl -w {sysctl}=1`"
    );
    found(FindingId::ForwardingReset, sysctl, problem, remedy)
}
