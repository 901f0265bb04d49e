//! Decodes each plugin call and dispatches it to its handler.
//!
//! Docker retries an interrupted call with an empty body, so every body is validated. Every call
//! has a timeout, because Docker has none and a stuck call would hang the container's start.

use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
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
const DEADLINE: Duration = Duration::from_secs(120);

/// Returns the response to a plugin call, or `None` for an unknown method.
pub(super) async fn respond(cx: &Context, call: &Call) -> Result<Option<Value>, Refusal> {
    startup::note_caller(cx, call.caller);
    cx.timeout(DEADLINE, Box::pin(dispatch(cx, call))).await.unwrap_or_else(|| {
        let message = format!(
            "{} timed out after {DEADLINE:?}; check `weft status` and try again",
            call.method
        );
        Err(Refusal::new(RefusalKind::Unavailable, message))
    })
}

async fn dispatch(cx: &Context, call: &Call) -> Result<Option<Value>, Refusal> {
    let (scope, method, body) = (call.scope, call.method.as_str(), &call.body[..]);
    match method {
        "Plugin.Activate" if scope == Scope::Swarm => {
            json_response(json!({"Implements": ["NetworkDriver"]}))
        }
        "Plugin.Activate" => {
            // This is a new daemon, even if it has the PID of the previous one.
            cx.edit(|state| state.creators.clear());
            json_response(json!({"Implements": ["NetworkDriver", "IpamDriver"]}))
        }

        "NetworkDriver.GetCapabilities" => {
            let reach = if scope == Scope::Local { "local" } else { "global" };
            json_response(json!({"Scope": reach, "ConnectivityScope": "global"}))
        }
        "NetworkDriver.CreateNetwork" if scope == Scope::Swarm => {
            done(networks::create_swarm_network(cx, read(method, body)?).await)
        }
        "NetworkDriver.AllocateNetwork" if scope == Scope::Swarm => {
            let options = networks::allocate_network(cx, read(method, body)?).await?;
            json_response(json!({"Options": options}))
        }
        "NetworkDriver.FreeNetwork" if scope == Scope::Swarm => {
            done(networks::free_network(cx, read(method, body)?).await)
        }
        "NetworkDriver.CreateNetwork" => {
            done(networks::create_network(cx, read(method, body)?).await)
        }
        "NetworkDriver.DeleteNetwork" => {
            let req = read::<DeleteNetwork>(method, body)?;
            done(network_sync::delete_network(cx, &req.network_id).await)
        }
        "NetworkDriver.AllocateNetwork" | "NetworkDriver.FreeNetwork" => Err(Refusal::new(
            RefusalKind::Invalid,
            "the weft driver does not support --scope swarm; omit the option, because weft \
             networks span all hosts anyway",
        )),
        "NetworkDriver.CreateEndpoint" => {
            json_response(endpoints::create_endpoint(cx, read(method, body)?, call.caller).await?)
        }
        "NetworkDriver.DeleteEndpoint" => done(
            endpoints::delete_endpoint(cx, &read::<EndpointRef>(method, body)?.endpoint_id).await,
        ),
        "NetworkDriver.EndpointOperInfo" => {
            read::<EndpointRef>(method, body)?;
            json_response(json!({"Value": {}}))
        }
        "NetworkDriver.Join" => json_response(endpoints::join(cx, read(method, body)?).await?),
        "NetworkDriver.Leave" => {
            let id = read::<EndpointRef>(method, body)?.endpoint_id;
            done(exits::during_teardown(cx, &id, endpoints::leave(cx, &id)).await)
        }
        "NetworkDriver.ProgramExternalConnectivity" => {
            done(endpoints::program_connectivity(cx, read(method, body)?).await)
        }
        "NetworkDriver.RevokeExternalConnectivity" => {
            let req = read::<EndpointRef>(method, body)?;
            let id = req.endpoint_id.clone();
            done(exits::during_teardown(cx, &id, connectivity::revoke_ports(cx, req)).await)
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
            json_response(addresses::request_pool(cx, read(method, body)?).await?)
        }
        "IpamDriver.ReleasePool" => done(addresses::release_pool(cx, read(method, body)?).await),
        "IpamDriver.RequestAddress" => {
            json_response(addresses::request_address(cx, read(method, body)?).await?)
        }
        "IpamDriver.ReleaseAddress" => {
            done(addresses::release_address(cx, read(method, body)?, call.caller).await)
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
