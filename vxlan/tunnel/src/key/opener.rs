use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_model::Suite;

use super::root::Root;
use super::schedule::{Chain, Key};
use super::window::Window;
use super::wire::{Header, Malformed, QueueId, code};

/// The reason why a packet was rejected. Only [`Auth`](Self::Auth) involves a decryption attempt.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Refused {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// The packet's session tag or queue belongs to a different opener.
    #[error("packet belongs to a different session or queue")]
    Foreign,
    #[error("packet uses a cipher suite that this node does not offer")]
    Suite,
    #[error("a session certificate has expired: renew the certificate")]
    Expired,
    #[error("packet is a duplicate or is older than the replay window")]
    Replay,
    #[error("packet's key epoch has expired or is too far ahead")]
    Epoch,
    /// The packet was forged or modified in transit. The failed decryption has overwritten its
    /// contents.
    #[error("packet failed authentication")]
    Auth,
    #[error("session reached the limit of forged packets: a new session is required")]
    Exhausted,
}

/// Decrypts the packets of one peer queue under one session root. Obtained from [`Root::opener`]
/// and owned by a single thread.
///
/// The opener follows the sender's key rotations without signalling. It accepts up to
/// [`AHEAD`](Self::AHEAD) epochs ahead, and keeps a superseded epoch for
/// [`OVERLAP`](Self::OVERLAP). Only an authentic packet advances the current epoch.
pub struct Opener {
    root: Arc<Root>,
    queue: QueueId,
    suites: [bool; SUITES],
    // Always `Some` until the opener is dropped.
    state: Option<Box<ReceiveState>>,
    confirmed: bool,
}

impl Opener {
    /// The maximum number of epochs by which a packet may be ahead of the current epoch.
    pub const AHEAD: u16 = 16;

    /// The maximum number of superseded epochs to keep.
    pub const BEHIND: u16 = 16;

    /// The maximum time for which a superseded epoch is kept.
    pub const OVERLAP: Duration = Duration::from_secs(30);

    /// The limit on failed authentications, counted over the lifetime of the queue.
    /// ChaCha20-Poly1305 tolerates 2^36 forgery attempts per key, and AES-GCM more (RFC 9001
    /// appendix B.1).
    pub const MAX_FORGERIES: u64 = 1 << 36;

    pub(super) fn new(
        root: Arc<Root>,
        queue: QueueId,
        suites: &[Suite],
        state: Box<ReceiveState>,
    ) -> Self {
        let mut offered = [false; SUITES];
        for &suite in suites {
            offered[suite_index(suite)] = true;
        }
        let confirmed = root.is_confirmed();
        Self { root, queue, suites: offered, state: Some(state), confirmed }
    }

    /// Decrypts a packet in place and returns its metadata and body, which
    /// [`Meta::decode`](super::Meta::decode) separates.
    ///
    /// # Errors
    ///
    /// Fails if the packet must be dropped. [`Refused::reason`] gives the metric label. The packet
    /// is overwritten after [`Refused::Auth`] and unchanged after any other error.
    #[inline]
    pub fn open<'a>(
        &mut self,
        now: Instant,
        packet: &'a mut [u8],
    ) -> Result<&'a mut [u8], Refused> {
        let header = Header::decode(packet)?;
        self.admit(now, &header)?;
        let state = self.state.as_mut().expect("the opener owns its state until it is dropped");
        state.drop_superseded(now);

        let key = state.key(header.epoch, header.suite).ok_or(Refused::Epoch)?;
        let Some(opened) = key.open(header.counter, packet) else {
            state.forgeries += 1;
            return Err(Refused::Auth);
        };

        // Only now that the packet is authentic may it change the replay window and the epoch.
        state.window.commit(header.counter);
        if header.epoch > state.current {
            state.advance(now, header.epoch);
        }
        if !self.confirmed {
            self.confirmed = true;
            self.root.confirm();
        }
        Ok(opened)
    }

    /// Skips ahead to `epoch` after whole epochs of packets were lost. `epoch` must be the peer's
    /// current epoch for this queue, taken from an authenticated probe.
    ///
    /// Does nothing unless `epoch` is more than [`AHEAD`](Self::AHEAD) epochs ahead.
    pub fn catch_up(&mut self, epoch: u16) {
        if let Some(state) = &mut self.state
            && state.current.saturating_add(Self::AHEAD) < epoch
        {
            state.jump(epoch);
        }
    }

    /// Wipes superseded keys whose overlap period has ended. Needed only for idle queues, because
    /// [`open`](Self::open) also wipes them.
    pub fn prune(&mut self, now: Instant) {
        if let Some(state) = &mut self.state {
            state.drop_superseded(now);
        }
    }

    pub fn root(&self) -> &Arc<Root> {
        &self.root
    }

    pub fn queue(&self) -> QueueId {
        self.queue
    }

    /// Returns the latest authenticated epoch.
    pub fn epoch(&self) -> u16 {
        self.state.as_ref().map_or(0, |state| state.current)
    }

    /// Runs the checks that need no decryption.
    #[inline]
    fn admit(&self, now: Instant, header: &Header) -> Result<(), Refused> {
        let state = self.state.as_ref().expect("the opener owns its state until it is dropped");
        if header.tag != self.root.inbound_tag() || header.queue != self.queue {
            return Err(Refused::Foreign);
        }
        if !self.suites[suite_index(header.suite)] {
            return Err(Refused::Suite);
        }
        if now >= self.root.expires() {
            return Err(Refused::Expired);
        }
        if header.counter == u64::MAX {
            return Err(Refused::Malformed(Malformed::Counter));
        }
        if !state.window.is_fresh(header.counter) {
            return Err(Refused::Replay);
        }
        if state.forgeries >= Self::MAX_FORGERIES {
            return Err(Refused::Exhausted);
        }
        Ok(())
    }
}

impl Refused {
    /// Returns the drop reason label for metrics.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Malformed(_) => "malformed",
            Self::Foreign => "unknown-peer",
            Self::Suite | Self::Exhausted => "no-key",
            Self::Expired => "expired",
            Self::Replay => "replay",
            Self::Epoch => "epoch",
            Self::Auth => "auth",
        }
    }
}

impl Drop for Opener {
    fn drop(&mut self) {
        if let Some(state) = self.state.take() {
            self.root.return_receiver(self.queue, state);
        }
    }
}

impl fmt::Debug for Opener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Opener")
            .field("root", &self.root.id())
            .field("queue", &self.queue)
            .field("epoch", &self.epoch())
            .finish_non_exhaustive()
    }
}

/// The receive state of one queue, which must persist for the lifetime of the session root.
pub(super) struct ReceiveState {
    window: Window,
    /// The latest authenticated epoch. Always present in `generations`.
    current: u16,
    /// The epoch of the first entry in `generations`.
    first: u16,
    /// The keys of consecutive epochs: superseded, current, and any future epochs derived so far.
    generations: VecDeque<Generation>,
    forgeries: u64,
}

impl ReceiveState {
    pub(super) fn new(chain: Chain) -> Self {
        Self {
            window: Window::new(),
            current: 0,
            first: 0,
            generations: VecDeque::from([Generation::new(chain)]),
            forgeries: 0,
        }
    }

    /// Returns the key for `epoch`, or `None` if the epoch is outside the accepted range.
    ///
    /// Keys are cached, so forged headers can trigger each derivation only once.
    #[inline]
    fn key(&mut self, epoch: u16, suite: Suite) -> Option<&Key> {
        let index = usize::from(epoch.checked_sub(self.first)?);
        if index >= self.generations.len() {
            self.derive_to(epoch)?;
        }
        let generation = self.generations.get_mut(index)?;
        Some(generation.keys[suite_index(suite)].get_or_insert_with(|| generation.chain.key(suite)))
    }

    /// Derives the chain keys of all epochs up to `epoch`. Returns `None` if `epoch` is more than
    /// `Opener::AHEAD` epochs past the current one.
    #[cold]
    fn derive_to(&mut self, epoch: u16) -> Option<()> {
        if epoch > self.current.saturating_add(Opener::AHEAD) {
            return None;
        }
        while usize::from(epoch - self.first) >= self.generations.len() {
            let next = self.generations.back()?.chain.next();
            self.generations.push_back(Generation::new(next));
        }
        Some(())
    }

    /// Makes `epoch` the current epoch and schedules the expiry of earlier keys. `generations` must
    /// already have an entry for `epoch`.
    #[cold]
    fn advance(&mut self, now: Instant, epoch: u16) {
        let superseded = usize::from(epoch - self.first);
        for generation in self.generations.iter_mut().take(superseded) {
            generation.until.get_or_insert(now + Opener::OVERLAP);
        }
        self.current = epoch;
        while self.current - self.first > Opener::BEHIND {
            self.drop_first();
        }
    }

    /// Wipes the superseded epochs whose overlap period has ended, oldest first.
    #[inline]
    fn drop_superseded(&mut self, now: Instant) {
        while let Some(until) = self.generations.front().and_then(|oldest| oldest.until)
            && now >= until
        {
            self.drop_first();
        }
    }

    fn drop_first(&mut self) {
        self.generations.pop_front();
        self.first += 1;
    }

    /// Jumps to a far-ahead `epoch` and discards the keys of all other epochs.
    fn jump(&mut self, epoch: u16) {
        let last = self.first + (self.generations.len() - 1) as u16;
        if let Some(Generation { chain, .. }) = self.generations.pop_back() {
            let chain = (last..epoch).fold(chain, |chain, _| chain.next());
            self.generations = VecDeque::from([Generation::new(chain)]);
            self.first = epoch;
            self.current = epoch;
        }
    }
}

/// The keys of one epoch, derived on first use.
struct Generation {
    chain: Chain,
    keys: [Option<Key>; SUITES],
    /// The epoch's expiry time, which is set when a later epoch starts.
    until: Option<Instant>,
}

impl Generation {
    fn new(chain: Chain) -> Self {
        Self { chain, keys: [const { None }; SUITES], until: None }
    }
}

const SUITES: usize = Suite::ALL.len();

/// Returns the index of `suite` in per-suite arrays.
#[inline]
fn suite_index(suite: Suite) -> usize {
    usize::from(code(suite) - 1)
}

#[cfg(test)]
mod tests {
    use super::super::{Limits, OVERHEAD, Role};
    use super::*;

    #[test]
    fn forgery_limit_disables_queue() {
        let now = Instant::now();
        let expires = now + Duration::from_mins(1);
        let root = |role| Arc::new(Root::new(&[7; 32], role, expires));
        let suite = Suite::Chacha20Poly1305;
        let mut sealer =
            root(Role::Dialler).sealer(QueueId::CONTROL, suite, Limits::default()).unwrap();
        let mut opener = root(Role::Acceptor).opener(QueueId::CONTROL, &[suite]).unwrap();
        let mut packet = [0; OVERHEAD];
        sealer.seal(now, &mut packet).unwrap();
        opener.state.as_mut().unwrap().forgeries = Opener::MAX_FORGERIES - 1;

        let mut forged = packet;
        forged[OVERHEAD - 1] ^= 1;
        assert_eq!(opener.open(now, &mut forged).unwrap_err(), Refused::Auth);
        assert_eq!(opener.open(now, &mut packet).unwrap_err(), Refused::Exhausted);
    }

    #[test]
    fn prune_wipes_superseded_keys() {
        let now = Instant::now();
        let expires = now + Duration::from_hours(1);
        let root = |role| Arc::new(Root::new(&[7; 32], role, expires));
        let limits = Limits { packets: 1, ..Limits::default() };
        let queue = QueueId::try_from(0).unwrap();
        let mut sealer = root(Role::Dialler).sealer(queue, Suite::Aes128Gcm, limits).unwrap();
        let mut opener = root(Role::Acceptor).opener(queue, &Suite::ALL).unwrap();
        for _ in 0..40 {
            let mut packet = [0; OVERHEAD];
            sealer.seal(now, &mut packet).unwrap();
            opener.open(now, &mut packet).unwrap();
        }
        let generations = |opener: &Opener| opener.state.as_ref().unwrap().generations.len();
        assert_eq!(generations(&opener), 1 + usize::from(Opener::BEHIND));
        opener.prune(now + Opener::OVERLAP);
        assert_eq!(generations(&opener), 1);
        assert_eq!(opener.epoch(), 39);
    }
}
