//! Passes the desired state to the other tasks, and runs one task for each network.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tokio::{
    sync::{mpsc, oneshot, watch},
    time::{self, Instant},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_desired::EgressSources;
use weft_model::{Chain, CollectTree as _, NetworkId};

use crate::{
    Desired, DesiredPlane,
    reconciler::{
        dead_hosts::DeadHosts,
        network,
        network_task::{Context, NetworkTask},
        pass::Command,
        send_if_changed,
        target::Target,
    },
    sys::namespace::namespace_name,
};

/// A request to the supervisor for the command channel of a network's task.
#[derive(Debug)]
pub(super) struct Lookup {
    pub(super) network: NetworkId,
    pub(super) reply: oneshot::Sender<Option<mpsc::Sender<Command>>>,
}

/// The task that starts and stops the network tasks.
pub(super) struct Supervisor {
    pub(super) context: Context,
    pub(super) desired: watch::Receiver<Option<Arc<Desired>>>,
    pub(super) egress_sources: watch::Receiver<EgressSources>,
    /// Combines `desired` and `egress_sources` for the host's task and the path probes.
    pub(super) latest: watch::Sender<DesiredPlane>,
    /// The dead hosts, and the number of times that the agent has set them.
    pub(super) dead_hosts: watch::Receiver<(DeadHosts, u64)>,
    pub(super) tracker: TaskTracker,
    pub(super) stop: CancellationToken,
    pub(super) networks: BTreeMap<NetworkId, NetworkHandle>,
    /// The deadline for the next scan for leftover namespaces.
    pub(super) scan: Instant,
}

pub(super) struct NetworkHandle {
    target: watch::Sender<Target>,
    commands: mpsc::Sender<Command>,
}

enum SupervisorEvent {
    Desired,
    Lookup(Lookup),
    Idle(NetworkId),
    Scan,
}

impl Supervisor {
    pub(super) async fn run(
        mut self,
        mut lookups: mpsc::Receiver<Lookup>,
        mut idle: mpsc::Receiver<NetworkId>,
    ) {
        let mut event = SupervisorEvent::Desired;
        loop {
            // Distribute first, so that a lookup sees every state published before it.
            self.distribute();
            // Scan before handling the event, so that a lookup also finds the networks left by a
            // previous agent.
            if self.latest.borrow().core.is_some() && self.scan <= Instant::now() {
                self.scan_leftovers().await;
            }

            match event {
                SupervisorEvent::Desired | SupervisorEvent::Scan => {}
                SupervisorEvent::Lookup(Lookup { network, reply }) => {
                    let commands = self.networks.get(&network).map(|task| task.commands.clone());
                    let _ = reply.send(commands);
                }
                SupervisorEvent::Idle(network) => self.stop_if_idle(network),
            }

            event = tokio::select! {
                () = self.stop.cancelled() => return,
                changed = self.desired.changed() => match changed {
                    Ok(()) => SupervisorEvent::Desired,
                    Err(_) => return,
                },
                Ok(()) = self.egress_sources.changed() => SupervisorEvent::Desired,
                Ok(()) = self.dead_hosts.changed() => SupervisorEvent::Desired,
                () = time::sleep_until(self.scan), if self.latest.borrow().core.is_some() => SupervisorEvent::Scan,
                Some(lookup) = lookups.recv() => SupervisorEvent::Lookup(lookup),
                Some(network) = idle.recv() => SupervisorEvent::Idle(network),
            };
        }
    }

    /// Sends the latest desired state to all tasks, and starts a task for each new network.
    fn distribute(&mut self) {
        let core = self.desired.borrow_and_update().clone();
        let egress_sources = self.egress_sources.borrow_and_update().clone();
        send_if_changed(&self.latest, DesiredPlane { core: core.clone(), egress_sources });

        let Some(desired) = core else { return };
        let pools = Arc::new(desired.host.uplink_pools.clone());
        let (dead, renewal) = self.dead_hosts.borrow_and_update().clone();
        let target = |id: NetworkId| Target {
            network: desired.networks.get(&id).cloned(),
            pools: Arc::clone(&pools),
            services: desired.services.networks.get(&id).cloned(),
            refusal: desired.networks.get(&id).and_then(|network| dead.refusal(network, renewal)),
            keep_unknown: desired.keep_unknown,
        };

        let dropped = self.networks.keys().filter(|id| !desired.networks.contains_key(id));
        let ids: Vec<_> = desired.networks.keys().chain(dropped).copied().collect();
        for id in ids {
            self.set_target(id, target(id));
        }
    }

    fn set_target(&mut self, id: NetworkId, target: Target) {
        let Self { networks, context, tracker, stop, .. } = self;
        let handle = networks.entry(id).or_insert_with(|| {
            let (sender, receiver) = watch::channel(target.clone());
            let (commands, queue) = mpsc::channel(QUEUE);
            let task =
                NetworkTask { id, context: context.clone(), target: receiver, commands: queue };
            tracker.spawn(task.run(stop.child_token()));
            NetworkHandle { target: sender, commands }
        });
        send_if_changed(&handle.target, target);
    }

    /// Starts a task for each undesired namespace, which a previous agent left behind or was killed
    /// while creating or deleting.
    ///
    /// The task deletes orphaned ports, and deletes the namespace once it has no ports. A namespace
    /// without a bridge belongs to no network and is deleted immediately.
    async fn scan_leftovers(&mut self) {
        self.scan = Instant::now() + self.context.resync;
        let known: BTreeSet<_> = self.networks.keys().map(|id| namespace_name(*id)).collect_tree();
        let directory = self.context.resources.directory.clone();
        let leftovers =
            tokio::task::spawn_blocking(move || network::leftovers(&directory, &known)).await;

        match leftovers {
            Ok(Ok(leftovers)) => {
                let pools = Arc::default();
                let keep_unknown =
                    self.latest.borrow().core.as_ref().is_some_and(|desired| desired.keep_unknown);
                for id in leftovers {
                    let target = Target {
                        network: None,
                        pools: Arc::clone(&pools),
                        services: None,
                        refusal: None,
                        keep_unknown,
                    };
                    self.set_target(id, target);
                }
            }
            Ok(Err(error)) => {
                tracing::warn!(error = %Chain(&error), "failed to scan for leftover network namespaces");
            }
            Err(_) => tracing::error!("scan for leftover network namespaces panicked"),
        }
    }

    /// Stops an idle task, unless its network has become desired again.
    fn stop_if_idle(&mut self, id: NetworkId) {
        if self.networks.get(&id).is_some_and(|handle| handle.target.borrow().network.is_none()) {
            // Dropping the handle closes the task's channels, which stops the task.
            self.networks.remove(&id);
        }
    }
}

pub(super) const QUEUE: usize = 64;
