//! The services of one network: which backend a connection to a virtual address, or to the network's
//! end of the uplink, gets. All translation is the kernel's.
//!
//! What is the same whatever services there are is text that `nft` loads ([`base`]); what comes and
//! goes with them is written over netlink, and costs what it changes.

mod base;
pub(crate) mod conntrack;
mod expression;
mod frontend;
mod installed;
mod jhash;
mod kernel;
mod lost;
mod maglev;
mod messages;
mod set;
mod slots;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

pub use maglev::maglev;
use weft_desired::{Counters, Frontend, NetworkBalance, Traffic};
use weft_model::{MacAddr, Protocol};

pub(crate) use self::{base::USER, kernel::tally, lost::Members};
use self::{
    conntrack::{Connection, Identity},
    installed::{Installed, endpoints},
    kernel::{Change, Kernel, Tally},
    lost::Waiting,
    set::{Element, Kind, Set},
};
use crate::sys::{
    nft::{Nft, Table},
    reconcile::KernelError,
};

/// The name of the tables of services.
pub(crate) const SERVICES_TABLE: &str = "weft-services";
const INET: Table = Table::inet(SERVICES_TABLE);
const BRIDGE: Table = Table::bridge(SERVICES_TABLE);

/// What is known of a network's services in the kernel.
#[derive(Debug)]
pub(crate) struct Services {
    /// The cluster's, the same on all hosts: they choose alike.
    seed: u32,
    installed: Installed,
    /// What is in the kernel, unless somebody else has changed it.
    known: Option<Arc<NetworkBalance>>,
    /// How many transactions others had made in the namespace when it was read.
    foreign: Option<u32>,
    /// Frontends that have gone, whose connections have not been looked at since.
    gone: BTreeSet<Frontend>,
    /// TCP connections that nobody had answered when they were looked at, and since when. One whose
    /// answer is on its way must not be forgotten: its client would be led to another backend.
    unanswered: BTreeMap<Identity, Instant>,
    /// TCP connections that may never be answered again.
    waiting: Waiting,
}

/// What a pass came to.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Outcome {
    /// Transactions.
    pub(crate) applied: u64,
    /// Whether the counters of all frontends begin at zero.
    pub(crate) counts_anew: bool,
    /// Connections that the kernel was told to forget.
    pub(crate) forgotten: u64,
    /// Connections of which both ends are told that there is none any more.
    pub(crate) reset: u64,
    /// When connections have to be looked at again, if before long.
    pub(crate) again: Option<Duration>,
}

impl Services {
    pub(crate) fn new(seed: u32) -> Self {
        Self {
            seed,
            installed: Installed::new(seed),
            known: None,
            foreign: None,
            gone: BTreeSet::new(),
            unanswered: BTreeMap::new(),
            waiting: Waiting::default(),
        }
    }

    /// Whether `balance` is what the kernel has, as far as is known without asking it.
    pub(crate) fn has(&self, balance: &Arc<NetworkBalance>) -> bool {
        self.known.as_ref().is_some_and(|known| Arc::ptr_eq(known, balance) || known == balance)
    }

    /// Whether nobody else has changed anything in the namespace since it was last read.
    pub(crate) fn is_untouched(&self, nft: &mut Nft) -> bool {
        self.foreign.is_some() && nft.foreign_transactions().ok() == self.foreign
    }

    /// Brings the kernel from what is known to be in it to `desired`; `thorough`: from whatever is
    /// in it. `macs` are those of this host's endpoints.
    pub(crate) fn reconcile(
        &mut self,
        nft: &mut Nft,
        desired: &Arc<NetworkBalance>,
        macs: &BTreeSet<MacAddr>,
        thorough: bool,
    ) -> Result<Outcome, KernelError> {
        let base = |balance: &NetworkBalance| (balance.gateway_mac, balance.gateways.clone());
        let known = self.known.take();
        let changes = self.installed.follow(desired);
        self.gone.extend(&changes.gone_frontends);
        self.gone.retain(|frontend| !desired.frontends.contains_key(frontend));
        if known.as_ref().is_some_and(|known| base(known) == base(desired)) && !thorough {
            let applied = u64::from(!changes.is_empty());
            let mut kernel = Kernel { nft, seed: self.seed };
            if changes.is_empty() || kernel.apply(&changes).is_ok() {
                self.known = Some(Arc::clone(desired));
                return Ok(Outcome { applied, ..Outcome::default() });
            }
            tracing::debug!("what is known of the tables of services is not so; reading them");
        }
        let outcome = self.compare(nft, desired, macs)?;
        self.known = Some(Arc::clone(desired));
        Ok(outcome)
    }

    fn compare(
        &mut self,
        nft: &mut Nft,
        desired: &NetworkBalance,
        macs: &BTreeSet<MacAddr>,
    ) -> Result<Outcome, KernelError> {
        let base = base::rules(desired.gateway_mac, &desired.gateways, self.seed);
        let mut kernel = Kernel { nft, seed: self.seed };
        let mut outcome = Outcome::default();
        for attempt in 0.. {
            self.foreign = Some(kernel.nft.foreign_transactions()?);
            let actual = kernel.read()?;
            let Some(change) = self.installed.compare(&actual, &base) else {
                match attempt {
                    0 => kernel.install(&base)?,
                    _ => kernel.reinstall(&base)?,
                }
                outcome.applied += 1;
                continue;
            };
            outcome.counts_anew = !actual.elements.keys().any(|it| it.set.is_counted());
            let seeds = endpoints(macs, &actual);
            let new_elements = change.new_elements.into_iter().chain(seeds).collect();
            let change = Change { new_elements, ..change };
            if change.is_empty() {
                return Ok(outcome);
            }
            match kernel.apply(&change) {
                Ok(()) => {
                    outcome.applied += 1;
                    return Ok(outcome);
                }
                Err(error) if attempt >= ATTEMPTS => return Err(error),
                // Somebody may have changed the tables in between.
                Err(error) => {
                    tracing::debug!(%error, "failed to mend the tables of services");
                    if attempt > 0 {
                        kernel.reinstall(&base)?;
                    }
                }
            }
        }
        unreachable!("attempts are counted until they fail")
    }

    /// Has the kernel forget connections that keep their clients from a backend, and what only
    /// connections that have ended had needed; and end those that nobody will answer any more.
    /// `members` are those of the network, if they are known.
    pub(crate) fn sweep(
        &mut self,
        nft: &mut Nft,
        members: Option<&Members>,
    ) -> Result<Outcome, KernelError> {
        let Some(balance) = self.known.clone() else { return Ok(Outcome::default()) };
        let connections = conntrack::read(&mut nft.socket)?;
        let stale: Vec<&Connection> = connections
            .iter()
            .filter(|connection| {
                conntrack::is_stale(connection, &balance)
                    || conntrack::is_left_over(connection, &balance.frontends, &self.gone)
            })
            .collect();
        let (known, now) = (std::mem::take(&mut self.unanswered), Instant::now());
        let mut certain = Vec::new();
        for connection in stale {
            let since = known.get(&connection.identity).copied().unwrap_or(now);
            // Nobody has heard the host of that backend for longer than that.
            let is_silent = balance.silent.contains_key(&connection.from.ip());
            if connection.protocol == Protocol::Udp || is_silent || now - since >= SILENCE {
                certain.push(connection);
            } else {
                self.unanswered.insert(connection.identity.clone(), since);
            }
        }
        let mut outcome = Outcome::default();
        if !certain.is_empty() {
            outcome.forgotten = conntrack::forget(&mut nft.socket, &certain)?;
        }
        let lost = self.waiting.pick(&connections, members, &balance.silent, now);
        if !lost.reset.is_empty() {
            outcome.reset = conntrack::reset(&mut nft.socket, &lost.reset)?;
        }
        outcome.again = match (self.unanswered.is_empty(), lost.unsure) {
            (false, _) => Some(SILENCE),
            (true, true) => Some(LOOK),
            (true, false) => None,
        };
        self.gone.clear();
        if !self.installed.lingering.is_empty() {
            let gone = self.installed.let_go(&conntrack::used(&connections));
            let mut kernel = Kernel { nft, seed: self.seed };
            if !gone.is_empty() && kernel.apply(&gone).is_err() {
                self.known = None;
            }
        }
        Ok(outcome)
    }

    /// What the frontends' traffic has come to since they are there.
    pub(crate) fn counters(
        &self,
        nft: &mut Nft,
    ) -> Result<BTreeMap<Frontend, Counters>, KernelError> {
        let Some(balance) = self.known.clone() else { return Ok(BTreeMap::new()) };
        let mut tallies: BTreeMap<(Set, Vec<u8>), Tally> = BTreeMap::new();
        for set in Set::all().filter(|set| set.is_counted()) {
            let found = Kernel { nft, seed: self.seed }.tallies(set)?;
            tallies.extend(found.into_iter().map(|(key, tally)| ((set, key), tally)));
        }
        let tally = |Element { set, key }: Element| {
            let tally = tallies.get(&(set, key)).copied().unwrap_or_default();
            Traffic { packets: tally.packets, bytes: tally.bytes }
        };
        let counters = |frontend: &Frontend| {
            let Frontend { ip, protocol, port } = *frontend;
            let of = |with, without| {
                let kind = if port.is_some() { with } else { without };
                tally(Element::new(kind, ip, protocol, port.unwrap_or_default()))
            };
            Counters {
                connections: of(Kind::PortConnections, Kind::AddressConnections).packets,
                requests: of(Kind::PortRequests, Kind::AddressRequests),
                answers: of(Kind::PortAnswers, Kind::AddressAnswers),
            }
        };
        Ok(balance.frontends.keys().map(|frontend| (*frontend, counters(frontend))).collect())
    }

    /// The established connections, by frontend and backend.
    pub(crate) fn connections(
        &self,
        nft: &mut Nft,
    ) -> Result<BTreeMap<Frontend, BTreeMap<SocketAddr, u64>>, KernelError> {
        let Some(balance) = self.known.clone() else { return Ok(BTreeMap::new()) };
        let connections = conntrack::read(&mut nft.socket)?;
        Ok(conntrack::counts(&connections, &balance))
    }

    /// Removes all that is ours.
    pub(crate) fn clear(&mut self, nft: &mut Nft) -> Result<(), KernelError> {
        if let Some(known) = self.known.take() {
            self.gone.extend(known.frontends.keys());
        }
        self.installed = Installed::new(self.seed);
        Kernel { nft, seed: self.seed }.clear()?;
        self.forget_gone(nft)
    }

    /// Has the kernel forget the connections of UDP to frontends that have gone, where there are no
    /// others.
    fn forget_gone(&mut self, nft: &mut Nft) -> Result<(), KernelError> {
        if self.gone.iter().any(|frontend| frontend.protocol == Protocol::Udp) {
            let connections = conntrack::read(&mut nft.socket)?;
            let of_gone = |connection: &&Connection| {
                conntrack::is_left_over(connection, &BTreeMap::new(), &self.gone)
            };
            let left_over: Vec<&Connection> = connections.iter().filter(of_gone).collect();
            conntrack::forget(&mut nft.socket, &left_over)?;
        }
        self.gone.clear();
        Ok(())
    }
}

const ATTEMPTS: u32 = 3;
/// How long an answer may take before it counts as none; less than the second after which a client
/// sends again (RFC 6298 §2.1).
const SILENCE: Duration = Duration::from_millis(400);
/// How often connections are looked at that wait for a silent host.
const LOOK: Duration = Duration::from_secs(1);
