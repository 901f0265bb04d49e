//! The commands for nodes, tokens and the cluster CA.

pub(crate) mod authority;
pub(crate) mod backup;
pub(crate) mod token;
pub(crate) mod nodes;
mod node_rm;
mod node_upgrade;
mod node_add;
pub(crate) mod issuer;
