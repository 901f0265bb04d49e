//! Runs one IPAM state machine per network and persists its state with the node's.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    sync::Arc,
};

use weft_ipam::{Ask, Ipam, Lease, RestoreError, Timing, Unsaved, View};
use weft_model::{
    AddressGrant, CollectTree as _, EndpointId, LoanRecord, Network, NetworkId, NodeId, Unit,
};
use weft_shell::command;

use super::{Controller, DELEGATION_DEADLINE, GRANT_DEADLINE, WaitReason};
use crate::{
    cluster::{Cluster, NetworkState, ServiceView, issuers::Issuers},
    refusal::{Refusal, RefusalKind},
    request::SpaceStatus,
    state::LocalState,
};

/// The minimum interval in seconds between IPAM steps for a network whose records have not changed.
const IDLE_STEP_SECONDS: u64 = super::MAX_IDLE_INTERVAL.as_secs() / 2;

/// The IPAM state machines of this node, one per network.
#[derive(Debug)]
pub(crate) struct AddressSpaces {
    node: NodeId,
    timing: Timing,
    machines: BTreeMap<NetworkId, Ipam>,
    /// The IPAM states included in the disk write in flight.
    writing: Vec<(NetworkId, Unsaved)>,
    /// Whether an address was released or an address request cancelled since the last step, which
    /// may unblock pending requests.
    released: bool,
    /// The network state and the Unix time of each machine's last step. An entry is removed when
    /// its machine changes outside a step.
    last_steps: BTreeMap<NetworkId, (Arc<NetworkState>, u64)>,
    /// The networks whose [records](Self::ipam_records) may have changed.
    changed: BTreeSet<NetworkId>,
}

impl AddressSpaces {
    /// Restores the IPAM state machines from `state`. `now` is in Unix seconds.
    ///
    /// Releases leases that belong to no stored endpoint or VIP. Such leases are left by requests
    /// that were still pending when the agent exited.
    ///
    /// # Errors
    ///
    /// Fails if a stored IPAM state belongs to another node or network, or was written by a newer
    /// version.
    pub(crate) fn restore(
        state: &LocalState,
        node: NodeId,
        timing: Timing,
        now: u64,
    ) -> Result<Self, RestoreError> {
        let mut machines = BTreeMap::new();
        for (id, space) in &state.spaces {
            match state.networks.by_id.get(id) {
                Some(network) => {
                    let network = Arc::new(network.clone());
                    machines.insert(*id, machine(network, state, node, timing, now)?);
                }
                // Only validate the stored state. The IPAM machine is restored later, when a peer
                // publishes the network's definition.
                None => space.check(&id.short(), *id, node)?,
            }
        }

        Ok(Self {
            node,
            timing,
            machines,
            writing: Vec::new(),
            released: false,
            last_steps: BTreeMap::new(),
            changed: BTreeSet::new(),
        })
    }

    /// Steps the IPAM machine of every network that changed or is due.
    ///
    /// Returns the fenced leases. A lease is fenced if its address has been delegated to another
    /// node because this node was removed from the cluster. The caller must stop using those
    /// addresses.
    pub(crate) fn step(&mut self, cluster: &Cluster, state: &LocalState, now: u64) -> Vec<Lease> {
        self.released = false;
        let mut fenced = Vec::new();
        for network in cluster.networks() {
            let part = cluster.part(network.id).expect("every network has derived state");
            // Skip the network if it was stepped recently with the same derived state.
            let is_up_to_date = |(stepped_part, stepped_at): &(Arc<NetworkState>, u64)| {
                Arc::ptr_eq(stepped_part, part) && stepped_at.abs_diff(now) < IDLE_STEP_SECONDS
            };
            if self.last_steps.get(&network.id).is_some_and(is_up_to_date) {
                continue;
            }

            let node = self.node;
            let timing = self.timing;
            let machine = self.machines.entry(network.id).or_insert_with(|| {
                self.changed.insert(network.id);
                machine(Arc::clone(network), state, node, timing, now)
                    .expect("stored IPAM state was validated at start-up")
            });
            let step = machine.step(&cluster.space_view(network.id), now);

            // Record the step only if no lease is fenced (delegated to another node). Otherwise the
            // next pass must step again, to report those leases until their endpoints are gone.
            if step.fenced.is_empty() {
                self.last_steps.insert(network.id, (Arc::clone(part), now));
            } else {
                self.last_steps.remove(&network.id);
            }
            fenced.extend(step.fenced);
        }
        fenced
    }

    /// Takes over the delegations (`loans`) of a removed block owner, if `view` names this node as
    /// its successor.
    fn inherit(&mut self, network: NetworkId, loans: &LoanRecord, view: &View<'_>) {
        if let Some(machine) = self.machines.get_mut(&network) {
            machine.inherit(loans, view);
            self.last_steps.remove(&network);
        }
    }

    pub(crate) fn of(&self, network: NetworkId) -> Option<&Ipam> {
        self.machines.get(&network)
    }

    pub(crate) fn of_mut(&mut self, network: NetworkId) -> Option<&mut Ipam> {
        self.last_steps.remove(&network);
        self.machines.get_mut(&network)
    }

    /// Returns this node's persisted IPAM records for each network.
    pub(crate) fn ipam_records(&self) -> impl Iterator<Item = (NetworkId, weft_ipam::Records<'_>)> {
        self.machines.iter().map(|(id, machine)| (*id, machine.records()))
    }

    /// Returns the networks whose records may have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<NetworkId> {
        mem::take(&mut self.changed)
    }

    pub(crate) fn remove(&mut self, network: NetworkId) {
        self.changed.insert(network);
        self.machines.remove(&network);
        self.last_steps.remove(&network);
    }

    pub(crate) fn has_released(&self) -> bool {
        self.released
    }

    /// Releases the addresses of `endpoint` and cancels its pending address requests.
    ///
    /// With no `network`, searches all networks, because the network name in a pending request may
    /// have resolved to different networks over time.
    pub(crate) fn release(&mut self, network: Option<NetworkId>, endpoint: EndpointId, now: u64) {
        for (id, machine) in &mut self.machines {
            if network.is_none_or(|network| network == *id) {
                machine.release(endpoint, now);
                self.last_steps.remove(id);
                self.released = true;
            }
        }
    }

    /// Passes each changed IPAM state to the `state` callback for the next disk write. A change is
    /// published only after that write completes.
    pub(crate) fn stage(&mut self, mut state: impl FnMut(NetworkId, &weft_ipam::State)) {
        self.writing.clear();
        for (id, machine) in &self.machines {
            if let Some(unsaved) = machine.unsaved() {
                state(*id, unsaved.state());
                self.writing.push((*id, unsaved));
            }
        }
    }

    pub(crate) fn written(&mut self) {
        for (id, unsaved) in self.writing.drain(..) {
            if let Some(machine) = self.machines.get_mut(&id) {
                machine.saved(unsaved);
                self.changed.insert(id);
            }
        }
    }

    /// Discards the IPAM changes that are not on disk.
    ///
    /// Reverting also undoes the release of addresses. A completed detach is not rolled back,
    /// however, so its addresses would leak. Such an address is therefore released again if the
    /// durable `state` no longer has its endpoint, and is remembered again for its container.
    pub(crate) fn revert(&mut self, state: &LocalState, now: u64) {
        self.writing.clear();
        self.last_steps.clear();
        for machine in self.machines.values_mut() {
            let before_revert = holders(machine);
            let discarded = machine.state().clone();
            machine.revert();
            let after_revert = holders(machine);

            let revived = after_revert.difference(&before_revert);
            for endpoint in revived.filter(|id| !is_known(state, **id)) {
                let predecessor = machine
                    .state()
                    .grants_of(*endpoint)
                    .find_map(|grant| discarded.predecessor(grant.ip));
                if let Some(predecessor) = predecessor {
                    machine.remember(*endpoint, predecessor.clone());
                }
                machine.release(*endpoint, now);
            }
        }
    }

    /// Returns this node's address usage in each network, with one entry per address family.
    pub(crate) fn usage(&self, now: u64) -> BTreeMap<NetworkId, Vec<SpaceStatus>> {
        self.machines
            .iter()
            .map(|(id, machine)| (*id, usage_by_family(machine, now)))
            .collect_tree()
    }
}

impl Controller {
    /// Inherits the delegations of nodes that were members in `before` and have since been removed.
    pub(super) fn inherit_from_removed(&mut self, before: &Cluster) {
        let successors = self.cache.successors();
        for owner in successors.keys().filter_map(|node| before.member(*node)) {
            let view = View { successors: successors.clone(), ..View::default() };
            for (network, loans) in &owner.loans {
                self.spaces.inherit(*network, loans, &view);
            }
        }
    }

    /// Steps the IPAM machines and detaches endpoints whose addresses were fenced.
    pub(super) fn step_spaces(&mut self) {
        for lease in self.spaces.step(&self.cache.cluster, self.store.state(), self.now.unix) {
            let (name, network) = self.log_names(lease.endpoint);
            tracing::warn!(
                name, network, endpoint = %lease.endpoint, address = %lease.grant.ip,
                "detaching endpoint: its address was reassigned because this node was \
                 removed from the cluster"
            );
            self.begin_detach(lease.endpoint);
            if self.store.state().services.vips.contains_key(&lease.endpoint) {
                self.store.state_mut().services.vips.remove(&lease.endpoint);
                self.release(None, lease.endpoint);
            }
        }
    }

    pub(super) fn allocate(
        &mut self,
        network: &Network,
        endpoint: EndpointId,
        ask: Ask,
    ) -> Result<AddressGrant, WaitReason> {
        if let Ask::Fixed(ip) = ask {
            self.check_address_fits(network, Unit::Address(ip))?;
        }
        self.lease(network, |machine, view, now| machine.allocate(endpoint, ask, view, now))
    }

    /// Allocates `ip` to `endpoint`, where `ip` is an address that this node chose earlier for the
    /// same container.
    pub(super) fn reclaim(
        &mut self,
        network: &Network,
        endpoint: EndpointId,
        ip: IpAddr,
    ) -> Result<AddressGrant, WaitReason> {
        self.lease(network, |machine, view, now| machine.reclaim(endpoint, ip, view, now))
    }

    /// Fails if the fixed address `ip` must come from a node that is unreachable.
    pub(super) fn check_address_reachable(
        &self,
        network: &Network,
        ip: IpAddr,
    ) -> Result<(), Refusal> {
        let cluster = &self.cache.cluster;
        let machine = self.spaces.of(network.id).expect("the address was requested from it");
        machine.check_reachable(ip, &cluster.space_view(network.id)).map_err(|why| {
            Refusal::new(RefusalKind::Unavailable, with_names(cluster, network.id, &why))
        })
    }

    /// Runs `allocate` on the network's machine, and decides whether a failure is worth waiting for.
    fn lease(
        &mut self,
        network: &Network,
        allocate: impl FnOnce(&mut Ipam, &View<'_>, u64) -> Result<AddressGrant, weft_ipam::Refusal>,
    ) -> Result<AddressGrant, WaitReason> {
        let cluster = &self.cache.cluster;
        let view = cluster.space_view(network.id);
        let machine = self.spaces.of_mut(network.id);
        let machine = machine.expect("IPAM is stepped for every network before allocation");

        allocate(machine, &view, self.now.unix).map_err(|why| {
            let message = with_names(cluster, network.id, &why);
            let reason = Refusal::new(RefusalKind::Unavailable, message);
            let field = Some("addresses");
            match why {
                // A reachable block owner has not responded yet, which gets the longer timeout.
                weft_ipam::Refusal::Waiting { .. } => {
                    WaitReason::Waits { reason, timeout: DELEGATION_DEADLINE }
                }
                why if why.may_pass() => WaitReason::Waits { reason, timeout: GRANT_DEADLINE },
                weft_ipam::Refusal::InUse { .. } => {
                    WaitReason::Refused(Refusal { kind: RefusalKind::Conflict, field, ..reason })
                }
                _ => WaitReason::Refused(Refusal { kind: RefusalKind::Invalid, field, ..reason }),
            }
        })
    }

    pub(super) fn release(&mut self, network: Option<NetworkId>, endpoint: EndpointId) {
        self.spaces.release(network, endpoint, self.now.unix);
    }
}

/// Restores the IPAM machine of `network` from `state`, or creates a machine if none is stored.
///
/// A node that has ever delegated, held or released addresses must resume from its stored state,
/// even if it has not participated in the network since.
fn machine(
    network: Arc<Network>,
    state: &LocalState,
    node: NodeId,
    timing: Timing,
    now: u64,
) -> Result<Ipam, RestoreError> {
    let Some(space) = state.spaces.get(&network.id) else {
        return Ok(Ipam::new(network, node, timing));
    };
    let mut machine = Ipam::restore(network, node, timing, space.clone())?;
    for endpoint in holders(&machine).into_iter().filter(|id| !is_known(state, *id)) {
        machine.release(endpoint, now);
    }
    Ok(machine)
}

fn usage_by_family(machine: &Ipam, now: u64) -> Vec<SpaceStatus> {
    let mut rows = Vec::new();
    for pool in &machine.network().pools {
        let family = pool.subnet.family();
        let usage = machine.usage(family, now);
        rows.push(SpaceStatus {
            family,
            owned: usage.owned as u64,
            free: usage.free as u64,
            leased: usage.leased as u64,
            quarantined: usage.quarantined as u64,
            resting: usage.quarantined as u64,
        });
    }
    rows
}

fn holders(machine: &Ipam) -> BTreeSet<EndpointId> {
    machine.leases().map(|lease| lease.endpoint).collect_tree()
}

fn is_known(state: &LocalState, id: EndpointId) -> bool {
    state.endpoints.knows(id) || state.services.vips.contains_key(&id)
}

/// Formats an IPAM error with names in place of IDs. If an unreachable node has the address, adds
/// the command that removes the node, because nothing else frees the address.
fn with_names(cluster: &Cluster, network_id: NetworkId, why: &weft_ipam::Refusal) -> String {
    use weft_ipam::Refusal::{HolderUnreachable, InUse, LenderUnreachable};

    // IPAM knows no names, so substitute them for the node IDs, wherever those appear.
    let named = cluster.members().fold(why.to_string(), |text, member| {
        text.replace(&member.id.short(), &cluster.node_name(member.id))
    });

    let (problem, node) = match why {
        InUse { network, ip, node, endpoint } => {
            let (user, release) = user_of_lease(cluster, network_id, *endpoint);
            let host = cluster.node_name(*node);
            let in_use =
                format!("address {ip} in network {network} is in use by {user} on node {host}");
            if cluster.is_alive(*node) {
                return format!("{in_use}: {release} or choose another address");
            }
            (format!("{in_use}, which is unreachable"), node)
        }
        HolderUnreachable { node, .. } | LenderUnreachable { node, .. }
            if !cluster.is_alive(*node) =>
        {
            (named, node)
        }
        _ => return named,
    };

    format!(
        "{problem}; if that host will not return, run `{}` on {} and try again",
        command!("weft node rm {}", cluster.node_name(*node)),
        Issuers::advertised(&cluster.view)
    )
}

/// Names the endpoint or the service that has the lease `id`, and the way to release it.
fn user_of_lease(cluster: &Cluster, network: NetworkId, id: EndpointId) -> (String, &'static str) {
    let holds = |view: &ServiceView<'_>| {
        let lease = view.definition().and_then(|service| service.lease);
        lease.is_some_and(|lease| lease.id == id)
    };
    if let Some(service) = cluster.services(network).find(holds) {
        return (format!("service {}", service.name.as_service()), "remove that service");
    }

    let placed = cluster.endpoints(network).find(|placed| placed.endpoint.id == id);
    let name = placed.map_or_else(|| id.short(), |placed| placed.endpoint.name.to_string());
    (format!("endpoint {name}"), "detach that endpoint")
}

#[cfg(test)]
mod tests {
    use weft_model::Family;

    use super::*;
    use crate::fixture::{Builder, endpoint, network, node_id, state_with};

    /// A node that lost its IPAM state would mistake delegations it had released for new ones.
    #[test]
    fn ipam_state_of_unknown_network_survives_restart() {
        let app = network(1, "app");
        let cluster = Builder::default().node(1).network(1, &app).build();
        let (view, timing) = (cluster.space_view(app.id), Timing::default());
        let mut before = Ipam::new(Arc::new(app.clone()), node_id(1), timing);
        assert!(before.step(&view, 100).changed);
        let mut state = LocalState::default();
        state.spaces.insert(app.id, before.unsaved().unwrap().state().clone());

        assert!(AddressSpaces::restore(&state, node_id(2), timing, 101).is_err());
        let mut spaces = AddressSpaces::restore(&state, node_id(1), timing, 101).unwrap();
        assert!(spaces.of(app.id).is_none(), "the network definition has not arrived yet");
        spaces.step(&cluster, &state, 101);
        assert_eq!(spaces.of(app.id).unwrap().saved_state(), &state.spaces[&app.id]);
    }

    #[test]
    fn restart_releases_lease_without_endpoint() {
        let app = network(1, "app");
        let cluster = Builder::default().node(1).network(1, &app).build();
        let (view, timing) = (cluster.space_view(app.id), Timing::default());
        let mut machine = Ipam::new(Arc::new(app.clone()), node_id(1), timing);
        assert!(machine.step(&view, 100).changed);
        let waiting = endpoint(&app, "web", "10.1.0.8").id;
        machine.allocate(waiting, Ask::Any(Family::V4), &view, 100).unwrap();
        let unsaved = machine.unsaved().unwrap();
        let mut state = LocalState::default();
        state.networks.by_id.insert(app.id, app.clone());
        state.spaces.insert(app.id, unsaved.state().clone());

        let leased = |state: &LocalState| {
            let spaces = AddressSpaces::restore(state, node_id(1), timing, 101).unwrap();
            spaces.of(app.id).unwrap().leases().count()
        };
        assert_eq!(leased(&state), 0);
        let mut attached = state_with(&app, "web", "10.1.0.8");
        (attached.networks, attached.spaces) = (state.networks, state.spaces);
        assert_eq!(leased(&attached), 1);
    }
}
