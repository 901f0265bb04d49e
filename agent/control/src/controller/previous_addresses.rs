//! Gives a container the addresses that it had before a restart or recreation.

use std::time::Duration;

use weft_ipam::Ask;
use weft_model::{AddressGrant, Endpoint, EndpointId, Family, MacAddr, Network, Pending};

use super::{
    Controller,
    pending::{PREDECESSOR_TIMEOUT, WaitReason},
};
use crate::{
    addresses::reuse,
    refusal::{Refusal, RefusalKind},
    request::Requester,
    state::EndpointState,
};

impl Controller {
    /// Remembers the addresses of an endpoint that is being detached.
    pub(super) fn remember_addresses(&mut self, id: EndpointId) {
        let Some(local) = self.store.state().endpoints.get(id) else { return };
        let endpoint = &local.endpoint;
        let Some(machine) = self.spaces.of_mut(endpoint.network) else { return };
        let new = reuse::predecessor(&self.cache.cluster, endpoint, local.is_routed_by_engine());

        // An endpoint can be detached before its engine has described it, as happens at boot or
        // after a crash. Do not let its incomplete identity replace a predecessor with the same
        // address or name.
        if Pending::of(&endpoint.labels) == Some(Pending::All) {
            let is_name_remembered =
                |ip| !machine.state().previous(Family::of(ip), &new.name, None).is_empty();
            if machine.is_remembered(id) || endpoint.ips().any(is_name_remembered) {
                return;
            }
        }
        machine.remember(id, new);
    }

    /// Records the addresses of the endpoints that did not survive a reboot or a crash, so that
    /// their containers can reclaim them. A failed write discards that, so it is then repeated.
    pub(super) fn remember_ended(&mut self) {
        let ids = self.state().endpoints.by_id.keys().copied();
        for id in ids.filter(|id| self.is_detaching(*id)).collect::<Vec<_>>() {
            self.remember_addresses(id);
        }
    }

    /// Protects a MAC address that `endpoint` has inherited, for example from the container that it
    /// replaces.
    ///
    /// MAC addresses are normally derived from IP addresses. If the endpoint's MAC address was
    /// derived from an IP address that the endpoint does not have, IPAM sets that IP address aside.
    /// A container that got it would derive the same MAC address, and could take that while
    /// `endpoint` is stopped.
    pub(super) fn protect_mac(&mut self, endpoint: &Endpoint) {
        let is_source = |ip| MacAddr::for_address(endpoint.network, ip) == endpoint.mac;
        if !endpoint.ips().any(is_source)
            && let Some(machine) = self.spaces.of_mut(endpoint.network)
        {
            machine.set_aside(is_source);
        }
    }

    /// Allocates a dynamic address to a container, and prefers the address that it had before. The
    /// container is one of `requesters`, but the caller may not know which. `waited` is the age of
    /// the request.
    pub(super) fn allocate_for(
        &mut self,
        network: &Network,
        id: EndpointId,
        waited: Duration,
        family: Family,
        requesters: &[Requester],
    ) -> Result<AddressGrant, WaitReason> {
        let mut previous = Vec::new();
        if let Some(machine) = self.spaces.of(network.id) {
            let space = machine.state();
            // Reclaim nothing if an earlier attempt of this request has already leased an address.
            let has_address = space.grants_of(id).any(|grant| Family::of(grant.ip) == family);
            if !has_address {
                previous =
                    reuse::reclaimable(&self.cache.cluster, network.id, space, family, requesters);
            }
        }

        // Take the best address that is free, or that a detach is about to free.
        let may_wait = waited < PREDECESSOR_TIMEOUT;
        let best = previous.iter().find(|address| match address.holder {
            None => true,
            Some(holder) => may_wait && self.is_detaching(holder),
        });
        match best.map(|address| (address.ip, address.holder)) {
            None => self.allocate(network, id, Ask::Any(family)),
            // The previous address is free. If it cannot be reclaimed, take any address.
            Some((ip, None)) => self
                .reclaim(network, id, ip)
                .or_else(|_| self.allocate(network, id, Ask::Any(family))),
            Some((ip, Some(_))) => {
                let message = format!("the previous endpoint with address {ip} is being detached");
                let reason = Refusal::new(RefusalKind::Unavailable, message);
                Err(WaitReason::Waits { reason, timeout: PREDECESSOR_TIMEOUT })
            }
        }
    }

    pub(super) fn is_detaching(&self, id: EndpointId) -> bool {
        self.state().endpoints.get(id).is_some_and(|local| local.state == EndpointState::Detaching)
    }
}
