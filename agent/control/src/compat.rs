//! Public names from earlier releases, re-exported from their current definitions.
//!
//! Each submodule is glob-imported by the module that it is named after. New code uses the
//! current names.

pub(crate) mod root {
    pub use crate::{
        cluster::lookup,
        networks::{definition, settings as settings_definition},
        records::peer_cache,
        services::{labels as service_labels, port_index},
    };
}

pub(crate) mod limits {
    pub use crate::limits::{MAX_FIELD_BYTES as MOST, MAX_PORTS as MOST_PORTS};
}

pub(crate) mod projection {
    pub use crate::projection::MIN_UNDERLAY_MTU as LEAST_UNDERLAY_MTU;
}
