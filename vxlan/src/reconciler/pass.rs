//! One reconcile pass of a network task, including API commands. A pass runs on a blocking thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    num::NonZeroU32,
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;
use tokio::sync::oneshot;
use weft_desired::{Counters, Frontend, NetworkBalance, PortTraffic, SandboxState};
use weft_model::{Chain, EndpointId, Label, NetworkId};

use crate::{
    AttachSpec, Attached, Carriage, OverlayNetwork, Seen,
    reconciler::{
        events::Suspects,
        flow_reading::FlowReading,
        network::{Goal, NetworkKernel, Passes},
        status::{ServicesPass, Wake},
        supervisor::{DetachError, QueryError},
    },
    sandbox::attach::AttachError,
    sys::reconcile::KernelError,
};

/// The desired state of one network.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Target {
    /// `None` if the network is no longer desired. It is then deleted together with its last port.
    pub(crate) network: Option<Arc<OverlayNetwork>>,
    pub(crate) pools: Arc<Vec<IpNet>>,
    pub(crate) services: Option<Arc<NetworkBalance>>,
    /// Whether to keep ports that belong to no known endpoint.
    pub(crate) keep_unknown: bool,
}

pub(crate) type Reply<T, E> = oneshot::Sender<Result<T, E>>;

/// A request to a network's task.
#[derive(Debug)]
pub(crate) enum Command {
    Attach(AttachSpec, Reply<Attached, AttachError>),
    Detach(EndpointId, Reply<(), DetachError>),
    /// Deletes the network's namespace, including ports that are still attached.
    Purge(Reply<(), DetachError>),
    Counters(Reply<BTreeMap<Frontend, Counters>, QueryError>),
    Connections(Reply<BTreeMap<Frontend, BTreeMap<SocketAddr, u64>>, QueryError>),
    Denied(Reply<BTreeMap<Label, u64>, QueryError>),
    /// Reads the recorded flows, and the established ones if the flag is set.
    Flows(bool, Reply<FlowReading, QueryError>),
    Traffic(Reply<BTreeMap<EndpointId, PortTraffic>, QueryError>),
}

impl Command {
    pub(crate) fn wake(&self) -> Wake {
        match self {
            Self::Attach(..) | Self::Detach(..) | Self::Purge(_) => Wake::Command,
            Self::Counters(_)
            | Self::Connections(_)
            | Self::Denied(_)
            | Self::Flows(..)
            | Self::Traffic(_) => Wake::Query,
        }
    }
}

/// The kernel state that a pass rereads instead of trusting its cache.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct RereadScope {
    /// The single objects that kernel notifications have named.
    pub(crate) suspects: bool,
    /// Links, FDB and neighbour entries, and routes.
    pub(crate) links: bool,
    /// The service tables, if another program has changed any rule.
    pub(crate) services: bool,
    /// The namespace's conntrack entries.
    pub(crate) connections: bool,
    /// All tables, including those that rarely change.
    pub(crate) all: bool,
    /// The port list, to find orphaned ports.
    pub(crate) orphans: bool,
}

/// The input of a pass, which is moved to a blocking thread.
pub(crate) struct PassJob {
    pub(crate) kernel: NetworkKernel,
    pub(crate) target: Target,
    pub(crate) command: Option<Command>,
    /// The error from loading the host's firewall rules, if any. Attaches are refused while it is
    /// set.
    pub(crate) firewall_error: Option<String>,
    pub(crate) scope: RereadScope,
    pub(crate) suspects: Suspects,
    pub(crate) connection_limit: NonZeroU32,
}

/// The output of a pass.
pub(crate) struct PassOutput {
    pub(crate) kernel: NetworkKernel,
    pub(crate) ports: BTreeSet<EndpointId>,
    pub(crate) lost: Vec<(EndpointId, SandboxState)>,
    pub(crate) passes: Passes,
    pub(crate) purge: bool,
    pub(crate) carriage: Option<Carriage>,
    /// `None` if the services needed no work.
    pub(crate) services: Option<ServicesPass>,
    /// The delay until the next conntrack sweep, if one is needed soon.
    pub(crate) next_sweep: Option<Duration>,
    pub(crate) seen: Seen,
}

impl PassJob {
    pub(crate) fn run(self) -> PassOutput {
        let Self { mut kernel, target, command, firewall_error, scope, suspects, connection_limit } =
            self;
        let is_current = kernel.check(&suspects, target.network.as_deref());
        let goal = target.network.as_ref().map(|network| Goal {
            network,
            pools: &target.pools,
            connection_limit,
            reread: !is_current || scope.links || scope.all,
            full_resync: scope.all,
        });
        let mut passes = Passes::new();
        let purge = matches!(command, Some(Command::Purge(_))) && goal.is_none();
        match command {
            Some(Command::Attach(spec, reply)) => {
                let result = match (&goal, firewall_error) {
                    (Some(_), Some(reason)) => {
                        Err(AttachError::NotReady { network: kernel.id, reason })
                    }
                    (Some(goal), None) => {
                        let (result, made) = kernel.attach(goal, &spec);
                        passes = made;
                        result
                    }
                    (None, _) => Err(AttachError::UnknownNetwork { network: kernel.id }),
                };
                // If the caller has given up, it can find the port later by endpoint id.
                let _ = reply.send(result);
            }
            Some(Command::Detach(endpoint, reply)) => {
                let network = kernel.id;
                let failed = |source| DetachError::Kernel { network, endpoint, source };
                let _ = reply.send(kernel.detach(endpoint).map_err(failed));
            }
            Some(Command::Purge(reply)) => {
                let network = kernel.id;
                let _ = reply.send(if purge {
                    Ok(())
                } else {
                    Err(DetachError::StillDesired { network })
                });
            }
            // The caller may have dropped its receiver.
            Some(Command::Counters(reply)) => drop(reply.send(kernel.counters())),
            Some(Command::Connections(reply)) => drop(reply.send(kernel.connections())),
            Some(Command::Denied(reply)) => {
                let policy = goal.as_ref().map(|goal| &goal.network.policy);
                drop(
                    reply.send(policy.map_or(Ok(BTreeMap::new()), |policy| kernel.denied(policy))),
                );
            }
            Some(Command::Flows(lists_open, reply)) => drop(reply.send(kernel.flows(lists_open))),
            Some(Command::Traffic(reply)) => drop(reply.send(kernel.traffic())),
            None => {}
        }
        // An attach has already run a pass.
        if let Some(goal) = goal.as_ref().filter(|_| passes.is_empty()) {
            passes = kernel.reconcile_unless_applied(goal, &target);
        }
        if target.keep_unknown {
            kernel.remove_returned(target.network.as_deref());
        } else if scope.orphans {
            kernel.remove_orphans(target.network.as_deref());
        }
        let (services, next_sweep) = kernel.reconcile_services(&target, scope);
        let (ports, lost) = kernel.compare_ports();
        let carriage = kernel.carriage(target.network.as_deref());
        let seen = kernel.observe_ports(target.network.as_deref(), scope.all);
        PassOutput { kernel, ports, lost, passes, purge, carriage, services, next_sweep, seen }
    }
}

/// Responds to a command for a network that does not exist on this host.
pub(crate) fn refuse(command: Command, network: NetworkId) {
    match command {
        Command::Attach(_, reply) => {
            let _ = reply.send(Err(AttachError::UnknownNetwork { network }));
        }
        // Deleting from a missing network succeeds.
        Command::Detach(_, reply) | Command::Purge(reply) => {
            let _ = reply.send(Ok(()));
        }
        Command::Counters(reply) => drop(reply.send(Err(QueryError::NotServed { network }))),
        Command::Connections(reply) => drop(reply.send(Err(QueryError::NotServed { network }))),
        Command::Denied(reply) => drop(reply.send(Ok(BTreeMap::new()))),
        Command::Flows(_, reply) => drop(reply.send(Err(QueryError::NotServed { network }))),
        Command::Traffic(reply) => drop(reply.send(Ok(BTreeMap::new()))),
    }
}

/// Responds to a command with the error that prevented the namespace from being opened.
pub(crate) fn fail(command: Command, network: NetworkId, source: KernelError) {
    match command {
        Command::Attach(_, reply) => {
            let reason = Chain(&source).to_string();
            let _ = reply.send(Err(AttachError::NotReady { network, reason }));
        }
        Command::Detach(_, reply) | Command::Purge(reply) => {
            let _ = reply.send(Err(DetachError::Open { network, source }));
        }
        Command::Counters(reply) => drop(reply.send(Err(source.into()))),
        Command::Connections(reply) => drop(reply.send(Err(source.into()))),
        Command::Denied(reply) => drop(reply.send(Err(source.into()))),
        Command::Flows(_, reply) => drop(reply.send(Err(source.into()))),
        Command::Traffic(reply) => drop(reply.send(Err(source.into()))),
    }
}
