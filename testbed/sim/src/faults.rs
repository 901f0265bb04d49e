//! Fault injection: crashes, reboots, disk errors, partitions, clock jumps, failed publications,
//! false address claims, and changes of the CA and the issuers.

use std::time::Duration;

use crate::{
    disk::Condition,
    host::{Host, address, pick_present},
    identity::DAY_SECONDS,
    log::note,
    membership::ROOT,
    simulation::Simulation,
};

impl Simulation {
    /// Injects one random fault or repairs an earlier one.
    pub(crate) fn inject_fault(&mut self) {
        let index = pick_present(&self.hosts, &mut self.world);
        match self.world.below(115) {
            0..3 if self.present().len() > 2 => self.stop_agent(index),
            0..15 => self.kill(index),
            15..40 => {
                let left = u32::try_from(self.world.below(12)).unwrap_or(0);
                if let Some(agent) = &mut self.hosts[index].agent {
                    agent.effects_left = Some(left);
                }
            }
            40..45 => self.reboot(index),
            45..46 => (0..self.hosts.len()).for_each(|index| self.reboot(index)),
            46..62 => self.change_disk(index),
            62..72 => {
                let other = pick_present(&self.hosts, &mut self.world);
                note!(self.world, index, "dropping all messages to n{other}");
                self.world.network.cut(address(index), address(other));
            }
            72..80 => {
                let count = 1 + self.world.below(self.hosts.len() / 2);
                let island: Vec<_> =
                    (0..count).map(|step| (index + step) % self.hosts.len()).collect();
                note!(self.world, index, "partitioning nodes {island:?} from the rest");
                self.world.network.isolate(island.into_iter().map(address));
            }
            80..90 => self.heal_network(),
            90..94 => {
                let days = [0, 1, 40][self.world.below(3)];
                let clock = &mut self.hosts[index].clock;
                *clock = INITIAL_UNIX_TIME + days * DAY_SECONDS;
                note!(self.world, index, "clock set to day {days}");
                self.world.audit.forget_releases();
            }
            94..96 => self.hosts[index].is_slow ^= true,
            96..98 => self.claim(index),
            100..107 => self.hosts[index].refuses_records ^= true,
            107..112 => self.hosts[ROOT].replace_authority(&mut self.world),
            112..115 => self.appoint(index),
            _ => {
                self.world.duplicates = [0.0, 0.1, 0.5][self.world.below(3)];
                let loss = [0.0, 0.05, 0.3][self.world.below(3)];
                self.world.network.set_loss(loss);
                let slowest = [2, 50, 400][self.world.below(3)];
                let (min, max) = (Duration::from_micros(200), Duration::from_millis(slowest));
                self.world.network.set_latency(min..=max);
            }
        }
    }

    fn kill(&mut self, index: usize) {
        self.hosts[index].kill(&mut self.world);
    }

    pub(crate) fn reboot(&mut self, index: usize) {
        let Self { hosts, world, .. } = self;
        hosts[index].reboot(world);
        world.audit.running.retain(|_, running| running.host != index);
    }

    /// Makes a host the second issuer, unless there is one.
    pub(crate) fn appoint(&mut self, index: usize) {
        let node = self.hosts[index].id;
        let root = &mut self.hosts[ROOT];
        if index != ROOT && root.known().is_some_and(|known| known.issuers().is_empty()) {
            root.appoint(&mut self.world, index, node);
        }
    }

    fn change_disk(&mut self, index: usize) {
        let conditions = [
            Condition::Fine,
            Condition::Slow,
            Condition::Full,
            Condition::ReadOnly,
            Condition::FailsLate,
        ];
        let condition = conditions[self.world.below(conditions.len())];
        note!(self.world, index, "disk condition set to {condition:?}");
        self.hosts[index].disk.condition = condition;
    }

    /// Makes an agent falsely claim the addresses of an endpoint on another host.
    fn claim(&mut self, index: usize) {
        let Self { hosts, world, .. } = self;
        let running: Vec<_> = world.audit.running.keys().copied().collect();
        let Some(&id) = world.pick(&running) else { return };
        let owner = world.audit.running[&id].host;
        let claimed = hosts[owner].disk.state().endpoints.get(id).map(|own| own.endpoint.clone());
        if let Some(claimed) = claimed.filter(|_| owner != index) {
            hosts[index].claim(world, &claimed);
        }
    }

    pub(crate) fn heal_network(&mut self) {
        note!(self.world, "*", "network faults cleared");
        self.world.network.heal();
        self.world.network.set_loss(0.0);
        self.world.duplicates = 0.0;
        let latency = Duration::from_micros(500)..=Duration::from_millis(2);
        self.world.network.set_latency(latency);
    }

    /// Clears all faults and restarts stopped agents. Clocks are not reset.
    pub(crate) fn clear_faults(&mut self) {
        self.lose_requests();
        self.heal_network();
        for host in &mut self.hosts {
            host.disk.condition = Condition::Fine;
            host.is_stopped = false;
            host.is_slow = false;
            host.refuses_records = false;
            if let Some(agent) = &mut host.agent {
                agent.effects_left = None;
            }
            Host::start(host, &mut self.world);
        }
    }
}

/// Initial wall-clock time of every host, in seconds since the Unix epoch.
pub(crate) const INITIAL_UNIX_TIME: u64 = 1_800_000_000;
