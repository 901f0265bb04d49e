//! Findings about this host's disk, kernel tables, ports and drain.

use weft_api::types::{FindingId, TableStatus};
use weft_control::Snapshot;
use weft_model::command;

use super::Readings;
use crate::{
    findings::{Found, found},
    observe::causes::PortHolder,
};

pub(super) fn findings(readings: &Readings) -> Vec<Found> {
    let Readings { snapshot, tables, .. } = readings;
    let mut findings = [kernel(tables), published_ports(readings)].concat();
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
        Some(found(
            FindingId::KernelTable,
            format!("{} of {place}", table.table),
            format!("{place}: failed to update the {} table in the kernel: {error}", table.table),
            "the agent keeps retrying; run `weft check` to test for missing kernel features, \
             and look for other software that changes this table",
        ))
    });
    failed.collect()
}

/// Reports published ports that another process on this host is using, or whose proxy is full.
fn published_ports(Readings { plane, observed, .. }: &Readings) -> Vec<Found> {
    let runs = weft_desired::port_runs(&plane.services.host.taken).into_iter();
    let taken = runs.map(|(first, ports, owner)| {
        let port = first.to_string().replace(&format!(":{}/", first.port), &format!(":{ports}/"));
        let subject = format!("port {port}");
        let holder = PortHolder::Process(owner);
        let problem = holder.has(format_args!("published {subject}")) + " on this host";
        found(FindingId::PortTaken, subject, problem, holder.remedy("publish a different port"))
    });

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
    });
    taken.chain(full).collect()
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
