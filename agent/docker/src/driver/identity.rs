//! Identifies the container that joins a network, so that policies apply to its first packet.
//!
//! `Join` names only an endpoint and a sandbox. The driver can find the container in two ways: by
//! the endpoint's ID through Docker's API, or by the sandbox in Docker's files. If both fail, the
//! container has no identity until it is inspected.

use weft_container::{engine::ContainerInspect, labels};
use weft_control::request::Description;
use weft_model::{Chain, EndpointId, Labels, NetworkId};

use super::{containers, inventory, jobs::Context, names, operations::API_TIMEOUT, startup};
use crate::{
    api::{ClientError, NetworkInspect},
    protocol::Join,
    stored::Selection,
};

pub(super) struct Identity {
    pub(super) description: Description,
    pub(super) container: Option<Container>,
    /// The network with its endpoints, if the API has responded.
    pub(super) listed: Option<NetworkInspect>,
    /// The container, if its whole description comes from Docker's files.
    stored: Option<ContainerInspect>,
}

pub(super) struct Container {
    pub(super) id: String,
    pub(super) name: String,
}

/// Identifies the container behind a `Join`, from Docker's API or else from its files. Any part of
/// the description that neither source provides stays pending until the container is inspected.
pub(super) async fn identify(cx: &Context, req: &Join, network: NetworkId) -> Identity {
    // Describes the endpoint from a name and labels only, and marks whatever is missing as pending.
    let partial_description = |name: Option<&str>, labels| {
        let selected = labels::selected(&cx.snapshot().cluster, network);
        names::at_join(name, labels, &req.endpoint_id, &selected)
    };

    // Try Docker's API first, and look up the container's name by its endpoint ID.
    let listed = list(cx, req).await;
    let listed_name = listed.as_ref().and_then(|network| container_name(network, req));
    if let Some(name) = &listed_name
        && let Some(Ok(Some(summary))) = cx.timeout(API_TIMEOUT, cx.summary_of(name)).await
    {
        let description = partial_description(Some(name), Some(summary.labels.unwrap_or_default()));
        let container = Some(Container { id: summary.id, name: name.clone() });
        return Identity { description, container, listed, stored: None };
    }

    // Fall back to Docker's files.
    let Some(mut stored) = read_stored(cx, req).await else {
        let description = partial_description(listed_name.as_deref(), None);
        return Identity { description, container: None, listed, stored: None };
    };
    let name = stored.name.trim_start_matches('/').to_owned();
    let container = Some(Container { id: stored.id.clone(), name: name.clone() });

    // The endpoint's labels also depend on the other containers in this network namespace. The
    // driver knows those only if it follows Docker's events or has read all containers' files.
    // Otherwise, publish just the name.
    let has_read_all_containers = !startup::examination(cx).await.stored.is_empty();
    if !has_read_all_containers && !cx.is_watching() {
        let description = partial_description(Some(&name), None);
        return Identity { description, container, listed, stored: None };
    }

    // If the files lack a part of the full description, settle for the name and labels.
    match describe_stored(cx, req, network, &mut stored).await {
        Some(description) => Identity { description, container, listed, stored: Some(stored) },
        None => {
            let labels = stored.config.labels.unwrap_or_default();
            let description = partial_description(Some(&name), Some(labels));
            Identity { description, container, listed, stored: None }
        }
    }
}

/// Records the health of a container that was described from Docker's files, because it becomes a
/// service backend before it can be inspected.
pub(super) fn note_health(cx: &Context, identity: &Identity, endpoint: EndpointId) {
    if let Some(stored) = &identity.stored {
        containers::note_starting(cx, stored, endpoint);
    }
}

/// Unblocks the joining container's DNS queries, and other containers' queries for its names. Does
/// nothing unless its description came from Docker's files.
pub(super) fn note_joined(cx: &Context, req: &Join, identity: Identity) {
    let Some(mut stored) = identity.stored else { return };
    let known = cx.registry();

    // The files describe the previous run, so fill in the current sandbox and endpoints.
    stored.network_settings.sandbox_key = req.sandbox_key.clone().into();
    for settings in stored.network_settings.networks.values_mut() {
        let current = known.endpoints.iter().find(|(_, endpoint)| {
            let sandbox = endpoint.joined.as_ref().map(|joined| joined.sandbox.as_os_str());
            endpoint.network.as_str() == settings.network_id
                && sandbox == Some(req.sandbox_key.as_ref())
        });
        settings.endpoint_id = current.map(|(id, _)| id.as_str().to_owned()).unwrap_or_default();
    }
    startup::assume_other_endpoints(cx, &mut stored);

    inventory::note_lookup_order(cx, &stored);
    startup::note_joined(cx, &stored.id, &req.network_id);
}

/// Inspects the network that the container joins. Returns `None` if the API is blocked, fails or
/// times out.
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

/// Returns the name of the container that has the joining endpoint in Docker's `network`.
fn container_name(network: &NetworkInspect, req: &Join) -> Option<String> {
    let member =
        network.containers.values().find(|member| member.endpoint_id == req.endpoint_id)?;
    Some(member.name.clone())
}

/// Reads the container that owns the request's sandbox from Docker's files.
async fn read_stored(cx: &Context, req: &Join) -> Option<ContainerInspect> {
    let process = startup::process(cx).await?;
    let sandbox = req.sandbox_key.clone().into();
    Some(cx.read_stored(&process.root, Selection::Sandbox(sandbox)).await.pop()?.inspect)
}

/// Builds the endpoint's full description from Docker's files. Returns `None` if they lack a part
/// of it.
async fn describe_stored(
    cx: &Context,
    req: &Join,
    network: NetworkId,
    stored: &mut ContainerInspect,
) -> Option<Description> {
    // Give up if the files have no settings for this network. Docker stores those of a new
    // connection only after its `Join`.
    let mut networks = stored.network_settings.networks.values();
    let settings =
        networks.find(|settings| settings.network_id == req.network_id.as_str())?.clone();

    if names::lacks_service_alias(stored) {
        // Remove the Compose labels if they come from the image. Only an earlier inspection can
        // have determined that, so give up if there was none.
        let inherits_labels = *cx.registry().inherits_labels.get(&stored.id)?;
        if inherits_labels && let Some(labels) = &mut stored.config.labels {
            names::remove_compose_labels(labels);
        }
    }

    let members = cx.read(|state| state.containers.inventory.members_of(&stored.id));
    let added = Labels::from_iter(containers::servers_label(cx, stored).await);
    Some(containers::description(cx, stored, &settings, network, &members, added))
}
