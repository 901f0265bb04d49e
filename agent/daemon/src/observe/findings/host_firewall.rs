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
    let blocks = &observed.firewall_blocks;
    let finding = |subject: String, Cause { evidence, remedy }| {
        found(FindingId::HostFirewall, subject, evidence, remedy)
    };
    // A port that another process has taken has its own finding.
    let is_open = |port: &HostPort| status.services.host.open.contains(port);
    let blocked = blocks.ports.iter().filter(|(port, _)| is_open(port));
    let ports = port_runs(blocked).into_iter().map(|(port, ports, rule)| {
        let subject = format!("port {ports}/{}", port.protocol);
        let cause = Cause::firewall(&format!("connections to published {subject}"), rule);
        finding(subject, cause)
    });
    let mut all: Vec<_> = ports.collect();
    all.sort_by(|a, b| a.subject.cmp(&b.subject));
    all.dedup_by(|a, b| a.subject == b.subject);

    // Docker's containers normally leave through `docker_gwbridge` instead.
    let is_used = |id: NetworkId| snapshot.state.endpoints.of(id).any(|it| it.default_route);
    let blocked = || blocks.egress.iter().filter(|(id, _)| is_used(**id));
    if let Some((_, rule)) = blocked().next() {
        let networks = blocked().filter(|(_, its)| *its == rule);
        let names = networks.filter_map(|(id, _)| Some(&snapshot.cluster.network(*id)?.name));
        let traffic = format!("the egress of containers on {}", list(names));
        all.push(finding("egress".into(), Cause::firewall(&traffic, rule)));
    }
    all.extend(observed.forwarding_resets.iter().cloned().map(forwarding_reset));
    all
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
