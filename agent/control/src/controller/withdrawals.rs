//! Records a withdrawal for each backend of a drained host that another replica has replaced.
//!
//! When a host is drained, clients move from its backends to another replica (the successor) as
//! soon as that replica is ready. They would move back if the successor failed. A withdrawal is a
//! record that prevents this, and so makes the move permanent. It is written only after the
//! successor has stayed ready for some time, which is called its [`probation`].

pub(super) mod probation;
mod returning_hosts;
mod ack_watch;

use std::collections::BTreeMap;

use weft_model::{Endpoint, EndpointId, NetworkId};

use super::Controller;
use crate::state::conditions::Withdrawals;

/// A local container, and the replica that replaces it in one role. A role is the short name of a
/// service. Several services can have the same role: for example, a project's `web` service and a
/// `web` service that spans projects.
///
/// `successor` is set only if every service with that role has a successor for the container.
struct Handover<'a> {
    container: &'a Endpoint,
    successor: Option<EndpointId>,
}

impl Controller {
    /// Stores a withdrawal for each backend of this drained host that another replica has replaced,
    /// and deletes the withdrawals that no longer apply.
    pub(super) fn record_withdrawals(&mut self) {
        self.follow_successors();

        let mut withdrawals = Withdrawals::default();
        if self.state().endpoints.drains_all {
            withdrawals = self.state().endpoints.withdrawals();
            for network in self.state().endpoints.networks() {
                self.withdraw_replaced(network, &mut withdrawals);
            }
        }
        self.store_withdrawals(&withdrawals);
    }

    /// Records that `successor` has replaced `endpoint` in `role`, so that the Docker API stops
    /// listing the container. Deletes that withdrawal if `successor` is `None`.
    pub(super) fn record_withdrawal(
        &mut self,
        endpoint: EndpointId,
        role: &str,
        successor: Option<EndpointId>,
    ) {
        let Some(local) = self.state().endpoints.get(endpoint) else { return };

        let mut withdrawals = self.state().endpoints.withdrawals();
        match successor {
            Some(successor) => withdrawals.insert(&local.endpoint, role, successor),
            None => withdrawals.remove(&local.endpoint, role),
        }
        self.store_withdrawals(&withdrawals);
    }

    /// Starts, repeats or ends the drain of this host. The replicas that are ready now skip their
    /// probation, because the operator has explicitly asked for them to take over.
    pub(super) fn set_host_drain(&mut self, draining: bool) {
        let was_drained = self.state().endpoints.drains_all;
        self.store.state_mut().endpoints.drains_all = draining;

        self.follow_successors();
        // Wait for acks only if the drain is new. A repeated drain changes no record, so no peer
        // would acknowledge it.
        if !was_drained {
            self.probation.await_acks(&self.cache.cluster);
        }
        self.probation.waive();
    }

    /// Tracks how long the replicas that could replace this host's backends have been ready. Tracks
    /// none unless this host is drained.
    fn follow_successors(&mut self) {
        let mut drained_networks = Vec::new();
        if self.state().endpoints.drains_all {
            drained_networks.extend(self.state().endpoints.networks());
        }
        self.probation.follow(&self.cache.cluster, &drained_networks, self.now.uptime);
    }

    /// Withdraws each local backend in `network` whose successor has passed its probation. Deletes
    /// the withdrawals that are void because their chain of successors forms a cycle.
    fn withdraw_replaced(&self, network: NetworkId, withdrawals: &mut Withdrawals) {
        let mut handovers = BTreeMap::new();
        for service in self.cache.cluster.services(network) {
            let role = service.short_name().as_str();
            let is_proven = |replica| self.probation.has_passed(replica, service.name);

            for backend in service.backends().filter(|backend| backend.node == self.config.host.me)
            {
                let container = backend.endpoint;
                if service.has_void_withdrawal(&backend) {
                    withdrawals.remove(container, role);
                }

                // Services with the same short name share one withdrawal (`role`). Keep a successor
                // only if the container has one in each of those services.
                let successor = service.new_successor(&backend, is_proven);
                let handover = handovers
                    .entry((container.id, role))
                    .or_insert(Handover { container, successor });
                handover.successor = handover.successor.and(successor);
            }
        }

        for ((_, role), Handover { container, successor }) in handovers {
            if let Some(successor) = successor {
                withdrawals.insert(container, role, successor);
            }
        }
    }

    fn store_withdrawals(&mut self, withdrawals: &Withdrawals) {
        if self.state().endpoints.withdrawals() != *withdrawals {
            self.store.state_mut().endpoints.set_withdrawals(withdrawals);
        }
    }
}
