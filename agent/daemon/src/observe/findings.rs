//! Derives this node's findings: the problems that `weft status` reports, each with a remedy.
//!
//! Every function here is pure, and reads only the [`Readings`].

mod clear_text;
mod containers;
mod dns;
mod host;
mod host_firewall;
mod membership;
mod networks;
mod peers;
mod policies;
mod projects;
mod records;
mod services;
pub(super) mod subnets;
mod underlay;
mod uplinks;
pub(super) mod paths;
mod readings;
#[cfg(test)]
mod tests;

use weft_api::types::Finding;

pub(super) use self::{
    membership::is_removed,
    readings::{DnsReadings, Membership, Readings},
};
use super::label;
use crate::{encryption::findings_of, engines::audit, findings::Found};

/// Returns all findings, most severe first.
pub(super) fn derive(readings: &Readings) -> Vec<Finding> {
    let Readings { snapshot, dns, observed, plane, .. } = readings;
    let me = snapshot.me;
    let cluster = &snapshot.cluster;

    let mut problems = readings.reported.clone();
    problems.extend(host::findings(readings));
    problems.extend(host_firewall::findings(snapshot, plane, observed));
    problems.extend(underlay::findings(cluster, me));
    problems.extend(uplinks::findings(snapshot, observed));
    problems.extend(membership::findings(readings));
    problems.extend(peers::findings(readings));
    problems.extend(paths::findings(readings));
    problems.extend(records::unpublished(snapshot));
    problems.extend(networks::findings(readings));
    problems.extend(subnets::findings(cluster, me));
    problems.extend(clear_text::findings(cluster));
    problems.extend(findings_of(&readings.encryption));
    problems.extend(policies::learning(cluster));
    problems.extend(policies::unreadable(cluster));
    problems.extend(services::findings(readings));
    problems.extend(containers::findings(snapshot, plane));
    problems.extend(audit::invalid_labels(snapshot));
    problems.extend(projects::captures(cluster));
    problems.extend(projects::findings(snapshot, &dns.collisions));
    problems.extend(dns::findings(cluster, &dns.failures));

    let node = label(cluster, me);
    let finding = |Found { id, subject, problem, remedy, about }| Finding {
        severity: id.severity(),
        id,
        node: node.clone(),
        subject,
        problem,
        remedy,
        about,
    };
    let mut findings: Vec<_> = problems.into_iter().map(finding).collect();
    findings.sort();
    findings
}
