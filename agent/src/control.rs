//! Carries what happens to the core and does what it decides.
//!
//! [`Control`] takes requests. One task owns the [`Controller`](weft_control::Controller): events go
//! in one after the other, and their effects are carried out in order. What takes time (the disk, the
//! kernel) runs beside it and comes back as an event.

mod kernel;
mod state_file;
mod task;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use tokio::sync::{mpsc, oneshot, watch};
use weft_control::{
    Snapshot,
    refusal::{Refusal, RefusalKind},
    request::{
        Answer, Attach, AttachRequest, CreateNetwork, Description, DrainTarget, PortRequest,
        PublishedPort, Request, Reservation, ServiceKey, ServiceOrder, SpaceStatus,
    },
};
use weft_ipam::Ask;
use weft_model::{Chain, EndpointId, Label, NetworkId, Policy};

pub use self::{
    state_file::{StateFile, StateFileError},
    task::{Inputs, Outputs, Task},
};

use crate::host::sandbox::Locate;

const REQUESTS: usize = 256;

/// What the node knows, as it changes.
pub type Snapshots = watch::Receiver<Arc<Snapshot>>;

/// Address space by network.
pub type SpaceUsage = BTreeMap<NetworkId, Vec<SpaceStatus>>;

type Reply = oneshot::Sender<Result<Answer, Refusal>>;

/// Asks the node. Cheap to clone.
#[derive(Clone)]
pub struct Control {
    requests: mpsc::Sender<(Request, Reply)>,
}

impl Control {
    fn channel() -> (Self, mpsc::Receiver<(Request, Reply)>) {
        let (requests, inbox) = mpsc::channel(REQUESTS);
        (Self { requests }, inbox)
    }

    /// Creates a network on all hosts.
    pub async fn create_network(&self, request: CreateNetwork) -> Result<NetworkId, Refusal> {
        match self.ask(Request::CreateNetwork(request)).await? {
            Answer::Network(id) => Ok(id),
            other => unexpected(&other),
        }
    }

    /// Removes a network from all hosts; with `force` its endpoints too.
    pub async fn remove_network(&self, network: String, force: bool) -> Result<(), Refusal> {
        self.ask(Request::RemoveNetwork { network, force }).await.map(drop)
    }

    /// Removes a network that an engine has made, if nothing uses it on any host.
    pub async fn end_network(&self, network: NetworkId) -> Result<(), Refusal> {
        self.ask(Request::EndNetwork(network)).await.map(drop)
    }

    /// Attaches a sandbox; on return its names are answered and its address is reachable.
    pub async fn attach(&self, attach: Attach) -> Result<EndpointId, Refusal> {
        self.attach_reserved(attach, Vec::new()).await
    }

    /// The same; the endpoint takes over the addresses that were reserved for it.
    pub async fn attach_reserved(
        &self,
        attach: Attach,
        reserved: Vec<EndpointId>,
    ) -> Result<EndpointId, Refusal> {
        attach.check()?;
        let sandbox = attach.sandbox.identify().map_err(|error| {
            let why = Chain(&error);
            let remedy = "give a running process or a namespace's path";
            Refusal::field("sandbox", format!("{why}: {remedy}"))
        })?;
        let request = AttachRequest { attach, sandbox, reserved };
        self.ask_for_endpoint(Request::Attach(request)).await
    }

    /// Sets an address aside for an endpoint to come.
    pub async fn reserve(&self, network: NetworkId, ask: Ask) -> Result<Reservation, Refusal> {
        match self.ask(Request::Reserve { network, ask }).await? {
            Answer::Reservation(reservation) => Ok(reservation),
            other => unexpected(&other),
        }
    }

    /// Gives a reserved address back. Succeeds if it was given back, or taken over, already.
    pub async fn release(&self, reservation: EndpointId) -> Result<(), Refusal> {
        self.ask(Request::Release(reservation)).await.map(drop)
    }

    /// Gives an endpoint of this host other names.
    pub async fn describe(
        &self,
        endpoint: EndpointId,
        description: Description,
    ) -> Result<(), Refusal> {
        self.ask(Request::Describe(endpoint, description)).await.map(drop)
    }

    /// Detaches an endpoint of this host, by name or id.
    pub async fn detach(&self, endpoint: String, network: Option<String>) -> Result<(), Refusal> {
        self.ask(Request::Detach { endpoint, network }).await.map(drop)
    }

    /// Notes that an engine leads a container's default route through an endpoint, and opens ports
    /// of this host for it in place of those that it has; all or none. On return the kernel has them,
    /// and disk too.
    pub async fn open_ports(
        &self,
        endpoint: EndpointId,
        requests: Vec<PortRequest>,
    ) -> Result<Vec<PublishedPort>, Refusal> {
        match self.ask(Request::Ports(endpoint, Some(requests))).await? {
            Answer::Ports(ports) => Ok(ports),
            other => unexpected(&other),
        }
    }

    /// Notes that an engine leads a container's default route elsewhere, and closes the endpoint's
    /// ports. On return others may have them.
    pub async fn close_ports(&self, endpoint: EndpointId) -> Result<(), Refusal> {
        self.ask(Request::Ports(endpoint, None)).await.map(drop)
    }

    /// Declares, changes or removes a service; on return all hosts that are heard know.
    pub async fn service(&self, order: ServiceOrder) -> Result<ServiceKey, Refusal> {
        match self.ask(Request::Service(order)).await? {
            Answer::Service(key) => Ok(key),
            other => unexpected(&other),
        }
    }

    /// Declares a policy of a network, and gives its name.
    pub async fn add_policy(&self, network: String, policy: Policy) -> Result<Label, Refusal> {
        match self.ask(Request::AddPolicy { network, policy }).await? {
            Answer::Policy(name) => Ok(name),
            other => unexpected(&other),
        }
    }

    /// Removes a policy of a network.
    pub async fn remove_policy(&self, network: String, name: Label) -> Result<(), Refusal> {
        self.ask(Request::RemovePolicy { network, name }).await.map(drop)
    }

    /// Lets endpoints of this host get no new connections from any host, or get them again. The
    /// others hear it at once; `Member::drained` says who has done it. Returns the endpoints.
    pub async fn drain(
        &self,
        target: DrainTarget,
        draining: bool,
    ) -> Result<BTreeSet<EndpointId>, Refusal> {
        match self.ask(Request::Drain { target, draining }).await? {
            Answer::Endpoints(endpoints) => Ok(endpoints),
            other => unexpected(&other),
        }
    }

    /// Puts this host on a network, with fixed addresses where some are given. Succeeds if it is on
    /// it with these already.
    pub async fn expose(
        &self,
        network: String,
        addresses: Vec<IpAddr>,
    ) -> Result<EndpointId, Refusal> {
        self.ask_for_endpoint(Request::Expose { network, addresses }).await
    }

    /// Takes this host off a network. Succeeds if it is not on it.
    pub async fn hide(&self, network: String) -> Result<(), Refusal> {
        self.ask(Request::Hide { network }).await.map(drop)
    }

    /// This node's address space in every network, a row a family.
    pub async fn usage(&self) -> Result<SpaceUsage, Refusal> {
        match self.ask(Request::Usage).await? {
            Answer::Usage(usage) => Ok(usage),
            other => unexpected(&other),
        }
    }

    async fn ask_for_endpoint(&self, request: Request) -> Result<EndpointId, Refusal> {
        match self.ask(request).await? {
            Answer::Endpoint(id) => Ok(id),
            other => unexpected(&other),
        }
    }

    async fn ask(&self, request: Request) -> Result<Answer, Refusal> {
        let stopping =
            || Refusal::new(RefusalKind::Unavailable, "the agent is stopping: try again");
        let (reply, answer) = oneshot::channel();
        self.requests.send((request, reply)).await.map_err(|_| stopping())?;
        answer.await.unwrap_or_else(|_| Err(stopping()))
    }
}

fn unexpected<T>(answer: &Answer) -> Result<T, Refusal> {
    let message = format!("the agent answered {answer:?} to another question: this is a defect");
    Err(Refusal::new(RefusalKind::Failed, message))
}
