//! Address space: one state machine for each network, and their place in the node's state.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weft_ipam::{Ask, Ipam, Lease, RestoreError, Timing, Unsaved, View};
use weft_model::{AddressGrant, EndpointId, LoanRecord, Network, NetworkId, NodeId};

use super::{Controller, GRANT_DEADLINE, WaitReason};
use crate::{
    cluster::{Cluster, Part, ServiceView},
    refusal::{Refusal, RefusalKind},
    request::SpaceStatus,
    state::LocalState,
};

/// How long a space is left alone for which nothing but the time is new, whatever happens in others.
const REST_SECONDS: u64 = super::LONGEST_PAUSE.as_secs() / 2;

/// The address spaces of all networks at this node.
#[derive(Debug)]
pub(crate) struct AddressSpaces {
    node: NodeId,
    timing: Timing,
    machines: BTreeMap<NetworkId, Ipam>,
    /// What is on its way to the disk.
    writing: Vec<(NetworkId, Unsaved)>,
    /// Whether addresses were given back, or requests for some withdrawn, since the last step: others
    /// may wait for them.
    released: bool,
    /// What each space was last advanced with, and in which second. None once it has changed in another
    /// way.
    advanced: BTreeMap<NetworkId, (Arc<Part>, u64)>,
}

impl AddressSpaces {
    /// Goes on from what the state holds. Addresses of what is not in the state are given back: a
    /// request had them that waited for more when the agent ended. `now` is in seconds since the Unix
    /// epoch.
    ///
    /// # Errors
    ///
    /// One of them is another node's or network's, or newer than this agent.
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
                // It goes on once somebody tells of the network.
                None => space.check(&id.short(), *id, node)?,
            }
        }
        let (writing, released, advanced) = (Vec::new(), false, BTreeMap::new());
        Ok(Self { node, timing, machines, writing, released, advanced })
    }

    /// Advances the space of every network for which there is something new. Returns the leases whose
    /// space was lent to another node, because this one was removed.
    pub(crate) fn step(&mut self, cluster: &Cluster, state: &LocalState, now: u64) -> Vec<Lease> {
        self.released = false;
        let mut fenced = Vec::new();
        for network in cluster.networks() {
            let part = cluster.part(network.id).expect("every network has one");
            let is_same = |(known, at): &(Arc<Part>, u64)| {
                Arc::ptr_eq(known, part) && at.abs_diff(now) < REST_SECONDS
            };
            if self.advanced.get(&network.id).is_some_and(is_same) {
                continue;
            }
            let (node, timing) = (self.node, self.timing);
            let machine = self.machines.entry(network.id).or_insert_with(|| {
                machine(Arc::clone(network), state, node, timing, now)
                    .expect("what the state holds was checked at the start")
            });
            let step = machine.step(&cluster.space_view(network.id), now);
            // Fenced leases are listed until their endpoints have gone.
            match step.fenced.is_empty() {
                true => drop(self.advanced.insert(network.id, (Arc::clone(part), now))),
                false => drop(self.advanced.remove(&network.id)),
            }
            fenced.extend(step.fenced);
        }
        fenced
    }

    /// Lends on what a removed node has lent of a network, `loans`, as far as `view` names this node as
    /// its successor.
    fn inherit(&mut self, network: NetworkId, loans: &LoanRecord, view: &View<'_>) {
        if let Some(machine) = self.machines.get_mut(&network) {
            machine.inherit(loans, view);
            self.advanced.remove(&network);
        }
    }

    pub(crate) fn of(&self, network: NetworkId) -> Option<&Ipam> {
        self.machines.get(&network)
    }

    /// This node's registers, as the disk has them.
    pub(crate) fn registers(&self) -> impl Iterator<Item = (NetworkId, weft_ipam::Records<'_>)> {
        self.machines.iter().map(|(id, machine)| (*id, machine.records()))
    }

    pub(crate) fn remove(&mut self, network: NetworkId) {
        self.machines.remove(&network);
        self.advanced.remove(&network);
    }

    pub(crate) fn has_released(&self) -> bool {
        self.released
    }

    /// Takes back the addresses of an endpoint, and what it still asks for; in every network where
    /// none is given, because a name may have come to stand for another one meanwhile.
    pub(crate) fn release(&mut self, network: Option<NetworkId>, endpoint: EndpointId, now: u64) {
        for (id, machine) in &mut self.machines {
            if network.is_none_or(|network| network == *id) {
                machine.release(endpoint, now);
                self.advanced.remove(id);
                self.released = true;
            }
        }
    }

    /// Writes every space that has changed into `state`, which is to be written next. What is told
    /// of the spaces is what the disk has.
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
            }
        }
    }

    /// Undoes everything that the disk does not have.
    pub(crate) fn revert(&mut self) {
        self.writing.clear();
        self.advanced.clear();
        for machine in self.machines.values_mut() {
            machine.revert();
        }
    }

    /// This node's address space in every network, a row a family.
    pub(crate) fn usage(&self, now: u64) -> BTreeMap<NetworkId, Vec<SpaceStatus>> {
        let rows = |machine: &Ipam| {
            let families = machine.network().pools.iter().map(|pool| pool.subnet.family());
            let row = |family| {
                let usage = machine.usage(family, now);
                SpaceStatus {
                    family,
                    owned: usage.owned as u64,
                    free: usage.free as u64,
                    leased: usage.leased as u64,
                    quarantined: usage.quarantined as u64,
                }
            };
            families.map(row).collect()
        };
        self.machines.iter().map(|(id, machine)| (*id, rows(machine))).collect()
    }
}

impl Controller {
    /// Takes over the lending of nodes that were members in `before` and have been removed since.
    pub(super) fn succeed_removed(&mut self, before: &Cluster) {
        let successors = self.known.successors();
        for lender in successors.keys().filter_map(|node| before.member(*node)) {
            let view = View { successors: successors.clone(), ..View::default() };
            for (network, loans) in &lender.loans {
                self.spaces.inherit(*network, loans, &view);
            }
        }
    }

    /// Advances the spaces, and detaches what was fenced.
    pub(super) fn step_spaces(&mut self) {
        for lease in self.spaces.step(&self.known.cluster, self.store.state(), self.now.unix) {
            tracing::warn!(
                endpoint = %lease.endpoint, address = %lease.grant.ip,
                "the address was lent to another node, because this one was removed: detaching"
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
        let cluster = &self.known.cluster;
        let view = cluster.space_view(network.id);
        self.spaces.advanced.remove(&network.id);
        let machine = self.spaces.machines.get_mut(&network.id);
        let machine = machine.expect("every network was stepped before");
        machine.allocate(endpoint, ask, &view, self.now.unix).map_err(|why| {
            let message = with_names(cluster, network.id, &why);
            let reason = Refusal::new(RefusalKind::Unavailable, message);
            let field = Some("addresses");
            match why {
                why if why.may_pass() => WaitReason::Waits { reason, patience: GRANT_DEADLINE },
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

/// The address space of a network as `state` has it: a node that has lent, borrowed or given back
/// anything of it must never begin anew, even if it has not carried the network since.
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
    let is_known =
        |id: EndpointId| state.endpoints.knows(id) || state.services.vips.contains_key(&id);
    let mut machine = Ipam::restore(network, node, timing, space.clone())?;
    let leased: BTreeSet<_> = machine.leases().map(|lease| lease.endpoint).collect();
    for endpoint in leased.into_iter().filter(|id| !is_known(*id)) {
        machine.release(endpoint, now);
    }
    Ok(machine)
}

/// What `why` says, with the names of nodes and endpoints in place of their ids.
fn with_names(cluster: &Cluster, network: NetworkId, why: &weft_ipam::Refusal) -> String {
    let text = cluster.members().fold(why.to_string(), |text, member| {
        text.replace(&member.id.short(), &cluster.node_name(member.id))
    });
    let weft_ipam::Refusal::InUse { endpoint: owner, .. } = why else { return text };
    if let Some(placed) = cluster.endpoints(network).find(|p| p.endpoint.id == *owner) {
        return text.replace(&owner.short(), placed.endpoint.name.as_str());
    }
    let holds = |view: &ServiceView<'_>| {
        let lease = view.definition().and_then(|service| service.lease);
        lease.is_some_and(|lease| lease.id == *owner)
    };
    match cluster.services(network).find(holds) {
        Some(service) => text
            .replace(&format!("endpoint {}", owner.short()), &format!("service {}", service.name))
            .replace("that endpoint", "that service"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use weft_model::Family;

    use super::*;
    use crate::fixture::{Builder, endpoint, network, node_id, state_with};

    /// A node that began anew would take loans for new that it has given back.
    #[test]
    fn the_space_of_a_network_that_is_not_carried_here_goes_on_after_a_restart() {
        let app = network(1, "app");
        let cluster = Builder::default().node(1).network(1, &app).build();
        let (view, timing) = (cluster.space_view(app.id), Timing::default());
        let mut before = Ipam::new(Arc::new(app.clone()), node_id(1), timing);
        assert!(before.step(&view, 100).changed);
        let mut state = LocalState::default();
        state.spaces.insert(app.id, before.unsaved().unwrap().state().clone());

        assert!(AddressSpaces::restore(&state, node_id(2), timing, 101).is_err());
        let mut spaces = AddressSpaces::restore(&state, node_id(1), timing, 101).unwrap();
        assert!(spaces.of(app.id).is_none(), "nobody has told of the network");
        spaces.step(&cluster, &state, 101);
        assert_eq!(spaces.of(app.id).unwrap().saved_state(), &state.spaces[&app.id]);
    }

    #[test]
    fn an_address_without_an_endpoint_is_free_after_a_restart() {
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
