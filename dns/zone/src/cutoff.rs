//! The rule by which DNS and the load balancer choose among replicas.

/// The worst rank that is still in use among some replicas. Lower ranks are better.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cutoff<R>(Option<R>);

impl<R: Ord> Cutoff<R> {
    /// Adds a replica, which excludes all replicas of a worse rank. A replica of weight 0 takes no
    /// connections, so it excludes none.
    pub fn add(&mut self, rank: R, weight: u16) {
        if weight > 0 && self.admits(&rank) {
            self.0 = Some(rank);
        }
    }

    /// Returns whether replicas of `rank` are in use, because no better one has been added.
    pub fn admits(&self, rank: &R) -> bool {
        self.0.as_ref().is_none_or(|best| rank <= best)
    }
}

/// The preference of a container's address, which decides whether a DNS answer with several
/// replicas includes it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct AddressRank {
    pub rank: usize,
    pub weight: u16,
    /// Whether the address is behind a failed path or on a lost host.
    pub is_impaired: bool,
}
