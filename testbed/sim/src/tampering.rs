//! Faults caused by operators or malicious members: restored disk copies and false address claims.

use weft_model::{Bucket, Endpoint, EndpointId, Key, Record};

use crate::{host::Host, log::note, world::World};

impl Host {
    /// Copies the disk, then advances the node's mark so that peers can recognise the copy as old.
    pub(crate) fn copy_disk(&mut self, world: &mut World) {
        let Some(agent) = &mut self.agent else { return };
        note!(world, self.index, "disk copied");
        self.copy = Some(self.disk.clone());
        agent.replicator.set_mark(world.instant(), self.disk.set_mark());
        self.after_replication(world);
    }

    /// Kills the agent and swaps the disk with its copy. Containers keep running.
    pub(crate) fn swap_disk(&mut self, world: &mut World) {
        self.kill(world);
        if let Some(copy) = &mut self.copy {
            std::mem::swap(&mut self.disk, copy);
            self.is_restored ^= true;
            note!(world, self.index, "disk swapped (old copy in use: {})", self.is_restored);
        }
    }

    /// Publishes a false claim to the addresses of an endpoint on another host.
    pub(crate) fn claim(&mut self, world: &mut World, claimed: &Endpoint) {
        let Some(agent) = &mut self.agent else { return };
        // Use a bucket that the controller does not publish, so that it does not overwrite the
        // claim.
        let key = |id| Key::Endpoints(claimed.network, Bucket::of(id));
        let mut ids = (0..Bucket::COUNT).map(|last| EndpointId::from([last; 16]));
        let Some(id) = ids.find(|id| !agent.core.records().contains_key(&key(*id))) else { return };
        note!(world, self.index, "falsely claiming the addresses of {}", claimed.name);
        let claim = Endpoint { id, ..claimed.clone() };
        agent
            .replicator
            .publish(world.instant(), vec![(key(id), Some(Record::Endpoints(vec![claim.into()])))]);
        self.after_replication(world);
    }
}
