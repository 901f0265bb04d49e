use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_model::Suite;

use super::root::Root;
use super::schedule::{Chain, Key};
use super::wire::{Header, OVERHEAD, QueueId};

/// The usage limits of one key, after which the sender rotates to the next epoch. Out-of-range
/// values are clamped.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Limits {
    /// The number of packets per key, from 1 to [`MAX_PACKETS`](Self::MAX_PACKETS).
    pub packets: u64,
    /// The number of bytes per key, including headers and tags, up to
    /// [`MAX_BYTES`](Self::MAX_BYTES). A key always seals at least one packet.
    pub bytes: u64,
    /// The lifetime of a key. The control queue keeps each key for at least an hour. That queue
    /// sends few packets, so with short-lived keys its receiver could miss too many epochs and
    /// never catch up.
    pub age: Duration,
}

impl Limits {
    /// The upper bound on packets per key. RFC 9001 appendix B.1.1 allows 2^28 packets of 2^11
    /// bytes for an attacker advantage of 2^-57.
    pub const MAX_PACKETS: u64 = 1 << 28;

    /// The upper bound on bytes per key. The RFC 9001 limit equals 2^39 bytes for any packet size,
    /// and is halved here to allow for headers.
    pub const MAX_BYTES: u64 = 1 << 38;

    /// The minimum lifetime of a control queue key.
    pub const CONTROL_AGE: Duration = Duration::from_hours(1);

    fn bounded(self, queue: QueueId) -> Self {
        Self {
            packets: self.packets.clamp(1, Self::MAX_PACKETS),
            bytes: self.bytes.min(Self::MAX_BYTES),
            age: match queue {
                QueueId::CONTROL => self.age.max(Self::CONTROL_AGE),
                _ => self.age,
            },
        }
    }
}

impl Default for Limits {
    /// Returns limits of 2^26 packets, 2^36 bytes and 120 seconds.
    fn default() -> Self {
        Self { packets: 1 << 26, bytes: 1 << 36, age: Duration::from_mins(2) }
    }
}

/// The reason why a packet could not be sealed. The packet must not be sent.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Unsealed {
    #[error("session has exhausted its keys: a new session is required")]
    Exhausted,
    #[error("a session certificate has expired: renew the certificate")]
    Expired,
    #[error("invalid packet length {len}: must be {OVERHEAD} to 65535 bytes")]
    Size { len: usize },
}

/// Encrypts the packets of one queue under one session root. Obtained from [`Root::sealer`] and
/// owned by a single thread.
///
/// The sealer rotates its key automatically. It derives keys and allocates only during a rotation.
pub struct Sealer {
    root: Arc<Root>,
    queue: QueueId,
    limits: Limits,
    // Always `Some` until the sealer is dropped.
    state: Option<Box<SendState>>,
    /// The header for the next packet.
    header: Header,
    key: Option<Key>,
    packets_left: u64,
    bytes_left: u64,
    key_expires: Option<Instant>,
    rekeys: u64,
}

impl Sealer {
    pub(super) fn new(
        root: Arc<Root>,
        queue: QueueId,
        suite: Suite,
        limits: Limits,
        state: Box<SendState>,
    ) -> Self {
        let header = Header {
            suite,
            queue,
            epoch: root.sending_epoch(queue),
            tag: root.outbound_tag(),
            counter: state.counter,
        };
        Self {
            root,
            queue,
            limits: limits.bounded(queue),
            state: Some(state),
            header,
            key: None,
            packets_left: 0,
            bytes_left: 0,
            key_expires: None,
            rekeys: 0,
        }
    }

    /// Encrypts a packet in place, ready to send. `packet` consists of [`HEADER`](super::HEADER)
    /// reserved bytes, the metadata, the body and [`TAG`](super::TAG) reserved bytes.
    ///
    /// # Errors
    ///
    /// Fails without changing the packet if its length is invalid or the session has ended.
    /// [`Unsealed::Expired`] and [`Unsealed::Exhausted`] are permanent.
    #[inline]
    pub fn seal(&mut self, now: Instant, packet: &mut [u8]) -> Result<(), Unsealed> {
        let (key, counter) = self.next(now, packet)?;
        key.seal(counter, packet);
        Ok(())
    }

    /// Encrypts `text`, the metadata and body, into `packet`. `packet` must be longer than `text`
    /// by [`OVERHEAD`] minus [`META`](super::META) bytes.
    ///
    /// # Errors
    ///
    /// See [`Self::seal`].
    ///
    /// # Panics
    ///
    /// Panics if the two lengths do not match.
    #[inline]
    pub fn seal_from(
        &mut self,
        now: Instant,
        text: &[u8],
        packet: &mut [u8],
    ) -> Result<(), Unsealed> {
        let (key, counter) = self.next(now, packet)?;
        key.seal_from(counter, text, packet);
        Ok(())
    }

    /// Writes the next packet's header and returns the key and counter to seal it with.
    #[inline]
    fn next(&mut self, now: Instant, packet: &mut [u8]) -> Result<(&Key, u64), Unsealed> {
        let len = packet.len();
        if !(OVERHEAD..=usize::from(u16::MAX)).contains(&len) {
            return Err(Unsealed::Size { len });
        }
        let spent = self.packets_left == 0
            || self.bytes_left < len as u64
            || self.key_expires.is_none_or(|until| now >= until);
        if spent {
            self.renew(now, len as u64)?;
        }
        let Some(key) = &self.key else { return Err(Unsealed::Exhausted) };

        let counter = self.header.counter;
        self.header.encode(packet.first_chunk_mut().expect("the packet length was checked"));
        self.header.counter += 1;
        self.packets_left -= 1;
        self.bytes_left = self.bytes_left.saturating_sub(len as u64);
        Ok((key, counter))
    }

    pub fn root(&self) -> &Arc<Root> {
        &self.root
    }

    pub fn queue(&self) -> QueueId {
        self.queue
    }

    pub fn suite(&self) -> Suite {
        self.header.suite
    }

    /// Returns the epoch of the last sealed packet.
    pub fn epoch(&self) -> u16 {
        self.header.epoch
    }

    /// Returns the counter of the next packet.
    pub fn counter(&self) -> u64 {
        self.header.counter
    }

    /// Returns the number of key rotations by this sealer.
    pub fn rekeys(&self) -> u64 {
        self.rekeys
    }

    /// Rotates to the next epoch's key and resets the usage limits. `len` is the length of the
    /// packet about to be sealed, which the new key always has room for.
    #[cold]
    fn renew(&mut self, now: Instant, len: u64) -> Result<(), Unsealed> {
        if now >= self.root.expires() {
            self.key = None;
            self.packets_left = 0;
            return Err(Unsealed::Expired);
        }

        // The session is exhausted if it has used all epochs, or if the counter could overflow.
        let next = self.state.as_mut().and_then(|state| state.step(self.header.suite));
        let (epoch, key) = match next {
            Some(next) if self.header.counter < MAX_COUNTER => next,
            _ => {
                self.key = None;
                self.packets_left = 0;
                return Err(Unsealed::Exhausted);
            }
        };

        // The first key of a sealer does not count as a rotation.
        self.rekeys += u64::from(self.key.is_some());
        self.key = Some(key);
        self.header.epoch = epoch;
        self.packets_left = self.limits.packets;
        self.bytes_left = self.limits.bytes.max(len);
        self.key_expires = Some(match now.checked_add(self.limits.age) {
            Some(until) => until.min(self.root.expires()),
            None => self.root.expires(),
        });
        self.root.note_epoch(self.queue, epoch);
        Ok(())
    }
}

impl Drop for Sealer {
    fn drop(&mut self) {
        if let Some(mut state) = self.state.take() {
            state.counter = self.header.counter;
            self.root.return_sender(self.queue, state);
        }
    }
}

impl fmt::Debug for Sealer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sealer")
            .field("root", &self.root.id())
            .field("next", &self.header)
            .finish_non_exhaustive()
    }
}

/// The send state of one queue, which must persist for the lifetime of the session root.
pub(super) struct SendState {
    /// The chain key for the next unused epoch (`epoch`). `None` once all epochs are used.
    chain: Option<Chain>,
    epoch: u16,
    counter: u64,
}

impl SendState {
    pub(super) fn new(chain: Chain) -> Self {
        Self { chain: Some(chain), epoch: 0, counter: 0 }
    }

    /// Returns the next unused epoch and its key.
    fn step(&mut self, suite: Suite) -> Option<(u16, Key)> {
        let chain = self.chain.take()?;
        let epoch = self.epoch;
        if let Some(next) = epoch.checked_add(1) {
            self.chain = Some(chain.next());
            self.epoch = next;
        }
        Some((epoch, chain.key(suite)))
    }
}

/// The counter limit for starting a new epoch, which keeps the counter from overflowing. The limit
/// is unreachable in practice, because 2^16 epochs of 2^28 packets total 2^44.
const MAX_COUNTER: u64 = 1 << 62;
