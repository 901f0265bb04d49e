//! One pass of a network's task, and what callers ask of it: what is done on a blocking thread.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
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
        network::{Goal, NetworkKernel, Passes},
        status::ServicesPass,
        supervisor::{DetachError, QueryError},
    },
    sandbox::attach::AttachError,
    sys::reconcile::KernelError,
};

/// What one network's task is to bring about.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Target {
    /// Absent if the network is not desired: it goes with its last port.
    pub(crate) network: Option<Arc<OverlayNetwork>>,
    pub(crate) pools: Arc<Vec<IpNet>>,
    pub(crate) services: Option<Arc<NetworkBalance>>,
    /// Whether ports that no endpoint has are to stay.
    pub(crate) keep_unknown: bool,
}

pub(crate) type Reply<T, E> = oneshot::Sender<Result<T, E>>;

/// What callers ask of a network's task.
#[derive(Debug)]
pub(crate) enum Command {
    Attach(AttachSpec, Reply<Attached, AttachError>),
    Detach(EndpointId, Reply<(), DetachError>),
    /// Remove the network's namespace with all its ports, though nobody has detached them.
    Purge(Reply<(), DetachError>),
    Counters(Reply<BTreeMap<Frontend, Counters>, QueryError>),
    Connections(Reply<BTreeMap<Frontend, BTreeMap<SocketAddr, u64>>, QueryError>),
    Denied(Reply<BTreeMap<Label, u64>, QueryError>),
    Traffic(Reply<BTreeMap<EndpointId, PortTraffic>, QueryError>),
}

/// What a pass looks at although it is known.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Look {
    /// Links, their entries and routes: somebody may have changed them.
    pub(crate) links: bool,
    /// The tables of services, if somebody else has changed any rule.
    pub(crate) services: bool,
    /// The connections that the namespace tracks.
    pub(crate) connections: bool,
    /// Everything, also what seldom changes.
    pub(crate) all: bool,
    /// Ports that nobody wants.
    pub(crate) strays: bool,
}

/// One pass as it goes to a blocking thread.
pub(crate) struct Work {
    pub(crate) kernel: NetworkKernel,
    pub(crate) target: Target,
    pub(crate) command: Option<Command>,
    /// Why the host's rules do not protect the network, if they do not: it takes no ports then.
    pub(crate) unguarded: Option<String>,
    pub(crate) look: Look,
}

/// And as it comes back.
pub(crate) struct Done {
    pub(crate) kernel: NetworkKernel,
    pub(crate) ports: BTreeSet<EndpointId>,
    pub(crate) lost: Vec<(EndpointId, SandboxState)>,
    pub(crate) passes: Passes,
    pub(crate) purge: bool,
    pub(crate) carriage: Option<Carriage>,
    /// Absent if there was nothing to do.
    pub(crate) services: Option<ServicesPass>,
    /// When connections have to be looked at again, if before long.
    pub(crate) again: Option<Duration>,
    pub(crate) seen: Seen,
}

impl Work {
    pub(crate) fn carry_out(self) -> Done {
        let Self { mut kernel, target, command, unguarded, look } = self;
        let goal = target.network.as_deref().map(|network| Goal {
            network,
            pools: &target.pools,
            services: target.services.as_deref(),
            reread: look.links || look.all,
            thorough: look.all,
        });
        let mut passes = Passes::new();
        let purge = matches!(command, Some(Command::Purge(_))) && goal.is_none();
        match command {
            Some(Command::Attach(spec, reply)) => {
                let result = match (&goal, unguarded) {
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
                // A caller that has gone away finds the port by its endpoint's id later.
                let _ = reply.send(result);
            }
            Some(Command::Detach(endpoint, reply)) => {
                let network = kernel.id;
                let failed = |source| DetachError::Kernel { network, endpoint, source };
                let _ = reply.send(kernel.detach(endpoint).map_err(failed));
            }
            Some(Command::Purge(reply)) => {
                let network = kernel.id;
                let _ = reply.send(match purge {
                    true => Ok(()),
                    false => Err(DetachError::StillDesired { network }),
                });
            }
            // Who asked may have gone.
            Some(Command::Counters(reply)) => drop(reply.send(kernel.counters())),
            Some(Command::Connections(reply)) => drop(reply.send(kernel.connections())),
            Some(Command::Denied(reply)) => {
                let policy = goal.as_ref().map(|goal| &goal.network.policy);
                drop(
                    reply.send(policy.map_or(Ok(BTreeMap::new()), |policy| kernel.denied(policy))),
                );
            }
            Some(Command::Traffic(reply)) => drop(reply.send(kernel.traffic())),
            None => {}
        }
        // An attach has made a pass already.
        if let Some(goal) = goal.as_ref().filter(|_| passes.is_empty()) {
            passes = kernel.reconcile(goal);
        }
        if look.strays && !target.keep_unknown {
            kernel.remove_strays(target.network.as_deref());
        }
        let (services, again) = kernel.reconcile_services(&target, look);
        let (ports, lost) = kernel.compare_ports();
        let carriage = kernel.carriage(target.network.as_deref());
        let seen = kernel.look_at_ports(target.network.as_deref(), look.all);
        Done { kernel, ports, lost, passes, purge, carriage, services, again, seen }
    }
}

/// Answers a command for a network that is not here.
pub(crate) fn refuse(command: Command, network: NetworkId) {
    match command {
        Command::Attach(_, reply) => {
            let _ = reply.send(Err(AttachError::UnknownNetwork { network }));
        }
        // Gone already.
        Command::Detach(_, reply) | Command::Purge(reply) => {
            let _ = reply.send(Ok(()));
        }
        Command::Counters(reply) => drop(reply.send(Err(QueryError::NotServed { network }))),
        Command::Connections(reply) => drop(reply.send(Err(QueryError::NotServed { network }))),
        Command::Denied(reply) => drop(reply.send(Ok(BTreeMap::new()))),
        Command::Traffic(reply) => drop(reply.send(Ok(BTreeMap::new()))),
    }
}

/// Answers a command that could not be tried.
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
        Command::Traffic(reply) => drop(reply.send(Err(source.into()))),
    }
}
