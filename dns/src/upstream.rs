//! Queries for names that are not ours, sent on to others as they came.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use domain::base::{Message, iana::Rcode};
use tokio::{
    sync::watch,
    time::{self, Instant},
};
use weft_zone::{Scope, truncated};

use crate::{
    Forward, Resolvers, Transport,
    counters::UpstreamCounters,
    exchange::{Exchange, Target, addressed},
    fallback::Fallback,
    gate::Share,
    inflight::Inflight,
    race::Race,
};

/// How many queries go upstream at a time, and how long they may take.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct UpstreamLimits {
    pub queries: Share,
    /// How long one server may take before the next is asked as well.
    pub attempt: Duration,
    /// How long a query may take in all. Clients ask again after 5 s (resolv.conf(5), `timeout`).
    pub deadline: Duration,
    /// How often the list of servers is gone through.
    pub rounds: usize,
}

impl Default for UpstreamLimits {
    fn default() -> Self {
        Self {
            queries: Share { per_port: 128, waiting: 2048, total: 1024 },
            attempt: Duration::from_millis(1500),
            deadline: Duration::from_millis(4900),
            rounds: 2,
        }
    }
}

/// What became of a query upstream.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Resolved {
    Reply(Vec<u8>),
    /// There are servers, and none has answered in time.
    Silence,
    /// There is nobody to ask.
    NoServer,
}

/// The way to the host's resolvers.
#[derive(Debug)]
pub(crate) struct Upstream {
    limits: UpstreamLimits,
    resolvers: watch::Receiver<Resolvers>,
    /// Where this agent listens itself.
    own: Mutex<BTreeSet<SocketAddr>>,
    /// When a server that has not replied since last kept a query waiting.
    suspects: Mutex<BTreeMap<SocketAddr, Instant>>,
    inflight: Inflight<Resolved>,
    counters: Arc<UpstreamCounters>,
}

impl Upstream {
    pub(crate) fn new(
        limits: UpstreamLimits,
        resolvers: watch::Receiver<Resolvers>,
        counters: Arc<UpstreamCounters>,
    ) -> Self {
        let (own, suspects, inflight) = Default::default();
        Self { limits, resolvers, own, suspects, inflight, counters }
    }

    /// Tells where this agent listens: it is never asked there, whoever wrote that address where.
    pub(crate) fn exclude(&self, own: BTreeSet<SocketAddr>) {
        *self.own.lock().unwrap_or_else(PoisonError::into_inner) = own;
    }

    /// Whether a query that comes from this host itself may come from one of its resolvers, and so
    /// would go in a circle.
    pub(crate) fn leads_back(&self, forward: &Forward) -> bool {
        // Only an address of this host can be bound to.
        self.servers(forward).0.iter().any(|s| std::net::UdpSocket::bind((s.ip(), 0)).is_ok())
    }

    /// Asks the host's resolvers, or those that a sandbox has for itself.
    pub(crate) async fn resolve(
        &self,
        forward: &Forward,
        transport: Transport,
        inside: &[Fallback],
    ) -> Resolved {
        self.counters.queries.increment();
        let resolved = if inside.is_empty() {
            let (servers, is_implied) = self.servers(forward);
            if servers.is_empty() {
                self.counters.without_server.increment();
                return Resolved::NoServer;
            }
            let targets = servers.into_iter().map(Target::Host).collect();
            let key = [&[u8::from(transport == Transport::Tcp)], &forward.query[2..]].concat();
            let asked = self.ask(forward, transport, targets);
            match self.inflight.share(key.to_ascii_lowercase(), asked).await {
                Resolved::Silence if is_implied => Resolved::NoServer,
                Resolved::Reply(reply) => Resolved::Reply(addressed(reply, &forward.query)),
                other => other,
            }
        } else {
            let targets = inside.iter().cloned().map(Target::Sandbox).collect();
            self.ask(forward, transport, targets).await
        };
        match resolved {
            // More than the client takes: it is told to come by TCP.
            Resolved::Reply(reply) if reply.len() > forward.limit => {
                Resolved::Reply(truncated(&forward.query))
            }
            resolved => resolved,
        }
    }

    /// Asks the servers in their order: the next one when one fails, or takes its time. The first that
    /// knows the name is believed. That there is no such name, a later one may say only if no earlier
    /// one is still expected to answer: of a company's names, the public servers know nothing.
    async fn ask(&self, forward: &Forward, transport: Transport, targets: Vec<Target>) -> Resolved {
        let started = Instant::now();
        let suspect: Vec<bool> = targets.iter().map(|target| self.is_suspect(target)).collect();
        let patience = match forward.scope {
            // A container that is misspelt, mostly.
            Scope::Single if suspect.iter().all(|suspect| *suspect) => GRACE,
            Scope::Single => SINGLE_DEADLINE.min(self.limits.deadline),
            Scope::Shared | Scope::Public => self.limits.deadline,
        };
        let deadline = started + patience;
        let mut race = Race::new(started, deadline, GRACE, suspect, self.limits.rounds);
        let mut attempts = futures::stream::FuturesUnordered::new();
        loop {
            let now = Instant::now();
            while let Some(rank) = race.overdue(now) {
                tracing::debug!(server = ?targets[rank], "an upstream resolver takes its time");
                self.counters.timeouts.increment();
                self.suspect(&targets[rank], true);
            }
            if race.is_over(now) {
                break;
            }
            while let Some(rank) = race.next(now, self.limits.attempt) {
                attempts.push(self.attempt(rank, &targets[rank], forward, transport));
            }
            let Some(until) = race.wake() else { break };
            tokio::select! {
                // A reply that is there is not overdue.
                biased;
                Some((rank, reply)) = futures::StreamExt::next(&mut attempts) => {
                    race.settle(rank, reply);
                }
                () = time::sleep_until(until) => {}
            }
        }
        race.into_reply().map_or(Resolved::Silence, Resolved::Reply)
    }

    /// Asks one server once, and waits for as long as the query does.
    async fn attempt(
        &self,
        rank: usize,
        target: &Target,
        forward: &Forward,
        transport: Transport,
    ) -> (usize, Option<Vec<u8>>) {
        let started = Instant::now();
        match Exchange::new(&forward.query).run(target, transport, &self.counters).await {
            Ok(reply) => {
                self.suspect(target, false);
                self.counters.reply(started.elapsed());
                (rank, Some(reply))
            }
            Err(error) => {
                tracing::debug!(server = ?target, %error, "an upstream resolver cannot be asked");
                self.counters.errors.increment();
                (rank, None)
            }
        }
    }

    /// The servers for a query, and whether nobody named them.
    fn servers(&self, forward: &Forward) -> (Vec<SocketAddr>, bool) {
        let resolvers = self.resolvers.borrow();
        let servers = match resolvers.domains.is_empty() {
            true => &resolvers.servers,
            false => resolvers.servers_for(&name_of(&forward.query)),
        };
        let own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        let others = servers.iter().filter(|server| !own.contains(server));
        (others.copied().collect(), resolvers.is_implied)
    }

    fn is_suspect(&self, target: &Target) -> bool {
        let Target::Host(server) = target else { return false };
        let suspects = self.suspects.lock().unwrap_or_else(PoisonError::into_inner);
        suspects.get(server).is_some_and(|since| since.elapsed() < SUSPICION)
    }

    fn suspect(&self, target: &Target, is_suspect: bool) {
        let Target::Host(server) = *target else { return };
        let mut suspects = self.suspects.lock().unwrap_or_else(PoisonError::into_inner);
        match is_suspect {
            true => drop(suspects.insert(server, Instant::now())),
            false => drop(suspects.remove(&server)),
        }
    }
}

/// Whether a reply says no more than that its sender cannot or will not answer.
pub(crate) fn is_failure(reply: &[u8]) -> bool {
    Message::from_slice(reply).is_ok_and(|message| {
        matches!(message.header().rcode(), Rcode::SERVFAIL | Rcode::REFUSED | Rcode::NOTIMP)
    })
}

/// The name that is asked for, in lower case and without a final dot.
pub(crate) fn name_of(query: &[u8]) -> String {
    let question = Message::from_slice(query).ok().and_then(|query| query.sole_question().ok());
    let name = question.map(|question| question.qname().to_string().to_ascii_lowercase());
    name.unwrap_or_default().trim_end_matches('.').to_owned()
}

/// For how long a server that was silent is not waited for.
const SUSPICION: Duration = Duration::from_secs(30);
/// How long a server that was silent may take to contradict the others.
const GRACE: Duration = Duration::from_millis(500);
/// How long a query for a single label may take.
const SINGLE_DEADLINE: Duration = Duration::from_secs(2);
