//! The route for Prometheus HTTP service discovery.

use std::net::{IpAddr, SocketAddr};

use axum::{
    extract::{ConnectInfo, FromRequestParts, State},
    http::{HeaderMap, HeaderName, HeaderValue, header::HOST, request::Parts, uri::Authority},
};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_control::{
    Snapshot,
    cluster::lookup,
    refusal::{Refusal, RefusalKind},
};
use weft_model::{Liveness, NetworkId};

use super::Json;
use crate::{
    observe::{
        scrape::{self, Relay, Role, Scraper, Selection, TargetGroup},
        status::Report,
    },
    server::{
        extract::{Params, Refused, strict::Reads},
        routes::routes,
    },
};

routes! { Report;
    "/v1/sd/prometheus": get discover;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct DiscoveryParams {
    network: Option<String>,
    role: Option<Role>,
    /// Lists every agent as a target at this listener, even one that has a reachable listener itself.
    #[serde(default)]
    relay: bool,
}

/// The request extension that identifies a TCP listener. Requests on the Unix socket have none.
#[derive(Clone, Copy)]
pub(crate) enum Listener {
    Host,
    Network(NetworkId),
}

/// The origin of a request.
pub(crate) struct Caller {
    listener: Option<Listener>,
    /// The address that the client used to reach the listener, from its `Host` header. Behind NAT
    /// or an SSH tunnel, it differs from the address to which the listener is bound.
    authority: Option<Authority>,
    source: Option<IpAddr>,
}

impl Caller {
    /// If the request arrived on a network's listener, returns the networks of the calling
    /// container, because it can scrape only targets on those. Returns `None` for any other caller.
    async fn networks(&self, report: &Report) -> Option<Vec<NetworkId>> {
        let Listener::Network(network) = self.listener? else { return None };

        let directory = report.listeners.directory().await;
        let client = self.source.and_then(|ip| directory.borrow().client(network, ip).cloned());
        Some(match client {
            Some(client) => client.attachments.iter().map(|attached| attached.network).collect(),
            None => vec![network],
        })
    }

    /// Decides which agents the caller scrapes through this listener. If `is_requested`, that is
    /// all agents. Otherwise it is only the agents that have no reachable listener of their own.
    /// Relaying is impossible unless the request gives this listener's address.
    fn relay(&self, is_requested: bool) -> Result<Relay<'_>, Refusal> {
        match &self.authority {
            Some(address) if is_requested => Ok(Relay::Always(address.as_str())),
            Some(address) => Ok(Relay::Fallback(address.as_str())),
            None if is_requested => Err(Refusal::field(
                "relay",
                "cannot list relayed targets without a listener's address: send the request to the \
                 metrics listener, with a Host header",
            )),
            None => Ok(Relay::Never),
        }
    }
}

impl Reads for Caller {}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, !> {
        let listener = parts.extensions.get::<Listener>().copied();
        let host = parts.headers.get(HOST).filter(|_| listener.is_some());
        Ok(Self {
            listener,
            authority: host.and_then(|host| Authority::try_from(host.as_bytes()).ok()),
            source: parts.extensions.get::<ConnectInfo<SocketAddr>>().map(|source| source.ip()),
        })
    }
}

/// Returns the scrape targets.
///
/// Fails during warm-up, because Prometheus keeps its targets after an error but drops any that are
/// missing from a list. An agent that is cut off from all peers returns its last known list and
/// sets the `weft-uncertain` header, because a newly started Prometheus would otherwise have no
/// targets.
async fn discover(
    State(report): State<Report>,
    caller: Caller,
    Params(DiscoveryParams { network, role, relay }): Params<DiscoveryParams>,
) -> Result<(HeaderMap, Json<Vec<TargetGroup>>), Refused> {
    let snapshot = report.snapshot();
    if snapshot.warming_up {
        return Err(Refusal::new(
            RefusalKind::Unavailable,
            "the agent has just started and has not contacted all nodes yet; retry in a few seconds",
        )
        .into());
    }

    let network = match &network {
        None => None,
        Some(text) => Some(lookup::network(&snapshot.cluster, text)?.id),
    };
    let scraper = Scraper { relay: caller.relay(relay)?, networks: caller.networks(&report).await };
    let targets = scrape::targets(&snapshot.cluster, Selection { network, role }, &scraper);

    let mut headers = HeaderMap::new();
    if is_cut_off(&snapshot) {
        let why = "this agent cannot reach any other node; the list may be out of date";
        headers.insert(UNCERTAIN, HeaderValue::from_static(why));
    }
    Ok((headers, Json(targets)))
}

/// Returns whether this node has peers and none of their agents is reachable.
fn is_cut_off(snapshot: &Snapshot) -> bool {
    let others = snapshot.cluster.members().filter(|member| member.id != snapshot.me);
    let mut present = others.filter(|member| member.liveness != Liveness::Left).peekable();
    present.peek().is_some()
        && present.all(|member| !snapshot.cluster.agent(member.id).is_running())
}

/// The response header that is set, with a reason, if the target list may be out of date.
const UNCERTAIN: HeaderName = HeaderName::from_static("weft-uncertain");
