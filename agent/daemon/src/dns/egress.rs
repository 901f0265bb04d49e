//! Applies egress policies to the queries for external names.
//!
//! The DNS server consults [`EgressGate`] before it forwards a query, and again before it sends the
//! answer. The gate refuses names that the policies forbid, and records each lookup. It also has
//! the data plane *admit* the addresses in an answer, which allows the container to connect to
//! them.

mod readmit;
mod client;

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use tokio::{
    sync::{Notify, watch::error::RecvError},
    time::{self, Instant},
};
use weft_control::Snapshot;
use weft_desired::MAX_ADMITTED;
use weft_dns::{Answer, Gate, GateFuture, Observed, Route};
use weft_model::{EndpointId, NetworkId};
use weft_vxlan::{AdmitError, DataPlane};

use self::client::{Attachment, Client, Upstream};
use super::lookups::Lookups;
use crate::snapshots::Snapshots;

/// How long a query waits for a new container's labels, and how long an answer waits for the kernel
/// to admit its addresses.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long an answer waits for its addresses to be admitted if the data plane has not yet
/// reconciled the network since the agent started. It is shorter than the query timeouts of glibc
/// and Go, so that the client is still waiting.
const FIRST_PASS_TIMEOUT: Duration = Duration::from_millis(4500);
/// The number of answers that are recorded for a container that no egress policy selects.
const MAX_UNRESTRICTED_ANSWERS: usize = 512;
/// The maximum number of cached clients. A limit is needed because a container that routes traffic
/// can send queries from any number of addresses.
const MAX_CLIENTS: usize = 4096;

type Address = (NetworkId, IpAddr);

#[derive(Debug)]
pub(crate) struct EgressGate {
    plane: DataPlane,
    lookups: Lookups,
    snapshots: Snapshots,
    clients: Mutex<Clients>,
    /// The endpoints with an answer that could not be admitted.
    failed: Mutex<BTreeSet<EndpointId>>,
    /// Notified when `failed` gains an endpoint.
    has_failed: Notify,
}

/// A cache of each client's DNS rules, which is valid for one snapshot.
#[derive(Debug, Default)]
struct Clients {
    snapshot: Weak<Snapshot>,
    by_address: BTreeMap<Address, Arc<Client>>,
    /// The time until which each new endpoint's queries may wait for the container's labels and DNS
    /// settings.
    deadlines: BTreeMap<EndpointId, Instant>,
}

impl EgressGate {
    pub(crate) fn new(plane: DataPlane, lookups: Lookups, snapshots: Snapshots) -> Self {
        Self {
            plane,
            lookups,
            snapshots,
            clients: Mutex::default(),
            failed: Mutex::default(),
            has_failed: Notify::new(),
        }
    }

    /// Returns the DNS rules for the container at `address`. The result is cached until the
    /// snapshot changes.
    fn client(&self, address: Address) -> Arc<Client> {
        let snapshot = Arc::clone(&self.snapshots.borrow());
        let mut clients = lock(&self.clients);
        let is_current = clients.snapshot.as_ptr() == Arc::as_ptr(&snapshot);
        if !is_current || clients.by_address.len() >= MAX_CLIENTS {
            clients.snapshot = Arc::downgrade(&snapshot);
            clients.by_address.clear();
            clients.deadlines.retain(|id, _| snapshot.state.endpoints.get(*id).is_some());
        }
        let derive = || Arc::new(Client::at(&snapshot, address));
        Arc::clone(clients.by_address.entry(address).or_insert_with(derive))
    }

    /// Returns the name to match against the policies when the client queries `name`.
    ///
    /// A client that has cached a CNAME record queries the record's target directly, but the
    /// policies may list only the name that the client first queried. This returns that original
    /// name if a policy covers it, or if only the original name may be resolved.
    fn policy_name<'a>(&self, client: &Client, name: &'a str) -> Cow<'a, str> {
        if client.covers(name) {
            return Cow::Borrowed(name);
        }

        for attachment in &client.attachments {
            let Some(origin) = self.lookups.origin(attachment.source.endpoint, name) else {
                continue;
            };
            if client.covers(&origin) {
                return Cow::Owned(origin);
            }
            let only_origin_resolves = client.refuses(name) && !client.refuses(&origin);
            if only_origin_resolves {
                return Cow::Owned(origin);
            }
        }
        Cow::Borrowed(name)
    }

    /// Chooses the upstream route of a query. Returns `None` if the policies refuse the name.
    async fn decide(&self, address: Address, name: &str) -> Option<Route> {
        let mut client = self.client(address);
        let name = &*self.policy_name(&client, name);
        if client.is_undecided(name) {
            self.await_description(address, client.endpoint, name).await;
            client = self.client(address);
        }
        if client.refuses(name) {
            return None;
        }

        let endpoint = client.endpoint;
        let admits = client.covers(name);
        Some(match &client.upstream {
            Upstream::Unrestricted => Route { endpoint, servers: None, admits },
            Upstream::Host(servers) => Route { endpoint, servers: Some(servers.clone()), admits },
            Upstream::Sandbox(_) => Route::default(),
        })
    }

    /// Waits until enough is known about a new container to allow or refuse `name`. All queries of
    /// one endpoint share a deadline.
    async fn await_description(&self, address: Address, endpoint: Option<EndpointId>, name: &str) {
        let mut deadline = Instant::now() + TIMEOUT;
        if let Some(endpoint) = endpoint {
            deadline = *lock(&self.clients).deadlines.entry(endpoint).or_insert(deadline);
        }

        let mut snapshots = self.snapshots.clone();
        let described = async {
            snapshots.mark_unchanged();
            while self.client(address).is_undecided(name) {
                unless_exiting(snapshots.changed().await).await;
            }
        };
        // Ignore a timeout. The caller then decides with the labels and servers known so far.
        let _ = time::timeout_at(deadline, described).await;
    }

    /// Records an answer and admits its addresses. Returns whether the client can use the answer.
    async fn admit_answer(
        &self,
        address: Address,
        endpoint: EndpointId,
        name: &str,
        Answer { addresses, aliases, mail_hosts }: &Answer,
    ) -> bool {
        // Reject the answer if another endpoint took the source address while the query was
        // upstream.
        let client = self.client(address);
        if client.endpoint != Some(endpoint) {
            return false;
        }

        let name = &*self.policy_name(&client, name);
        let limit = if client.is_unrestricted() { MAX_UNRESTRICTED_ANSWERS } else { MAX_ADMITTED };

        let (network, _) = address;
        let is_reconciled = self.plane.status().borrow().networks.contains_key(&network);
        let deadline = Instant::now() + if is_reconciled { TIMEOUT } else { FIRST_PASS_TIMEOUT };

        for attachment in &client.attachments {
            // Record the answer before admitting its addresses, so that the `readmit` task finds
            // the answer if a new policy arrives in the meantime.
            self.lookups.add_answer(attachment.source, name, addresses, limit);
            self.lookups.add_aliases(attachment.source, name, aliases);
            self.lookups.add_mail_hosts(attachment.source, mail_hosts);
        }

        self.admit_on_all_networks(&client, name, addresses, deadline).await
    }

    /// Admits `addresses` on each of the client's networks that has domain policies for it.
    ///
    /// Returns `false` if an admission fails or misses the `deadline` on a network that may deny
    /// connections to addresses that are not admitted. The client could not use the answer then.
    async fn admit_on_all_networks(
        &self,
        client: &Client,
        name: &str,
        addresses: &[IpAddr],
        deadline: Instant,
    ) -> bool {
        let mut is_usable = true;
        for attachment in &client.attachments {
            if attachment.admitting.is_empty() {
                continue;
            }
            let admitted =
                time::timeout_at(deadline, self.admit_to(attachment, name, addresses)).await;
            if matches!(admitted, Ok(Ok(()))) {
                continue;
            }

            // Let the `readmit` task retry.
            if lock(&self.failed).insert(attachment.source.endpoint) {
                self.has_failed.notify_one();
            }
            if attachment.is_enforced {
                is_usable = false;
            }
        }
        is_usable
    }

    /// Allows the container to connect to `addresses` through one network. Waits if the data plane
    /// has not yet applied the latest rules.
    async fn admit_to(
        &self,
        attachment: &Attachment,
        name: &str,
        addresses: &[IpAddr],
    ) -> Result<(), AdmitError> {
        let source = attachment.source;
        let mut status = self.plane.status();
        loop {
            // Read the rules again, because a policy may have been removed since the last attempt.
            let client = self.client((source.network, source.address));
            let current = client
                .attachments
                .iter()
                .filter(|current| current.source.endpoint == source.endpoint);
            let mut admissions = Vec::new();
            for attachment in current {
                admissions.extend(addresses.iter().flat_map(|ip| attachment.admissions(name, *ip)));
            }
            if admissions.is_empty() {
                return Ok(());
            }

            match self.plane.admit(source.network, source.endpoint, admissions).await {
                Err(AdmitError::NotApplied) => unless_exiting(status.changed().await).await,
                outcome => return outcome,
            }
        }
    }
}

impl Gate for EgressGate {
    fn route<'a>(&'a self, client: Address, name: &'a str) -> GateFuture<'a, Option<Route>> {
        Box::pin(self.decide(client, name))
    }

    fn admit<'a>(
        &'a self,
        client: Address,
        endpoint: EndpointId,
        name: &'a str,
        answer: &'a Answer,
    ) -> GateFuture<'a, bool> {
        Box::pin(self.admit_answer(client, endpoint, name, answer))
    }

    fn is_mail_host(&self, client: Address, name: &str) -> bool {
        self.client(client)
            .attachments
            .iter()
            .any(|attachment| self.lookups.is_mail_host(attachment.source.endpoint, name))
    }

    fn allows_srv_of(&self, client: Address, domain: &str) -> bool {
        self.client(client).allows_srv_of(domain)
    }

    fn observe(&self, address: Address, Observed { name, record_type, is_refused }: Observed<'_>) {
        let client = self.client(address);
        let name = &*self.policy_name(&client, name);
        for attachment in &client.attachments {
            if !is_refused {
                self.lookups.add_resolved(attachment.source, name, record_type);
            } else if let Some(policy) = &attachment.refusing {
                // Record a refusal once, on the first network that is responsible for it.
                return self.lookups.add_refusal(attachment.source, (name, record_type), policy);
            }
        }
    }
}

/// Waits forever if the channel has closed, which means that the agent is exiting. The query then
/// stays unanswered instead of failing, and the client retries it with the next agent.
async fn unless_exiting(changed: Result<(), RecvError>) {
    if changed.is_err() {
        std::future::pending::<()>().await;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
