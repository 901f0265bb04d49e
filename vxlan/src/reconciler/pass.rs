//! One reconcile pass of a network task, including API commands. A pass runs on a blocking thread.

use std::{num::NonZeroU32, time::Duration};

use tokio::sync::oneshot;
use weft_desired::SandboxState;
use weft_model::{Chain, EndpointId, NetworkId};

use crate::{
    AttachError, AttachSpec, Attached, OverlayNetwork,
    reconciler::{
        events::Suspects,
        network::{Goal, NetworkKernel},
        status::{ObservedState, ServicesPass, Wake},
        target::{RereadScope, Target},
    },
    sys::reconcile::{KernelError, Passes},
};

pub(crate) type Reply<T, E> = oneshot::Sender<Result<T, E>>;

/// A request to a network's task.
pub(crate) enum Command {
    Attach(AttachSpec, Reply<Attached, AttachError>),
    Detach(EndpointId, Reply<(), DetachError>),
    /// Deletes the network's namespace, including ports that are still attached.
    Purge(Reply<(), DetachError>),
    /// Reads counters, connections or flows, and responds to the caller.
    Query(Query),
}

type Query = Box<dyn FnOnce(Result<Queried<'_>, QueryError>) + Send>;

/// The namespace that a query reads, with the network's desired state if it has one.
pub(crate) type Queried<'a> = (&'a mut NetworkKernel, Option<&'a OverlayNetwork>);

impl Command {
    pub(crate) fn wake(&self) -> Wake {
        match self {
            Self::Attach(..) | Self::Detach(..) | Self::Purge(_) => Wake::Command,
            Self::Query(_) => Wake::Query,
        }
    }
}

/// The trigger and scope of one reconcile pass.
pub(crate) struct PassInput {
    pub(crate) command: Option<Command>,
    /// The error from loading the host's firewall rules, if any. Attaches are refused while it is
    /// set.
    pub(crate) firewall_error: Option<String>,
    pub(crate) wake: Wake,
    pub(crate) scope: RereadScope,
}

/// The input of a pass, which is moved to a blocking thread.
pub(crate) struct PassJob {
    pub(crate) kernel: NetworkKernel,
    pub(crate) target: Target,
    pub(crate) input: PassInput,
    pub(crate) suspects: Suspects,
    pub(crate) connection_limit: NonZeroU32,
}

/// The output of a pass.
pub(crate) struct PassOutput {
    pub(crate) kernel: NetworkKernel,
    pub(crate) found: ObservedState,
    pub(crate) lost: Vec<(EndpointId, SandboxState)>,
    pub(crate) passes: Passes,
    pub(crate) purge: bool,
    /// `None` if the services needed no work.
    pub(crate) services: Option<ServicesPass>,
    /// The delay until the next conntrack sweep, if one is needed soon.
    pub(crate) next_sweep: Option<Duration>,
}

impl PassJob {
    /// Executes the command, if any. Then reconciles the network and its services, and reads the
    /// state to report.
    pub(crate) fn run(self) -> PassOutput {
        let Self { mut kernel, target, input, suspects, connection_limit } = self;
        let PassInput { command, firewall_error, scope, .. } = input;

        // There is no goal if the network is no longer desired. Its tables are then left alone.
        let is_cache_current = kernel.check(&suspects, target.network.as_deref());
        let goal = target.network.as_ref().map(|network| Goal {
            network,
            pools: &target.pools,
            connection_limit,
            refusal: target.refusal.as_ref(),
            reread: !is_cache_current || scope.links || scope.all,
            full_resync: scope.all,
        });

        let purge = matches!(command, Some(Command::Purge(_))) && goal.is_none();
        let mut passes = match command {
            Some(command) => execute(command, &mut kernel, goal.as_ref(), firewall_error),
            None => Passes::new(),
        };

        // Reconcile, unless an attach has just done so.
        if passes.is_empty()
            && let Some(goal) = &goal
        {
            passes = kernel.reconcile_unless_applied(goal, &target);
        }

        // Delete the ports that belong to no endpoint. If the agent keeps unknown ports, delete
        // only those that the container engine has handed back.
        if target.keep_unknown {
            kernel.remove_returned(target.network.as_deref());
        } else if scope.orphans {
            kernel.remove_orphans(target.network.as_deref());
        }
        let (services, next_sweep) = kernel.reconcile_services(&target, scope);

        let (ports, lost) = kernel.compare_ports();
        let carriage = kernel.carriage(target.network.as_deref());
        let seen = kernel.observe_ports(target.network.as_deref(), scope.all);
        let found = ObservedState { carriage, ports, seen, flow_cache_off: kernel.fast_path.off() };
        PassOutput { kernel, found, lost, passes, purge, services, next_sweep }
    }
}

/// Executes `command` and responds to it. `goal` is `None` if the network is no longer desired.
/// Returns the passes that an attach has run, and none for any other command.
///
/// A failed response is ignored. A caller that has given up on an attach can find the port later by
/// its endpoint id.
fn execute(
    command: Command,
    kernel: &mut NetworkKernel,
    goal: Option<&Goal<'_>>,
    firewall_error: Option<String>,
) -> Passes {
    let network = kernel.id;
    match command {
        Command::Attach(spec, reply) => {
            let (result, passes) = match (goal, firewall_error) {
                (Some(goal), None) => kernel.attach(goal, &spec),
                (Some(_), Some(reason)) => {
                    (Err(AttachError::NotReady { network, reason }), Passes::new())
                }
                (None, _) => (Err(AttachError::UnknownNetwork { network }), Passes::new()),
            };
            let _ = reply.send(result);
            return passes;
        }
        Command::Detach(endpoint, reply) => {
            let failed = |source| DetachError::Kernel { network, endpoint, source };
            let _ = reply.send(kernel.detach(endpoint).map_err(failed));
        }
        // The network's task deletes the namespace after the pass.
        Command::Purge(reply) => {
            let result =
                if goal.is_none() { Ok(()) } else { Err(DetachError::StillDesired { network }) };
            let _ = reply.send(result);
        }
        Command::Query(query) => query(Ok((kernel, goal.map(|goal| goal.network.as_ref())))),
    }
    Passes::new()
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
        Command::Query(query) => query(Err(QueryError::NotServed { network })),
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
        Command::Query(query) => query(Err(source.into())),
    }
}

/// An error reading a network's counters or connections.
#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("network {network} is not active on this host")]
    NotServed { network: NetworkId },
    #[error("failed to read the network's counters from the kernel")]
    Kernel(#[from] KernelError),
    #[error("the data plane has stopped")]
    Stopped,
}

/// An error deleting a port or a network.
#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    #[error("failed to remove the port of endpoint {endpoint} from network {network}")]
    Kernel { network: NetworkId, endpoint: EndpointId, source: KernelError },
    #[error("failed to open the namespace of network {network}")]
    Open { network: NetworkId, source: KernelError },
    #[error("network {network} is still configured on this host: remove the network first")]
    StillDesired { network: NetworkId },
    #[error("the data plane has stopped")]
    Stopped,
}
