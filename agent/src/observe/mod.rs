//! Read-only views of the agent: status, diagnostics, metrics, scrape targets and events.
//!
//! This is the last stage of the data flow. These modules read the core's snapshot and the data
//! plane's status, and the API [`server`](crate::server) serves the results.

mod cluster_findings;
pub mod diagnosis;
pub mod events;
pub mod flows;
pub mod metrics;
pub mod scrape;
pub mod status;
mod causes;
pub(crate) mod denied_requests;
pub(crate) mod exits;
pub(crate) mod limits;
mod subnets;
