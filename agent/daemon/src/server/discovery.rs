//! The route for Prometheus HTTP service discovery.

use std::convert::Infallible;

use axum::{
    extract::{FromRequestParts, State},
    http::{HeaderMap, HeaderName, HeaderValue, header::HOST, request::Parts, uri::Authority},
};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_control::{
    Snapshot,
    cluster::lookup,
    refusal::{Refusal, RefusalKind},
};
use weft_model::Liveness;

use super::Json;
use crate::{
    observe::{
        scrape::{Role, Selection, TargetGroup, targets_via},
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
}

/// The request extension that marks the TCP listener.
#[derive(Clone, Copy)]
pub(crate) struct OverTcp;

/// The address at which the client has reached the TCP listener, which NAT or an SSH tunnel can make
/// differ from the listener's own. `None` on the Unix socket.
pub(crate) struct ListenerAddress(Option<Authority>);

impl Reads for ListenerAddress {}

impl<S: Send + Sync> FromRequestParts<S> for ListenerAddress {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        let host = parts.headers.get(HOST).filter(|_| parts.extensions.get::<OverTcp>().is_some());
        Ok(Self(host.and_then(|host| Authority::try_from(host.as_bytes()).ok())))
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
    ListenerAddress(relay): ListenerAddress,
    Params(DiscoveryParams { network, role }): Params<DiscoveryParams>,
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
    let mut headers = HeaderMap::new();
    if is_cut_off(&snapshot) {
        let why = "this agent cannot reach any other node; the list may be out of date";
        headers.insert(UNCERTAIN, HeaderValue::from_static(why));
    }
    let relay = relay.as_ref().map(Authority::as_str);
    Ok((headers, Json(targets_via(&snapshot.cluster, Selection { network, role }, relay))))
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
