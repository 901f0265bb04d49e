//! The label that lets each host reach its own containers on a network, as on a Docker bridge.
//!
//! The label widens access to the containers, so it can be set only when a network is created.
//! Releases before 0.6.0 preserve the label, but do not give their host access.

use crate::{Labels, Network};

pub const LABEL: &str = "weft=host-access";

pub fn mark(labels: &mut Labels) {
    labels.insert(LABEL.into(), "true".into());
}

/// Removes the host access label, and returns whether it was present.
pub fn unmark(labels: &mut Labels) -> bool {
    labels.remove(LABEL).is_some()
}

pub fn is_marked(network: &Network) -> bool {
    network.labels.get(LABEL).is_some_and(|value| value == "true")
}
