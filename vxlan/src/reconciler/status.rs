//! Records the outcome of reconcile passes in the data plane's status.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use weft_desired::{HostPublish, HostServicesStatus, NetworkBalance, NetworkServicesStatus};
use weft_model::{Chain, EndpointId, NetworkId};

use crate::{
    Carriage, InForce, NetworkStatus, OverlayNetwork, Seen, Status, Table, TableStatus,
    status::StatusWriter,
    sys::{namespace::namespace_name, reconcile::Passes},
};

/// The trigger of a reconcile pass.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Wake {
    /// The first pass after the agent started.
    Start,
    DesiredChanged,
    /// An attach, detach or purge.
    Command,
    /// A request for counters, connections or flows.
    Query,
    /// A kernel notification.
    KernelChanged,
    Resync,
}

impl Wake {
    /// Returns whether the pass has no changes of its own to make, so that any change repairs
    /// drift.
    pub(crate) fn expects_no_changes(self) -> bool {
        matches!(self, Self::Query | Self::KernelChanged | Self::Resync)
    }
}

/// The circumstances of a pass, used to compute drift and lag.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PassContext {
    pub(crate) wake: Wake,
    /// Whether the previous pass succeeded. Only then does further work indicate drift.
    pub(crate) settled: bool,
    /// The time since the desired state changed, if that state was not yet applied.
    pub(crate) since: Option<Duration>,
}

/// The observed state of a network's namespace after a pass.
#[derive(Debug, Default)]
pub(crate) struct ObservedState {
    pub(crate) carriage: Option<Carriage>,
    pub(crate) ports: BTreeSet<EndpointId>,
    pub(crate) seen: Seen,
    pub(crate) flow_cache_off: Option<String>,
}

/// The result of a pass over a network's service tables.
#[derive(Debug, Default)]
pub(crate) struct ServicesPass {
    /// The number of nftables transactions applied.
    pub(crate) applied: u64,
    /// Whether the pass checked for and repaired changes by another program.
    pub(crate) repaired: bool,
    /// The number of conntrack entries deleted.
    pub(crate) forgotten: u64,
    pub(crate) error: Option<String>,
}

impl StatusWriter {
    /// Returns the number of networks that have a namespace on this host.
    pub(crate) fn networks(&self) -> usize {
        self.reconcilers.borrow().networks.len()
    }

    /// Records a pass over a network's tables. `target` is `None` if the network is no longer
    /// desired.
    pub(crate) fn network(
        &self,
        id: NetworkId,
        target: Option<Arc<OverlayNetwork>>,
        found: ObservedState,
        passes: &Passes,
        pass_context: PassContext,
    ) {
        self.record(|status| {
            let networks = &mut status.networks;
            let entry = networks.entry(id).or_insert_with(|| NetworkStatus {
                namespace: namespace_name(id),
                ..NetworkStatus::default()
            });
            entry.desired = target.is_some();

            let ObservedState { carriage, ports, seen, flow_cache_off } = found;
            entry.flow_cache_off = flow_cache_off;
            entry.carriage = carriage;
            entry.ports = ports;
            entry.seen = seen;
            count(&mut entry.tables, passes, pass_context);
            record_applied(&mut entry.in_force, &entry.tables, target.as_ref());
        });
    }

    /// Records that a pass over a network's tables could not run.
    pub(crate) fn network_failed(&self, id: NetworkId, desired: bool, error: String) {
        self.record(|status| {
            let entry = status.networks.entry(id).or_default();
            entry.namespace = namespace_name(id);
            entry.desired = desired;
            let links = entry.tables.entry(Table::Links).or_default();
            links.failed += 1;
            links.error = Some(error);
        });
    }

    /// Records a pass that applied `target` to a network's service tables.
    pub(crate) fn services(
        &self,
        id: NetworkId,
        target: Option<&Arc<NetworkBalance>>,
        pass: ServicesPass,
        since: Option<Duration>,
    ) {
        self.record(|status| {
            let networks = &mut status.services.networks;
            if pass.error.is_some() {
                let entry = networks.entry(id).or_default();
                entry.failures += 1;
                entry.error = pass.error;
                return;
            }
            let Some(target) = target else {
                networks.remove(&id);
                return;
            };

            let entry: &mut NetworkServicesStatus = networks.entry(id).or_default();
            if entry.applied.as_ref() != Some(target) {
                entry.applied = Some(Arc::clone(target));
                entry.lag = since.or(entry.lag);
            }
            // If the desired state is unchanged, the writes only undid another program's changes.
            // Count them as one repair.
            let is_only_repair = pass.repaired && since.is_none();
            if is_only_repair {
                entry.repairs += pass.applied.min(1);
            } else {
                entry.changes += pass.applied;
            }
            entry.forgotten += pass.forgotten;
            entry.error = None;
        });
    }

    pub(crate) fn host(&self, passes: &Passes, sysctls: Vec<String>, pass_context: PassContext) {
        self.record(|status| {
            status.sysctls_changed.extend(sysctls);
            count(&mut status.host, passes, pass_context);
        });
    }

    /// Records a pass over the published ports. `current` holds the current port states; this
    /// method maintains the counters and the applied configuration.
    pub(crate) fn published(
        &self,
        desired: &Arc<HostPublish>,
        current: HostServicesStatus,
        repaired: bool,
    ) {
        self.record(|status| {
            let entry = &mut status.services.host;
            for (port, owner) in
                current.taken.iter().filter(|(port, _)| !entry.taken.contains_key(port))
            {
                tracing::warn!(%port, %owner, "cannot publish port because another process on this host is using it");
            }

            let failed = current.error.is_some();
            *entry = HostServicesStatus {
                applied: if failed { entry.applied.take() } else { Some(Arc::clone(desired)) },
                open: if failed { std::mem::take(&mut entry.open) } else { current.open },
                repairs: entry.repairs + u64::from(repaired),
                failures: entry.failures + u64::from(failed),
                ..current
            };
        });
    }

    pub(crate) fn remove(&self, id: NetworkId) {
        self.record(|status| {
            status.networks.remove(&id);
            status.services.networks.remove(&id);
        });
    }

    fn record(&self, change: impl FnOnce(&mut Status)) {
        self.reconcilers.send_modify(|status| change(Arc::make_mut(status)));
    }
}

/// Marks `target` as applied for forwarding, egress and protection. Each of the three depends only
/// on its own tables, so an error elsewhere does not hold it back.
fn record_applied(
    in_force: &mut InForce,
    tables: &BTreeMap<Table, TableStatus>,
    target: Option<&Arc<OverlayNetwork>>,
) {
    let are_applied = |needed: &[Table]| {
        needed.iter().all(|table| tables.get(table).is_none_or(|table| table.error.is_none()))
    };
    let purposes = [
        (&mut in_force.forwarding, FORWARDING),
        (&mut in_force.egress, EGRESS),
        (&mut in_force.protection, PROTECTION),
    ];
    for (purpose, needed) in purposes {
        if are_applied(needed) {
            *purpose = target.cloned();
        }
    }
}

const FORWARDING: &[Table] = &[Table::Links, Table::Fdb, Table::Neighbours];
const EGRESS: &[Table] = &[Table::Links, Table::Rules, Table::Sysctls, Table::Uplink];
const PROTECTION: &[Table] = &[Table::Ports, Table::Rules];

/// Adds `passes` to each table's counters, and logs their errors. Operations count as drift if the
/// previous pass succeeded and nothing was meant to change.
fn count(
    tables: &mut BTreeMap<Table, TableStatus>,
    passes: &Passes,
    PassContext { wake, settled, since }: PassContext,
) {
    let converged = passes.values().all(|pass| pass.errors.is_empty());
    let is_drift = settled && wake.expects_no_changes();

    for (&table, pass) in passes {
        let entry = tables.entry(table).or_default();
        entry.applied += pass.applied;
        entry.failed += pass.errors.len() as u64;
        if is_drift {
            entry.drift += pass.applied;
        }

        for error in &pass.errors {
            tracing::warn!(?wake, table = table.as_str(), error = %Chain(error), "failed to reconcile kernel table");
        }
        entry.error = pass.errors.first().map(|error| Chain(error).to_string());
        if converged && since.is_some() {
            entry.lag = since;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        rules::tests::network,
        sys::reconcile::{KernelError, Pass, TableError},
    };

    #[test]
    fn write_changes_the_status_in_place() {
        let (writer, id) = (StatusWriter::default(), NetworkId::from([1; 16]));
        let _subscriber = writer.reconcilers.subscribe();
        let before = Arc::as_ptr(&writer.latest().reconcilers);
        writer.network_failed(id, true, "failed".into());
        let after = writer.latest().reconcilers;
        assert_eq!((Arc::as_ptr(&after), after.networks.len()), (before, 1));
    }

    #[test]
    fn sysctl_failure_does_not_block_forwarding() {
        let id = NetworkId::from([1; 16]);
        let target = Arc::new(network(false));
        let fails = |table: Table| Pass {
            applied: 0,
            errors: vec![TableError::Read {
                table: table.as_str(),
                source: KernelError::HiddenSandbox,
            }],
        };
        let passes = |broken: Option<Table>| -> Passes {
            let tables = [Table::Links, Table::Fdb, Table::Rules, Table::Sysctls, Table::Uplink];
            let pass = |table| if broken == Some(table) { fails(table) } else { Pass::default() };
            tables.into_iter().map(|table| (table, pass(table))).collect()
        };
        let pass_context = PassContext { wake: Wake::Start, settled: false, since: None };
        let writer = StatusWriter::default();
        let after = |broken| {
            let target = Some(Arc::clone(&target));
            writer.remove(id);
            writer.network(id, target, ObservedState::default(), &passes(broken), pass_context);
            let status = writer.reconcilers.subscribe().borrow().networks[&id].in_force.clone();
            [status.forwarding, status.egress, status.protection].map(|state| state.is_some())
        };
        assert_eq!(after(None), [true, true, true]);
        assert_eq!(after(Some(Table::Sysctls)), [true, false, true]);
        assert_eq!(after(Some(Table::Rules)), [true, false, false]);
        assert_eq!(after(Some(Table::Fdb)), [false, true, true]);
    }
}
