//! Coalesces identical upstream queries, so that concurrent clients share one reply.
//!
//! Coalescing also breaks forwarding loops. If an upstream resolver forwards a query back to this
//! agent, the second query waits for the first and both time out. Otherwise one query would
//! multiply into thousands.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use tokio::sync::watch;

/// Pending upstream replies, keyed by query.
#[derive(Debug)]
pub(crate) struct Inflight<T>(Mutex<BTreeMap<Vec<u8>, watch::Receiver<Option<T>>>>);

impl<T> Default for Inflight<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> Inflight<T> {
    /// Awaits `ask`, or shares the result of an identical query that is already in flight.
    pub(crate) async fn share(&self, query: Vec<u8>, ask: impl Future<Output = T>) -> T {
        loop {
            match self.join(&query) {
                Role::Leader(sender) => {
                    let _entry = Entry { inflight: self, query: &query };
                    let reply = ask.await;
                    sender.send_replace(Some(reply.clone()));
                    return reply;
                }
                Role::Follower(mut receiver) => {
                    // If the first caller was cancelled, the channel closes without a reply and a
                    // waiting caller takes over.
                    if let Ok(reply) = receiver.wait_for(Option::is_some).await {
                        return reply.clone().expect("wait_for returned a value that is Some");
                    }
                }
            }
        }
    }

    /// Registers `query` and returns the sender for its reply, or returns a receiver if the query
    /// is already in flight.
    fn join(&self, query: &[u8]) -> Role<T> {
        let mut queries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // Follow an existing query only if it is still running. `has_changed` fails once its caller
        // has dropped the sender.
        if let Some(receiver) = queries.get(query)
            && receiver.has_changed().is_ok()
        {
            return Role::Follower(receiver.clone());
        }

        let (sender, receiver) = watch::channel(None);
        queries.insert(query.to_vec(), receiver);
        Role::Leader(sender)
    }
}

/// A caller's part in a shared query.
enum Role<T> {
    /// The caller sends the query upstream and publishes the reply.
    Leader(watch::Sender<Option<T>>),
    /// The caller waits for the leader's reply.
    Follower(watch::Receiver<Option<T>>),
}

/// A guard that unregisters a query when it completes or is cancelled.
struct Entry<'a, T> {
    inflight: &'a Inflight<T>,
    query: &'a [u8],
}

impl<T> Drop for Entry<'_, T> {
    fn drop(&mut self) {
        self.inflight.0.lock().unwrap_or_else(PoisonError::into_inner).remove(self.query);
    }
}
