//! A model of the probes that a kernel answers without its agent: host probes of the agent's port,
//! and path probes on the internal VXLAN network.

use std::time::Duration;

use weft_desired::PROBE_NETWORK;
use weft_model::NodeId;

use crate::{
    host::{Host, address, node_id},
    mutant::Mutant,
    transport::Packet,
    world::World,
};

/// The time after the last reply at which a path fails.
const PATH_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Probe {
    Host,
    HostReply,
    Path,
    PathReply,
}

impl Host {
    /// Answers a probe from the host with the index `from`, or passes its reply to the agent.
    pub(crate) fn receive_probe(&mut self, world: &mut World, from: usize, probe: Probe) {
        let node = node_id(from);
        let reply = match (probe, &mut self.agent) {
            // A firewall leaves only the path probe that accompanies each host probe.
            (Probe::Host, _) if world.has_firewalls => {
                let is_answered =
                    self.answers_path_probes(node) && !world.is(Mutant::NeedsIcmpError);
                is_answered.then_some(Probe::HostReply)
            }
            (Probe::Host, _) => (!self.is_off).then_some(Probe::HostReply),
            (Probe::Path, _) => self.answers_path_probes(node).then_some(Probe::PathReply),
            (Probe::HostReply, Some(agent)) => {
                agent.replicator.host_answered(world.instant(), node);
                return self.after_replication(world);
            }
            (Probe::PathReply, Some(agent)) => {
                agent.path_replies.insert(from, world.now);
                return self.report_paths(world);
            }
            (Probe::HostReply | Probe::PathReply, None) => None,
        };
        if let Some(reply) = reply {
            world.send(address(self.index), address(from), Packet::Probe(reply));
        }
    }

    fn answers_path_probes(&self, peer: NodeId) -> bool {
        let network = self.kernel.networks.get(&PROBE_NETWORK);
        network.is_some_and(|network| network.remotes.values().any(|remote| remote.node == peer))
    }

    /// Probes the paths that the controller has selected. It skips running agents to save time,
    /// because the failure detector does not use their paths.
    pub(crate) fn probe_paths(&mut self, world: &mut World) {
        let Some(agent) = &self.agent else { return };
        let probed = agent.desired.iter().flat_map(|desired| desired.probed.keys());
        let silent = probed.filter(|node| !agent.replicator.view().agent(**node).is_running());
        for node in silent.filter_map(|node| agent.cluster.node(*node)) {
            world.send(address(self.index), node.address, Packet::Probe(Probe::Path));
        }
        self.report_paths(world);
    }

    fn report_paths(&mut self, world: &mut World) {
        let Some(agent) = &mut self.agent else { return };
        if agent.path_replies.is_empty() || world.is(Mutant::IgnoresPathProbes) {
            return;
        }
        agent.path_replies.retain(|_, at| world.now < *at + PATH_TIMEOUT);
        let peers = agent.path_replies.keys().map(|index| (node_id(*index), address(*index)));
        agent.replicator.set_forwarding(peers.collect());
        self.after_replication(world);
    }
}
