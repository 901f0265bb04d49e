//! Identifies the container that joins a network, so that policies apply to its first packet.
//!
//! `Join` names only an endpoint and a sandbox. Docker's API maps the endpoint to its container, and
//! Docker's files map the sandbox. Without either, the container has no identity until it is
//! inspected.

use weft_container::labels;
use weft_control::request::Description;
use weft_model::{Chain, EndpointId, Labels, NetworkId};

use super::{containers, inventory, jobs::Context, names, operations::API_TIMEOUT, startup};
use crate::{
    api::{ClientError, ContainerInspect, NetworkInspect},
    protocol::Join,
    stored::Selection,
};

pub(super) struct Identity {
    pub(super) description: Description,
    /// The container's ID and name.
    pub(super) container: Option<(String, String)>,
    /// The network with its endpoints, if the API has responded.
    pub(super) listed: Option<NetworkInspect>,
    /// The container, if its whole description comes from Docker's files.
    stored: Option<ContainerInspect>,
}

pub(super) async fn identify(cx: &Context, req: &Join, network: NetworkId) -> Identity {
    let partial = |name: Option<&str>, labels| {
        let selected = labels::selected(&cx.snapshot().cluster, network);
        names::at_join(name, labels, &req.endpoint_id, &selected)
    };
    let listed = list(cx, req).await;
    let mut members = listed.iter().flat_map(|it| it.containers.values());
    let name = members.find(|it| it.endpoint_id == req.endpoint_id).map(|it| it.name.clone());
    if let Some(name) = &name
        && let Some(Ok(Some(found))) = cx.timeout(API_TIMEOUT, cx.summary_of(name)).await
    {
        let description = partial(Some(name), Some(found.labels.unwrap_or_default()));
        let container = Some((found.id, name.clone()));
        return Identity { description, container, listed, stored: None };
    }
    let Some(mut stored) = read_stored(cx, req).await else {
        let description = partial(name.as_deref(), None);
        return Identity { description, container: None, listed, stored: None };
    };
    let name = stored.name.trim_start_matches('/').to_owned();
    let container = Some((stored.id.clone(), name.clone()));
    // Only the events or a whole listing show the containers that share its network namespace.
    if startup::examination(cx).await.stored.is_empty() && !cx.is_watching() {
        return Identity {
            description: partial(Some(&name), None),
            container,
            listed,
            stored: None,
        };
    }
    match describe_stored(cx, req, network, &mut stored).await {
        Some(description) => Identity { description, container, listed, stored: Some(stored) },
        None => {
            let description = partial(Some(&name), Some(stored.config.labels.unwrap_or_default()));
            Identity { description, container, listed, stored: None }
        }
    }
}

/// Records the health of a container that is a backend before it can be inspected.
pub(super) fn note_health(cx: &Context, identity: &Identity, endpoint: EndpointId) {
    if let Some(stored) = &identity.stored {
        containers::note_starting(cx, stored, endpoint);
    }
}

/// Ends the wait of the lookups by and for a container that cannot be inspected yet.
pub(super) fn note_joined(cx: &Context, req: &Join, identity: Identity) {
    let Some(mut stored) = identity.stored else { return };
    let known = cx.registry();
    stored.network_settings.sandbox_key = req.sandbox_key.clone().into();
    for settings in stored.network_settings.networks.values_mut() {
        let own = known.endpoints.iter().find(|(_, it)| {
            let sandbox = it.joined.as_ref().map(|joined| joined.sandbox.as_os_str());
            it.network.as_str() == settings.network_id && sandbox == Some(req.sandbox_key.as_ref())
        });
        settings.endpoint_id = own.map(|(id, _)| id.as_str().to_owned()).unwrap_or_default();
    }
    startup::assume_other_endpoints(cx, &mut stored);
    inventory::note_lookup_order(cx, &stored);
    startup::note_joined(cx, &stored.id, &req.network_id);
}

async fn list(cx: &Context, req: &Join) -> Option<NetworkInspect> {
    if startup::is_api_blocked(cx).await {
        return None;
    }
    let listed = cx.timeout(API_TIMEOUT, cx.network(req.network_id.as_str())).await?;
    let log = |error: &ClientError| {
        tracing::debug!(endpoint = %req.endpoint_id, error = %Chain(error), "failed to get container name from Docker");
    };
    listed.inspect_err(log).ok()
}

async fn read_stored(cx: &Context, req: &Join) -> Option<ContainerInspect> {
    let (process, sandbox) = (startup::process(cx).await?, req.sandbox_key.clone().into());
    Some(cx.read_stored(&process.root, Selection::Sandbox(sandbox)).await.pop()?.inspect)
}

/// Returns `None` if the files lack a part of the description.
async fn describe_stored(
    cx: &Context,
    req: &Join,
    network: NetworkId,
    stored: &mut ContainerInspect,
) -> Option<Description> {
    // Docker stores a new connection only after its `Join`.
    let mut networks = stored.network_settings.networks.values();
    let settings = networks.find(|it| it.network_id == req.network_id.as_str())?.clone();
    if names::lacks_service_alias(stored) && *cx.registry().inherits_labels.get(&stored.id)? {
        stored.config.labels.iter_mut().for_each(names::remove_compose_labels);
    }
    let members = cx.read(|state| state.containers.inventory.members_of(&stored.id));
    let own = Labels::from_iter(containers::servers_label(cx, stored).await);
    Some(containers::description(cx, (stored, &settings), network, &members, own))
}
