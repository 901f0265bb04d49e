//! Pure functions that compute the controller's outputs from the cluster and the node's state.
//!
//! The outputs are the records to publish to peers, the desired kernel state for the data plane,
//! and the directory for the DNS server. The controller emits them as effects.

mod dns;
mod networks;
mod policies;
mod probes;
mod published_paths;
mod services;
mod aliases;
mod host_context;
mod port_targets;
mod records;
mod stale;

#[doc(hidden)]
pub use aliases::Aliases;
pub use dns::{Kernel, NamesProjection};
pub use host_context::{HostContext, SealedPorts};
pub use networks::{MIN_UNDERLAY_MTU, desired_state, gateway_ips, local_mtu, mtu, uplink_capacity};
pub(crate) use networks::{desired_network, desired_state_reusing};
pub use policies::{ISOLATION, Ruling, Target, decide, policies_of, refusing};
#[doc(hidden)]
pub use policies::{
    NameRules, all_policies, decide_named, host_addresses, own_addresses, refusing_name,
};
pub use published_paths::{PublishedPath, published_paths};
#[doc(hidden)]
pub use published_paths::{PublishedRange, published_ranges};

#[doc(hidden)]
pub use crate::host_port::places;
pub use records::{Drained, OwnRecords, own_records, with_own};
pub(crate) use records::{RecordGroup, stale_records};
pub(crate) use services::ServicesProjection;
pub use services::{
    Acknowledged, carried, desired_services, drained, is_local_only, source_in_force,
};

pub(crate) use stale::Stale;

pub use crate::{
    compat::projection::*,
    host_port::{host_ports, overlap},
    weight::weight,
};
