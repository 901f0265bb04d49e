//! Attaches and detaches a network's ports, and detects lost and orphaned ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use weft_desired::{PortTraffic, SandboxState};
use weft_model::{Chain, CollectTree as _, EndpointId, InterfaceName, MacvlanMode, differences};

use super::{Goal, NetworkKernel, Passes};
use crate::{
    AttachError, AttachSpec, Attached, OverlayNetwork, Parents, Table, Transport,
    sandbox::{
        attach::{self, SandboxLink},
        macvlan,
    },
    sys::{
        ipv6::has_ipv6,
        link::Link,
        netlink::Netlink,
        reconcile::{KernelError, KernelTable},
    },
    tables::{
        ports::{self, KernelPorts, Ports},
        vtep,
    },
};

impl NetworkKernel {
    /// Returns the existing ports, and the ports that disappeared since the last pass without a
    /// detach.
    pub(crate) fn compare_ports(
        &mut self,
    ) -> (BTreeSet<EndpointId>, Vec<(EndpointId, SandboxState)>) {
        let mut lost = Vec::new();
        match self.read_present() {
            Ok(present) => {
                let before = std::mem::replace(&mut self.present, present);
                let gone = differences(&before, &self.present)
                    .filter_map(|change| match change {
                        (id, Some(nsid), None) => Some((*id, *nsid)),
                        _ => None,
                    })
                    .collect();
                lost = self.sandbox_states(gone);
            }
            Err(error) => {
                tracing::warn!(network = %self.id, error = %Chain(&error), "failed to list the network's ports");
            }
        }
        (self.present.keys().copied().collect_tree(), lost)
    }

    /// Finds out whether the sandbox of each lost port still runs, given its nsid.
    fn sandbox_states(
        &mut self,
        lost: Vec<(EndpointId, Option<i32>)>,
    ) -> Vec<(EndpointId, SandboxState)> {
        if lost.is_empty() {
            return Vec::new();
        }
        let nsids = self.inside.nsids().unwrap_or_default();
        let host = self.inside.nsid(&self.host_namespace).ok().flatten();

        let mut states = Vec::new();
        for (endpoint, nsid) in lost {
            let state = match nsid {
                // The kernel releases an exited sandbox's nsid before it deletes the links.
                Some(nsid) if !nsids.contains(&nsid) => SandboxState::Ended,
                // A macvlan port counts as lost as soon as its sandbox's links cannot be listed.
                // For an exiting sandbox, that happens before the kernel releases the nsid.
                Some(nsid) if self.macvlan && self.inside.links_in(nsid).is_err() => {
                    SandboxState::Ended
                }
                // The veth's other end was still in the host's namespace, waiting for the container
                // engine to move it. No container is running with that port.
                Some(nsid) if host == Some(nsid) => SandboxState::Ended,
                Some(_) => SandboxState::Running,
                None => SandboxState::Ended,
            };
            states.push((endpoint, state));
        }
        states
    }

    /// Returns the traffic counters of each local endpoint.
    pub(crate) fn traffic(&mut self) -> Result<BTreeMap<EndpointId, PortTraffic>, KernelError> {
        let links = self.inside.links_with_traffic()?;
        let port = |link: &Link| {
            let endpoint = ports::port(link, None)?.0;
            // Read the received traffic from the container's end of the veth pair, because only
            // that end counts packets that the fast path delivers.
            let peer = link.peer.and_then(|index| self.inside.link_in(link.peer_nsid, index).ok());
            let received = peer.map_or(link.peer_traffic.received, |peer| peer.peer_traffic.sent);
            Some((endpoint, PortTraffic { received, ..link.peer_traffic }))
        };
        Ok(links.values().filter_map(port).collect_tree())
    }

    pub(crate) fn tap_drops(&mut self) -> Result<u64, KernelError> {
        Ok(self.inside.link(vtep::TAP)?.dropped)
    }

    fn read_present(&mut self) -> Result<BTreeMap<EndpointId, Option<i32>>, KernelError> {
        if self.macvlan {
            let found = macvlan::endpoints(&mut self.inside)?;
            return Ok(found.into_iter().map(|(id, nsid)| (id, Some(nsid))).collect_tree());
        }
        let ports = self.ports()?;
        Ok(ports.iter().map(|(id, port)| (*id, port.nsid)).collect_tree())
    }

    pub(super) fn ports(&mut self) -> Result<Arc<Ports>, KernelError> {
        KernelPorts { netlink: &mut self.inside, known: &mut self.cache.ports }.read()
    }

    /// Deletes ports that are unwanted in two consecutive calls. A killed agent may have left them
    /// behind.
    pub(crate) fn remove_orphans(&mut self, network: Option<&OverlayNetwork>) {
        // Ignore a read error, because the next pass reports it.
        let Ok(present) = self.read_present() else { return };
        let orphans = present.into_keys().filter(|id| !is_wanted(network, id)).collect_tree();
        let before = std::mem::replace(&mut self.orphans, orphans);

        for endpoint in before.intersection(&self.orphans.clone()).copied() {
            match self.detach(endpoint) {
                Ok(()) => {
                    tracing::warn!(network = %self.id, %endpoint, "deleted orphaned port that belongs to no local endpoint");
                }
                Err(error) => {
                    tracing::warn!(network = %self.id, %endpoint, error = %Chain(&error), "failed to delete orphaned port");
                }
            }
        }
    }

    /// Deletes the unknown ports that an engine has handed back. Docker returns a stopped
    /// container's interface to the host, and expects the driver to delete it.
    pub(crate) fn remove_returned(&mut self, network: Option<&OverlayNetwork>) {
        let unknown = self.present.keys().filter(|id| !is_wanted(network, id));
        let names: Vec<_> = unknown.map(|id| attach::temporary_name(*id)).collect();
        if names.is_empty() {
            return;
        }

        // Do not detach the ports, so that the next pass reports them as lost.
        let deleted = Netlink::in_host(&self.host_namespace)
            .and_then(|mut host| names.iter().try_for_each(|name| host.delete_link(name)));
        if let Err(error) = deleted {
            tracing::warn!(network = %self.id, error = %Chain(&error), "failed to delete a returned interface");
        }
    }

    /// Attaches a sandbox, and returns the result with the outcome of the passes that it ran.
    ///
    /// The veth pair is created first. A pass then gives the port its FDB entries and firewall
    /// rules. The sandbox's end is configured last, so that it cannot send before they exist.
    pub(crate) fn attach(
        &mut self,
        goal: &Goal<'_>,
        spec: &AttachSpec,
    ) -> (Result<Attached, AttachError>, Passes) {
        if let Some(prefix) = spec.addresses.iter().find(|at| at.ip.is_ipv6() && !has_ipv6()) {
            return (Err(AttachError::NoIpv6 { ip: prefix.ip }), Passes::new());
        }
        if let Transport::Macvlan { parent, mode, mtu } = goal.network.transport {
            let passes = self.reconcile(goal);
            let ready = self.readiness(&passes, &[Table::Links]);
            return (ready.and_then(|()| self.attach_to_parent(parent, mode, mtu, spec)), passes);
        }

        // Create the network's links first, unless the last pass succeeded. If they were deleted
        // since, the next pass recreates them.
        let setup_passes = if self.settled { Passes::new() } else { self.reconcile(goal) };
        if let Err(error) = self.readiness(&setup_passes, &[Table::Links]) {
            return (Err(error), setup_passes);
        }

        let sandbox_link = match self.ensure_veth(goal.network, spec) {
            Ok(sandbox_link) => sandbox_link,
            // Run the pass even though the attach failed, because the desired state may have
            // changed.
            Err(error) => return (Err(error), merge(setup_passes, self.reconcile(goal))),
        };

        let passes = self.protect_new_port(goal);
        let protected = self.readiness(&passes, PROTECTION);
        let result = protected.and_then(|()| sandbox_link.configure(spec, &mut self.inside));
        let passes = merge(setup_passes, passes);
        match result {
            Ok(()) => {
                let SandboxLink { ifname, host_ifname, .. } = sandbox_link;
                (Ok(Attached { ifname, host_ifname }), passes)
            }
            // Roll back a port that this call has created, and let a pass remove its entries.
            Err(error) if sandbox_link.new => {
                if let Err(error) = self.detach(spec.endpoint) {
                    let port = &sandbox_link.host_ifname;
                    tracing::warn!(%port, error = %Chain(&error), "failed to delete port after a failed attach");
                }
                (Err(error), merge(passes, self.reconcile(goal)))
            }
            Err(error) => (Err(error), passes),
        }
    }

    /// Creates or finds the endpoint's veth pair, and adds its port to the cached list. If either
    /// step fails, discards that list, so that the next pass reads it again.
    fn ensure_veth(
        &mut self,
        network: &OverlayNetwork,
        spec: &AttachSpec,
    ) -> Result<SandboxLink, AttachError> {
        let Self { inside, namespace, host_namespace, cache, .. } = self;
        let link = SandboxLink::ensure(spec, network, inside, namespace, host_namespace);
        let is_cached = link
            .as_ref()
            .is_ok_and(|link| ports::learn(&mut cache.ports, &link.host_ifname, inside).is_ok());
        if !is_cached {
            cache.ports = None;
        }
        link
    }

    /// Runs the pass that gives a new port its FDB entries and firewall rules.
    fn protect_new_port(&mut self, goal: &Goal<'_>) -> Passes {
        let mut passes = self.reconcile(goal);
        if self.readiness(&passes, PROTECTION).is_err() {
            // Retry once: another sandbox that exits during a pass takes its port with it, which
            // makes the operations on that port fail.
            self.cache.ports = None;
            passes = merge(passes, self.reconcile(goal));
        }
        passes
    }

    /// Fails with the first error that `passes` have in `tables`.
    fn readiness(&self, passes: &Passes, tables: &[Table]) -> Result<(), AttachError> {
        let error = tables.iter().find_map(|table| passes.get(table)?.errors.first());
        error.map_or(Ok(()), |error| {
            Err(AttachError::NotReady { network: self.id, reason: Chain(error).to_string() })
        })
    }

    fn attach_to_parent(
        &mut self,
        parent: Option<InterfaceName>,
        mode: MacvlanMode,
        mtu: Option<u16>,
        spec: &AttachSpec,
    ) -> Result<Attached, AttachError> {
        let parent = match parent {
            Some(name) => Parents::new(self.host_namespace.clone()).find_fitting(name, mtu)?,
            None => macvlan::ensure_segment(&self.namespace, mtu)
                .map_err(attach::kernel(spec.endpoint, "create the substitute macvlan parent"))?,
        };
        macvlan::ensure(macvlan::Attachment {
            spec,
            mode,
            mtu,
            parent,
            namespace: &self.namespace,
            inside: &mut self.inside,
            host: &self.host_namespace,
        })
    }

    /// Deletes both ends of an endpoint's port. Succeeds if the port does not exist.
    pub(crate) fn detach(&mut self, endpoint: EndpointId) -> Result<(), KernelError> {
        if self.macvlan {
            macvlan::delete(&mut self.inside, endpoint)?
        } else {
            let name = ports::host_name(endpoint);
            self.inside.delete_link_quickly(&self.namespace, &name)?;
        }
        self.present.remove(&endpoint);
        if let Some(ports) = &mut self.cache.ports {
            Arc::make_mut(ports).remove(&endpoint);
        }
        Ok(())
    }
}

fn is_wanted(network: Option<&OverlayNetwork>, port: &EndpointId) -> bool {
    network.is_some_and(|network| network.provisional || network.ports.contains_key(port))
}

/// The tables that must be applied before a new port may send.
const PROTECTION: &[Table] = &[Table::Links, Table::Ports, Table::Fdb, Table::Rules];

/// Merges two rounds of passes. Operation counts add up, and the later round's errors replace the
/// earlier ones.
pub(crate) fn merge(mut earlier: Passes, later: Passes) -> Passes {
    for (table, pass) in later {
        let entry = earlier.entry(table).or_default();
        entry.applied += pass.applied;
        entry.errors = pass.errors;
    }
    earlier
}
