//! Decides which of its own containers a host may connect to without `weft expose`.
//!
//! The host has no identity that a policy could select. Only a deny policy for all sources therefore
//! applies to it, and closes every container that the policy might select as its destination.

use weft_desired::NetworkPolicy;
use weft_model::{Endpoint, Label, Network, Policy, PolicyAction, PortRange, Selector};

use super::projection::all_policies;
use crate::{
    cluster::Cluster,
    request::Sandbox,
    state::{EndpointState, LocalState},
};

/// Adds the host's access to the compiled `policy` of `network`.
pub(crate) fn with_host_access(
    mut policy: NetworkPolicy,
    cluster: &Cluster,
    state: &LocalState,
    network: &Network,
) -> NetworkPolicy {
    if !network.host_access || network.internal {
        return policy;
    }

    let staying =
        || state.endpoints.of(network.id).filter(|local| local.state != EndpointState::Detaching);
    // Admit no addresses if the host is attached with `weft expose`. It then connects from its own
    // address in the network, to which policies apply.
    if staying().any(|local| local.sandbox == Sandbox::Host) {
        policy.admit_host([]);
        return policy;
    }

    // Always admit the gateways, so that the host keeps its route to the network even if policies
    // deny it every container. Its connections are then rejected with an error, instead of
    // following another route.
    policy.admit_host(network.pools.iter().map(|pool| pool.gateway));
    let endpoints = staying().map(|local| &local.endpoint);
    let open = endpoints.filter(|endpoint| refusing_host(cluster, network, endpoint).is_none());
    policy.admit_host(open.flat_map(|endpoint| endpoint.ips()));
    policy
}

/// Returns the name of a policy that prevents the host from connecting to its endpoint `to`, if
/// there is one.
pub fn refusing_host<'a>(
    cluster: &'a Cluster,
    network: &Network,
    to: &Endpoint,
) -> Option<&'a Label> {
    let closes = |policy: &Policy| {
        closed_to_host(policy)
            .is_some_and(|destination| destination.matches(cluster.identity(to)).is_possible())
    };
    all_policies(cluster, network).find(|(_, policy)| closes(policy)).map(|(name, _)| name)
}

/// Returns the selector of the containers that `policy` closes to their host, if there are any.
pub fn closed_to_host(policy: &Policy) -> Option<&Selector> {
    let is_enforced_deny = policy.action == PolicyAction::Deny && !policy.audit;
    policy.to().filter(|_| is_enforced_deny && policy.from.is_any())
}

/// Returns whether `policy` serves only to close containers to their host, which no allow undoes.
pub(crate) fn only_closes_host(policy: &Policy) -> bool {
    closed_to_host(policy).is_some()
        && UNUSED_PORT.parse::<PortRange>().is_ok_and(|port| policy.ports.merged() == [port])
}

/// The port of the obsolete discard protocol. Denying it affects no application.
pub const UNUSED_PORT: &str = "9/udp";
