//! Public paths from earlier releases, re-exported from their current modules.
//!
//! Each submodule is glob-imported by the module that it is named after. New code uses the
//! current paths.

pub(crate) mod root {
    pub use crate::{
        dns as listeners,
        host::{
            advertise, bandwidth, clock, logging, orphans, restart, sandbox, state_dir, underlay,
            underlay_address,
        },
        membership::{
            decisions, join as joining, peer_cache, renewal, seeds as roster, stale_state as stale,
            tokens, transport as carrier,
        },
        observe::{diagnosis, events, metrics, scrape, status},
    };
}

pub(crate) mod api {
    pub use crate::{
        host::socket::{SocketError, bind},
        server::{Api, router},
    };
}

pub(crate) mod engines {
    pub use crate::engines::network_cleanup as ending;
}

pub(crate) mod health {
    /// Draining of local endpoints.
    pub mod drain {
        pub use crate::drain::{Drains, unacknowledged};
    }
}
