//! The rule by which DNS and the load balancer choose among replicas: only the replicas with the
//! best rank receive traffic.

/// The best rank among the replicas with a non-zero weight that have been added so far. Replicas
/// of a worse rank are not used. Lower ranks are better.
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

    /// Returns whether replicas of `rank` should receive traffic, which they do unless a replica of
    /// a better rank and a non-zero weight has been added.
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
    /// Whether traffic may not reach the address, because its host is unreachable or the path to
    /// that host has failed.
    pub is_impaired: bool,
}
