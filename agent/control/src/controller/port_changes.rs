//! Opens and closes the published ports of an attached endpoint.
//!
//! A container engine requests this once it has chosen the network that provides the container's
//! external connectivity. The response is sent only after the kernel has applied the change.

use std::{collections::BTreeSet, mem, time::Duration};

use weft_desired::{DesiredServices, HostPort, ServicesStatus};
use weft_model::{CollectTree as _, EndpointId, NetworkId};

use super::{
    Controller,
    lookup::unknown,
    pending::{PORT_CHANGE_TIMEOUT, PendingRequest, WaitReason},
    port_scan::PortScan,
    store::Epoch,
};
use crate::{
    limits::{MAX_PORTS, too_many_ports},
    projection::host_ports,
    refusal::{Refusal, RefusalKind},
    request::{Answer, PortRequest, PublishedPort, RequestId},
    state::{EndpointState, LocalEndpoint},
};

/// A change to an endpoint's published ports that the data plane has not applied yet.
#[derive(Debug)]
pub(crate) struct PortChange {
    pub(super) request: RequestId,
    endpoint: EndpointId,
    network: NetworkId,
    /// The store epoch of the change. The data plane receives the change once this epoch is on
    /// disk.
    epoch: Epoch,
    /// The agent uptime at which the request times out.
    deadline: Duration,
}

/// The data plane's progress in applying a port change.
#[derive(Debug, Eq, PartialEq)]
enum Progress {
    Pending,
    Done,
    /// Another process, named by the string, bound the port first.
    Taken(HostPort, String),
}

impl Controller {
    /// Sets the published ports of a container engine's endpoint and marks it as the container's
    /// default route. If `requests` is `None`, clears both.
    pub(super) fn change_ports(
        &mut self,
        request: RequestId,
        endpoint: EndpointId,
        requests: Option<Vec<PortRequest>>,
    ) {
        match requests {
            None => {
                let network = self.clear_ports(endpoint);
                self.await_ports(request, endpoint, network, self.now.uptime);
            }
            Some(requests) if requests.len() > MAX_PORTS => {
                let refusal = Refusal::field("ports", too_many_ports(requests.len()));
                self.answer(request, Err(refusal));
            }
            Some(requests) => self.enqueue(request, PendingRequest::Ports { endpoint, requests }),
        }
    }

    /// Responds to `request` once the data plane has applied the endpoint's ports, or without
    /// waiting for the data plane if `network` is `None`.
    pub(super) fn await_ports(
        &mut self,
        request: RequestId,
        endpoint: EndpointId,
        network: Option<NetworkId>,
        requested_at: Duration,
    ) {
        let Some(network) = network else {
            return self.answer(request, Ok(Answer::Ports(Vec::new())));
        };
        let epoch = self.store.epoch();
        let deadline = requested_at + PORT_CHANGE_TIMEOUT;
        let change = PortChange { request, endpoint, network, epoch, deadline };
        self.requests.port_changes.push(change);
    }

    /// Stores an endpoint's published ports and gives it the default route. Returns the endpoint's
    /// network, or `None` if the endpoint has no ports before or after the change.
    pub(super) fn grant_ports(
        &mut self,
        id: EndpointId,
        requests: &[PortRequest],
        scan: &PortScan,
    ) -> Result<Option<NetworkId>, WaitReason> {
        let local = self.state().endpoints.get(id);
        let local = local.filter(|local| local.state == EndpointState::Attached);
        let local = local.ok_or_else(|| unknown(id))?.clone();
        let LocalEndpoint { endpoint, ports: before, .. } = local;
        let network = endpoint.network;
        let definition = self.cache.cluster.network(network).cloned().ok_or_else(|| unknown(id))?;

        // Clear the endpoint's current ports so that they do not conflict with the new ones.
        if !before.is_empty() {
            self.local_mut(id).ports.clear();
        }
        match self.host_ports_for(&definition, requests, scan) {
            Ok(ports) => {
                self.clear_default_route(&endpoint.sandbox);
                let has_ports = !before.is_empty() || !ports.is_empty();
                let local = self.local_mut(id);
                local.default_route = true;
                local.ports = ports;
                Ok(has_ports.then_some(network))
            }
            Err(reason) => {
                if !before.is_empty() {
                    self.local_mut(id).ports = before;
                }
                Err(reason)
            }
        }
    }

    /// Clears an endpoint's published ports and its default-route flag. Returns the endpoint's
    /// network if it had ports, which the data plane must now close.
    fn clear_ports(&mut self, id: EndpointId) -> Option<NetworkId> {
        let local = self.state().endpoints.get(id)?;
        if !local.default_route && local.ports.is_empty() {
            return None;
        }
        let local = self.local_mut(id);
        local.default_route = false;
        let had_ports = !mem::take(&mut local.ports).is_empty();
        had_ports.then_some(local.endpoint.network)
    }

    /// Builds the error for a change that has passed its deadline, naming the step that is stuck.
    fn port_change_timeout(&self, change: &PortChange) -> Refusal {
        let message = if self.store.has(change.epoch) {
            "timed out applying published ports to the kernel; run `weft status` for details"
        } else {
            "timed out storing published ports; check the disk of the state directory"
        };
        Refusal::new(RefusalKind::Failed, message)
    }

    /// Responds to port changes that have completed, failed or timed out. Clears the ports of
    /// failed changes, and returns whether any were cleared.
    pub(super) fn answer_port_changes(&mut self) -> bool {
        let mut ports_cleared = false;
        for change in mem::take(&mut self.requests.port_changes) {
            let local = self.state().endpoints.get(change.endpoint);
            let ports = local.map_or_default(|local| local.ports.clone());
            // Check the kernel only once the change is on disk, because the desired state does not
            // include it earlier.
            let progress = match self.outputs.services() {
                Some(desired) if self.store.has(change.epoch) => {
                    progress(change.network, &ports, desired, &self.host.data_plane.services)
                }
                _ => Progress::Pending,
            };

            let refusal = match progress {
                Progress::Done => {
                    self.answer(change.request, Ok(Answer::Ports(ports)));
                    continue;
                }
                Progress::Pending if change.deadline > self.now.uptime => {
                    self.requests.port_changes.push(change);
                    continue;
                }
                Progress::Pending => self.port_change_timeout(&change),
                Progress::Taken(port, owner) => Refusal::conflict(
                    "ports",
                    format!(
                        "host port {port} is in use by {owner}; stop that process, or \
                         publish a different port"
                    ),
                ),
            };

            // The change has failed, so close the endpoint's ports again.
            if !ports.is_empty() {
                self.local_mut(change.endpoint).ports.clear();
                ports_cleared = true;
            }
            self.answer(change.request, Err(refusal));
        }
        ports_cleared
    }
}

/// Compares the data plane's `status` with `desired`, for the published `ports` of one endpoint in
/// `network`.
fn progress(
    network: NetworkId,
    ports: &[PublishedPort],
    desired: &DesiredServices,
    status: &ServicesStatus,
) -> Progress {
    let balance = status.networks.get(&network).and_then(|status| status.applied.as_ref());
    let is_applied = balance == desired.networks.get(&network)
        && status.host.applied.as_ref() == Some(&desired.host);
    if !is_applied {
        return Progress::Pending;
    }

    let places: BTreeSet<HostPort> = ports
        .iter()
        .flat_map(|port| host_ports(port.host_ip, port.protocol, port.host_port))
        .collect_tree();
    let lost = status.host.taken.iter().find(|(port, _)| places.contains(port));
    lost.map_or(Progress::Done, |(port, owner)| Progress::Taken(*port, owner.clone()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use weft_desired::HostPublish;
    use weft_model::Protocol;

    use super::*;
    use crate::fixture::network;

    #[test]
    fn port_change_completes_once_applied_without_conflict() {
        let app = network(1, "app").id;
        let own = PublishedPort {
            host_ip: None,
            host_port: 8080,
            container_port: 80,
            protocol: Protocol::Tcp,
        };
        let at = host_ports(None, Protocol::Tcp, 8080).next().unwrap();
        let to = "169.254.192.2:20000".parse().unwrap();
        let host = HostPublish { ports: [(at, to)].into(), ..HostPublish::default() };
        let desired = DesiredServices { host: Arc::new(host), ..DesiredServices::default() };
        let mut status = ServicesStatus::default();
        assert_eq!(progress(app, &[own], &desired, &status), Progress::Pending);
        status.host.applied = Some(Arc::default());
        assert_eq!(progress(app, &[own], &desired, &status), Progress::Pending);
        status.host.applied = Some(Arc::clone(&desired.host));
        assert_eq!(progress(app, &[own], &desired, &status), Progress::Done);
        status.host.taken.insert(at, "nginx".into());
        let taken = Progress::Taken(at, "nginx".into());
        assert_eq!(progress(app, &[own], &desired, &status), taken);
        // A conflict on another endpoint's port does not fail this change.
        assert_eq!(progress(app, &[], &desired, &status), Progress::Done);
    }
}
