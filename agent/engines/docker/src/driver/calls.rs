//! Decodes each plugin call and dispatches it to its handler.
//!
//! Docker retries an interrupted call with an empty body, so every body is validated. Every call
//! has a timeout, because Docker has none and a stuck call would hang the container's start.

use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio::time::timeout;
use weft_control::refusal::{Refusal, RefusalKind};

use super::{
    addresses, connectivity, endpoints, exits, jobs::Context, network_sync, networks, startup,
};
use crate::{
    effect::{Call, Scope},
    identifiers::ADDRESS_SPACE,
    protocol::{DeleteNetwork, EndpointRef},
};

/// The timeout of one plugin call. It is long enough that a busy host does not fail a container
/// that Docker's bridge driver would start, so only a bug should trigger it.
const DEADLINE: Duration = Duration::from_mins(2);

/// Returns the response to a plugin call, or `None` for an unknown method.
pub(super) async fn respond(cx: &Context, call: &Call) -> Result<Option<Value>, Refusal> {
    startup::note_caller(cx, call.caller);
    timeout(DEADLINE, Box::pin(dispatch(cx, call))).await.unwrap_or_else(|_| {
        let message = format!(
            "{} timed out after {DEADLINE:?}; check `weft status` and try again",
            call.method
        );
        Err(Refusal::new(RefusalKind::Unavailable, message))
    })
}

async fn dispatch(cx: &Context, call: &Call) -> Result<Option<Value>, Refusal> {
    match call.method.as_str() {
        "Plugin.Activate" if call.scope == Scope::Swarm => {
            json_response(json!({"Implements": ["NetworkDriver"]}))
        }
        "Plugin.Activate" => {
            // An activation always comes from a newly started daemon. Forget the daemon PID
            // recorded for each endpoint, because the new daemon may have the same PID as the
            // previous one.
            cx.edit(|state| state.creators.clear());
            json_response(json!({"Implements": ["NetworkDriver", "IpamDriver"]}))
        }

        method if method.starts_with("IpamDriver.") => dispatch_ipam(cx, call).await,
        _ => dispatch_network(cx, call).await,
    }
}

async fn dispatch_network(cx: &Context, call: &Call) -> Result<Option<Value>, Refusal> {
    let scope = call.scope;
    match call.method.as_str() {
        "NetworkDriver.GetCapabilities" => {
            let reach = if scope == Scope::Local { "local" } else { "global" };
            json_response(json!({"Scope": reach, "ConnectivityScope": "global"}))
        }

        "NetworkDriver.CreateNetwork" if scope == Scope::Swarm => {
            done(networks::create_swarm_network(cx, read(call)?).await)
        }
        "NetworkDriver.AllocateNetwork" if scope == Scope::Swarm => {
            let options = networks::allocate_network(cx, read(call)?).await?;
            json_response(json!({"Options": options}))
        }
        "NetworkDriver.FreeNetwork" if scope == Scope::Swarm => {
            done(networks::free_network(cx, read(call)?).await)
        }

        "NetworkDriver.CreateNetwork" => done(networks::create_network(cx, read(call)?).await),
        "NetworkDriver.DeleteNetwork" => {
            let request = read::<DeleteNetwork>(call)?;
            done(network_sync::delete_network(cx, &request.network_id).await)
        }
        "NetworkDriver.AllocateNetwork" | "NetworkDriver.FreeNetwork" => Err(Refusal::new(
            RefusalKind::Invalid,
            "the weft driver does not support --scope swarm; omit the option, because weft \
             networks span all hosts anyway",
        )),

        "NetworkDriver.CreateEndpoint" => {
            json_response(endpoints::create_endpoint(cx, read(call)?, call.caller).await?)
        }
        "NetworkDriver.DeleteEndpoint" => {
            done(endpoints::delete_endpoint(cx, &read::<EndpointRef>(call)?.endpoint_id).await)
        }
        "NetworkDriver.EndpointOperInfo" => {
            read::<EndpointRef>(call)?;
            json_response(json!({"Value": {}}))
        }

        "NetworkDriver.Join" => json_response(endpoints::join(cx, read(call)?).await?),
        "NetworkDriver.Leave" => {
            let id = read::<EndpointRef>(call)?.endpoint_id;
            done(exits::during_teardown(cx, &id, endpoints::leave(cx, &id)).await)
        }
        "NetworkDriver.ProgramExternalConnectivity" => {
            done(endpoints::program_connectivity(cx, read(call)?).await)
        }
        "NetworkDriver.RevokeExternalConnectivity" => {
            let request = read::<EndpointRef>(call)?;
            let id = request.endpoint_id.clone();
            done(exits::during_teardown(cx, &id, connectivity::revoke_ports(cx, request)).await)
        }

        // Ignore Swarm's node discovery, because weft tracks its own members.
        "NetworkDriver.DiscoverNew" | "NetworkDriver.DiscoverDelete" => json_response(json!({})),
        "NetworkDriver.GwAllocCheck" => {
            json_response(json!({"SkipIPv4": false, "SkipIPv6": false}))
        }

        _ => Ok(None),
    }
}

async fn dispatch_ipam(cx: &Context, call: &Call) -> Result<Option<Value>, Refusal> {
    match call.method.as_str() {
        "IpamDriver.GetCapabilities" => {
            json_response(json!({"RequiresMACAddress": false, "RequiresRequestReplay": false}))
        }
        "IpamDriver.GetDefaultAddressSpaces" => json_response(json!({
            "LocalDefaultAddressSpace": ADDRESS_SPACE,
            "GlobalDefaultAddressSpace": ADDRESS_SPACE,
        })),

        "IpamDriver.RequestPool" => json_response(addresses::request_pool(cx, read(call)?).await?),
        "IpamDriver.ReleasePool" => done(addresses::release_pool(cx, read(call)?).await),
        "IpamDriver.RequestAddress" => {
            json_response(addresses::request_address(cx, read(call)?).await?)
        }
        "IpamDriver.ReleaseAddress" => {
            done(addresses::release_address(cx, read(call)?, call.caller).await)
        }
        _ => Ok(None),
    }
}

/// Decodes the JSON body of a call. The error names the invalid field.
fn read<T: DeserializeOwned>(Call { method, body, .. }: &Call) -> Result<T, Refusal> {
    let mut json = serde_json::Deserializer::from_slice(body);
    serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let place = match error.path().to_string().as_str() {
            "." => "request body".to_owned(),
            path => path.to_owned(),
        };
        Refusal::new(RefusalKind::Invalid, format!("{method}: invalid {place}: {}", error.inner()))
    })
}

fn json_response(response: impl Serialize) -> Result<Option<Value>, Refusal> {
    Ok(Some(serde_json::to_value(response).expect("the response is serialisable")))
}

fn done(outcome: Result<(), Refusal>) -> Result<Option<Value>, Refusal> {
    outcome.map(|()| Some(json!({})))
}
