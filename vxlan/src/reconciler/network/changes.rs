//! Narrows a pass to the endpoints that have changed since the last one.
//!
//! The kernel entries for a MAC or IP address depend only on the network's settings and on the
//! endpoints that have the address. A pass can therefore run the usual planners on a copy of the
//! network that lacks all other endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use weft_desired::{EgressPolicy, UplinkPools};
use weft_model::{CollectTree as _, MacAddr, changed_keys, differences};

use crate::{
    Connection, NetworkPolicy, OverlayNetwork, Port,
    rules::{block_decisions, has_policies, targets_collide},
    tables::{
        ports::Ports,
        scope::{Part, Scope},
    },
};

/// The inputs of the last pass, kept only if it succeeded. The next pass compares its own inputs
/// with them to find the changed endpoints.
#[derive(Debug)]
pub(super) struct Baseline {
    pub(super) network: Arc<OverlayNetwork>,
    pub(super) ports: Ports,
    pub(super) pools: UplinkPools,
    /// The count of other programs' nftables transactions before the pass.
    pub(super) foreign_transactions: u32,
}

/// The changed endpoints, and every other endpoint that shares a MAC or IP address with them.
#[derive(Debug)]
pub(super) struct Changes {
    scope: Scope,
    before: Excerpt,
    after: Excerpt,
}

/// A network's settings, with only some of its endpoints and ports.
#[derive(Debug)]
struct Excerpt {
    network: OverlayNetwork,
    ports: Ports,
}

impl Changes {
    /// Returns the previous state of the changed endpoints, which the kernel still has.
    pub(super) fn before(&self) -> Part<'_> {
        Part { scope: &self.scope, network: &self.before.network, ports: &self.before.ports }
    }

    pub(super) fn after(&self) -> Part<'_> {
        Part { scope: &self.scope, network: &self.after.network, ports: &self.after.ports }
    }
}

impl Baseline {
    /// Returns the changes that lead to `network` and `ports`, or `None` if they need a full pass.
    pub(super) fn changes(&self, network: &OverlayNetwork, ports: &Ports) -> Option<Changes> {
        // Require a full pass if a setting has changed, or if the network is provisional and so may
        // have kernel entries that belong to no known endpoint.
        if network.provisional || !has_same_settings(&self.network, network) {
            return None;
        }

        let versions = [(&*self.network, &self.ports), (network, ports)];
        let mut addresses = Addresses::changed(versions);
        while addresses.extend_to_sharers(versions) {}
        let scope = Scope::Only { macs: addresses.macs, ips: addresses.ips };

        let before = independent_excerpt(&self.network, &self.ports, &scope)?;
        let after = independent_excerpt(network, ports, &scope)?;
        Some(Changes { scope, before, after })
    }

    /// Returns the ports after `changes`, without copying the unchanged ones.
    pub(super) fn into_ports(mut self, changes: Changes) -> Ports {
        for endpoint in changes.before.ports.keys() {
            self.ports.remove(endpoint);
        }
        self.ports.extend(changes.after.ports);
        self.ports
    }
}

/// Returns the excerpt for `scope`, unless its rules depend on the endpoints outside it.
fn independent_excerpt(network: &OverlayNetwork, ports: &Ports, scope: &Scope) -> Option<Excerpt> {
    let excerpt = restrict(network, ports, scope);
    if has_policies(&excerpt.network) != has_policies(network) {
        return None;
    }
    // The rules identify a port's IPv6 addresses by a short key. If two keys collide, the rules for
    // one port depend on another port, which may be outside the excerpt.
    if !excerpt.ports.is_empty() && targets_collide(ports.values().map(|port| &port.identity)) {
        return None;
    }
    Some(excerpt)
}

/// The network and its ports, before and after the change.
type Versions<'a> = [(&'a OverlayNetwork, &'a Ports); 2];

#[derive(Default)]
struct Addresses {
    macs: BTreeSet<MacAddr>,
    ips: BTreeSet<IpAddr>,
}

impl Addresses {
    /// Collects the addresses in all entries that differ.
    fn changed([(old, old_ports), (new, new_ports)]: Versions<'_>) -> Self {
        let mut changed = Self::default();
        for (_, old, new) in differences(old_ports, new_ports) {
            old.into_iter()
                .chain(new)
                .for_each(|port| changed.add(port.identity.mac, &port.identity.ips));
        }
        for (_, old, new) in differences(&old.ports, &new.ports) {
            old.into_iter().chain(new).for_each(|port| changed.add(port.mac, &port.ips));
        }
        changed.macs.extend(changed_keys(&old.remotes, &new.remotes));

        let old = &old.policy;
        let new = &new.policy;
        changed.macs.extend(changed_keys(&old.egress.groups, &new.egress.groups));
        changed.ips.extend(changed_keys(&old.groups, &new.groups));
        changed.ips.extend(changed_keys(&old.owners, &new.owners));
        let connections = changed_keys(&old.denied, &new.denied)
            .chain(changed_keys(&old.audited, &new.audited))
            .chain(changed_keys(&old.allowed_by, &new.allowed_by))
            .chain(old.allowed.symmetric_difference(&new.allowed).copied());
        changed.ips.extend(connections.map(|connection| connection.to));
        // Turning host access on or off changes a setting, which needs a full pass anyway.
        if let (Some(old), Some(new)) = (&old.host_access, &new.host_access) {
            changed.ips.extend(old.symmetric_difference(new));
        }
        changed
    }

    /// Finds the endpoints that have a MAC or IP address in this set, and adds all of their
    /// addresses. Returns whether the set has grown.
    fn extend_to_sharers(&mut self, versions: Versions<'_>) -> bool {
        let count = self.macs.len() + self.ips.len();
        if count == 0 {
            return false;
        }

        for (network, ports) in versions {
            let local = ports.values().map(|port| &port.identity).chain(network.ports.values());
            let remote = network.remotes.iter().map(|(mac, remote)| (mac, &remote.ips));
            for (mac, ips) in local.map(|port| (&port.mac, &port.ips)).chain(remote) {
                if self.macs.contains(mac) || ips.iter().any(|ip| self.ips.contains(ip)) {
                    self.add(*mac, ips);
                }
            }
        }
        self.macs.len() + self.ips.len() > count
    }

    fn add(&mut self, mac: MacAddr, ips: &BTreeSet<IpAddr>) {
        self.macs.insert(mac);
        self.ips.extend(ips);
    }
}

/// Returns whether two versions of a network differ only in entries for single endpoints. Policy
/// decisions on port ranges (blocks) count as settings, because each needs its own nftables chain.
fn has_same_settings(old: &OverlayNetwork, new: &OverlayNetwork) -> bool {
    let none = Scope::Only { macs: BTreeSet::new(), ips: BTreeSet::new() };
    let settings = |network| restrict(network, &Ports::new(), &none).network;
    let EgressPolicy { groups: _, classes, decisions } = &old.policy.egress;
    (classes, decisions) == (&new.policy.egress.classes, &new.policy.egress.decisions)
        && has_policies(old) == has_policies(new)
        && block_decisions(&old.policy) == block_decisions(&new.policy)
        && settings(old) == settings(new)
}

/// Copies the settings of `network` and the entries in `scope`. Omits the egress ranges and their
/// verdicts, which are large and belong to no endpoint.
fn restrict(network: &OverlayNetwork, ports: &Ports, scope: &Scope) -> Excerpt {
    let policy = &network.policy;
    // A policy entry belongs to the endpoint at its destination address.
    let is_to = |connection: &Connection| scope.has_ip(&connection.to);
    let in_scope =
        |ips: &BTreeSet<IpAddr>| ips.iter().copied().filter(|ip| scope.has_ip(ip)).collect_tree();
    let verdicts = |entries| filtered(entries, |connection, _| is_to(connection));
    let policy = NetworkPolicy {
        groups: scope.by_ip(&policy.groups),
        denied: verdicts(&policy.denied),
        audited: verdicts(&policy.audited),
        allowed: policy.allowed.iter().copied().filter(is_to).collect_tree(),
        allowed_by: verdicts(&policy.allowed_by),
        egress: EgressPolicy { groups: scope.by_mac(&policy.egress.groups), ..Default::default() },
        verdicts: policy.verdicts.clone(),
        drops_multicast: policy.drops_multicast,
        record: policy.record,
        owners: scope.by_ip(&policy.owners),
        host_access: policy.host_access.as_ref().map(in_scope),
    };

    let network = OverlayNetwork {
        name: network.name.clone(),
        gateways: network.gateways.clone(),
        vips: network.vips.clone(),
        policy,
        remotes: scope.by_mac(&network.remotes),
        forwarders: network.forwarders.clone(),
        floating: network.floating.clone(),
        flood: network.flood.clone(),
        ports: filtered(&network.ports, |_, port: &Port| scope.has_mac(&port.mac)),
        uplink: network.uplink.clone(),
        ingress: network.ingress.clone(),
        ..*network
    };
    Excerpt { network, ports: filtered(ports, |_, port| scope.has_mac(&port.identity.mac)) }
}

fn filtered<K: Copy + Ord, V: Clone>(
    entries: &BTreeMap<K, V>,
    keep: impl Fn(&K, &V) -> bool,
) -> BTreeMap<K, V> {
    let kept = entries.iter().filter(|(key, value)| keep(key, value));
    kept.map(|(key, value)| (*key, value.clone())).collect_tree()
}

#[cfg(test)]
mod tests;
