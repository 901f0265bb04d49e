//! The environment that all simulated hosts share, and the events that can be scheduled in it.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_control::{
    KernelWork,
    refusal::Refusal,
    request::{Answer, RequestId},
};
use weft_model::{EndpointId, Key, Record};
use weft_test_support::network::Network;

use crate::{
    audit::Audit, episodes::FORGET_AFTER, log::Log, mutant::Mutant, schedule::Schedule,
    transport::Packet, trust_audit::TrustAudit,
};

/// State shared by all hosts: virtual time, the network and the random number generator.
#[derive(Debug)]
pub(crate) struct World {
    /// Virtual time since the start of the simulation.
    pub(crate) now: Duration,
    /// Time that has passed on the hosts' clocks in addition to `now`, without any timer running.
    pub(crate) skipped: Duration,
    epoch: Instant,
    pub(crate) network: Network<Packet>,
    pub(crate) schedule: Schedule<Wake>,
    pub(crate) random: StdRng,
    /// Probability that a message is duplicated, from 0 to 1.
    pub(crate) duplicates: f64,
    /// The longest time in which a controller collects view changes into one update.
    pub(crate) view_delay_millis: u64,
    /// The time after which replication forgets an unreachable member.
    pub(crate) forget_after: Duration,
    /// Whether the hosts drop host probes, instead of rejecting them with an error.
    pub(crate) has_firewalls: bool,
    /// The host that has a public address, so that new networks are encrypted by default.
    pub(crate) public_host: Option<usize>,
    pub(crate) mutant: Option<Mutant>,
    pub(crate) log: Log,
    pub(crate) audit: Audit,
    pub(crate) trust: TrustAudit,
    /// Agent responses that the workload has not processed yet, as host, request id and result.
    pub(crate) answers: Vec<(usize, RequestId, Result<Answer, Refusal>)>,
}

/// An event scheduled for a host's agent. It is discarded if the agent restarts first.
#[derive(Debug)]
pub(crate) struct Wake {
    pub(crate) host: usize,
    /// The agent's start count when the event was scheduled.
    pub(crate) start: u32,
    pub(crate) why: WakeReason,
}

#[derive(Debug)]
pub(crate) enum WakeReason {
    Tick,
    /// The periodic membership tasks are due.
    Membership,
    /// The replicator's timer has expired.
    Replicate,
    /// The cluster view has changed.
    View,
    /// A disk write has completed.
    Disk,
    /// Records delayed by [`Mutant::AnswersBeforePublish`] are due for publication.
    Publish(Vec<(Key, Option<Record>)>),
    /// [`Mutant::AcknowledgesEarly`] reports a pass that has not happened yet.
    Report,
    /// The reconcilers apply a new desired state.
    Pass,
    Kernel(KernelWork),
    PortGone(EndpointId),
}

impl World {
    pub(crate) fn new(seed: u64, mutant: Option<Mutant>, log: bool) -> Self {
        Self {
            now: Duration::ZERO,
            skipped: Duration::ZERO,
            epoch: Instant::now(),
            network: Network::new(seed),
            schedule: Schedule::new(),
            random: StdRng::seed_from_u64(seed),
            duplicates: 0.0,
            view_delay_millis: 5,
            forget_after: FORGET_AFTER,
            has_firewalls: false,
            public_host: None,
            mutant,
            log: Log::new(log),
            audit: Audit::default(),
            trust: TrustAudit::new(),
            answers: Vec::new(),
        }
    }

    /// Returns the virtual time as an `Instant`, for the replicator.
    pub(crate) fn instant(&self) -> Instant {
        self.epoch + self.now
    }

    /// Converts one of the replicator's instants to time since the start of the simulation.
    pub(crate) fn since_start(&self, instant: Instant) -> Duration {
        instant.saturating_duration_since(self.epoch)
    }

    /// Returns the time since the start of the simulation, including the skipped time.
    pub(crate) fn elapsed(&self) -> Duration {
        self.now + self.skipped
    }

    /// Sends a packet, which the network may duplicate.
    pub(crate) fn send(&mut self, from: SocketAddr, to: SocketAddr, packet: Packet) {
        let now = self.instant();
        if self.duplicates > 0.0 && self.chance(self.duplicates) {
            self.network.send(now, from, to, packet.clone());
        }
        self.network.send(now, from, to, packet);
    }

    pub(crate) fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.random.random_range(0..bound)
    }

    pub(crate) fn chance(&mut self, probability: f64) -> bool {
        self.random.random_bool(probability)
    }

    /// Returns a random duration between `min` and `max` milliseconds.
    pub(crate) fn millis(&mut self, min: u64, max: u64) -> Duration {
        Duration::from_micros(self.random.random_range(min * 1000..=max * 1000))
    }

    pub(crate) fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        if of.is_empty() { None } else { of.get(self.below(of.len())) }
    }
}
