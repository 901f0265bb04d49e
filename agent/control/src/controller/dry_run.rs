//! Tries changes on a copy of the controller, so that a dry run makes the same checks as a real
//! one.

use std::{collections::VecDeque, sync::Arc};

use rand::RngExt as _;
use weft_model::{CollectTree as _, Driver};

use super::{
    Config, Controller, DELEGATION_DEADLINE, Host, Start,
    cluster_cache::ClusterCache,
    event::{Effect, Event, KernelResult, KernelWork, Now},
    outputs::Mode,
    store::Changes,
    waived_vips::WaivedVips,
};
use crate::{
    addresses::nat_addresses::NatSettings,
    apply::{Batch, Change, within_size_limit},
    cluster::Cluster,
    refusal::Refusal,
    request::{Answer, Request, RequestId},
    state::LocalState,
};

/// The state from which a [`DryRun`] starts.
#[derive(Debug)]
pub struct Fork {
    config: Config,
    now: Now,
    state: Arc<LocalState>,
    cache: ClusterCache,
    host: Host,
}

/// A controller whose effects reach no disk, peer or kernel.
#[derive(Debug)]
pub struct DryRun {
    core: Controller,
    now: Now,
    requests: u64,
    waived: WaivedVips,
}

/// Performs the kernel operations that only inspect the host, and returns `None` for all others.
type Inspect<'a> = &'a dyn Fn(KernelWork) -> Option<KernelResult>;

impl Controller {
    /// Copies the state for a [`DryRun`].
    pub fn fork(&mut self) -> Fork {
        Fork {
            config: Config { seed: self.random.random(), ..self.config.clone() },
            now: self.now,
            state: self.store.durable().share(),
            cache: self.cache.clone(),
            host: self.host.clone(),
        }
    }
}

impl DryRun {
    pub fn new(fork: Fork) -> Self {
        let Fork { config, now, state, cache, host } = fork;
        let endpoints = &state.endpoints;
        let start = Start {
            ports: endpoints.by_id.keys().chain(endpoints.orphans.keys()).copied().collect_tree(),
            boot: state.boot.clone().unwrap_or_default(),
            state: LocalState::clone(&state),
            peers: Default::default(),
            node: host.node.clone(),
            orphans: Default::default(),
        };

        let mut core = Controller::restore(
            config,
            NatSettings::default(),
            start,
            Now { unix: now.unix, ..Now::default() },
        )
        .expect("the state comes from a running controller");
        core.now = now;
        core.cache = cache;
        core.host = host;
        core.store.changes = Changes::all();
        core.outputs.mode = Mode::RecordsOnly;
        Self { core, now, requests: 0, waived: WaivedVips::default() }
    }

    /// Applies the first of `changes` to the copy, together with the following ones that fit in the
    /// same [`Batch`]. Returns the number of changes that it applied.
    ///
    /// # Errors
    ///
    /// Fails if the real controller would refuse the first change.
    pub fn advance(&mut self, changes: &[Change], inspect: Inspect<'_>) -> Result<usize, Refusal> {
        let Some(first) = changes.first() else { return Ok(0) };
        let created = self.create_networks(changes, inspect);
        if created > 0 {
            return Ok(created);
        }

        self.core.assumes_vips_in = self.core.network_with_enough_vips(changes, &self.waived);

        // Each batch costs a pass over all services, so use few if none can wait for a VIP.
        let batch = match self.core.assumes_vips_in {
            Some(_) => {
                Some(Batch::of_services(in_one_network(changes), self.core.room_for_services()))
            }
            None => Batch::first_of(changes),
        };

        // If the batch applies no change, try the first change alone, because only a batch of new
        // policies reports the reason for a refusal.
        match batch.and_then(|batch| self.ask_batch(batch, inspect)) {
            Some(Ok(Answer::Made(count @ 1..))) => Ok(count),
            Some(Err(refusal)) if matches!(first, Change::AddPolicy { .. }) => Err(refusal),
            _ => self.change(first.clone(), inspect).map(|()| 1),
        }
    }

    /// Creates the overlay networks at the start of `changes` until one is refused, and returns
    /// their number. A reconcile pass visits every network, so they share one.
    fn create_networks(&mut self, changes: &[Change], inspect: Inspect<'_>) -> usize {
        // The quota counts only published records, so near its limit each network needs a pass.
        if !self.core.has_spare_quota() {
            return 0;
        }

        let mut created = 0;
        for change in within_size_limit(changes) {
            let Change::CreateNetwork(request) = change else { break };
            if request.driver != Driver::Overlay || self.core.create_in_batch(request).is_err() {
                break;
            }
            created += 1;
        }

        if created > 0 {
            // The step executes the effects of the pass.
            self.core.reconcile();
            self.step(Event::Tick, inspect);
        }
        created
    }

    /// Sends `batch` to the copy, and ends its wait as [`change`](Self::change) does.
    fn ask_batch(&mut self, batch: Batch, inspect: Inspect<'_>) -> Option<Result<Answer, Refusal>> {
        if let Some(answer) = self.ask(batch.request, inspect) {
            return Some(answer);
        }

        if self.may_have_peers() {
            // The batch stops before a change that does not fit, which then fails on its own.
            let _ = self.core.waive_awaited_vips(&mut self.waived);
            if let Some(answer) = self.step(Event::Tick, inspect) {
                return Some(answer);
            }
        }

        self.now.uptime += DELEGATION_DEADLINE;
        self.step(Event::Tick, inspect)
    }

    /// Applies `change` to the copy. A VIP that another host must delegate counts as available
    /// while the subnet has room for it.
    ///
    /// # Errors
    ///
    /// Fails if the real controller would refuse the change.
    pub fn change(&mut self, change: Change, inspect: Inspect<'_>) -> Result<(), Refusal> {
        if let Some(outcome) = self.request(change, inspect) {
            return outcome;
        }

        // The request is waiting, possibly for a peer to delegate a VIP. No peer can respond to the
        // copy, so let the request do without the VIP, to run the remaining checks.
        if self.may_have_peers() {
            self.core.waive_awaited_vips(&mut self.waived)?;
            if let Some(answer) = self.step(Event::Tick, inspect) {
                return answer.map(drop);
            }
        }

        self.time_out_request(inspect)
    }

    /// Returns whether another host might delegate a VIP to the real controller. While the agent is
    /// warming up after its start, it may have peers that it has not reached yet.
    fn may_have_peers(&self) -> bool {
        self.core.is_warming_up() || self.cluster().running().count() > 1
    }

    /// Advances the clock to the deadline of the waiting request, so that the copy refuses it with
    /// the reason for its wait. A request that is not refused by then counts as accepted.
    fn time_out_request(&mut self, inspect: Inspect<'_>) -> Result<(), Refusal> {
        self.now.uptime += DELEGATION_DEADLINE;
        match self.step(Event::Tick, inspect) {
            Some(Err(refusal)) => Err(refusal),
            Some(Ok(_)) | None => Ok(()),
        }
    }

    /// Returns the cluster with the changes so far.
    pub fn cluster(&self) -> &Arc<Cluster> {
        &self.core.cache.cluster
    }

    fn request(&mut self, change: Change, inspect: Inspect<'_>) -> Option<Result<(), Refusal>> {
        self.ask(change.into(), inspect).map(|answer| answer.map(drop))
    }

    /// Sends `request` to the copy. Returns its response, or `None` if the request is still
    /// waiting.
    fn ask(&mut self, request: Request, inspect: Inspect<'_>) -> Option<Result<Answer, Refusal>> {
        self.requests += 1;
        self.step(Event::Request(RequestId(self.requests), request), inspect)
    }

    /// Applies `event` and its consequences. Returns the response to the last request, if any.
    fn step(&mut self, event: Event, inspect: Inspect<'_>) -> Option<Result<Answer, Refusal>> {
        let mut events = VecDeque::from([event]);
        let mut outcome = None;
        while let Some(event) = events.pop_front() {
            for effect in self.core.step(self.now, event) {
                match effect {
                    Effect::Persist(_) => events.push_back(Event::Disk(Ok(()))),
                    Effect::Publish(changes) => {
                        let outcomes = changes.into_iter().map(|(key, _)| (key, Ok(())));
                        events.push_back(Event::Published(outcomes.collect()));
                    }
                    Effect::Kernel(work) => events.extend(inspect(work).map(Event::Kernel)),
                    Effect::Answer(_, answer) => outcome = Some(answer),
                    Effect::Program(_) | Effect::Resolve(_) | Effect::Show(_) => {}
                }
            }
        }
        outcome
    }
}

/// Returns the new services at the start of `changes` that are in the network of the first.
fn in_one_network(changes: &[Change]) -> &[Change] {
    let mut runs = changes.chunk_by(|one, next| match (one, next) {
        (Change::CreateService(one), Change::CreateService(next)) => one.network == next.network,
        _ => false,
    });
    runs.next().unwrap_or_default()
}
