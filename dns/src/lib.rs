//! The DNS server of one host. It answers names in overlay networks and forwards all other queries
//! upstream.
//!
//! The agent publishes the cluster's names as a [`Directory`] snapshot. [`Server`] receives queries
//! on the listeners of all networks and passes each to `weft_zone`, which decides on the response
//! without I/O. Queries for external names go to the host's [`Resolvers`]. [`Counters`] records the
//! outcomes for the agent's metrics.

mod lookup;
pub mod resolv_conf;
mod server;
mod tcp;
mod udp;
mod batch;
mod scheduling;
mod responder;
mod addresses;
mod config;
mod counters;
mod collisions;
mod expected;
mod failures;
mod gate;
mod search_guard;
mod unresolved;
mod upstream;
mod exchange;
mod fallback;
mod inflight;
mod limiter;
mod race;
mod message;
mod resolvers;

pub use config::{Config, TcpLimits};
pub use counters::{Counters, QueryCounts, Snapshot, UpstreamCounts};
pub use expected::{Expected, ExpectedNames};
pub use failures::QueryFailure;
pub use fallback::{Fallback, Open};
pub use gate::{Answer, Gate, GateFuture, Observed, Route};
pub use limiter::ClientKey;
pub use limiter::Share;
pub use lookup::{Resolution, ask_server, would_answer};
pub use resolvers::Resolvers;
pub use server::{ListenError, Server};
pub use upstream::UpstreamLimits;
pub use weft_zone::{
    Asker, Attachment, Backend, BackendPort, Client, Collision, Container, Directory, Ended,
    EngineNetwork, EngineView, Entry, Forward, LINKS_LABEL, NameHistory, NetworkNames, Outcome,
    ProjectHistory, ProjectList, ProjectNames, Reply, Scope, Service, Transport, UDP_PAYLOAD,
    short_names, why_never_asked,
};
