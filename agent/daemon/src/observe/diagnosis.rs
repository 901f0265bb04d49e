//! The diagnostics behind `weft ping`, `weft trace` and `weft check`.
//!
//! Each command works through the layers or hops of a path and records a step for each one,
//! based on the cluster state and on probe packets. Checks that concern another host are delegated
//! to that host's agent.
//!
//! A step names a cause only if it has evidence for it. Otherwise it reports where the packet was
//! last seen.

mod check;
mod flows;
mod starts;
mod forwarded;

mod path;

mod trace;
mod container;
mod ping;
mod last_seen;
mod remote;

use std::{sync::Arc, time::Duration};

use weft_control::{Snapshot, refusal::Refusal};
use weft_gossip::quic::QuicCarrier;
use weft_host::{checks::Steps, config::Config};
use weft_model::{EndpointId, Protocol};
use weft_vxlan::Namespace;

pub(crate) use self::remote::{Question, Silence};
use crate::observe::status::Report;

/// A handle for running diagnostics. Cheap to clone.
#[derive(Clone)]
pub struct Diagnosis {
    pub report: Report,
    pub carrier: Arc<QuicCarrier>,
    /// The host's network namespace.
    pub host: Namespace,
    pub config: Arc<Config>,
}

/// A transport protocol and port number.
pub type Port = (Protocol, u16);

impl Diagnosis {
    fn steps(&self, snapshot: &Snapshot) -> Steps {
        Steps::new(super::label(&snapshot.cluster, snapshot.me))
    }
}

/// Opens the network namespace of a local endpoint.
fn sandbox_of(snapshot: &Snapshot, id: EndpointId) -> Result<Namespace, Refusal> {
    use weft_host::sandbox::Locate as _;
    let local = snapshot.state.endpoints.get(id);
    let local = local
        .ok_or_else(|| Refusal::missing(format!("endpoint {} is not on this host", id.short())))?;
    let opened = local.sandbox.open_if(&local.endpoint.sandbox);
    opened
        .ok()
        .flatten()
        .ok_or_else(|| Refusal::missing(format!("container {} has exited", local.endpoint.name)))
}

/// Formats a port as URL query parameters.
fn in_query(port: Option<Port>) -> String {
    port.map_or_default(|(protocol, port)| format!("&port={port}&protocol={protocol}"))
}

/// Formats a duration in milliseconds, such as `0.21 ms`.
fn milliseconds(time: Duration) -> String {
    format!("{:.2} ms", time.as_secs_f64() * 1e3)
}
