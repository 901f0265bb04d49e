//! The route for Prometheus HTTP service discovery.

use axum::{
    Json,
    extract::State,
    http::{HeaderMap, HeaderName, HeaderValue},
};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_model::Liveness;

use crate::{
    observe::{
        scrape::{Role, Selection, TargetGroup, targets},
        status::Report,
    },
    server::{
        extract::{Params, Refused},
        routes::routes,
    },
};
use weft_control::{
    Snapshot,
    refusal::{Refusal, RefusalKind},
};

routes! { Report;
    "/v1/sd/prometheus": get discover;
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Asked {
    network: Option<String>,
    role: Option<Role>,
}

/// An answer that is not known to be right is an error: Prometheus then keeps the targets that it
/// has, where it would drop those that are missing from a list. An agent that is cut off from the
/// others has the list of before, which is better than none for a Prometheus that has just started; it
/// says so in a header.
async fn discover(
    State(report): State<Report>,
    Params(Asked { network, role }): Params<Asked>,
) -> Result<(HeaderMap, Json<Vec<TargetGroup>>), Refused> {
    let snapshot = report.snapshot();
    if snapshot.warming_up {
        return Err(Refusal::new(
            RefusalKind::Unavailable,
            "this agent has just started and does not know all nodes yet: ask again in some seconds",
        )
        .into());
    }
    let network = match &network {
        None => None,
        Some(text) => {
            Some(snapshot.cluster.find_network(text).map(|found| found.id).ok_or_else(|| {
                Refusal::missing(format!("there is no network {text}: weft network ls lists them"))
            })?)
        }
    };
    let mut headers = HeaderMap::new();
    if is_cut_off(&snapshot) {
        let why = "this agent hears no other node: the list is as it was before";
        headers.insert(UNCERTAIN, HeaderValue::from_static(why));
    }
    Ok((headers, Json(targets(&snapshot.cluster, Selection { network, role }))))
}

/// Whether there are other nodes and none of them is heard.
fn is_cut_off(snapshot: &Snapshot) -> bool {
    let others = snapshot.cluster.members().filter(|member| member.id != snapshot.me);
    let mut present = others.filter(|member| member.liveness != Liveness::Left).peekable();
    present.peek().is_some() && present.all(|member| member.liveness == Liveness::Suspect)
}

/// Stands in the answer if the list may be old, with the reason.
const UNCERTAIN: HeaderName = HeaderName::from_static("weft-uncertain");
