//! Creates, encrypts and removes networks, and cleans up the state of removed networks.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use weft_model::{CollectTree as _, Label, Macvlan, Network, NetworkId};
use weft_shell::command;

use super::{Controller, event::KernelWork};
use crate::{
    cluster::lookup,
    networks::{
        definition::{self, DEFAULT_BRIDGE, define_default_bridge},
        encryption,
    },
    refusal::{Refusal, RefusalKind},
    request::{Answer, CreateNetwork, RequestId},
    state::Networks,
};

/// The time in seconds for which IPAM state is kept after a network is removed as unused, in case a
/// concurrent attach revives the network.
const UNUSED_GRACE_SECONDS: u64 = 10;

impl Controller {
    /// Creates a network. For a macvlan network with a parent interface, starts a check of that
    /// interface first.
    pub(super) fn begin_create(&mut self, id: RequestId, request: CreateNetwork) {
        let network = match self.define(&request) {
            Ok(network) => network,
            Err(refusal) => return self.answer(id, Err(refusal)),
        };
        let Some(Macvlan { parent: Some(parent), mode }) = network.options.macvlan else {
            let created = self.add_network(network);
            return self.answer(id, Ok(Answer::Network(created)));
        };
        let mtu = network.options.mtu;
        self.kernel_ops.parents_checked.insert(id, (parent, request));
        self.kernel(KernelWork::CheckParent { request: id, parent, mode, mtu });
    }

    /// Completes the creation of a macvlan network once its parent interface has been checked. On
    /// success, `outcome` holds the host's addresses on that link, which the network reserves.
    pub(super) fn finish_parent(&mut self, id: RequestId, outcome: Result<Vec<IpAddr>, Refusal>) {
        let Some((_, request)) = self.kernel_ops.parents_checked.remove(&id) else { return };
        let defined = outcome.and_then(|host_ips| {
            self.define(&definition::reserve_host_addresses(request, &host_ips))
        });
        let created = defined.map(|network| Answer::Network(self.add_network(network)));
        self.answer(id, created);
    }

    /// Creates an overlay network, and lets the caller create the next one before it reconciles.
    pub(super) fn create_in_batch(&mut self, request: &CreateNetwork) -> Result<(), Refusal> {
        let network = self.define(request)?;
        Arc::make_mut(&mut self.cache.cluster).list_network(network.clone());
        self.add_network(network);
        Ok(())
    }

    /// Validates `request` and returns the new network's definition, without storing it.
    fn define(&mut self, request: &CreateNetwork) -> Result<Network, Refusal> {
        let fresh = self.fresh_network_id();
        let me = self.config.host.me;
        let cluster = &self.cache.cluster;
        let request = definition::with_subnet_by_name(request, cluster);
        let mut network = definition::define(&request, fresh, me, cluster, self.now.unix)?;

        // Apply the default only now, so that it does not affect the id. If hosts with different
        // records create the network at once, their copies then merge, and encryption wins.
        if network.lacks_encryption_choice() && encryption::is_default(cluster) {
            network.encrypted = true;
        }
        self.check_network_fits(&network)?;
        Ok(network)
    }

    /// Creates the predefined host-local `bridge` network.
    pub(super) fn create_default_bridge(&mut self) -> Result<(), Refusal> {
        let fresh = self.fresh_network_id();
        let me = self.config.host.me;
        let cluster = &self.cache.cluster;
        let network = define_default_bridge(fresh, me, cluster, self.now.unix)?;
        self.add_network(network);
        Ok(())
    }

    /// Returns whether the `bridge` network is in the local state, which can be ahead of the
    /// derived cluster.
    pub(super) fn has_default_bridge(&self) -> bool {
        let is_default = |network: &Network| network.name.as_str() == DEFAULT_BRIDGE;
        let mut networks = self.state().networks.by_id.values();
        networks.any(|network| network.driver.is_local() && is_default(network))
    }

    fn add_network(&mut self, network: Network) -> NetworkId {
        let Network { id, driver, .. } = network;
        tracing::info!(
            network = %network.name,
            %id,
            %driver,
            vni = %network.vni,
            "network created"
        );
        self.store.state_mut().networks.by_id.insert(id, network);
        self.cache.invalidate();
        id
    }

    /// Turns on encryption by publishing an encrypted copy of the network's definition. Agents of
    /// every release prefer that copy to an unencrypted one.
    pub(super) fn encrypt_network(&mut self, network: &str) -> Result<NetworkId, Refusal> {
        let cluster = &self.cache.cluster;
        let network = encryption::encrypted(cluster, lookup::network(cluster, network)?)?;
        self.store_encryption_choice(network)
    }

    pub(super) fn choose_clear_text(&mut self, network: &str) -> Result<NetworkId, Refusal> {
        let network = encryption::with_clear_text(lookup::network(&self.cache.cluster, network)?)?;
        self.store_encryption_choice(network)
    }

    /// Stores the changed definition of `network`. Keeps a transient network from now on, because its
    /// container engine would create it again without the choice.
    fn store_encryption_choice(&mut self, network: Network) -> Result<NetworkId, Refusal> {
        let id = network.id;
        if !self.state().networks.by_id.contains_key(&id) {
            self.check_network_fits(&network)?;
        }
        if network.options.transient {
            self.keep_network(&network)?;
        }

        tracing::info!(network = %network.name, %id, encrypted = network.encrypted, "network encryption chosen");
        self.store.state_mut().networks.by_id.insert(id, network);
        self.cache.invalidate();
        Ok(id)
    }

    /// Removes a network with its services and policies. Without `force`, fails if the network has
    /// endpoints.
    pub(super) fn remove_network(&mut self, network: &str, force: bool) -> Result<(), Refusal> {
        let id = self.find_network(network)?;
        let network =
            self.cache.cluster.network(id).cloned().expect("the network was just looked up");
        let users = self.users(id);
        if !force && !users.is_empty() {
            return Err(Refusal::new(
                RefusalKind::Conflict,
                format!(
                    "cannot remove network {}: it is in use by {}; detach the endpoints first, \
                     or run `{}`",
                    network.name,
                    users.join(", "),
                    command!("weft network rm --force {}", network.name)
                ),
            ));
        }

        let deleted: Vec<_> = self.cache.cluster.declarations(id).map(Label::as_str).collect();
        tracing::info!(network = %network.name, %id, ?deleted, "network removed");
        let now = self.now.unix;
        let networks = &mut self.store.state_mut().networks;
        // Peers never see a host-local network, so only other networks need a tombstone.
        if network.driver.is_local() {
            networks.ended.insert(id);
        } else {
            networks.removed.insert(id, now);
        }
        self.cache.invalidate();
        Ok(())
    }

    /// Removes a network created by a container engine, unless any host has an endpoint, service or
    /// policy in it or this host has reserved an address. A concurrent attach, service or policy
    /// revives the network.
    pub(super) fn end_network(&mut self, id: NetworkId) {
        let cluster = &self.cache.cluster;
        let Some(network) = cluster.network(id).filter(|network| network.options.transient) else {
            return;
        };

        let is_reserved = self.spaces.of(id).is_some_and(|space| space.leases().next().is_some());
        // Keep the network while it has services or policies, and until every member has seen their
        // removal. Removing the network also deletes their tombstones, so they could reappear if
        // the network were revived.
        let is_declared =
            cluster.declarations(id).next().is_some() || self.has_unsettled_removals(id);
        if is_reserved || is_declared || !self.users(id).is_empty() {
            return;
        }

        tracing::info!(network = %network.name, %id, "removed unused network");
        let now = self.now.unix;
        let networks = &mut self.store.state_mut().networks;
        networks.removed.insert(id, now);
        networks.unused.insert(id);
        self.cache.invalidate();
    }

    /// Lists the endpoints of `network` as `NAME on HOST`, including local endpoints that are not
    /// published yet.
    fn users(&self, network: NetworkId) -> Vec<String> {
        let me = self.config.host.me;
        let cluster = &self.cache.cluster;

        let local = self.state().endpoints.of(network).map(|local| (&local.endpoint, me));
        let remote = cluster
            .endpoints(network)
            .filter(|placed| placed.node != me)
            .map(|placed| (placed.endpoint, placed.node));
        local
            .chain(remote)
            .map(|(endpoint, node)| format!("{} on {}", endpoint.name, cluster.node_name(node)))
            .collect()
    }

    /// Detaches the local endpoints of removed networks, then deletes those networks' IPAM state
    /// and uplinks.
    pub(super) fn drop_removed_networks(&mut self) {
        let state = self.state();
        let present = state.spaces.keys().chain(state.networks.uplinks.keys()).copied();
        let present = present.chain(state.endpoints.networks());
        let removed: BTreeSet<NetworkId> = present
            .filter(|id| self.cache.cluster.is_removed(*id) && !self.may_be_revived(*id))
            .collect_tree();

        for id in removed {
            let endpoints: Vec<_> =
                self.state().endpoints.of(id).map(|local| local.endpoint.id).collect();
            for endpoint in &endpoints {
                self.begin_detach(*endpoint);
            }
            // Delete the network's state only once it has no endpoints. Detaching is asynchronous,
            // so that may take until a later pass.
            if endpoints.is_empty() {
                let state = self.store.state_mut();
                state.spaces.remove(&id);
                state.networks.uplinks.remove(&id);
                self.spaces.remove(id);
            }
        }

        if !self.state().networks.ended.is_empty() {
            self.store.state_mut().forget_ended();
        }
        self.expire_network_tombstones();
        self.release_parents();
    }

    /// Returns whether a network was removed as unused so recently that a concurrent attach on
    /// another node may still revive it.
    fn may_be_revived(&self, id: NetworkId) -> bool {
        let Networks { removed, unused, .. } = &self.state().networks;
        let Some(removed_at) = removed.get(&id) else { return false };
        unused.contains(&id) && self.now.unix < removed_at.saturating_add(UNUSED_GRACE_SECONDS)
    }

    /// Deletes the VLAN interfaces that weft created for networks that no longer exist. A later
    /// attach recreates a VLAN if it needs one.
    fn release_parents(&mut self) {
        let networks = self.state().networks.by_id.values();
        let of_networks = networks.filter_map(|network| network.options.macvlan?.parent);
        let checked = self.kernel_ops.parents_checked.values().map(|(parent, _)| *parent);
        let wanted: BTreeSet<_> = of_networks.chain(checked).collect_tree();
        let may_have_unused = match self.kernel_ops.parents.replace(wanted.clone()) {
            Some(previous) => !previous.is_subset(&wanted),
            // In the first pass, clean up after the previous agent run.
            None => true,
        };
        if may_have_unused {
            self.kernel(KernelWork::ReleaseParents(wanted));
        }
    }
}
