//! The destinations of a policy.

use std::sync::Arc;

use super::{Domain, Resolvable, Selector};
use crate::Cidr;

/// The destinations of a policy.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum PolicyTarget {
    /// Endpoints of the same network.
    Containers(Arc<Selector>),
    /// Destinations outside the network. This release creates policies with one kind of
    /// destination, but a policy from a newer release may have several.
    Outside(Vec<Egress>),
    /// Temporarily allows connections among the source endpoints, and all their egress, until the
    /// Unix time `until`. This overrides only default deny policies.
    Learning { until: u64 },
}

/// One kind of destination outside the network. A policy that denies connections can have only
/// `Ranges`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Egress {
    Ranges(Vec<Cidr>),
    /// The addresses that DNS has returned for these names.
    Domains(Vec<Domain>),
    /// DNS queries for these names, but no connections.
    Lookups(Vec<Resolvable>),
    /// The source's own host.
    Host,
}

impl Egress {
    /// Returns all addresses of both families.
    pub fn everywhere() -> Self {
        Self::Ranges(["0.0.0.0/0", "::/0"].map(|all| all.parse().expect("a valid range")).into())
    }
}

impl From<Selector> for PolicyTarget {
    fn from(to: Selector) -> Self {
        Self::Containers(Arc::new(to))
    }
}

impl From<Egress> for PolicyTarget {
    fn from(egress: Egress) -> Self {
        Self::Outside(vec![egress])
    }
}
