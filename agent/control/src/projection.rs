//! Pure functions that compute the controller's outputs from the cluster and the node's state.
//!
//! The outputs are the records to publish to peers, the desired kernel state for the data plane,
//! and the directory for the DNS server. The controller emits them as effects. Each function is
//! defined in the folder of its subject.

pub use crate::{
    addresses::nat_addresses::NatSettings,
    balancer::published_paths::{PublishedRange, published_ranges},
    host_port::places,
    policies::{
        host_access::{UNUSED_PORT, closed_to_host, refusing_host},
        projection::{
            ExposedHost, NameRules, SourcePlace, all_policies, decide_named, gives_egress,
            host_addresses, own_addresses, refusing_name,
        },
    },
};
pub use crate::{
    balancer::{
        projection::{Acknowledged, carried, drained, is_local_only, source_in_force},
        published_paths::PublishedPath,
    },
    host_context::{HostContext, SealedPorts},
    host_port::{clash, host_ports, overlap},
    names::projection::{Kernel, NamesProjection},
    networks::projection::{MIN_UNDERLAY_MTU, gateway_ips, local_mtu, mtu, uplink_capacity},
    policies::projection::{ISOLATION, Ruling, Target, decide, refusing},
    records::projection::{Drained, OwnRecords},
    services::weight::weight,
};
