//! Looks up local endpoints and networks by user-supplied name or id.

use std::collections::BTreeSet;

use weft_model::{CollectTree as _, EndpointId, NetworkId};
use weft_shell::command;

use super::Controller;
use crate::{
    cluster::lookup::{self, Reference},
    refusal::{Refusal, RefusalKind},
    request::Description,
    services::labels::ServiceLabels,
    state::LocalEndpoint,
};

impl Controller {
    /// Returns the local endpoints that match a name or an id prefix of at least eight characters,
    /// optionally within one network.
    pub(super) fn find_all_local(
        &self,
        text: &str,
        network: Option<&str>,
    ) -> Result<BTreeSet<EndpointId>, Refusal> {
        let wanted = match network {
            None => None,
            Some(name) => Some(self.find_network(name)?),
        };

        let reference = Reference::new(text);
        let endpoints = self.state().endpoints.by_id.values();
        let matching: BTreeSet<EndpointId> = endpoints
            .filter(|local| wanted.is_none_or(|network| network == local.endpoint.network))
            .filter(|local| reference.matches(&local.endpoint.name, local.endpoint.id))
            .map(|local| local.endpoint.id)
            .collect_tree();
        if matching.is_empty() { Err(self.not_found_locally(text, wanted)) } else { Ok(matching) }
    }

    pub(super) fn find_network(&self, name: &str) -> Result<NetworkId, Refusal> {
        lookup::network(&self.cache.cluster, name).map(|network| network.id)
    }

    /// Returns the one local endpoint that matches `text`. Fails if none or several match.
    pub(super) fn find_local(
        &self,
        text: &str,
        network: Option<&str>,
    ) -> Result<EndpointId, Refusal> {
        let matching: Vec<_> = self.find_all_local(text, network)?.into_iter().collect();
        match matching.as_slice() {
            [id] => Ok(*id),
            several => {
                let endpoints = several.iter().filter_map(|id| self.state().endpoints.get(*id));
                let networks = endpoints.map(|local| self.network_name(local.endpoint.network));
                Err(Refusal::new(
                    RefusalKind::Conflict,
                    format!(
                        "endpoint {text} is attached to several networks ({}); select one \
                         with --network",
                        networks.collect::<Vec<_>>().join(", ")
                    ),
                ))
            }
        }
    }

    /// Builds the error for an endpoint that is not on this host, naming the endpoint's node if
    /// known.
    fn not_found_locally(&self, text: &str, wanted: Option<NetworkId>) -> Refusal {
        let cluster = &self.cache.cluster;
        Refusal::missing(match lookup::endpoint_node(cluster, text, wanted) {
            Some(node) => format!(
                "endpoint {text} is on node {}, not on this host; run the command on that node",
                cluster.node_name(node)
            ),
            None => {
                format!("endpoint {text} not found on this host; list endpoints with `weft ps`")
            }
        })
    }

    /// Replaces the name, aliases, service and labels of a local endpoint.
    pub(super) fn describe(
        &mut self,
        id: EndpointId,
        description: Description,
    ) -> Result<(), Refusal> {
        description.check()?;
        let endpoints = &self.state().endpoints;
        let network = endpoints.get(id).ok_or_else(|| unknown(id))?.endpoint.network;
        let is_taken = endpoints
            .of(network)
            .any(|other| other.endpoint.id != id && other.endpoint.name == description.name);
        if is_taken {
            return Err(name_taken(&description.name, &self.network_name(network)));
        }

        let Description { name, aliases, service, labels } = description;
        let endpoint = &mut self.local_mut(id).endpoint;
        // An engine may deliver a new container's labels only after the attach.
        if !ServiceLabels::has_check(&endpoint.labels) {
            endpoint.must_pass_check = ServiceLabels::has_check(&labels);
        }
        endpoint.name = name;
        endpoint.aliases = aliases;
        endpoint.service = service;
        endpoint.labels = labels;
        Ok(())
    }

    pub(super) fn network_name(&self, id: NetworkId) -> String {
        let network = self.cache.cluster.network(id);
        network.map_or_else(|| id.short(), |network| network.name.to_string())
    }

    pub(super) fn local_mut(&mut self, id: EndpointId) -> &mut LocalEndpoint {
        let endpoints = &mut self.store.state_mut().endpoints.by_id;
        endpoints.get_mut(&id).expect("an endpoint stays in the state until it is detached")
    }
}

/// Builds the error for an endpoint id that does not exist on this host.
pub(super) fn unknown(id: EndpointId) -> Refusal {
    let id = id.short();
    Refusal::missing(format!("endpoint {id} not found on this host; list endpoints with `weft ps`"))
}

pub(super) fn name_taken(name: &weft_model::Label, network: &str) -> Refusal {
    let message = format!(
        "endpoint {name} already exists in network {network} on this host; choose another name, \
         or run `{}` first",
        command!("weft detach {} --network {}", name, network)
    );
    Refusal::conflict("name", message)
}
