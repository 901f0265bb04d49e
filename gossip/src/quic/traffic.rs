use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

macro_rules! traffic {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// Counters of sent, received and dropped messages.
        #[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
        pub struct Traffic {
            $($(#[$doc])* pub $name: u64,)*
        }

        #[derive(Debug, Default)]
        pub(super) struct Counters {
            $($name: AtomicU64,)*
        }

        impl Counters {
            pub(super) fn read(&self) -> Traffic {
                Traffic { $($name: self.$name.load(Ordering::Relaxed),)* }
            }

            pub(super) fn oversized(&self) {
                self.dropped_oversized.fetch_add(1, Ordering::Relaxed);
            }

            pub(super) fn not_sent(&self) {
                self.dropped_outgoing.fetch_add(1, Ordering::Relaxed);
            }
        }
    };
}

traffic! {
    /// Messages sent in a QUIC datagram.
    sent_datagrams,
    /// Messages sent on a QUIC stream.
    sent_streams,
    sent_bytes,
    received_datagrams,
    received_streams,
    received_bytes,
    /// Messages dropped for exceeding [`crate::MAX_MESSAGE_BYTES`].
    dropped_oversized,
    /// Outgoing messages dropped because a queue was full or no connection was established in time.
    dropped_outgoing,
    /// Incoming messages dropped because the receive queue was full.
    dropped_incoming,
}

impl Traffic {
    pub fn sent_messages(&self) -> u64 {
        self.sent_datagrams + self.sent_streams
    }

    pub fn received_messages(&self) -> u64 {
        self.received_datagrams + self.received_streams
    }
}

/// Traffic counters for one peer, which also update the transport's totals.
#[derive(Debug, Default)]
pub(super) struct Meter {
    own: Counters,
    total: Arc<Counters>,
}

impl Meter {
    pub(super) fn new(total: Arc<Counters>) -> Self {
        Self { own: Counters::default(), total }
    }

    pub(super) fn read(&self) -> Traffic {
        self.own.read()
    }

    pub(super) fn sent(&self, delivery: Delivery, bytes: usize) {
        self.add(bytes as u64, |c| &c.sent_bytes);
        self.add(1, |c| match delivery {
            Delivery::Datagram => &c.sent_datagrams,
            Delivery::Stream => &c.sent_streams,
        });
    }

    pub(super) fn received(&self, delivery: Delivery, bytes: usize) {
        self.add(bytes as u64, |c| &c.received_bytes);
        self.add(1, |c| match delivery {
            Delivery::Datagram => &c.received_datagrams,
            Delivery::Stream => &c.received_streams,
        });
    }

    pub(super) fn oversized(&self) {
        self.add(1, |c| &c.dropped_oversized);
    }

    pub(super) fn not_sent(&self, messages: usize) {
        self.add(messages as u64, |c| &c.dropped_outgoing);
    }

    pub(super) fn not_received(&self) {
        self.add(1, |c| &c.dropped_incoming);
    }

    fn add(&self, amount: u64, counter: impl Fn(&Counters) -> &AtomicU64) {
        counter(&self.own).fetch_add(amount, Ordering::Relaxed);
        counter(&self.total).fetch_add(amount, Ordering::Relaxed);
    }
}

/// The QUIC mechanism that carries a message.
#[derive(Clone, Copy, Debug)]
pub(super) enum Delivery {
    Datagram,
    Stream,
}
