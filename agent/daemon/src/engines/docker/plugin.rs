//! Serves Docker's plugin protocol on a Unix socket and dispatches each call to the driver.
//!
//! Docker retries an interrupted call with an empty body, so every body is validated. Every call
//! has a timeout, because Docker has none and a stuck call would hang the container's start.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::Bytes,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse as _, Response},
    routing::post,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time;
use weft_control::refusal::{Refusal, RefusalKind};

use super::{
    driver::Driver,
    identifiers::ADDRESS_SPACE,
    protocol::{
        AllocateNetwork, CreateEndpoint, CreateNetwork, DeleteNetwork, EndpointRef, Join,
        ProgramExternalConnectivity, ReleaseAddress, ReleasePool, RequestAddress, RequestPool,
    },
};

/// The timeout of one plugin call. It is long enough that a busy host does not fail a container
/// that Docker's bridge driver would start, so only a bug should trigger it.
const DEADLINE: Duration = Duration::from_secs(120);

/// The scope that the network driver reports to Docker.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Scope {
    /// The Docker network belongs to one daemon, although its weft network spans hosts.
    Local,
    /// The Docker network has one ID across a swarm, and Swarm allocates its addresses.
    Swarm,
}

/// Returns the router for all plugin calls.
pub(super) fn router(driver: Arc<Driver>, scope: Scope) -> Router {
    Router::new()
        .route("/{method}", post(call))
        .fallback(no_such_method)
        .with_state((driver, scope))
}

async fn call(
    State((driver, scope)): State<(Arc<Driver>, Scope)>,
    Path(method): Path<String>,
    body: Bytes,
) -> Response {
    let result = time::timeout(DEADLINE, dispatch(&driver, scope, &method, &body)).await;
    let refusal = match result {
        Ok(Ok(Some(value))) => return Json(value).into_response(),
        Ok(Ok(None)) => return unimplemented(&method),
        Ok(Err(refusal)) => refusal,
        Err(_) => Refusal::new(
            RefusalKind::Unavailable,
            format!("{method} timed out after {DEADLINE:?}; check `weft status` and try again"),
        ),
    };
    tracing::warn!(%method, %refusal, "Docker plugin call failed");
    // With status 200, Docker shows the message verbatim. Network drivers report it in `Err` and
    // IPAM drivers in `Error`.
    Json(json!({"Err": refusal.message, "Error": refusal.message})).into_response()
}

async fn no_such_method() -> Response {
    unimplemented("requests other than POST /<method>")
}

/// Responds with 404, which Docker interprets as an optional method that is not implemented.
fn unimplemented(method: &str) -> Response {
    let problem = json!({"Err": format!("weft does not implement {method}")});
    (StatusCode::NOT_FOUND, Json(problem)).into_response()
}

/// Dispatches one plugin call. Returns `None` for an unknown method.
async fn dispatch(
    driver: &Driver,
    scope: Scope,
    method: &str,
    body: &[u8],
) -> Result<Option<Value>, Refusal> {
    match method {
        "Plugin.Activate" if scope == Scope::Swarm => {
            json_response(json!({"Implements": ["NetworkDriver"]}))
        }
        "Plugin.Activate" => json_response(json!({"Implements": ["NetworkDriver", "IpamDriver"]})),

        "NetworkDriver.GetCapabilities" => {
            let reach = if scope == Scope::Local { "local" } else { "global" };
            json_response(json!({"Scope": reach, "ConnectivityScope": "global"}))
        }
        "NetworkDriver.CreateNetwork" if scope == Scope::Swarm => {
            done(driver.create_swarm_network(read::<CreateNetwork>(method, body)?).await)
        }
        "NetworkDriver.AllocateNetwork" if scope == Scope::Swarm => {
            let options = driver.allocate_network(read::<AllocateNetwork>(method, body)?).await?;
            json_response(json!({"Options": options}))
        }
        "NetworkDriver.FreeNetwork" if scope == Scope::Swarm => {
            done(driver.free_network(read::<DeleteNetwork>(method, body)?).await)
        }
        "NetworkDriver.CreateNetwork" => {
            done(driver.create_network(read::<CreateNetwork>(method, body)?).await)
        }
        "NetworkDriver.DeleteNetwork" => {
            let req = read::<DeleteNetwork>(method, body)?;
            done(driver.delete_network(&req.network_id).await)
        }
        "NetworkDriver.AllocateNetwork" | "NetworkDriver.FreeNetwork" => Err(Refusal::new(
            RefusalKind::Invalid,
            "the weft driver does not support --scope swarm; omit the option, because weft \
             networks span all hosts anyway",
        )),
        "NetworkDriver.CreateEndpoint" => {
            json_response(driver.create_endpoint(read::<CreateEndpoint>(method, body)?).await?)
        }
        "NetworkDriver.DeleteEndpoint" => {
            done(driver.delete_endpoint(read::<EndpointRef>(method, body)?).await)
        }
        "NetworkDriver.EndpointOperInfo" => {
            read::<EndpointRef>(method, body)?;
            json_response(json!({"Value": {}}))
        }
        "NetworkDriver.Join" => json_response(driver.join(read::<Join>(method, body)?).await?),
        "NetworkDriver.Leave" => done(driver.leave(read::<EndpointRef>(method, body)?).await),
        "NetworkDriver.ProgramExternalConnectivity" => {
            done(driver.program_ports(read::<ProgramExternalConnectivity>(method, body)?).await)
        }
        "NetworkDriver.RevokeExternalConnectivity" => {
            done(driver.revoke_ports(read::<EndpointRef>(method, body)?).await)
        }
        // Ignore Swarm's node discovery, because weft tracks its own members.
        "NetworkDriver.DiscoverNew" | "NetworkDriver.DiscoverDelete" => json_response(json!({})),
        "NetworkDriver.GwAllocCheck" => {
            json_response(json!({"SkipIPv4": false, "SkipIPv6": false}))
        }

        "IpamDriver.GetCapabilities" => {
            json_response(json!({"RequiresMACAddress": false, "RequiresRequestReplay": false}))
        }
        "IpamDriver.GetDefaultAddressSpaces" => json_response(json!({
            "LocalDefaultAddressSpace": ADDRESS_SPACE,
            "GlobalDefaultAddressSpace": ADDRESS_SPACE,
        })),
        "IpamDriver.RequestPool" => {
            json_response(driver.request_pool(read::<RequestPool>(method, body)?).await?)
        }
        "IpamDriver.ReleasePool" => {
            done(driver.release_pool(read::<ReleasePool>(method, body)?).await)
        }
        "IpamDriver.RequestAddress" => {
            json_response(driver.request_address(read::<RequestAddress>(method, body)?).await?)
        }
        "IpamDriver.ReleaseAddress" => {
            done(driver.release_address(read::<ReleaseAddress>(method, body)?).await)
        }
        _ => Ok(None),
    }
}

fn read<T: DeserializeOwned>(method: &str, body: &[u8]) -> Result<T, Refusal> {
    let mut json = serde_json::Deserializer::from_slice(body);
    serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let place = match error.path().to_string().as_str() {
            "." => "request body".to_owned(),
            path => path.to_owned(),
        };
        Refusal::new(RefusalKind::Invalid, format!("{method}: invalid {place}: {}", error.inner()))
    })
}

fn json_response(dispatch: impl Serialize) -> Result<Option<Value>, Refusal> {
    Ok(Some(serde_json::to_value(dispatch).expect("the response is serialisable")))
}

fn done(outcome: Result<(), Refusal>) -> Result<Option<Value>, Refusal> {
    outcome.map(|()| Some(json!({})))
}
