//! Records the containers whose DNS listener cannot start, so that `weft status` can report them.

use std::{
    error::Error,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError, Weak},
};

use weft_model::{Chain, NetworkId};

/// A failure to start the DNS listener of the container that has `address` on `network`.
pub(crate) struct Failure {
    pub(crate) network: NetworkId,
    pub(crate) address: IpAddr,
    pub(crate) error: String,
}

/// The current failures. Clones share the same list.
#[derive(Clone, Default)]
pub(crate) struct Failures(Arc<Mutex<Vec<Weak<Failure>>>>);

impl Failures {
    /// Records a failure, which stays current until the returned value is dropped.
    pub(crate) fn record(
        &self,
        (network, address): (NetworkId, IpAddr),
        error: &(dyn Error + 'static),
    ) -> Arc<Failure> {
        let failure = Arc::new(Failure { network, address, error: Chain(error).to_string() });
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|known| known.strong_count() > 0);
        all.push(Arc::downgrade(&failure));
        failure
    }

    pub(crate) fn current(&self) -> Vec<Arc<Failure>> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().filter_map(Weak::upgrade).collect()
    }
}
