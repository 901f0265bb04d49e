//! Derives this node's findings: the problems that `weft status` reports, each with a remedy.
//!
//! Every function here is pure, and reads only the [`Readings`].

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
    let (me, cluster) = (snapshot.me, &snapshot.cluster);
    let mut all = readings.reported.clone();
    all.extend(host::findings(readings));
    all.extend(host_firewall::findings(snapshot, plane, observed));
    all.extend(underlay::findings(cluster, me));
    all.extend(uplinks::findings(snapshot, observed));
    all.extend(membership::findings(readings));
    all.extend(peers::findings(readings));
    all.extend(paths::findings(readings));
    all.extend(records::unpublished(snapshot));
    all.extend(networks::findings(readings));
    all.extend(subnets::findings(cluster, me));
    all.extend(findings_of(&readings.encryption));
    all.extend(policies::learning(cluster));
    all.extend(policies::unreadable(cluster));
    all.extend(services::findings(readings));
    all.extend(containers::findings(snapshot, plane));
    all.extend(audit::invalid_labels(snapshot));
    all.extend(projects::findings(snapshot, &dns.collisions));
    all.extend(dns::findings(cluster, &dns.failures));

    let node = label(cluster, me);
    let finding = |Found { id, subject, problem, remedy }| Finding {
        severity: id.severity(),
        id,
        node: node.clone(),
        subject,
        problem,
        remedy,
    };
    let mut findings = Vec::from_iter(all.into_iter().map(finding));
    findings.sort();
    findings
}
