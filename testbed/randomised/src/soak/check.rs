//! Compares a healed cluster with the model.
//!
//! Each phase repeats until it finds no difference or the timeout expires, so a busy machine makes
//! a run slow but not wrong.

mod incidents;
mod connections;
mod withdrawals;
mod declarations;
mod large;
mod leftovers;
mod names;
mod kernel;
mod status;
mod probes;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use rand::{SeedableRng as _, rngs::StdRng};

use self::{large::LargeRequests, leftovers::Baseline};
use super::{
    journal::Journal,
    model::{Container, Model, NetworkId},
    node::Power,
    outcome::{Failure, Outcome, Violation, need, repeat},
    step::Step,
    world::World,
};
use crate::harness::Replayable as _;

/// The backends that receive new connections, by network and service name.
type Active = BTreeMap<(NetworkId, String), Vec<Container>>;

/// The differences that one attempt of a phase has found.
type Differences = Outcome<Vec<Violation>>;

pub(super) struct Checker<'a> {
    world: &'a World,
    journal: &'a Journal,
    timeout: Duration,
    baseline: Baseline,
    /// The model at the last check, and the connections that the check tried.
    checked: (Model, Vec<probes::Probe>),
    rng: StdRng,
}

impl<'a> Checker<'a> {
    /// Records the idle state of a cluster that has just formed.
    pub(super) fn new(world: &'a World, journal: &'a Journal, timeout: Duration) -> Outcome<Self> {
        let baseline = Baseline::read(world)?;
        Ok(Self {
            world,
            journal,
            timeout,
            baseline,
            checked: Default::default(),
            rng: StdRng::seed_from_u64(0),
        })
    }

    /// Heals the cluster, checks all of its behaviour, and starts the traffic for the next round.
    pub(super) fn check(&mut self) -> Outcome {
        let world = self.world;
        for node in world.running() {
            if !node.is_running(node.agent_pid()?) {
                return Err(Failure::violation("agent-exited", format!("h{}", node.number)));
            }
        }
        world.heal()?;
        self.converge(|| declarations::settle(world))?;
        self.check_withdrawals()?;
        let model = world.model().clone();
        self.converge(|| kernel::default_routes(world, &model))?;
        let probes = self.check_traffic(&model)?;

        let mut large = LargeRequests::sample(&probes, &mut self.rng);
        self.journal.count("large requests", large.count());
        self.converge(|| Ok(large.attempt()))?;

        self.converge(|| declarations::findings(world, &model))?;
        if world.dismiss_conflicts()? {
            let model = world.model().clone();
            self.converge(|| declarations::findings(world, &model))?;
        }
        self.converge(|| kernel::compare(world, &model))?;
        self.journal.count("streams", world.traffic.reset_echoes());
        // TCP's retransmission timeout grows up to two minutes during an outage.
        self.converge_within(self.timeout * 2, || Ok(world.traffic.stalled()))?;
        let (reused, violations) = connections::reuse_ports(world, &probes);
        self.journal.count("reused ports", reused);
        if !violations.is_empty() {
            return Err(Failure::Violated(violations));
        }
        connections::start_traffic(world, &model, &probes, &mut self.rng);
        world.clear_faults();
        self.checked = (model, probes);
        Ok(())
    }

    /// Checks that `weft status` on every host explains each connection that the last of the steps
    /// in `taken` has broken. That step must be a fault that directly follows a check.
    pub(super) fn check_status(&self, taken: &[Step]) -> Outcome {
        let [.., Step::Check, fault] = taken else { return Err(Failure::Skipped) };
        let (world, (model, probes)) = (self.world, &self.checked);
        match fault {
            Step::Sicken { .. } => self.check_withdrawals()?,
            Step::Kill { .. }
            | Step::Freeze { .. }
            | Step::PowerOff { .. }
            | Step::Cut { .. }
            | Step::Flush { .. }
            | Step::Damage { .. }
            | Step::Unplug { .. }
            | Step::DropTcp { .. }
            | Step::TakePort { .. }
            | Step::Firewall { .. }
            | Step::KillUpstream => {}
            _ => return Err(Failure::Skipped),
        }
        let mut failing = status::Failing::new(world, model, probes);
        self.converge(|| failing.unexplained())?;
        self.journal.count(&format!("failures explained after {}", fault.kind()), failing.count());
        if *fault == Step::KillUpstream {
            // Only a successful query ends the finding at once, and the containers may not last.
            world.outside.set_sick(false);
            self.converge(|| Ok(failing.unresolved()))?;
        }
        Ok(())
    }

    /// Checks that the other hosts report the one host that is off or has no agent, and that they
    /// use exactly the backends that they can still reach.
    pub(super) fn check_degraded(&self) -> Outcome {
        let world = self.world;
        let down: Vec<_> = world.nodes.iter().filter(|node| node.power() != Power::Up).collect();
        let [node] = down[..] else { return Err(Failure::Skipped) };
        need(node.power() != Power::Evicted && world.count_faults() == 1)?;
        let mut model = world.model().clone();
        need(model.doubts.is_empty())?;

        self.converge(|| declarations::outage_findings(world))?;
        let has_all_vips = model.services().count() == model.vips.len();
        if !has_all_vips || world.site.is_only_relay(node.number, world.nodes.len()) {
            return Ok(());
        }

        if node.power() == Power::Off {
            self.check_withdrawals()?;
            model = world.model().clone();
            self.check_traffic(&model)?;
        } else if model.writes.is_empty() {
            model.stopped_agent = Some(node.number);
            self.check_traffic(&model)?;
        }
        Ok(())
    }

    /// Removes everything, and compares each host with its state after joining.
    pub(super) fn check_empty(&mut self) -> Outcome {
        let world = self.world;
        world.heal()?;
        let model = world.model().clone();
        model.containers.values().try_for_each(|container| world.stop(container, false))?;
        self.check()?;
        let model = world.model().clone();
        for (_, network) in model.networks() {
            world.remove_network(&world.nodes[0], &network.name)?;
        }
        self.check()?;
        // The host's rules keep a removed network's VNI until a periodic resync.
        self.converge_within(self.timeout + RESYNCS, || self.baseline.leftovers(world))
    }

    /// Checks backends, DNS and connections, and returns the connections that it has tried.
    fn check_traffic(&self, model: &Model) -> Outcome<Vec<probes::Probe>> {
        let (world, mut active) = (self.world, Active::new());
        self.converge(|| declarations::backends(world, model, &mut active))?;
        self.converge(|| names::compare(world, model, &active))?;
        for container in model.containers.values() {
            if let Some(resolves) = names::should_resolve_domain(world, model, container)? {
                self.journal.count("lookups under egress policies", 1);
                self.journal.count("refused lookups", usize::from(!resolves));
            }
        }

        world.traffic.set_flows(Vec::new());
        let probes = probes::plan(world, model, &active);
        self.journal.count("connections", probes.len());
        // Denials prove little until the permitted connections work.
        let (denied, permitted) = probes.iter().partition(|probe| probe.allowed.contains(&None));
        for group in [permitted, denied] {
            let mut attempts = connections::Attempts::new(group);
            self.converge(|| Ok(attempts.attempt()))?;
        }
        Ok(probes)
    }

    fn converge(&self, phase: impl FnMut() -> Differences) -> Outcome {
        self.converge_within(self.timeout, phase)
    }

    fn converge_within(
        &self,
        timeout: Duration,
        mut phase: impl FnMut() -> Differences,
    ) -> Outcome {
        let (start, mut last) = (Instant::now(), None);
        let attempt = || {
            let differences = phase().unwrap_or_else(Failure::into_violations);
            last = differences.first().cloned().or_else(|| last.take());
            differences
        };
        let differences = repeat(timeout, attempt, Vec::is_empty);
        if !differences.is_empty() {
            return Err(Failure::Violated(differences));
        }
        if let Some(Violation { kind, detail }) = last.filter(|_| start.elapsed() > SLOW) {
            self.journal.note(&format!("  waited {:.0?} for {kind}: {detail}", start.elapsed()));
        }
        Ok(())
    }
}

/// Returns a network's name and the start of its ID.
fn describe(model: &Model, network: &str) -> String {
    format!("{}/{}", model.network(network).map_or("removed", |it| &it.name), &network[..6])
}

/// The duration from which a phase is noted in the journal.
const SLOW: Duration = Duration::from_secs(5);
/// Three intervals between an agent's periodic resyncs.
const RESYNCS: Duration = Duration::from_secs(90);
