//! Changes many services with one write, because every write makes each host derive the whole
//! network again.
//!
//! A change may have to wait for a port scan or for the delegation of a VIP. A batch first waits
//! for everything that its changes need, with one scan and one request to the block owners. It
//! then makes the changes in a single step, so a cancelled batch has changed nothing.
//!
//! The block owners count a VIP as unused until its service is published, and limit each node's
//! unused addresses. A batch that reaches this allowance would wait for itself. It therefore makes
//! only its leading changes, and the client sends the rest again.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use weft_desired::HostPort;
use weft_model::{EndpointId, Network};

use super::{
    Controller,
    pending::{BatchedOrder, PendingRequest, WaitReason},
    port_scan::{PortScan, PortUse},
    services::ports_to_scan,
};
use crate::{
    request::{RequestId, ServiceKey, ServiceOrder, Vip},
    services::definition::{Change, changed, check},
};

/// The expected result of a change that creates or updates a service.
pub(super) struct Preview {
    pub(super) network: Arc<Network>,
    pub(super) change: Change,
    new_ports: Vec<HostPort>,
}

impl Controller {
    pub(super) fn enqueue_services(&mut self, request: RequestId, orders: Vec<ServiceOrder>) {
        let orders = orders
            .into_iter()
            .map(|order| BatchedOrder { lease: self.fresh_endpoint_id(), order })
            .collect();
        self.enqueue(request, PendingRequest::Services(orders));
    }

    /// Makes the changes in order until one fails, and returns the number made. Changes nothing
    /// while a port or a VIP is still worth waiting for.
    pub(super) fn grant_services(
        &mut self,
        orders: &[BatchedOrder],
        waited: Duration,
        scan: &PortScan,
    ) -> Result<usize, WaitReason> {
        self.prepare_services(orders, waited, scan)?;

        let mut declared = self.declared_ports();
        let mut made = 0;
        for BatchedOrder { lease, order } in orders {
            match self.grant_service(*lease, order, scan, &mut declared) {
                Ok(_) => made += 1,
                // Let the first change wait or time out as it would alone.
                Err(wait @ WaitReason::Waits { .. }) if made == 0 => return Err(wait),
                Err(_) => break,
            }
        }
        self.release_spare_vips(orders);
        Ok(made)
    }

    /// Has the new ports of all changes scanned, and then leases their VIPs. Fails with the reason
    /// to wait, if there is one.
    fn prepare_services(
        &mut self,
        orders: &[BatchedOrder],
        waited: Duration,
        scan: &PortScan,
    ) -> Result<(), WaitReason> {
        let previews: Vec<Preview> =
            orders.iter().map_while(|batched| self.preview(&batched.order)).collect();

        let ports = previews.iter().flat_map(|preview| &preview.new_ports);
        let unscanned: BTreeSet<HostPort> =
            ports.filter(|port| scan.of(port) == PortUse::Unknown).copied().collect();
        if !unscanned.is_empty() {
            return Err(WaitReason::PortsUnknown(unscanned));
        }

        // Continue after a VIP that must be delegated, so that the block owners see the whole
        // demand at once.
        let mut first_wait = None;
        for (batched, mut preview) in orders.iter().zip(previews) {
            match self.lease_vips(batched.lease, &mut preview) {
                Ok(()) => {}
                Err(wait @ WaitReason::Waits { timeout, .. })
                    if waited < timeout && !self.is_denied_addresses(&preview.network) =>
                {
                    first_wait.get_or_insert(wait);
                }
                Err(_) => break,
            }

            // The owners delegate fixed addresses in their own order, so asking for more than the
            // allowance could leave the first change without its VIP.
            let is_fixed = matches!(preview.change.vip, Vip::Addresses(_));
            if first_wait.is_some() && is_fixed && !self.may_request_address(&preview.network) {
                break;
            }
        }
        first_wait.map_or(Ok(()), Err)
    }

    /// Returns whether the block owners deny this node's request, because it holds too many unused
    /// addresses.
    fn is_denied_addresses(&self, network: &Network) -> bool {
        self.cache.cluster.refused(network).contains_key(&self.config.host.me)
    }

    fn may_request_address(&self, network: &Network) -> bool {
        let view = self.cache.cluster.space_view(network.id);
        self.spaces.of(network.id).is_some_and(|machine| machine.may_request_address(&view))
    }

    /// Returns the result of `order`, or `None` if it removes a service or is invalid.
    pub(super) fn preview(&self, order: &ServiceOrder) -> Option<Preview> {
        let network = self.network_of(&order.name(), order).ok()?;
        let order = &self.bind_order(&network, order).ok()?;
        let current = self.current(&ServiceKey { network: network.id, name: order.name().service });
        let change = changed(current.as_ref(), order, &network).ok()??;
        check(&change.service, &change.vip, &network).ok()?;

        let before = current.map_or_default(|service| service.published);
        let new_ports = ports_to_scan(&change.service, &before);
        Some(Preview { network, change, new_ports })
    }

    pub(super) fn lease_vips(
        &mut self,
        lease: EndpointId,
        preview: &mut Preview,
    ) -> Result<(), WaitReason> {
        let Change { service, vip } = &mut preview.change;
        self.allocate_vips(lease, vip, &preview.network, service)
    }

    /// Releases the VIPs that were leased or requested for `orders`, and that no service has got.
    pub(super) fn release_spare_vips(&mut self, orders: &[BatchedOrder]) {
        for BatchedOrder { lease, .. } in orders {
            if !self.state().services.vips.contains_key(lease) {
                self.release(None, *lease);
            }
        }
    }
}
