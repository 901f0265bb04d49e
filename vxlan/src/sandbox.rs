//! Changes to a container's network namespace.
//!
//! The agent requests these when it attaches an endpoint: the veth or macvlan interface, default
//! routes, bandwidth limits and the DNS redirect.

pub(crate) mod default_route;
pub(crate) mod dns_redirect;
pub(crate) mod macvlan;
pub(crate) mod attach;
pub(crate) mod error;
pub(crate) mod reject_route;
pub(crate) mod shaping;
pub(crate) mod next_hop;
