//! The ports of a network: attached, detached, lost and left over.

use std::collections::{BTreeMap, BTreeSet};

use weft_desired::{PortTraffic, SandboxState};
use weft_model::{Chain, EndpointId, InterfaceName, MacvlanMode};

use super::{Goal, NetworkKernel, Passes};
use crate::{
    AttachSpec, Attached, OverlayNetwork, Parents, Table, Transport,
    reconciler::supervisor::QueryError,
    sandbox::{
        attach::{self, AttachError, SandboxLink},
        macvlan,
    },
    sys::{
        link::Link,
        reconcile::{KernelError, KernelTable},
    },
    tables::ports::{self, KernelPorts, Ports},
};

impl NetworkKernel {
    /// The ports that are there, and those that have gone since the last pass without being detached.
    pub(crate) fn compare_ports(
        &mut self,
    ) -> (BTreeSet<EndpointId>, Vec<(EndpointId, SandboxState)>) {
        let mut lost = Vec::new();
        match self.read_present() {
            Ok(present) => {
                let before = std::mem::replace(&mut self.present, present);
                let gone: Vec<_> =
                    before.iter().filter(|(id, _)| !self.present.contains_key(id)).collect();
                if !gone.is_empty() {
                    // The kernel takes a number back before it removes what is in the sandbox.
                    let nsids = self.inside.nsids().unwrap_or_default();
                    let host = self.inside.nsid(&self.host_namespace).ok().flatten();
                    let state = |nsid: &Option<i32>| match nsid {
                        // In the host's namespace it waited for an engine, and nobody was connected.
                        Some(nsid) if nsids.contains(nsid) && host != Some(*nsid) => {
                            SandboxState::Running
                        }
                        _ => SandboxState::Ended,
                    };
                    lost.extend(gone.into_iter().map(|(id, nsid)| (*id, state(nsid))));
                }
            }
            Err(error) => {
                tracing::warn!(network = %self.id, error = %Chain(&error), "failed to list the ports");
            }
        }
        (self.present.keys().copied().collect(), lost)
    }

    /// What the containers have received and sent.
    pub(crate) fn traffic(&mut self) -> Result<BTreeMap<EndpointId, PortTraffic>, QueryError> {
        let links = self.inside.links_with_traffic().map_err(KernelError::from)?;
        let port = |link: &Link| Some((ports::port(link, None)?.0, link.peer_traffic));
        Ok(links.values().filter_map(port).collect())
    }

    fn read_present(&mut self) -> Result<BTreeMap<EndpointId, Option<i32>>, KernelError> {
        if self.macvlan {
            let found = macvlan::endpoints(&mut self.inside)?;
            return Ok(found.into_iter().map(|(id, nsid)| (id, Some(nsid))).collect());
        }
        let ports = self.ports()?;
        Ok(ports.into_iter().map(|(id, port)| (id, port.nsid)).collect())
    }

    pub(super) fn ports(&mut self) -> Result<Ports, KernelError> {
        KernelPorts { netlink: &mut self.inside, known: &mut self.known.ports }.read()
    }

    /// Removes the ports that nobody has wanted since it was last called: an agent that was killed
    /// may have left them.
    pub(crate) fn remove_strays(&mut self, network: Option<&OverlayNetwork>) {
        let wanted = |id: &EndpointId| {
            network.is_some_and(|network| network.provisional || network.ports.contains_key(id))
        };
        // If they cannot be read, the next pass says why.
        let Ok(present) = self.read_present() else { return };
        let strays = present.into_keys().filter(|id| !wanted(id)).collect();
        let before = std::mem::replace(&mut self.strays, strays);
        for endpoint in before.intersection(&self.strays.clone()).copied() {
            match self.detach(endpoint) {
                Ok(()) => {
                    tracing::warn!(network = %self.id, %endpoint, "removed a port that belongs to no endpoint of this host");
                }
                Err(error) => {
                    tracing::warn!(network = %self.id, %endpoint, error = %Chain(&error), "failed to remove a port that belongs to no endpoint of this host");
                }
            }
        }
    }

    /// Connects a sandbox. Runs the passes that protect the port before the sandbox can send.
    pub(crate) fn attach(
        &mut self,
        goal: &Goal<'_>,
        spec: &AttachSpec,
    ) -> (Result<Attached, AttachError>, Passes) {
        if let Transport::Macvlan { parent, mode, mtu } = goal.network.transport {
            let passes = self.reconcile(goal);
            let result = match passes.get(&Table::Links).and_then(|pass| pass.errors.first()) {
                Some(error) => {
                    let reason = Chain(error).to_string();
                    Err(AttachError::NotReady { network: self.id, reason })
                }
                None => self.attach_to_parent(parent, mode, mtu, spec),
            };
            return (result, passes);
        }
        // After a pass that left nothing to do, the links are there, or the next pass sees to them.
        let ready = if self.settled { Passes::new() } else { self.reconcile(goal) };
        if let Some(error) = ready.get(&Table::Links).and_then(|pass| pass.errors.first()) {
            let reason = Chain(error).to_string();
            return (Err(AttachError::NotReady { network: self.id, reason }), ready);
        }
        let sandbox_link = SandboxLink::ensure(
            spec,
            goal.network,
            &mut self.inside,
            &self.namespace,
            &self.host_namespace,
        );
        let sandbox_link = match sandbox_link {
            Ok(sandbox_link) => sandbox_link,
            // The pass is due all the same: the goal may be a new one.
            Err(error) => {
                self.known.ports = None;
                return (Err(error), merge(ready, self.reconcile(goal)));
            }
        };
        if ports::learn(&mut self.known.ports, &sandbox_link.host_ifname, &mut self.inside).is_err()
        {
            self.known.ports = None;
        }
        let mut passes = self.reconcile(goal);
        if unprotected(&passes).is_some() {
            // Another sandbox that ends in the middle of a pass takes its port along, and what the
            // pass meant for it fails.
            self.known.ports = None;
            passes = merge(passes, self.reconcile(goal));
        }
        let unprotected = unprotected(&passes)
            .map(|error| AttachError::NotReady { network: self.id, reason: error.to_string() });
        let result = match unprotected {
            Some(error) => Err(error),
            None => sandbox_link.configure(spec, &mut self.inside),
        };
        let passes = merge(ready, passes);
        match result {
            Ok(()) => {
                let SandboxLink { ifname, host_ifname, .. } = sandbox_link;
                (Ok(Attached { ifname, host_ifname }), passes)
            }
            Err(error) => {
                if sandbox_link.new {
                    if let Err(error) = self.detach(spec.endpoint) {
                        let port = &sandbox_link.host_ifname;
                        tracing::warn!(%port, error = %Chain(&error), "a port was left behind");
                    }
                    let passes = merge(passes, self.reconcile(goal));
                    return (Err(error), passes);
                }
                (Err(error), passes)
            }
        }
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
                .map_err(attach::kernel(spec.endpoint, "make the network's own segment"))?,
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

    /// Removes a port, both ends. Succeeds if it has gone already.
    pub(crate) fn detach(&mut self, endpoint: EndpointId) -> Result<(), KernelError> {
        match self.macvlan {
            true => macvlan::delete(&mut self.inside, endpoint)?,
            false => {
                let name = ports::host_name(endpoint);
                self.inside.delete_link_quickly(&self.namespace, &name)?;
            }
        }
        self.present.remove(&endpoint);
        if let Some(ports) = &mut self.known.ports {
            ports.remove(&endpoint);
        }
        Ok(())
    }
}

/// What keeps a new port from being protected.
fn unprotected(passes: &Passes) -> Option<Chain<'_>> {
    let tables = [Table::Links, Table::Ports, Table::Fdb, Table::Rules];
    tables.iter().find_map(|table| passes.get(table)?.errors.first()).map(|error| Chain(error))
}

/// Adds up what two rounds of passes did; the later one's errors stand.
pub(crate) fn merge(mut earlier: Passes, later: Passes) -> Passes {
    for (table, pass) in later {
        let entry = earlier.entry(table).or_default();
        entry.applied += pass.applied;
        entry.errors = pass.errors;
    }
    earlier
}
