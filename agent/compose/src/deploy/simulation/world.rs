//! All modelled hosts, with the clock and the command that is running.
//!
//! The databases write rows between any two requests, and the invariants are checked after each step.

use std::{
    collections::BTreeSet,
    fmt::Write as _,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use anyhow::{anyhow, ensure};
use tokio::time::Instant;
use weft_executor::protocol::Request;
use weft_remote::Disconnected;

use super::{
    faults::{Coverage, Failure, Fault, kind_of},
    host::{Exchange, Extent, Host, Response, SECOND, images::Registry},
    invariants::{self, Ledger},
};

/// The Unix time at which every simulation begins.
const EPOCH: i64 = 1_800_000_000 * SECOND;
/// The time between two events at the same instant of Tokio's paused clock.
const TICK: i64 = SECOND / 1000;

#[derive(Clone)]
pub(super) struct World {
    /// The operator works on the first.
    pub(super) hosts: Vec<Host>,
    pub(super) registry: Registry,
    ledger: Ledger,
    began: Instant,
    ticks: i64,

    pub(super) command: Command,
    pub(super) coverage: Coverage,
    pub(super) log: String,
}

/// The state of one `weft compose deploy`.
#[derive(Clone, Default)]
pub(super) struct Command {
    /// The fault that has yet to strike.
    pub(super) fault: Option<Fault>,
    /// The services that must keep a working replica.
    pub(super) served: Vec<String>,
    pub(super) plan: String,
    pub(super) steps: usize,
    pub(super) was_interrupted: bool,
    pub(super) is_dead: bool,
    /// The hosts whose logins have ended, by index.
    pub(super) lost_logins: BTreeSet<usize>,
}

/// A world that the command's connections share with the scenario.
#[derive(Clone)]
pub(super) struct SharedWorld(Arc<Mutex<World>>);

impl SharedWorld {
    pub(super) fn new(world: World) -> Self {
        Self(Arc::new(Mutex::new(world)))
    }

    /// Also works after a broken invariant, so that the log can be printed.
    pub(super) fn lock(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl World {
    pub(super) fn new(host_count: u8, directory: &Path) -> Self {
        let mut world = Self {
            hosts: (1..=host_count).map(|number| Host::new(number, directory)).collect(),
            registry: Registry::default(),
            ledger: Ledger::default(),
            began: Instant::now(),
            ticks: 0,

            command: Command::default(),
            coverage: Coverage::default(),
            log: String::new(),
        };
        world.tick();
        world
    }

    /// Returns the Unix time in nanoseconds.
    pub(super) fn now(&self) -> i64 {
        self.hosts[0].now
    }

    pub(super) fn note(&mut self, text: impl AsRef<str>) {
        let seconds = (self.now() - EPOCH) / SECOND;
        writeln!(self.log, "{seconds:4} {}", text.as_ref()).unwrap();
    }

    /// Advances the hosts' clocks, and lets their containers run.
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        let elapsed = i64::try_from(self.began.elapsed().as_nanos()).unwrap();
        for host in &mut self.hosts {
            host.now = EPOCH + elapsed + self.ticks * TICK;
            if host.is_on {
                host.run_containers();
                self.ledger.write_rows(host);
            }
        }
    }

    /// Fails as a lost login does, unless the command can send requests to the host.
    pub(super) fn check_login(&self, host: usize) -> anyhow::Result<()> {
        let is_lost = self.command.is_dead || self.command.lost_logins.contains(&host);
        ensure!(self.hosts[host].is_on && !is_lost, Disconnected);
        Ok(())
    }

    pub(super) fn answer(
        &mut self,
        host: usize,
        request: &Request,
        input: &[u8],
        output: &mut Vec<u8>,
    ) -> Response {
        self.check_login(host)?;
        self.tick();
        if let Some(response) = self.hosts[host].read(request, output) {
            return response;
        }

        self.step(host, &kind_of(request), &describe(request), |world, extent| {
            let exchange = Exchange { input, registry: &world.registry, extent };
            world.hosts[host].take_step(request, &exchange)
        })
    }

    /// Takes a step on a host, unless the command's fault strikes there.
    pub(super) fn step<T>(
        &mut self,
        host: usize,
        kind: &str,
        details: &str,
        take: impl FnOnce(&mut Self, Extent) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let position = self.command.steps;
        self.command.steps += 1;
        *self.coverage.taken.entry(kind.into()).or_default() += 1;
        self.note(format!("  {}: {kind} {details}", self.hosts[host].name));

        let strikes = |fault: &mut Fault| fault.position == position || fault.kinds.contains(&kind);
        let Some(fault) = self.command.fault.take_if(strikes) else {
            let result = take(self, Extent::Whole);
            self.check_step();
            return result.inspect_err(|error| self.note(format!("    fails: {error}")));
        };

        self.note(format!("    INTERRUPTED: {:?}, effect: {:?}", fault.failure, fault.extent));
        *self.coverage.interrupted.entry(kind.into()).or_default() += 1;
        self.command.was_interrupted = true;
        if fault.extent != Extent::Nothing {
            // The fault hides the step's own result.
            let _ = take(self, fault.extent);
            self.check_step();
        }

        match fault.failure {
            Failure::Error => return Err(anyhow!("the simulation has failed this step")),
            Failure::LostLogin => drop(self.command.lost_logins.insert(host)),
            Failure::Death => self.command.is_dead = true,
        }
        Err(Disconnected.into())
    }

    fn check_step(&mut self) {
        self.tick();
        self.ledger.check_nothing_is_lost(&self.hosts);
        for host in &mut self.hosts {
            for service in host.stopped.drain(..) {
                invariants::check_announced(&self.command.plan, &service, &host.name);
            }
        }
        for service in &self.command.served {
            let is_served = invariants::is_served(&self.hosts, service);
            assert!(is_served, "outage: {service} has no working replica");
        }
    }
}

/// Returns the details of a step for the log.
fn describe(step: &Request) -> String {
    match step {
        Request::WriteRecord(request) if request.name == "data.json" => request.json.clone(),
        Request::WriteRecord(_) | Request::InstallFiles(_) | Request::BuildInPlace(_) => {
            String::new()
        }
        Request::WriteFiles(request) => request.files[0].path.clone(),
        Request::Up(request) => format!("{:?} {:?}", request.services, request.recreate),
        Request::ControlServices(request) => format!("{:?}", request.services),
        _ => format!("{step:?}"),
    }
}
