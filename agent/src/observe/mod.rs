//! Read-only views of the agent: status, diagnostics, metrics, scrape targets and events.
//!
//! This is the last stage of the data flow. These modules read the core's snapshot and the data
//! plane's status, and the API [`server`](crate::server) serves the results.

mod causes;
mod cluster_findings;
pub mod diagnosis;
pub mod events;
pub(crate) mod exits;
pub mod flows;
pub(crate) mod limits;
pub mod metrics;
pub mod scrape;
pub mod status;
mod subnets;
