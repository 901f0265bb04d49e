//! The cluster-wide declarations that users were told exist or are gone: networks, services and
//! policies.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use weft_control::{
    cluster::Cluster,
    request::{Answer, Request, ServiceName, ServiceOrder},
};
use weft_model::{Label, NetworkId};

use crate::{host::Host, world::World};

/// A service or a policy. Its name is never reused, so no two requests compete for it.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Declaration {
    network: NetworkId,
    kind: Kind,
    name: Label,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Kind {
    Service,
    Policy,
}

/// The acknowledged results of requests. An object whose removal was requested but not acknowledged
/// may exist or not, and is in neither set.
#[derive(Debug, Default)]
pub(crate) struct Declarations {
    pub(crate) networks: BTreeSet<NetworkId>,
    /// The creation time of each removed network. A later network may get the same ID.
    pub(crate) removed_networks: BTreeMap<NetworkId, u64>,
    declared: BTreeSet<Declaration>,
    pub(crate) removed: BTreeSet<Declaration>,
    count: u32,
}

impl Declarations {
    /// Returns a request for a new service or policy in `network`.
    pub(crate) fn declare(&mut self, world: &mut World, network: NetworkId) -> Request {
        self.count += 1;
        let (name, network) = (format!("d{}", self.count), network.to_string());
        if world.chance(0.5) {
            let policy = serde_json::from_value(json!({"action": "allow", "from": {"name": name}}));
            return Request::AddPolicy { network, policy: policy.expect("the policy is valid") };
        }
        let vip = if world.chance(0.5) { "auto" } else { "none" };
        let service = serde_json::from_value(json!({"name": name, "network": network, "vip": vip}));
        Request::Service(ServiceOrder::Create(service.expect("the service is valid")))
    }

    /// Records the response to a request from [`Self::declare`].
    pub(crate) fn acknowledge(&mut self, network: NetworkId, answer: Answer) {
        let (kind, name) = match answer {
            Answer::Service(key) => (Kind::Service, key.name),
            Answer::Policy(name) => (Kind::Policy, name),
            other => panic!("unexpected response to a declaration: {other:?}"),
        };
        self.declared.insert(Declaration { network, kind, name });
    }

    /// Picks a service or policy, and returns it with the request that removes it.
    pub(crate) fn withdraw(&mut self, world: &mut World) -> Option<(Declaration, Request)> {
        self.declared.retain(|one| !world.audit.removed_networks.contains(&one.network));
        let all: Vec<_> = self.declared.iter().cloned().collect();
        let declaration = self.declared.take(world.pick(&all)?)?;
        let (network, name) = (declaration.network.to_string(), declaration.name.clone());
        let request = match declaration.kind {
            Kind::Policy => Request::RemovePolicy { network, name },
            Kind::Service => Request::Service(ServiceOrder::Remove(ServiceName {
                service: name,
                network: Some(network),
            })),
        };
        Some((declaration, request))
    }

    /// Checks that `host` has every acknowledged declaration, and none whose removal was
    /// acknowledged.
    pub(crate) fn check(&self, host: &Host, world: &World) -> Result<(), String> {
        let Some(agent) = &host.agent else { return Ok(()) };
        let (cluster, index) = (&agent.cluster, host.index);
        if let Some(id) = self.networks.iter().find(|id| cluster.network(**id).is_none()) {
            return Err(format!("n{index} does not know network {}", id.short()));
        }
        for (id, created) in &self.removed_networks {
            if cluster.network(*id).is_some_and(|network| network.created == *created) {
                return Err(format!("n{index} has the removed network {}", id.short()));
            }
        }
        let is_kept = |one: &&Declaration| !world.audit.removed_networks.contains(&one.network);
        if let Some(lost) = self.declared.iter().filter(is_kept).find(|one| !one.is_in(cluster)) {
            return Err(format!("n{index} does not know {}", lost.describe()));
        }
        match self.removed.iter().find(|one| one.is_in(cluster)) {
            Some(revived) => Err(format!("n{index} has the removed {}", revived.describe())),
            None => Ok(()),
        }
    }
}

impl Declaration {
    fn is_in(&self, cluster: &Cluster) -> bool {
        match self.kind {
            Kind::Service => cluster
                .service_record(self.network, &self.name)
                .is_some_and(|record| record.defined().is_some()),
            Kind::Policy => cluster.policies(self.network).any(|(name, _)| *name == self.name),
        }
    }

    fn describe(&self) -> String {
        let kind = match self.kind {
            Kind::Service => "service",
            Kind::Policy => "policy",
        };
        format!("{kind} {} of network {}", self.name, self.network.short())
    }
}
