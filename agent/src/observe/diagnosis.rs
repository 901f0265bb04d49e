//! The diagnostics behind `weft ping`, `weft trace` and `weft check`.
//!
//! Each command works through the layers or hops of a path and records a [`Step`] for each one,
//! based on the cluster state and on probe packets. Checks that concern another host are delegated
//! to that host's agent.
//!
//! A step names a cause only if it has evidence for it. Otherwise it reports where the packet was
//! last seen.

mod check;
mod flows;
mod forwarded;
pub mod host;
mod path;
pub(crate) mod firewall;
mod remote;
mod resolvers;
mod trace;
mod container;
mod ping;
mod last_seen;
mod echo;

use std::{sync::Arc, time::Duration};

use weft_control::{
    Snapshot,
    cluster::{Placed, lookup},
    refusal::Refusal,
};
use weft_gossip::quic::QuicCarrier;
use weft_model::{EndpointId, Label, Network, Protocol};
use weft_vxlan::Namespace;

pub use crate::api::peer_reads::reader;
use crate::{
    api::types::{Outcome, Step},
    config::Config,
    observe::{causes::Cause, status::Report},
};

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

/// The steps that one node records during one diagnostic run.
pub struct Steps {
    node: Label,
    steps: Vec<Step>,
}

impl Steps {
    pub fn new(node: Label) -> Self {
        Self { node, steps: Vec::new() }
    }

    pub fn into_inner(self) -> Vec<Step> {
        self.steps
    }

    fn passed(&mut self, part: &str, evidence: impl Into<String>) {
        self.note(part, Outcome::Passed, evidence.into(), None);
    }

    fn unknown(&mut self, part: &str, evidence: impl Into<String>) {
        self.note(part, Outcome::Unknown, evidence.into(), None);
    }

    fn failed(&mut self, part: &str, evidence: impl Into<String>, remedy: impl Into<String>) {
        self.note(part, Outcome::Failed, evidence.into(), Some(remedy.into()));
    }

    fn caused(&mut self, part: &str, Cause { evidence, remedy }: Cause) {
        self.failed(part, evidence, remedy);
    }

    /// Records a lost probe. `remedy` applies only if no earlier step explains the loss.
    fn lost(&mut self, part: &str, evidence: String, remedy: String) {
        let explained = self.explains_loss().then(|| "fix the first failed step above".to_owned());
        self.failed(part, evidence, explained.unwrap_or(remedy));
    }

    fn note(&mut self, part: &str, outcome: Outcome, evidence: String, remedy: Option<String>) {
        let (part, node) = (part.to_owned(), self.node.clone());
        self.steps.push(Step { part, node, outcome, evidence, remedy });
    }

    fn extend(&mut self, steps: Vec<Step>) {
        self.steps.extend(steps);
    }

    /// Returns whether a step has failed that could cause the loss of a packet.
    fn explains_loss(&self) -> bool {
        let mut failed = self.steps.iter().filter(|step| step.outcome == Outcome::Failed);
        failed.any(|step| !["agent", "clock", "resolver"].contains(&step.part.as_str()))
    }

    fn has_failed(&self) -> bool {
        self.steps.iter().any(|step| step.outcome == Outcome::Failed)
    }
}

impl Diagnosis {
    fn steps(&self, snapshot: &Snapshot) -> Steps {
        Steps::new(super::label(&snapshot.cluster, snapshot.me))
    }
}

/// Returns the endpoints that match `text` by name, alias, address or ID prefix, each with its
/// network.
fn find_endpoints<'a>(snapshot: &'a Snapshot, text: &str) -> Vec<(&'a Network, Placed<'a>)> {
    lookup::endpoints(&snapshot.cluster, text)
}

/// Opens the network namespace of a local endpoint.
fn sandbox_of(snapshot: &Snapshot, id: EndpointId) -> Result<Namespace, Refusal> {
    use crate::host::sandbox::Locate as _;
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
    port.map_or_else(String::new, |(protocol, port)| format!("&port={port}&protocol={protocol}"))
}

/// Formats a duration in milliseconds, such as `0.21 ms`.
fn milliseconds(time: Duration) -> String {
    format!("{:.2} ms", time.as_secs_f64() * 1e3)
}
