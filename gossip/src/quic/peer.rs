use std::{collections::VecDeque, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use quinn::ConnectionError;
use tokio::{
    sync::mpsc,
    time::{self, Instant},
};
use weft_model::NodeId;

use super::{
    context::Context,
    dialer::{Attempt, Dialer},
    event::{Event, Target},
    link::Link,
    links::Links,
    reader,
    refusal::{Failure, FailureReason, PeerRefusal},
    relay::virtual_address,
    traffic::{Delivery, Meter},
};

/// A command from the router to a peer task.
#[derive(Debug)]
pub(super) enum Command {
    Send(Bytes),
    /// Take over a connection to the peer, dialled by either side.
    Adopt(Link),
    /// Record the peer's advertised address.
    Introduce(SocketAddr),
    /// Replace the peer's public addresses.
    Public(Vec<SocketAddr>),
    /// Stay connected for the next few seconds, even if there is nothing to send.
    Want,
}

/// The task that owns one peer's connections, dial attempts and send queue.
pub(super) struct Peer {
    target: Target,
    context: Context,
    meter: Arc<Meter>,
    /// Addresses to dial, starting with the peer's advertised address.
    pub(super) addresses: Vec<SocketAddr>,
    /// The peer's public addresses, which are dialled after `addresses`.
    pub(super) public: Vec<SocketAddr>,
    /// The ID of the last connection that this task tried to move from the peer's public address to
    /// its advertised address. It limits each connection to one such attempt.
    upgraded: Option<usize>,
    /// Round-robin index of the next address to dial.
    turn: usize,
    queue: VecDeque<Bytes>,
    links: Links,
    lost: FuturesUnordered<BoxFuture<'static, (usize, ConnectionError)>>,
    /// New connections from a different IP address, held back while the existing connection is
    /// probed to detect a cloned identity.
    probing: FuturesUnordered<BoxFuture<'static, (Link, Option<SocketAddr>)>>,
    expected: Option<PendingAck>,
    /// Sends in progress on streams. Each yields its message again if the connection was lost.
    writers: FuturesUnordered<BoxFuture<'static, Option<Bytes>>>,
    direct: Dialer,
    relay: Dialer,
    /// Dial attempts that got no response since the last successful direct connection.
    unanswered: u32,
    wanted_until: Instant,
    /// Approximate time of the last message sent or received.
    active: Instant,
    /// The number of messages sent and received when the timer last fired. A different count shows
    /// that the peer is not idle.
    counted: u64,
    idle_reported: bool,
}

/// An acknowledgement that is outstanding on a connection after a send.
#[derive(Clone, Copy, Debug)]
struct PendingAck {
    link: usize,
    /// The connection's received-frame count at the time of the send.
    frames: u64,
    since: Instant,
}

enum Wake {
    Command(Command),
    Released,
    Dialled(Attempt),
    Relayed(Attempt),
    Lost(usize, ConnectionError),
    Settled(Link, Option<SocketAddr>),
    Written(Option<Bytes>),
    Deadline,
}

impl Peer {
    pub(super) fn new(target: Target, context: Context, meter: Arc<Meter>) -> Self {
        let now = Instant::now();
        let addresses = match target {
            Target::Node(_) => Vec::new(),
            Target::Unknown(address) => vec![address],
        };
        Self {
            target,
            links: Links::new(context.own),
            context,
            meter,
            addresses,
            public: Vec::new(),
            upgraded: None,
            turn: 0,
            queue: VecDeque::new(),
            lost: FuturesUnordered::new(),
            probing: FuturesUnordered::new(),
            expected: None,
            writers: FuturesUnordered::new(),
            direct: Dialer::new(now),
            relay: Dialer::new(now),
            unanswered: 0,
            wanted_until: now,
            active: now,
            counted: 0,
            idle_reported: false,
        }
    }

    /// Runs the peer task until the router releases the peer or the transport stops.
    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<Command>) {
        loop {
            self.dial();
            self.pump();
            let deadline = self.deadline();
            let wake = tokio::select! {
                command = commands.recv() => command.map_or(Wake::Released, Wake::Command),
                attempt = self.direct.outcome() => Wake::Dialled(attempt),
                attempt = self.relay.outcome() => Wake::Relayed(attempt),
                Some((id, error)) = self.lost.next() => Wake::Lost(id, error),
                Some((link, other)) = self.probing.next() => Wake::Settled(link, other),
                Some(unsent) = self.writers.next() => Wake::Written(unsent),
                () = time::sleep_until(deadline) => Wake::Deadline,
            };

            match wake {
                Wake::Command(command) => self.execute(command).await,
                Wake::Dialled((address, outcome)) => self.dialled(address, outcome).await,
                Wake::Relayed((_, outcome)) => self.relayed(outcome).await,
                Wake::Lost(id, error) => self.forget(id, error).await,
                Wake::Settled(link, other) => self.settle(link, other).await,
                Wake::Written(None) => {}
                Wake::Written(Some(unsent)) => {
                    self.queue.push_front(unsent);
                    self.trim();
                }
                Wake::Deadline => self.on_deadline().await,
                Wake::Released if self.context.stop.is_cancelled() => return self.stop().await,
                Wake::Released => return self.return_unsent().await,
            }
        }
    }

    async fn execute(&mut self, command: Command) {
        match command {
            Command::Send(message) => {
                self.close_if_unresponsive().await;
                self.expect_ack();
                self.mark_active();
                self.queue.push_back(message);
                self.trim();
            }
            // Leave any dial in progress running, because the peer may already be using the
            // connection that it creates.
            Command::Adopt(link) => match self.at_other_host(&link) {
                // The node is already connected from another host. Probe that connection to learn
                // whether the node has moved or was cloned.
                Some(other) => self.probing.push(Box::pin(async move {
                    let responds = other.flush(PROBE_TIMEOUT).await;
                    (link, responds.then_some(other.address))
                })),
                None => self.adopt(link).await,
            },
            Command::Introduce(address) => {
                self.addresses.retain(|known| *known != address);
                self.addresses.insert(0, address);
                self.addresses.truncate(MAX_ADDRESSES);
                self.turn = 0;
            }
            Command::Public(addresses) => self.public = addresses,
            Command::Want => {
                self.close_if_unresponsive().await;
                self.mark_active();
                self.wanted_until = Instant::now() + KEEP_DIALLING;
            }
        }
    }

    /// Returns an existing direct connection to the same node that may lead to a different host
    /// than the new `link`. Such a connection has another IP address, and reaches another run of
    /// the agent.
    ///
    /// If that connection still responds, two hosts share one identity, because a host that moved
    /// would have left its old address.
    fn at_other_host(&self, link: &Link) -> Option<Link> {
        if link.relayed {
            return None;
        }

        let is_other = |other: &&Link| {
            other.address.ip() != link.address.ip() && other.pass.instance != link.pass.instance
        };
        let direct = self.links.iter().filter(|other| !other.relayed);
        direct.filter(is_other).last().cloned()
    }

    /// Decides on a new `link` after the node's older connection has been probed. `other` is the
    /// address of that connection if it still responded, in which case `link` is from a clone and
    /// is rejected. Otherwise `link` is adopted.
    async fn settle(&mut self, link: Link, other: Option<SocketAddr>) {
        let Some(other) = other else { return self.adopt(link).await };
        let refusal = PeerRefusal::Copied { node: link.peer.node, other };
        link.close(&refusal.to_string());
        let address = link.address;
        let failure = Failure::from(&refusal);
        self.notify_router(Event::Failed { address, failure, connected: false }).await;
    }

    /// Closes the preferred connection if a send has gone unacknowledged for the `silence` timeout.
    /// QUIC alone would wait for the much longer idle timeout.
    async fn close_if_unresponsive(&mut self) {
        let Some(link) = self.links.preferred().cloned() else { return };
        let id = link.id();
        let frames = link.received_frames();

        // Stop waiting for the acknowledgement if any frame has arrived since the send, or if
        // another connection is now preferred.
        self.expected = self.expected.filter(|known| (known.link, known.frames) == (id, frames));
        let silence = self.context.timing.silence;
        if self.expected.is_some_and(|known| known.since.elapsed() >= silence) {
            link.close("closed: peer unresponsive");
            self.forget(id, ConnectionError::TimedOut).await;
        }
    }

    /// Starts the acknowledgement timer for a send, unless the timer is already running.
    fn expect_ack(&mut self) {
        if self.expected.is_none()
            && let Some(link) = self.links.preferred()
        {
            self.expected = Some(PendingAck {
                link: link.id(),
                frames: link.received_frames(),
                since: Instant::now(),
            });
        }
    }

    fn mark_active(&mut self) {
        self.active = Instant::now();
        self.idle_reported = false;
    }

    /// Adds an address at which the peer authenticated to the dial list, after the advertised
    /// address.
    fn remember(&mut self, address: SocketAddr) {
        if !self.addresses.contains(&address) {
            self.addresses.insert(self.addresses.len().min(1), address);
            self.addresses.truncate(MAX_ADDRESSES);
        }
    }

    /// Starts the direct and relayed dial attempts that are due.
    fn dial(&mut self) {
        let now = Instant::now();
        if self.direct_due().is_some_and(|at| at <= now) {
            if let Some(link) = self.upgradable() {
                self.upgraded = Some(link);
                self.turn = 0;
            }
            let candidates = self.candidates();
            let address = candidates[self.turn % candidates.len()];
            self.direct.begin(address, self.unanswered > 0, &self.context);
        }
        if let Some((node, at)) = self.relay_due()
            && at <= now
        {
            self.relay.begin(virtual_address(node), self.unanswered > 0, &self.context);
        }
    }

    /// Returns all addresses to dial, in order.
    fn candidates(&self) -> Vec<SocketAddr> {
        let public = self.public.iter().filter(|address| !self.addresses.contains(address));
        self.addresses.iter().chain(public).copied().collect()
    }

    /// Returns the ID of the preferred connection if it was dialled to a public address, and the
    /// advertised address has not been tried since. The caller then dials that address, so that
    /// hosts on one private network connect directly.
    fn upgradable(&self) -> Option<usize> {
        let link = self.links.preferred()?;
        let is_public = link.dialled && self.public.contains(&link.address);
        let is_advertised = self.addresses.first() == Some(&link.address);
        let was_tried = self.upgraded == Some(link.id());
        (is_public && !is_advertised && !was_tried).then_some(link.id())
    }

    /// Returns the time of the next direct dial attempt, if one is needed.
    fn direct_due(&self) -> Option<Instant> {
        if self.addresses.is_empty() {
            return None;
        }

        let earliest = self.direct.free_at()?;
        match self.links.preferred() {
            None => self.is_wanted().then_some(earliest),
            Some(link) if link.relayed || self.upgradable().is_some() => Some(earliest),
            Some(_) => self.links.renew_at().map(|at| at.max(earliest)),
        }
    }

    /// Returns the node and time of the next dial attempt over the relay path, if one is needed.
    fn relay_due(&self) -> Option<(NodeId, Instant)> {
        let Target::Node(node) = self.target else { return None };
        if !self.context.has_relay {
            return None;
        }

        let earliest = self.relay.free_at()?;
        let due = match self.links.preferred() {
            None if self.is_wanted() && self.unanswered >= RELAY_AFTER_FAILURES => Some(earliest),
            Some(link) if link.relayed => self.links.renew_at().map(|at| at.max(earliest)),
            None | Some(_) => None,
        };
        due.map(|at| (node, at))
    }

    fn is_wanted(&self) -> bool {
        !self.queue.is_empty() || Instant::now() < self.wanted_until
    }

    /// Sends queued messages on the preferred connection, up to the limit on concurrent streams.
    fn pump(&mut self) {
        let Some(link) = self.links.preferred().cloned() else { return };
        while self.writers.len() < MAX_CONCURRENT_WRITERS {
            let Some(message) = self.queue.pop_front() else { return };
            let bytes = message.len();
            let fits = link.connection.max_datagram_size().is_some_and(|max| bytes <= max)
                && bytes <= link.connection.datagram_send_buffer_space();
            if fits && link.connection.send_datagram(message.clone()).is_ok() {
                self.meter.sent(Delivery::Datagram, bytes);
                continue;
            }

            let link = link.clone();
            let meter = self.meter.clone();
            // Use a stream instead. A failed writer returns its message, which is queued again.
            self.writers.push(Box::pin(async move {
                if link.send_on_stream(message.clone(), &meter).await {
                    None
                } else {
                    Some(message)
                }
            }));
        }
    }

    /// Drops the oldest queued messages beyond the queue limits. The limit is lower while
    /// disconnected, because stale updates are of little use to a returning peer.
    fn trim(&mut self) {
        let limit =
            if self.links.is_empty() { MAX_QUEUED_DISCONNECTED } else { MAX_QUEUED_CONNECTED };
        let mut room = MAX_QUEUED_BYTES;
        let mut kept = 0;
        for message in self.queue.iter().rev().take(limit) {
            if message.len() > room {
                break;
            }
            room -= message.len();
            kept += 1;
        }

        let excess = self.queue.len() - kept;
        self.queue.drain(..excess);
        self.meter.not_sent(excess);
    }

    /// Handles the result of a direct dial. A connection to the expected node is adopted. A
    /// connection to any other node, or to an address whose node was unknown, goes to the router.
    /// After a failure, backs off and moves on to the next address.
    async fn dialled(&mut self, address: SocketAddr, outcome: Result<Link, Failure>) {
        let failure = match (outcome, self.target) {
            (Ok(link), Target::Node(node)) if link.peer.node == node => {
                return self.adopt(link).await;
            }
            (Ok(link), Target::Unknown(_)) => {
                let waiting = self.queue.drain(..).collect();
                self.notify_router(Event::Connected { link, waiting }).await;
                return self.report_idle().await;
            }
            (Ok(link), Target::Node(_)) => {
                let text = format!("the address now belongs to node {}", link.peer.node);
                self.notify_router(Event::Connected { link, waiting: Vec::new() }).await;
                Failure::new(FailureReason::Unreachable, text)
            }
            (Err(failure), _) => failure,
        };

        // Count the attempts that did not reach the peer, which decides when to try a relay. That
        // includes a response from another cluster, because an unrelated host on the local network
        // may have the peer's private address.
        if matches!(
            failure.reason,
            FailureReason::Timeout | FailureReason::Unreachable | FailureReason::WrongCluster
        ) {
            self.unanswered = self.unanswered.saturating_add(1);
        }
        self.turn = self.turn.wrapping_add(1);
        let limit = self.max_backoff(&failure);
        self.direct.delay_retry(limit);
        let connected = !self.links.is_empty();
        self.notify_router(Event::Failed { address, failure, connected }).await;
    }

    async fn relayed(&mut self, outcome: Result<Link, Failure>) {
        match outcome {
            Ok(link) if Target::Node(link.peer.node) == self.target => self.adopt(link).await,
            Ok(link) => {
                link.close("closed: relay path reached the wrong node");
                self.relay.delay_retry(self.context.timing.retry_refused);
            }
            Err(failure) => {
                tracing::debug!(peer = ?self.target, reason = %failure, "failed to connect to peer over the relay path");
                self.relay.delay_retry(self.max_backoff(&failure));
            }
        }
    }

    /// Returns the longest delay before the next dial after `failure`.
    fn max_backoff(&self, failure: &Failure) -> Duration {
        let timing = &self.context.timing;
        if failure.reason.is_lasting() {
            timing.retry_refused
        } else if self.links.is_empty() {
            timing.retry
        } else {
            timing.retry_direct
        }
    }

    /// Starts using a new connection: spawns its reader, stops the slow dials that it makes
    /// unnecessary, and schedules its replacement.
    async fn adopt(&mut self, link: Link) {
        for other in self.links.iter() {
            let other = other.clone();
            // Probe the old connection. A restarted peer responds with a stateless reset, which
            // closes that connection.
            self.context.tracker.spawn(async move { other.flush(PROBE_TIMEOUT).await });
        }

        let id = link.id();
        let connection = link.connection.clone();
        self.lost.push(Box::pin(async move { (id, connection.closed().await) }));
        self.context.tracker.spawn(reader::read(
            link.clone(),
            self.context.clone(),
            self.meter.clone(),
        ));

        self.relay.abandon_slow();
        if !link.relayed {
            self.direct.abandon_slow();
            self.unanswered = 0;
            self.remember(link.address);
        }

        let now = self.context.clock.now();
        let replace_after =
            self.context.timing.replace_after(link.pass.expires - now, rand::random());
        self.links.add(link, replace_after, &self.context.timing);
        self.mark_active();
        self.publish().await;
    }

    /// Removes the closed connection `id`, reports a lasting failure, and sets the backoff for the
    /// next dial.
    async fn forget(&mut self, id: usize, error: ConnectionError) {
        let Some(link) = self.links.remove(id, &self.context.timing) else { return };
        // Reconnect after a timeout or a peer restart, but not after a deliberate close.
        if matches!(error, ConnectionError::Reset | ConnectionError::TimedOut) {
            self.wanted_until = Instant::now() + KEEP_DIALLING;
        }

        let failure = Failure::from(error);
        tracing::debug!(peer = %link.peer.node, address = %link.address, reason = %failure,
            "peer connection closed");
        if failure.reason.is_lasting() {
            let failure = failure.clone();
            let connected = !self.links.is_empty();
            self.notify_router(Event::Failed { address: link.address, failure, connected }).await;
        }

        let limit = self.max_backoff(&failure);
        let dialer = if link.relayed { &mut self.relay } else { &mut self.direct };
        if link.since.elapsed() < MIN_STABLE_AGE {
            dialer.delay_retry(limit)
        } else {
            dialer.clear()
        }
        self.trim();
        self.publish().await;
    }

    /// Returns the time at which the peer task's next timer fires.
    fn deadline(&self) -> Instant {
        let idle = (!self.idle_reported).then(|| self.idle_at());
        let relay = self.relay_due().map(|(_, at)| at);
        let far = Instant::now() + Duration::from_hours(1);
        let all = [idle, self.links.next_close(), self.direct_due(), relay];
        all.into_iter().flatten().min().unwrap_or(far)
    }

    /// Closes superseded connections, and notifies the router once the peer is idle.
    async fn on_deadline(&mut self) {
        let now = Instant::now();
        self.links.close_surplus(now);
        let traffic = self.meter.read();
        let count = traffic.sent_messages() + traffic.received_messages();
        if count != self.counted {
            self.counted = count;
            self.active = now;
        } else if !self.idle_reported && self.idle_at() <= now {
            self.meter.not_sent(self.queue.drain(..).count());
            self.close_all("closed: idle");
            self.report_idle().await;
        }
    }

    fn idle_at(&self) -> Instant {
        let idle = self.context.timing.idle;
        let timeout = if self.links.is_empty() { idle.min(UNREACHABLE_TIMEOUT) } else { idle };
        (self.active + timeout).max(self.wanted_until)
    }

    fn close_all(&self, reason: &str) {
        self.links.iter().for_each(|link| link.close(reason));
    }

    async fn publish(&mut self) {
        let Target::Node(node) = self.target else { return };
        let links = self.links.by_preference();
        let addresses = self.candidates();
        self.notify_router(Event::LinksChanged { node, links, addresses }).await;
    }

    async fn report_idle(&mut self) {
        self.idle_reported = true;
        self.notify_router(Event::Idle(self.target)).await;
    }

    async fn notify_router(&mut self, event: Event) {
        // Ignore a send error, which only means that the transport is shutting down.
        let _ = self.context.events.send(event).await;
    }

    /// Returns messages to the router that were queued after this task reported itself idle, and
    /// closes all connections.
    async fn return_unsent(mut self) {
        let waiting: Vec<_> = self.queue.drain(..).collect();
        self.notify_router(Event::Unsent(self.target, waiting)).await;
        self.close_all("closed: idle");
    }

    /// Flushes the send queue if the peer is connected, then closes all connections.
    async fn stop(mut self) {
        self.direct.cancel();
        self.relay.cancel();

        let connected = !self.links.is_empty();
        let sent = async {
            if !connected {
                return;
            }
            while !self.queue.is_empty() || !self.writers.is_empty() {
                self.pump();
                if let Some(Some(unsent)) = self.writers.next().await {
                    // Drop the remaining messages, because the connection was lost and is not
                    // redialled during shutdown.
                    drop(unsent);
                    return;
                }
            }
        };

        // Messages still unsent at the timeout are dropped, which the transport contract allows.
        let _ = time::timeout(FLUSH_TIMEOUT, sent).await;
        if let Some(link) = self.links.preferred().cloned() {
            link.flush(FLUSH_TIMEOUT).await;
        }
        self.close_all("closed: agent shutting down");
    }
}

const MAX_QUEUED_DISCONNECTED: usize = 16;
const MAX_QUEUED_CONNECTED: usize = 256;
const MAX_QUEUED_BYTES: usize = 8 << 20;
const MAX_CONCURRENT_WRITERS: usize = 16;
/// Maximum number of addresses tried in rotation for one peer, besides its public addresses.
const MAX_ADDRESSES: usize = 3;
/// Number of consecutive unanswered direct dials after which the relay path is tried.
const RELAY_AFTER_FAILURES: u32 = 2;
/// Time for which the task keeps dialling after a keep-connected request or a lost connection.
const KEEP_DIALLING: Duration = Duration::from_secs(3);
/// A connection that closes sooner than this counts as a failed dial attempt for backoff.
const MIN_STABLE_AGE: Duration = Duration::from_secs(1);
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const FLUSH_TIMEOUT: Duration = Duration::from_millis(250);
