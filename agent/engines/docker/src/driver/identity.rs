//! Identifies the container that joins a network, so that policies apply to its first packet.
//!
//! `Join` names only an endpoint and a sandbox. The driver can find the container in two ways: by
//! the endpoint's ID through Docker's API, or by the sandbox in Docker's files. If both fail, the
//! container has no identity until it is inspected.

use tokio::time::timeout;
use weft_container::{engine::ContainerInspect, hook::mark_hook, labels};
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

impl Identity {
    fn new(description: Description, container: Option<Container>) -> Self {
        Self { description, container, listed: None, stored: None }
    }
}

pub(super) struct Container {
    pub(super) id: String,
    pub(super) name: String,
}

/// Identifies the container behind a `Join`, from Docker's API or else from its files. Any part of
/// the description that neither source provides stays pending until the container is inspected.
pub(super) async fn identify(cx: &Context, req: &Join, network: NetworkId) -> Identity {
    let joining = Joining { cx, req, network };
    let listed = list(cx, req).await;
    let listed_name = listed.as_ref().and_then(|network| container_name(network, req));

    let identity = if let Some(name) = &listed_name
        && let Some(identity) = joining.identify_by_api(name).await
    {
        identity
    } else if let Some(stored) = read_stored(cx, req).await {
        joining.identify_by_files(stored).await
    } else {
        let description = joining.partial_description(listed_name.as_deref(), None);
        Identity::new(description, None)
    };
    Identity { listed, ..identity }
}

/// A `Join` request whose container is being identified.
struct Joining<'a> {
    cx: &'a Context,
    req: &'a Join,
    network: NetworkId,
}

impl Joining<'_> {
    /// Gets the ID and labels of the container `name` from Docker's API. Returns `None` if the
    /// request fails, times out or finds no container.
    async fn identify_by_api(&self, name: &str) -> Option<Identity> {
        let response = timeout(API_TIMEOUT, self.cx.summary_of(name)).await;
        let Ok(Ok(Some(summary))) = response else { return None };

        let labels = summary.labels.unwrap_or_default();
        let description = self.partial_description(Some(name), Some(labels));
        Some(Identity::new(description, Some(Container { id: summary.id, name: name.to_owned() })))
    }

    /// Describes the container as fully as `stored`, its record in Docker's files, allows.
    async fn identify_by_files(&self, mut stored: ContainerInspect) -> Identity {
        let name = stored.name.trim_start_matches('/').to_owned();
        let container = Some(Container { id: stored.id.clone(), name: name.clone() });

        // The endpoint's labels also depend on the other containers in its network namespace, so
        // publish just the name while those containers may be unknown.
        if !knows_all_containers(self.cx).await {
            return Identity::new(self.partial_description(Some(&name), None), container);
        }

        let full_description = describe_stored(self.cx, self.req, self.network, &mut stored).await;
        if let Some(description) = full_description {
            return Identity { stored: Some(stored), ..Identity::new(description, container) };
        }

        // The files lack a part of the full description, so settle for the name and labels.
        let labels = stored.config.labels.unwrap_or_default();
        Identity::new(self.partial_description(Some(&name), Some(labels)), container)
    }

    /// Describes the endpoint from the container's name and labels only, and marks whatever is
    /// missing as pending.
    fn partial_description(&self, name: Option<&str>, labels: Option<Labels>) -> Description {
        let selected = labels::selected(&self.cx.snapshot().cluster, self.network);
        names::at_join(name, labels, &self.req.endpoint_id, &selected)
    }
}

/// Returns whether the driver knows all of Docker's containers, because it has read all their files
/// or follows Docker's events.
async fn knows_all_containers(cx: &Context) -> bool {
    let has_read_all_files = !startup::examination(cx).await.stored.is_empty();
    has_read_all_files || cx.is_watching()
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
        settings.endpoint_id = current.map_or_default(|(id, _)| id.as_str().to_owned());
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
    let listed = timeout(API_TIMEOUT, cx.network(req.network_id.as_str())).await.ok()?;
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
    mark_hook(stored);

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
