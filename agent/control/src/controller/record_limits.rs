//! Refuses requests whose result this node could not publish.
//!
//! Sizes are measured as JSON before compression. The limits leave room for requests in progress
//! and for records that the node copies from its peers.

use std::sync::Arc;

use serde::Serialize;
use weft_ipam::Layout;
use weft_model::{
    Bucket, Endpoint, EndpointId, Key, ListingPart, Member, Network, NetworkId, Policy, Service,
    Unit,
};

use super::Controller;
use crate::{
    limits::{MAX_ITEM_BYTES, MAX_RECORD_BYTES, json_bytes},
    refusal::{Refusal, RefusalKind},
    request::Description,
};

/// The maximum size of a node's endpoints, listings, services or policies in one network. Each of
/// these groups is spread over 64 records, which hold 2.75 MiB in total, so the limit leaves a
/// margin.
const MAX_GROUP_BYTES: usize = 2 << 20;
const MAX_NODE_BYTES: usize = Member::MAX_BYTES / 4 * 3;
const MAX_NODE_RECORDS: usize = Member::MAX_RECORDS / 8 * 7;
/// How much a service's VIPs and history can enlarge its record beyond the request that creates it.
const RECORD_BYTES_PER_REQUEST_BYTE: usize = 6;
/// The maximum number of entries in one allocation table.
const MAX_DELEGATIONS: usize = 16_384;

impl Controller {
    pub(super) fn check_network_fits(&self, network: &Network) -> Result<(), Refusal> {
        self.check_fits(network, Key::Network(network.id), "network", network, None)
    }

    pub(super) fn check_description_fits(
        &self,
        id: EndpointId,
        description: &Description,
    ) -> Result<(), Refusal> {
        description.check()?;
        let Some(local) = self.state().endpoints.get(id) else { return Ok(()) };
        let Description { name, aliases, service, labels } = description.clone();
        self.check_endpoint_fits(&Endpoint {
            name,
            aliases,
            service,
            labels,
            ..local.endpoint.clone()
        })
    }

    /// Checks that this host can publish `endpoint`, within its limits on endpoints and record
    /// sizes.
    pub(super) fn check_endpoint_fits(&self, endpoint: &Endpoint) -> Result<(), Refusal> {
        let Some(network) = self.cache.cluster.network(endpoint.network) else { return Ok(()) };
        let endpoints = &self.state().endpoints;
        let before = endpoints.get(endpoint.id).map(|local| &local.endpoint);
        let count = endpoints.by_id.len() + endpoints.orphans.len();
        if before.is_none() && !network.driver.is_local() && count >= Member::MAX_ENDPOINTS {
            return Err(exhausted(format!(
                "cannot attach {}: this host has reached the limit of {} endpoints; run the \
                 container on another host",
                endpoint.name,
                Member::MAX_ENDPOINTS
            )));
        }

        let key = Key::Endpoints(network.id, Bucket::of(endpoint.id));
        self.check_fits(network, key, "endpoint", endpoint, before)
    }

    /// Checks that this host can publish `parts` as the listing of the endpoint `id`.
    pub(super) fn check_listing_fits(
        &self,
        network: NetworkId,
        id: EndpointId,
        parts: &[Arc<ListingPart>],
    ) -> Result<(), Refusal> {
        let Some(network) = self.cache.cluster.network(network) else { return Ok(()) };
        let state = self.state();
        let growth =
            json_bytes(&parts).saturating_sub(state.listings.get(&id).map_or(0, json_bytes));
        if network.driver.is_local() || growth == 0 {
            return Ok(());
        }

        // Many listings arrive at once when the API is enabled, so count the unpublished ones too.
        let durable = &self.store.durable().listings;
        let unpublished =
            state.listings.iter().filter(|(id, parts)| durable.get(id) != Some(parts));
        let total_growth = growth + unpublished.map(|(_, parts)| json_bytes(parts)).sum::<usize>();

        let key = Key::Listings(network.id, Bucket::of(id));
        let may_add_record = true;
        self.check_growth(network, key, "listing", total_growth, may_add_record)
    }

    /// Checks that `service` can replace `before`. Also fails if a newer release has restricted
    /// `before` in a way that this agent cannot read.
    pub(super) fn check_service_fits(
        &self,
        network: &Network,
        service: &Service,
        before: Option<&Service>,
    ) -> Result<(), Refusal> {
        if before.is_some_and(Service::is_closed) {
            let message = "a newer version of weft has restricted this service or network; make \
                           the change on a host with that version, or upgrade this one";
            return Err(Refusal::conflict("network", message));
        }
        let key = Key::Services(network.id, Bucket::named(&service.name));
        self.check_fits(network, key, "service", service, before)
    }

    /// Checks that `policy` can be added to the `existing` policies.
    pub(super) fn check_policy_fits(
        &self,
        network: &Network,
        policy: &Policy,
        existing: &[&Policy],
    ) -> Result<(), Refusal> {
        // A copy of an existing policy always passes. Search for one only if that matters.
        match self.check_fits(network, Key::Policies(network.id), "policy", policy, None) {
            Err(_) if existing.contains(&policy) => Ok(()),
            outcome => outcome,
        }
    }

    /// Checks that the block owner's allocation table has room for a static address. Tables never
    /// shrink, but an address that was requested before needs no new entry.
    pub(super) fn check_address_fits(&self, network: &Network, unit: Unit) -> Result<(), Refusal> {
        let owner = Layout::after(network, self.cache.successors()).lender(unit);
        let table =
            owner.and_then(|owner| self.cache.cluster.member(owner)?.loans.get(&network.id));
        let Some(table) = table else { return Ok(()) };
        if table.loans.contains_key(&unit) {
            return Ok(());
        }

        if !network.driver.is_local() && table.loans.len() >= MAX_DELEGATIONS {
            return Err(exhausted(format!(
                "cannot allocate {unit}: its block owner has reached the limit of \
                 {MAX_DELEGATIONS} different addresses in network {}; reuse an earlier address, or \
                 let weft choose one",
                network.name
            )));
        }
        Ok(())
    }

    /// Checks that `item` can replace `before` in the group of `key`. A change that adds no bytes
    /// always passes, so that state above a limit can be reduced.
    fn check_fits<T: Serialize>(
        &self,
        network: &Network,
        key: Key,
        kind: &str,
        item: &T,
        before: Option<&T>,
    ) -> Result<(), Refusal> {
        let bytes = json_bytes(item);
        let growth = bytes.saturating_sub(before.map_or(0, json_bytes));
        if network.driver.is_local() || growth == 0 {
            return Ok(());
        }
        if bytes > MAX_ITEM_BYTES {
            let message = format!(
                "the {kind} is too large: {bytes} bytes as JSON (the limit is {MAX_ITEM_BYTES}); \
                 remove labels, aliases, addresses or ports"
            );
            return Err(Refusal::new(RefusalKind::Invalid, message));
        }
        self.check_growth(network, key, kind, growth, before.is_none())
    }

    /// Checks that the group of `key` and this node's quota have room for `growth` more bytes.
    fn check_growth(
        &self,
        network: &Network,
        key: Key,
        kind: &str,
        growth: usize,
        is_new: bool,
    ) -> Result<(), Refusal> {
        let publisher = &self.publisher;
        let limit = if publisher.group_bytes(key) + growth > MAX_GROUP_BYTES {
            format!("{MAX_GROUP_BYTES} bytes of {kind} records in network {}", network.name)
        } else if publisher.bytes() + growth > MAX_NODE_BYTES {
            format!("{MAX_NODE_BYTES} bytes of records")
        } else if is_new && publisher.records().len() >= MAX_NODE_RECORDS {
            format!("{MAX_NODE_RECORDS} records")
        } else {
            return Ok(());
        };

        Err(exhausted(format!(
            "cannot publish the {kind}: this host has reached the limit of {limit}; remove unused \
             containers, services, policies or networks"
        )))
    }

    /// Returns the JSON size of the new services that one request may have without passing a limit
    /// unnoticed. The checks count only the published records.
    pub(super) fn room_for_services(&self) -> usize {
        let free = if self.has_spare_quota() {
            MAX_GROUP_BYTES.saturating_sub(self.publisher.bytes())
        } else {
            0
        };
        (free / RECORD_BYTES_PER_REQUEST_BYTE).max(MAX_RECORD_BYTES)
    }

    /// Returns whether this node uses less than half of its quota, and so may store records that it
    /// does not need itself.
    pub(super) fn has_spare_quota(&self) -> bool {
        self.publisher.records().len() < Member::MAX_RECORDS / 2
            && self.publisher.bytes() < Member::MAX_BYTES / 2
    }
}

fn exhausted(message: String) -> Refusal {
    Refusal::new(RefusalKind::Conflict, message)
}
