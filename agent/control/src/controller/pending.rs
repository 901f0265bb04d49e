//! Retries requests that are waiting for a network definition, an address delegation or a host port
//! scan.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    time::Duration,
};

use weft_desired::{HostPort, Taken};
use weft_ipam::Ask;
use weft_model::{EndpointId, NetworkId};

use super::{Controller, GRANT_DEADLINE, event::KernelWork, port_scan::PortScan};
use crate::{
    refusal::{Refusal, RefusalKind},
    request::{
        Answer, AttachRequest, PortRequest, RequestId, Requester, Reservation, ServiceOrder,
    },
};

/// The time allowed for the kernel to destroy a network namespace after its last process exits.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum time a request waits for an earlier endpoint to release what it needs.
pub(super) const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(10);
/// The time allowed to check, store and apply a change to published ports.
///
/// The timeout is long, because Docker leaves the container without its network if the request
/// fails. It gives a slow host most of the 120 s that Docker allows for a plugin call.
pub(super) const PORT_CHANGE_TIMEOUT: Duration = Duration::from_secs(100);

/// A request that has not been granted yet.
#[derive(Debug)]
pub(crate) struct Pending {
    /// The id under which the request holds IPAM leases. For an attach, it becomes the endpoint id.
    pub(super) id: EndpointId,
    pub(super) request: RequestId,
    what: PendingRequest,
    scan: PortScan,
    holder: Option<NameHolder>,
    since: Duration,
}

impl Pending {
    /// Returns the request's changes to services, each with the id under which it leases VIPs.
    pub(super) fn service_orders(&mut self) -> Vec<(EndpointId, &mut ServiceOrder)> {
        match &mut self.what {
            PendingRequest::Service(order) => vec![(self.id, order.as_mut())],
            PendingRequest::Services(orders) => {
                orders.iter_mut().map(|batched| (batched.lease, &mut batched.order)).collect()
            }
            PendingRequest::Attach(_)
            | PendingRequest::Reserve { .. }
            | PendingRequest::Ports { .. } => Vec::new(),
        }
    }
}

/// The local endpoint that has the name which a request asks for.
#[derive(Clone, Copy, Debug)]
struct NameHolder {
    endpoint: EndpointId,
    /// Whether a check has found that its sandbox still exists.
    is_running: bool,
}

/// The operations that may have to wait for a resource.
#[derive(Debug)]
pub(crate) enum PendingRequest {
    Attach(Box<AttachRequest>),
    /// Reserves an address for a future endpoint.
    Reserve {
        network: NetworkId,
        ask: Ask,
        requesters: Vec<Requester>,
    },
    Service(Box<ServiceOrder>),
    Services(Vec<BatchedOrder>),
    /// Publishes host ports for an attached endpoint.
    Ports {
        endpoint: EndpointId,
        requests: Vec<PortRequest>,
    },
}

/// One change in a batch of services.
#[derive(Debug)]
pub(crate) struct BatchedOrder {
    /// The id under which the change leases its VIPs.
    pub(super) lease: EndpointId,
    pub(super) order: ServiceOrder,
}

/// The reason a request cannot be granted now.
#[derive(Debug)]
pub(crate) enum WaitReason {
    Refused(Refusal),
    /// These host ports must be scanned first.
    PortsUnknown(BTreeSet<HostPort>),
    /// Another local endpoint has the requested name.
    NameTaken {
        endpoint: EndpointId,
        reason: Refusal,
    },
    /// The request is retried until `timeout` after its arrival, and then fails with `reason`.
    Waits {
        reason: Refusal,
        timeout: Duration,
    },
}

impl From<Refusal> for WaitReason {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl Controller {
    pub(super) fn enqueue(&mut self, request: RequestId, what: PendingRequest) {
        let id = self.fresh_endpoint_id();
        let since = self.now.uptime;
        let scan = PortScan::default();
        self.requests.pending.push(Pending { id, request, what, scan, holder: None, since });
    }

    /// Retries all pending requests, and fails those that are invalid or have timed out.
    pub(super) fn grant_pending(&mut self) {
        for pending in mem::take(&mut self.requests.pending) {
            let Err(reason) = self.grant(&pending) else { continue };
            match reason {
                WaitReason::Refused(refusal) if self.may_end_with_detach(&pending, &refusal) => {
                    self.keep_pending(pending, refusal, PREDECESSOR_TIMEOUT);
                }
                WaitReason::Refused(refusal) => self.refuse(&pending, refusal),
                WaitReason::Waits { reason, timeout } => {
                    self.keep_pending(pending, reason, timeout);
                }
                WaitReason::NameTaken { endpoint, reason } => {
                    self.await_name(pending, endpoint, reason)
                }
                WaitReason::PortsUnknown(ports) => self.await_scan(pending, ports),
            }
        }
    }

    /// Returns whether a container's address, MAC address or host port may be taken only by a local
    /// endpoint that is about to be deleted. After a reboot, that is the container's own old one.
    fn may_end_with_detach(&self, pending: &Pending, refusal: &Refusal) -> bool {
        let is_for_container =
            !matches!(pending.what, PendingRequest::Service(_) | PendingRequest::Services(_));
        let is_taken = refusal.kind == RefusalKind::Conflict
            && matches!(refusal.field, Some("addresses" | "mac" | "ports"));

        // An endpoint that has lost its port is detached if its sandbox turns out to be gone.
        let mut ids = self.state().endpoints.by_id.keys();
        is_for_container
            && is_taken
            && ids.any(|id| self.is_detaching(*id) || self.kernel_ops.is_lost(*id))
    }

    /// Handles a request for a name that the local `endpoint` already has. Refuses the request if
    /// the sandbox of that endpoint still exists. Until that is known, the request waits: the
    /// container may have just exited, and the kernel destroys a namespace only some time after its
    /// last process ends.
    fn await_name(&mut self, mut pending: Pending, endpoint: EndpointId, reason: Refusal) {
        match pending.holder.filter(|holder| holder.endpoint == endpoint) {
            Some(holder) if holder.is_running => return self.refuse(&pending, reason),
            Some(_) => {}
            None => {
                pending.holder = Some(NameHolder { endpoint, is_running: false });
                self.check_sandbox(endpoint);
            }
        }
        self.keep_pending(pending, reason, SANDBOX_TIMEOUT);
    }

    /// Starts a scan of `ports`, unless one is running, and waits for its result.
    fn await_scan(&mut self, mut pending: Pending, ports: BTreeSet<HostPort>) {
        // Restart the timeout when the first scan begins, because the request may have spent all
        // its time waiting for an address.
        if pending.scan.is_unused() {
            pending.since = self.now.uptime;
        }
        if pending.scan.begin() {
            self.kernel(KernelWork::ScanPorts { request: pending.id, ports });
        }

        let reason = Refusal::new(
            RefusalKind::Unavailable,
            "timed out checking which host ports are in use; try again",
        );
        let is_port_change = matches!(pending.what, PendingRequest::Ports { .. });
        let timeout = if is_port_change { PORT_CHANGE_TIMEOUT } else { GRANT_DEADLINE };
        self.keep_pending(pending, reason, timeout);
    }

    /// Queues the request for another attempt, or fails it with `reason` if it has waited for
    /// `timeout`.
    fn keep_pending(&mut self, pending: Pending, reason: Refusal, timeout: Duration) {
        if pending.since + timeout <= self.now.uptime {
            self.refuse(&pending, reason)
        } else {
            self.requests.pending.push(pending)
        }
    }

    fn refuse(&mut self, pending: &Pending, refusal: Refusal) {
        self.release_pending(pending);
        self.answer(pending.request, Err(refusal));
    }

    /// Releases the addresses that a request has leased or asked for.
    pub(super) fn release_pending(&mut self, pending: &Pending) {
        match &pending.what {
            PendingRequest::Services(orders) => self.release_spare_vips(orders),
            _ => self.release(None, pending.id),
        }
    }

    /// Stores the result of a host port scan for the pending request `id`.
    pub(super) fn finish_port_scan(
        &mut self,
        id: EndpointId,
        ports: BTreeSet<HostPort>,
        taken: &BTreeMap<HostPort, Taken>,
    ) {
        if let Some(pending) = self.requests.pending.iter_mut().find(|pending| pending.id == id) {
            pending.scan.note(ports, taken);
        }
    }

    /// Passes the result of a sandbox check to the requests that are waiting for the name of
    /// `endpoint`.
    pub(super) fn record_sandbox_check(&mut self, endpoint: EndpointId, exists: bool) {
        for pending in &mut self.requests.pending {
            if let Some(holder) = &mut pending.holder
                && holder.endpoint == endpoint
            {
                holder.is_running = exists;
            }
        }
    }

    /// Grants a pending request, or returns the reason it must wait or fail.
    fn grant(&mut self, pending: &Pending) -> Result<(), WaitReason> {
        let Pending { id, request, what, scan, since, .. } = pending;
        let waited = self.now.uptime.saturating_sub(*since);
        match what {
            PendingRequest::Attach(attach) => {
                let id = self.orphan_of(attach).unwrap_or(*id);
                self.grant_endpoint(id, waited, attach, scan)?;
                self.requests.wait(id, Waiter::Attach(*request));
                self.kernel_ops.attach(id);
            }
            PendingRequest::Reserve { network, ask, requesters } => {
                let ip = self.grant_address(*id, waited, *network, *ask, requesters)?;
                self.answer(*request, Ok(Answer::Reservation(Reservation { id: *id, ip })));
            }
            PendingRequest::Service(order) => {
                let mut declared = self.declared_ports();
                let key = self.grant_service(*id, order, scan, &mut declared)?;
                self.answer(*request, Ok(Answer::Service(key)));
            }
            PendingRequest::Services(orders) => {
                let made = self.grant_services(orders, waited, scan)?;
                self.answer(*request, Ok(Answer::Made(made)));
            }
            PendingRequest::Ports { endpoint, requests } => {
                let network = self.grant_ports(*endpoint, requests, scan)?;
                self.await_ports(*request, *endpoint, network, *since);
            }
        }
        Ok(())
    }
}

/// A kernel operation on an endpoint.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Operation {
    Attach,
    Detach,
}

/// A request that is waiting for a kernel operation to finish.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Waiter {
    Attach(RequestId),
    Detach(RequestId),
}
