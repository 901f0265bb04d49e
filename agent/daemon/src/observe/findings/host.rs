//! Findings about this host's disk, kernel tables, ports and drain.

use std::net::IpAddr;

use weft_api::types::{FindingId, TableStatus};
use weft_control::Snapshot;
use weft_shell::command;

use super::Readings;
use crate::{
    findings::{Found, found},
    observe::causes::PortHolder,
};

pub(super) fn findings(readings: &Readings) -> Vec<Found> {
    let Readings { snapshot, tables, .. } = readings;
    let mut findings = [kernel(tables), taken_ports(readings), full_proxies(readings)].concat();
    findings.extend(disk(snapshot));
    findings.extend(drained(snapshot));
    findings
}

fn disk(snapshot: &Snapshot) -> Option<Found> {
    let reason = snapshot.disk_failure.as_ref()?;
    Some(found(
        FindingId::StateUnwritable,
        "this host",
        format!("the agent cannot write its state file: {reason}"),
        "free disk space, repair the disk or make the state directory writable; until then, this \
         host rejects or delays changes",
    ))
}

/// Reports kernel tables that failed to reconcile.
fn kernel(tables: &[TableStatus]) -> Vec<Found> {
    let failed = tables.iter().filter_map(|table| {
        let error = table.error.as_ref()?;
        let place = match &table.network {
            Some(network) => format!("network {network}"),
            None => "this host".to_owned(),
        };
        let finding = found(
            FindingId::KernelTable,
            format!("{} of {place}", table.table),
            format!("{place}: failed to update the {} table in the kernel: {error}", table.table),
            "the agent keeps retrying; run `weft check` to test for missing kernel features, \
             and look for other software that changes this table",
        );
        Some(finding.about_network(&table.network))
    });
    failed.collect()
}

/// Reports published ports that another process on this host is using. Consecutive ports of one
/// process share a finding.
fn taken_ports(readings: &Readings) -> Vec<Found> {
    let mut findings = Vec::new();
    for run in weft_desired::port_runs(&readings.plane.services.host.taken) {
        let address = match run.first.address() {
            IpAddr::V4(ip) => ip.to_string(),
            IpAddr::V6(ip) => format!("[{ip}]"),
        };
        let subject = format!("port {address}:{}/{}", run.numbers(), run.first.protocol);

        let holder = PortHolder::Process(run.value);
        let problem = holder.has(format_args!("published {subject}")) + " on this host";
        let remedy = holder.remedy("publish a different port");
        findings.push(
            found(FindingId::PortTaken, subject, problem, remedy)
                .about_ports(run.first.up_to(run.last)),
        );
    }
    findings
}

/// Reports published ports whose PROXY-protocol relay has reached its connection limit.
fn full_proxies(Readings { observed, .. }: &Readings) -> Vec<Found> {
    let full = observed.full_proxies.iter().map(|port| {
        found(
            FindingId::LimitReached,
            format!("port {port}"),
            format!(
                "new connections to published port {port} wait, because its PROXY-protocol \
                     relay has reached its connection limit"
            ),
            "make the backends close idle connections, or spread the clients over more hosts",
        )
        .about_ports(port.up_to(port.port))
    });
    full.collect()
}

fn drained(Snapshot { me, cluster, state, .. }: &Snapshot) -> Option<Found> {
    state.endpoints.drains_all.then(|| {
        found(
            FindingId::HostDrained,
            "this host",
            "this host is drained, so services send no new connections to its containers",
            format!(
                "run `{}` to put the host back in service",
                command!("weft drain {} --undo", cluster.node_name(*me))
            ),
        )
    })
}
