//! Rare events in the life of a cluster: ageing, long outages, the loss of the issuers and the
//! removal of a host. Each episode starts and ends with a converged cluster.

use std::time::Duration;

use crate::{
    host::{Role, pick_present},
    identity::{DAY_SECONDS, Identity},
    log::note,
    membership::ROOT,
    simulation::{Fault, Simulation},
};

/// The time after which replication forgets an unreachable member. It stands for the agent's 24
/// hours, because [`Simulation::skip`] does not advance the replicator's clock.
pub(crate) const FORGET_AFTER: Duration = Duration::from_secs(15);
/// The interval at which the replicator looks for members to forget.
pub(crate) const FORGET_INTERVAL: Duration = Duration::from_secs(10);
const OUTAGE_DAYS: u64 = 400;
pub(crate) const SECOND: Duration = Duration::from_secs(1);

impl Simulation {
    /// Runs one random episode.
    pub(crate) fn run_episode(&mut self) -> Result<(), Fault> {
        let latest = self.hosts.iter().map(|host| host.clock).max().unwrap_or_default();
        self.hosts.iter_mut().for_each(|host| host.clock = latest);
        self.world.audit.forget_releases();
        self.replicate()?;
        match self.world.below(8) {
            0 => self.age()?,
            1 | 2 => {
                let index = pick_present(&self.hosts, &mut self.world);
                self.outage(&[index])?;
            }
            3 => self.outage(&self.issuers())?,
            4 => self.cluster_outage()?,
            5 => self.remove_host()?,
            _ => self.stopped_agent()?,
        }
        self.try_outsiders()
    }

    /// Lets the certificates become due or expire while every agent runs.
    fn age(&mut self) -> Result<(), Fault> {
        for _ in 0..2 {
            let days = [21, 45][self.world.below(2)];
            self.skip(days);
            self.settle()?;
        }
        Ok(())
    }

    /// Keeps the hosts in `absent` off for 400 days, while the others change the cluster.
    fn outage(&mut self, absent: &[usize]) -> Result<(), Fault> {
        if 2 * absent.len() > self.present().len() {
            return Ok(());
        }
        absent.iter().for_each(|index| self.power_off(*index));
        self.pass(3 * SECOND)?;
        for _ in 0..3 {
            self.users.withdraw(&mut self.hosts, &mut self.world);
        }
        if self.world.chance(0.3) {
            self.users.remove_network(&mut self.hosts, &mut self.world);
        }
        self.run_quiet_workload()?;
        self.replicate()?;
        if self.world.chance(0.5) {
            self.pass(FORGET_AFTER + FORGET_INTERVAL)?;
        }
        self.skip(OUTAGE_DAYS);
        self.pass(2 * SECOND)?;
        if self.world.chance(0.5) {
            let present = self.present();
            present.iter().for_each(|index| self.hosts[*index].kill(&mut self.world));
            self.power_on(present)?;
        }
        for _ in 0..self.world.below(3) {
            self.hosts[ROOT].replace_authority(&mut self.world);
            self.pass(3 * SECOND)?;
        }
        self.settle()?;
        if self.world.chance(0.3) {
            self.remove_host()?;
        }
        self.power_on(absent.to_vec())?;
        self.settle()
    }

    /// Keeps every host off for 400 days. The issuers may return last.
    fn cluster_outage(&mut self) -> Result<(), Fault> {
        let (mut first, mut last) = (self.present(), self.issuers());
        first.iter().for_each(|index| self.power_off(*index));
        self.skip(OUTAGE_DAYS);
        if self.world.chance(0.5) || 2 * last.len() > first.len() {
            last.clear();
        }
        first.retain(|index| !last.contains(index));
        self.power_on(first)?;
        self.settle()?;
        self.run_quiet_workload()?;
        self.replicate()?;
        self.power_on(last)?;
        self.settle()
    }

    /// Declares services and policies on a host, then loses and removes that host.
    fn remove_host(&mut self) -> Result<(), Fault> {
        let (present, issuers) = (self.present(), self.issuers());
        // An appointed issuer would have to be dismissed first.
        let is_removable = |index: &&usize| **index == ROOT || !issuers.contains(index);
        let removable: Vec<_> = present.iter().filter(is_removable).copied().collect();
        let Some(&victim) = self.world.pick(&removable) else { return Ok(()) };
        let issuer = issuers.into_iter().find(|issuer| *issuer != victim);
        let Some(issuer) = issuer.filter(|_| present.len() >= 4) else { return Ok(()) };
        for _ in 0..3 {
            self.users.declare(&mut self.hosts[victim], &mut self.world);
        }
        self.pass(SECOND)?;
        self.replicate()?;
        self.power_off(victim);
        let pause = self.world.millis(0, 4000);
        self.pass(pause)?;
        let node = self.hosts[victim].id;
        if !self.hosts[issuer].remove(&mut self.world, victim, node) {
            return Err(self.fault(format!("n{issuer} failed to remove n{victim}")));
        }
        self.hosts[victim].role = Role::Removed;
        self.settle()
    }

    /// Starts the removed hosts from their old disks, and a new key that a retired CA has certified
    /// and listed.
    fn try_outsiders(&mut self) -> Result<(), Fault> {
        let (present, trust) = (self.present(), &self.world.trust);
        let mut authorities = trust.authorities.iter().copied();
        let retired = authorities.rfind(|ca| present.iter().all(|n| trust.has_retired(*n, *ca)));
        let mut outsiders = Vec::new();
        for host in &mut self.hosts {
            match (host.role, retired) {
                (Role::Member, _) | (Role::Intruder, None) => continue,
                (Role::Removed, _) => {}
                (Role::Intruder, Some(authority)) => {
                    let now = host.unix(&self.world);
                    host.disk.identity = Identity::joined(host.id, authority, now);
                    host.list(std::iter::empty());
                }
            }
            outsiders.push(host.index);
        }
        if outsiders.is_empty() {
            return Ok(());
        }
        self.power_on(outsiders.clone())?;
        self.pass(SECOND)?;
        self.settle()?;
        outsiders.into_iter().for_each(|index| self.power_off(index));
        Ok(())
    }

    pub(crate) fn run_quiet_workload(&mut self) -> Result<(), Fault> {
        for _ in 0..8 {
            self.users.act(&mut self.hosts, &mut self.world);
            let pause = self.world.millis(0, 400);
            self.pass(pause)?;
        }
        Ok(())
    }

    /// Waits until every acknowledged change has reached the other hosts and their disks.
    pub(crate) fn replicate(&mut self) -> Result<(), Fault> {
        self.settle()?;
        self.pass(SECOND / 2)
    }

    /// Advances the wall clocks and the agents' uptime by `days`, without running any timer.
    pub(crate) fn skip(&mut self, days: u64) {
        note!(self.world, "*", "{days} days pass");
        self.hosts.iter_mut().for_each(|host| host.disk.flush_peers(host.id));
        self.world.skipped += Duration::from_secs(days * DAY_SECONDS);
        self.world.audit.forget_releases();
    }

    pub(crate) fn power_off(&mut self, index: usize) {
        note!(self.world, index, "host switched off");
        self.reboot(index);
        (self.hosts[index].is_off, self.hosts[index].is_stopped) = (true, false);
        self.lose_requests();
    }

    /// Starts the agents of `hosts` in a random order.
    pub(crate) fn power_on(&mut self, mut hosts: Vec<usize>) -> Result<(), Fault> {
        self.lose_requests();
        while !hosts.is_empty() {
            let host = &mut self.hosts[hosts.swap_remove(self.world.below(hosts.len()))];
            (host.is_off, host.is_stopped) = (false, false);
            host.start(&mut self.world);
            let pause = self.world.millis(0, 2500) / u32::try_from(self.hosts.len()).unwrap_or(1);
            self.pass(pause)?;
        }
        Ok(())
    }

    pub(crate) fn present(&self) -> Vec<usize> {
        self.hosts.iter().filter(|host| host.is_present()).map(|host| host.index).collect()
    }

    fn issuers(&self) -> Vec<usize> {
        self.present().into_iter().filter(|index| self.hosts[*index].issuer().is_some()).collect()
    }
}
