//! Finds members by DNS name after their addresses have changed.
//!
//! A member that moves normally dials its peers from the new address. It cannot dial a host behind
//! NAT, so that host has to find the member instead. `weft node connect NAME` stores a name on this
//! host, and the agent contacts the name's addresses for as long as a member is unreachable.
//!
//! A name only supplies addresses to dial. The transport authenticates whichever agent responds, so
//! a wrong or forged DNS record admits no one.

mod search;
mod file;
mod lookup;

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use tokio::time::timeout;
use weft_control::refusal::{Refusal, RefusalKind};
use weft_gossip::{Carrier as _, Gossip, quic::QuicCarrier};
use weft_host::peer_name::PeerName;
use weft_model::Chain;

use self::{
    file::{NameFile, NameFileError},
    lookup::LookupError,
    search::Resolver,
};

/// The time that a request waits for DNS. The C library waits 5 s for each server that is down, and
/// uses up to three servers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The DNS names under which this host looks for members.
pub struct PeerNames {
    file: NameFile,
    carrier: Arc<QuicCarrier>,
    gossip: Gossip,
}

impl PeerNames {
    pub(crate) fn new(state_dir: &Path, carrier: Arc<QuicCarrier>, gossip: Gossip) -> Self {
        Self { file: NameFile::new(state_dir), carrier, gossip }
    }

    /// Contacts the stored names whenever a member is unreachable. Runs until gossip stops.
    pub(crate) async fn search(self: Arc<Self>) {
        let me = self.carrier.identity().node();
        search::run(me, self.gossip.view(), self.as_ref()).await;
    }

    /// Contacts the agents at `name`, and returns the address of one that is connected.
    ///
    /// Stores the name only then, so that a mistyped name changes nothing.
    pub(crate) async fn connect(&self, name: PeerName) -> Result<SocketAddr, Refusal> {
        self.file.check(name.clone()).await.map_err(|error| refuse_storing(&name, &error))?;

        let contacted = timeout(LOOKUP_TIMEOUT, self.contact(&name)).await;
        let addresses = contacted
            .unwrap_or(Err(LookupError::TimedOut(LOOKUP_TIMEOUT)))
            .map_err(|error| refuse_lookup(&name, &error))?;

        let connected = timeout(CONNECT_TIMEOUT, self.wait_for_member(&addresses)).await;
        let address = connected.map_err(|_| self.refuse_connection(&name, &addresses))?;

        self.file.add(name.clone()).await.map_err(|error| refuse_storing(&name, &error))?;
        Ok(address)
    }

    /// Waits until a connected member has one of `addresses`, and returns that address.
    async fn wait_for_member(&self, addresses: &[SocketAddr]) -> SocketAddr {
        let mut changes = self.carrier.changes();
        loop {
            let connected = self.connected_addresses();
            if let Some(address) = addresses.iter().find(|address| connected.contains(address)) {
                return *address;
            }
            changes.next().await;
        }
    }

    /// Returns the addresses of the connected members. They include the addresses that those members
    /// publish, because the transport does not dial a member that it already reaches on another path.
    fn connected_addresses(&self) -> Vec<SocketAddr> {
        let view = Arc::clone(&self.gossip.view().borrow());

        let mut addresses = Vec::new();
        for peer in self.carrier.peers() {
            addresses.push(peer.address);
            if let Some(member) = view.members.get(&peer.node)
                && let Some(node) = &member.node
            {
                addresses.extend(node.agent_addresses());
            }
        }
        addresses
    }

    fn refuse_connection(&self, name: &PeerName, addresses: &[SocketAddr]) -> Refusal {
        let failures = self.carrier.last_failures();
        let attempts: Vec<_> = addresses
            .iter()
            .map(|address| {
                let why = failures.get(address).map_or("no response", |last| &last.failure.text);
                format!("{} ({why})", address.ip())
            })
            .collect();

        let message = format!(
            "cannot connect to {name} at {}; check that an agent of this cluster runs there and \
             that UDP port {} is open, and repeat this command",
            attempts.join(", "),
            name.port()
        );
        Refusal::new(RefusalKind::Conflict, message)
    }
}

impl Resolver for PeerNames {
    async fn stored_names(&self) -> file::Contents {
        self.file.load().await
    }

    async fn contact(&self, name: &PeerName) -> Result<Vec<SocketAddr>, LookupError> {
        let addresses = lookup::resolve(name, self.carrier.address()).await?;
        for address in &addresses {
            // Ignore the error, which occurs only during shutdown.
            let _ = self.gossip.contact(*address).await;
        }
        Ok(addresses)
    }
}

fn refuse_lookup(name: &PeerName, error: &LookupError) -> Refusal {
    let message = format!(
        "cannot resolve {}: {}; check its DNS record and this host's /etc/hosts and \
         /etc/resolv.conf, and repeat this command",
        name.name(),
        Chain(error)
    );
    Refusal::new(RefusalKind::Conflict, message)
}

fn refuse_storing(name: &PeerName, error: &NameFileError) -> Refusal {
    let (kind, remedy) = match error {
        NameFileError::Unreadable { .. } => (RefusalKind::Failed, "repair or delete the file"),
        NameFileError::InvalidLine { .. } => (RefusalKind::Conflict, "correct or delete that line"),
        NameFileError::Full { .. } => (RefusalKind::Conflict, "delete the lines of unused names"),
        NameFileError::Unwritable(_) => {
            (RefusalKind::Failed, "free disk space or make the state directory writable")
        }
    };
    let message =
        format!("cannot store {name}: {}; {remedy}, and repeat this command", Chain(error));
    Refusal::new(kind, message)
}
