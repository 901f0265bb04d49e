//! Stands in for the block owners during a dry run.
//!
//! No peer can respond to the copy of the controller. A service that waits for a VIP therefore does
//! without it, as long as the subnet has an address that the real controller could get.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
};

use weft_model::{Family, Network, NetworkId, Subnet};

use super::{
    Controller,
    pending::{Pending, WaitReason},
    service_batch::Preview,
};
use crate::{
    apply::Change,
    refusal::{Refusal, RefusalKind},
    request::{ServiceOrder, Vip},
};

/// The VIPs that a dry run has waived so far, in each subnet.
#[derive(Debug, Default)]
pub(super) struct WaivedVips(BTreeMap<(NetworkId, Family), Waived>);

#[derive(Debug, Default)]
struct Waived {
    dynamic: usize,
    fixed: BTreeSet<IpAddr>,
}

/// A pending change that waits for a VIP.
struct WaitingOrder<'a> {
    order: &'a mut ServiceOrder,
    preview: Preview,
}

impl Controller {
    /// Returns the network of the service that `changes` start with, if it has a free address for
    /// every one of them. Allocating its VIPs, each in time proportional to the number of leases,
    /// could then cause no refusal.
    pub(super) fn network_with_enough_vips(
        &self,
        changes: &[Change],
        waived: &WaivedVips,
    ) -> Option<NetworkId> {
        let Change::CreateService(first) = changes.first()? else { return None };
        let network = self.cache.cluster.find_network(&first.network)?;
        // An automatic VIP may take the address that a later change asks for.
        if self.spaces.of(network.id).is_none() || changes.iter().any(has_fixed_vip) {
            return None;
        }

        let none_waived = Waived::default();
        let has_room = network.pools.iter().all(|pool| {
            let family = pool.subnet.family();
            let in_subnet = waived.0.get(&(network.id, family)).unwrap_or(&none_waived);
            let free = self.free_addresses(network, family, in_subnet, changes.len());
            free.len() >= in_subnet.dynamic + changes.len()
        });
        has_room.then_some(network.id)
    }

    /// Lets the pending changes to services do without the VIPs for which they wait, and adds those
    /// to `waived`. Fails at the first change that could not get its VIP, which keeps waiting.
    pub(super) fn waive_awaited_vips(&mut self, waived: &mut WaivedVips) -> Result<(), Refusal> {
        let mut requests = mem::take(&mut self.requests.pending);

        let mut waiting = Vec::new();
        for (lease, order) in requests.iter_mut().flat_map(Pending::service_orders) {
            let Some(mut preview) = self.preview(order) else { continue };
            if let Err(WaitReason::Waits { .. }) = self.lease_vips(lease, &mut preview) {
                // Release the VIP of the other family, or it would be counted twice.
                self.release(Some(preview.network.id), lease);
                waiting.push(WaitingOrder { order, preview });
            }
        }
        let outcome = self.waive_vips(waiting, waived);

        self.requests.pending = requests;
        outcome
    }

    fn waive_vips(
        &self,
        waiting: Vec<WaitingOrder<'_>>,
        waived: &mut WaivedVips,
    ) -> Result<(), Refusal> {
        let order_count = waiting.len();
        let mut free_by_subnet = BTreeMap::new();
        for WaitingOrder { order, preview } in waiting {
            let network = &preview.network;
            for pool in &network.pools {
                let family = pool.subnet.family();
                let in_subnet = waived.0.entry((network.id, family)).or_default();
                let free = free_by_subnet.entry((network.id, family)).or_insert_with(|| {
                    self.free_addresses(network, family, in_subnet, order_count)
                });

                match fixed_address(&preview.change.vip, family) {
                    Some(ip) => {
                        // An agent that has just started may not have reached its peers yet.
                        if !self.is_warming_up() {
                            self.check_address_reachable(network, ip)?;
                        }
                        in_subnet.fixed.insert(ip);
                        free.remove(&ip);
                    }
                    None => in_subnet.dynamic += 1,
                }
                if in_subnet.dynamic > free.len() {
                    return Err(subnet_full(network, pool.subnet));
                }
            }
            remove_vip(order);
        }
        Ok(())
    }

    /// Returns the addresses that the real controller could get as dynamic VIPs. Stops once there
    /// are enough for the `waived` VIPs and for `more`.
    fn free_addresses(
        &self,
        network: &Network,
        family: Family,
        waived: &Waived,
        more: usize,
    ) -> BTreeSet<IpAddr> {
        let cluster = &self.cache.cluster;
        let mut view = cluster.space_view(network.id);
        // An agent that has just started may not have reached its peers yet.
        if self.is_warming_up() {
            view.live.extend(cluster.members().map(|member| member.id));
            view.live.extend(&network.lenders);
        }

        let machine = self.spaces.of(network.id).expect("a VIP was requested from this machine");
        let free = machine.obtainable(family, &view).filter(|ip| !waived.fixed.contains(ip));
        free.take(waived.dynamic + more).collect()
    }
}

fn has_fixed_vip(change: &Change) -> bool {
    match change {
        Change::CreateService(service) => matches!(service.vip, Vip::Addresses(_)),
        Change::UpdateService { update, .. } => matches!(update.vip, Some(Vip::Addresses(_))),
        _ => false,
    }
}

fn fixed_address(vip: &Vip, family: Family) -> Option<IpAddr> {
    let Vip::Addresses(addresses) = vip else { return None };
    addresses.iter().copied().find(|ip| Family::of(*ip) == family)
}

fn remove_vip(order: &mut ServiceOrder) {
    match order {
        ServiceOrder::Create(service) => service.vip = Vip::None,
        ServiceOrder::Update { update, .. } => update.vip = None,
        ServiceOrder::Publish { .. } | ServiceOrder::Unpublish { .. } | ServiceOrder::Remove(_) => {
        }
    }
}

fn subnet_full(network: &Network, subnet: Subnet) -> Refusal {
    let message = format!(
        "network {} has no free address left for this service's VIP: the rest of {subnet} is in \
         use, or in blocks that other nodes use or that unreachable nodes control; remove unused \
         services and containers, or use a network with a larger subnet",
        network.name
    );
    Refusal::new(RefusalKind::Unavailable, message)
}
