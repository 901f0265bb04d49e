//! The IPAM state machine. It applies the owner and holder rules to each new view, allocates
//! addresses to endpoints, and exposes the state to save and the records to publish.

use std::{
    collections::BTreeMap,
    hash::{Hash, Hasher},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use weft_model::{
    AddressGrant, EndpointId, Family, HoldRecord, LoanRecord, Network, NodeId, Unit, WantRecord,
};

use crate::{
    Ask, Layout, Lease, Refusal, State, Usage, View,
    demand::{self, Requests},
    holder,
    local_view::LocalView,
    owner,
    predecessor::{Memory, Predecessor},
    preference::Avoided,
    refusal, singles,
    state::{Clock, RestoreError, Transition},
    usage,
};

/// The IPAM state machine for one network on one node. It delegates, holds and allocates addresses.
///
/// The type performs no I/O. Call [`step`](Self::step) periodically and whenever the view changes,
/// and persist the state after every call that may have changed it:
///
/// ```text
/// if no write is in progress and let Some(unsaved) = ipam.unsaved() {
///     start writing and syncing unsaved.state()
/// }
/// on success: ipam.saved(unsaved), publish ipam.records(), check unsaved() again
/// on failure: ipam.revert(), fail the requests that were waiting for the write
/// ```
///
/// Steps, allocations and releases may continue during a write and are included in the next write.
/// [`records`](Self::records) returns only saved state, so records cannot be published before they
/// are on disk. Likewise, do not use a grant until it is saved.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Ipam {
    network: Arc<Network>,
    timing: Timing,
    state: State,
    requests: Requests,
    idle_since: BTreeMap<Unit, u64>,
    saved: State,
}

impl Ipam {
    /// Creates an empty state machine for a network that this node has never joined. A node with
    /// saved state must call [`restore`](Self::restore) instead.
    pub fn new(network: Arc<Network>, node: NodeId, timing: Timing) -> Self {
        let state = State::new(network.id, node);
        Self::with_state(network, timing, state)
    }

    /// Restores the state machine from saved state.
    ///
    /// # Errors
    ///
    /// Fails if the state belongs to another node or network, or was written by a newer release.
    pub fn restore(
        network: Arc<Network>,
        node: NodeId,
        timing: Timing,
        state: State,
    ) -> Result<Self, RestoreError> {
        state.check(network.name.as_str(), network.id, node)?;
        Ok(Self::with_state(network, timing, state))
    }

    fn with_state(network: Arc<Network>, timing: Timing, state: State) -> Self {
        Self {
            network,
            timing,
            saved: state.clone(),
            state,
            requests: Requests::default(),
            idle_since: BTreeMap::new(),
        }
    }

    /// Reconciles holds, transfers, requests and delegations with `view`.
    ///
    /// `now` is the local clock in seconds. A clock jump shortens or extends timeouts but never
    /// causes a duplicate address.
    pub fn step(&mut self, view: &View<'_>, now: u64) -> Step {
        self.settle(view, now);
        Step { changed: self.state != self.saved, fenced: self.fenced().copied().collect() }
    }

    /// Adopts a removed node's delegations for the units that this node now owns. `view` must name
    /// this node as the successor.
    pub fn inherit(&mut self, loans: &LoanRecord, view: &View<'_>) {
        let layout = Layout::after(&self.network, &view.successors);
        let own = &mut self.state.loans.loans;
        for (unit, loan) in &loans.loans {
            let is_ours =
                layout.is_inherited(*unit) && layout.lender(*unit) == Some(self.state.node);
            let is_newer = own.get(unit).is_none_or(|known| known.seq < loan.seq);
            if is_ours && is_newer && loan.seq <= MAX_INHERITED_SEQ {
                own.insert(*unit, loan.clone());
            }
        }
    }

    /// Allocates an address to `endpoint`, or returns its existing address if that satisfies the
    /// request.
    ///
    /// Picks the least recently used free address, starting with addresses never used, so that ARP
    /// caches, DNS answers and conntrack entries have the most time to expire. Addresses that
    /// users often fix and remembered addresses come last. If no address is free, the oldest
    /// quarantined address is reused instead of waiting for a block owner. The reserve that
    /// [`step`](Self::step) requests makes this rare.
    ///
    /// # Errors
    ///
    /// See [`Refusal`]. If [`Refusal::may_pass`] is true, the request stays registered with the
    /// block owners. Retry after each view change. To give up, [`release`](Self::release) the
    /// endpoint, which withdraws the request.
    pub fn allocate(
        &mut self,
        endpoint: EndpointId,
        ask: Ask,
        view: &View<'_>,
        now: u64,
    ) -> Result<AddressGrant, Refusal> {
        let is_new = self.state.lease_of(endpoint, ask.family()).is_none();
        let grant = self.lease(endpoint, ask, view, now)?;
        if !is_new {
            return Ok(grant);
        }

        // Remember a fixed address in a held block, so that dynamic requests get it last.
        if let Ask::Fixed(ip) = ask
            && matches!(grant.unit, Unit::Block(..))
        {
            self.state.memory.insert(ip, Memory::Fixed);
        } else {
            self.state.memory.remove(&grant.ip);
        }
        Ok(grant)
    }

    /// Allocates `ip`, which this node chose earlier for the same container. The address stays
    /// remembered for that container, so the container can reclaim it again if this start fails.
    ///
    /// # Errors
    ///
    /// See [`allocate`](Self::allocate).
    pub fn reclaim(
        &mut self,
        endpoint: EndpointId,
        ip: IpAddr,
        view: &View<'_>,
        now: u64,
    ) -> Result<AddressGrant, Refusal> {
        self.lease(endpoint, Ask::Fixed(ip), view, now)
    }

    /// Records `predecessor` as the last user of the dynamic addresses of `endpoint`, so that the
    /// container can reclaim them. Call this before releasing the endpoint.
    pub fn remember(&mut self, endpoint: EndpointId, predecessor: Predecessor) {
        let is_dynamic = |lease: &&Lease| {
            matches!(lease.grant.unit, Unit::Block(..))
                && self.state.is_backed(lease)
                && self.state.memory.get(&lease.grant.ip) != Some(&Memory::Fixed)
        };
        let leases = self.leases().filter(|lease| lease.endpoint == endpoint).filter(is_dynamic);
        let ips: Vec<_> = leases.map(|lease| lease.grant.ip).collect();
        let predecessor = Arc::new(predecessor);
        ips.into_iter().for_each(|ip| self.state.remember(ip, &predecessor));
    }

    /// Stops remembering `ip` for a container.
    pub fn forget_predecessor(&mut self, ip: IpAddr) {
        if self.state.has_predecessor(ip) {
            self.state.memory.remove(&ip);
        }
    }

    /// Returns whether an address of `endpoint` is still remembered from an earlier use.
    pub fn is_remembered(&self, endpoint: EndpointId) -> bool {
        self.state.grants_of(endpoint).any(|grant| self.state.memory.contains_key(&grant.ip))
    }

    /// Takes the remembered, unleased addresses for which `is_named` returns `true`, and remembers
    /// them as fixed addresses instead of for a container. Dynamic requests then get them last.
    pub fn set_aside(&mut self, is_named: impl Fn(IpAddr) -> bool) {
        let State { memory, leases, .. } = &mut self.state;
        let named = memory.iter_mut().filter(|(ip, _)| !leases.contains_key(ip) && is_named(**ip));
        named.for_each(|(_, memory)| *memory = Memory::Fixed);
    }

    /// Returns the state with its unsaved changes.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Releases all addresses and pending requests of `endpoint`, and quarantines the addresses.
    ///
    /// Returns the released addresses, which is empty for an unknown endpoint.
    pub fn release(&mut self, endpoint: EndpointId, now: u64) -> Vec<IpAddr> {
        self.requests.0.retain(|(of, _), _| *of != endpoint);
        let of_endpoint = self.state.leases.values().filter(|lease| lease.endpoint == endpoint);
        let leases: Vec<Lease> = of_endpoint.copied().collect();
        for lease in &leases {
            self.state.leases.remove(&lease.grant.ip);
            if self.state.is_backed(lease) {
                self.state.last_used.insert(lease.grant.ip, now);
            }
        }
        self.age(now);
        leases.into_iter().map(|lease| lease.grant.ip).collect()
    }

    /// Returns all leases on this node, including those of endpoints that the caller no longer
    /// tracks.
    pub fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.state.leases.values()
    }

    /// Returns the leases whose unit was delegated elsewhere after this node's removal from the
    /// cluster. Each lease remains until its endpoint is released.
    pub fn fenced(&self) -> impl Iterator<Item = &Lease> {
        self.state.leases.values().filter(|lease| !self.state.is_backed(lease))
    }

    /// Returns the state to persist, if it differs from the saved state.
    ///
    /// Only one write may be in progress. Report its outcome with [`saved`](Self::saved) or
    /// [`revert`](Self::revert) before starting the next.
    pub fn unsaved(&self) -> Option<Unsaved> {
        (self.state != self.saved).then(|| Unsaved { state: self.state.clone() })
    }

    /// Records that `unsaved` has been synced to disk. Changes made since it was taken remain
    /// unsaved.
    pub fn saved(&mut self, unsaved: Unsaved) {
        self.saved = unsaved.state;
    }

    /// Rolls back to the last saved state after a failed write.
    ///
    /// Grants made since that state are void, so fail the requests that await them. Addresses
    /// released since then are leased again and must be released again. The next
    /// [`step`](Self::step) recomputes delegations and holds from the view.
    ///
    /// A failed write may still have reached the disk. The caller must therefore write again, even
    /// if [`unsaved`](Self::unsaved) returns `None`.
    pub fn revert(&mut self) {
        self.state = self.saved.clone();
    }

    /// Returns the last saved state, from which a restart would resume.
    pub fn saved_state(&self) -> &State {
        &self.saved
    }

    /// Returns this node's last saved records, which are safe to publish.
    pub fn records(&self) -> Records<'_> {
        let State { loans, holds, wants, .. } = &self.saved;
        Records { loans, holds, wants }
    }

    pub fn usage(&self, family: Family, now: u64) -> Usage {
        let clock = clock(&self.timing, &self.idle_since, now);
        usage::of(&self.network, &self.state, &clock, family)
    }

    /// Returns whether the block owners would delegate a further fixed address, besides those that
    /// this node awaits or holds without a published endpoint.
    pub fn may_request_address(&self, view: &View<'_>) -> bool {
        let local = local_view(&self.network, view, &self.state);
        [Family::V4, Family::V6].into_iter().all(|family| {
            let budget = local.address_budget(&self.state, family);
            budget.unused + budget.awaited < budget.limit
        })
    }

    /// Checks that no unreachable node keeps this node from getting the fixed address `ip`, which
    /// must be in one of the network's subnets.
    ///
    /// # Errors
    ///
    /// Fails if the address must come from a block owner or a holder that is unreachable.
    pub fn check_reachable(&self, ip: IpAddr, view: &View<'_>) -> Result<(), Refusal> {
        if self.state.holder_of(&self.network, ip).is_some() {
            return Ok(());
        }

        let local = local_view(&self.network, view, &self.state);
        let reason = refusal::explain_fixed(&local, &self.state, ip);
        match reason {
            Refusal::LenderUnreachable { .. } | Refusal::HolderUnreachable { .. } => Err(reason),
            _ => Ok(()),
        }
    }

    /// Returns the unused addresses that dynamic requests on this node can get, now or from
    /// reachable peers. An IPv6 subnet has millions, so take only as many as needed.
    pub fn obtainable<'a>(
        &'a self,
        family: Family,
        view: &'a View<'a>,
    ) -> impl Iterator<Item = IpAddr> {
        usage::obtainable(local_view(&self.network, view, &self.state), &self.state, family)
    }

    pub fn network(&self) -> &Arc<Network> {
        &self.network
    }

    /// Leases an address to `endpoint`, or returns its existing lease. If no address is available
    /// yet, the request stays registered and the error explains why.
    fn lease(
        &mut self,
        endpoint: EndpointId,
        ask: Ask,
        view: &View<'_>,
        now: u64,
    ) -> Result<AddressGrant, Refusal> {
        self.age(now);
        if let Some(lease) = self.state.lease_of(endpoint, ask.family()) {
            return refusal::recheck(&self.network, &self.state, lease, ask);
        }
        let local = local_view(&self.network, view, &self.state);
        refusal::check(&local, &self.state, ask)?;

        let key = (endpoint, ask.family());
        // Register the request first, so that `settle` asks the block owners for an address if
        // needed.
        self.requests.0.insert(key, (ask, now));
        let mut grant = self.choose(ask, view, now);
        if grant.is_none() {
            // Run the rules and try again, because they may accept a newly arrived delegation or
            // delegate one of this node's own blocks.
            self.settle(view, now);
            grant = self.choose(ask, view, now).or_else(|| self.end_quarantine(ask, view));
        }
        let Some(grant) = grant else {
            let clock = clock(&self.timing, &self.idle_since, now);
            let local = local_view(&self.network, view, &self.state);
            return Err(refusal::explain(&local, &self.state, &clock, ask));
        };

        self.requests.0.remove(&key);
        self.state.leases.insert(grant.ip, Lease { endpoint, grant });
        self.state.last_used.remove(&grant.ip);
        // Run the rules again, because the new lease may have used up part of the reserve.
        self.settle(view, now);
        Ok(grant)
    }

    /// Runs all rules: first as a holder, then as a requester and as a block owner.
    fn settle(&mut self, view: &View<'_>, now: u64) {
        self.age(now);
        self.apply(view, now, |local, own, _, _| holder::fenced(local, own));
        self.apply(view, now, |local, own, _, _| holder::starts(local, own));
        self.apply(view, now, |local, own, requests, _| holder::transfers(local, own, requests));
        self.apply(view, now, holder::returns);
        self.update_wants(view, now);
        while self.delegate_next(view, now) {}

        // Accept delegations from this node to itself immediately.
        self.apply(view, now, |local, own, _, _| holder::starts(local, own));
        self.age(now);
        self.update_wants(view, now);

        // The request now lists only the single addresses that other owners must delegate.
        self.apply(view, now, |local, own, requests, _| {
            holder::returns_for_allowance(local, own, requests)
        });
    }

    /// Runs one rule and applies its transitions to the state.
    fn apply(&mut self, view: &View<'_>, now: u64, rule: Rule) {
        let clock = clock(&self.timing, &self.idle_since, now);
        let local = local_view(&self.network, view, &self.state);
        let transitions = rule(&local, &self.state, &self.requests, &clock);
        for transition in transitions {
            self.state.apply(&self.network, transition, now);
        }
    }

    /// Recomputes this node's request to the block owners.
    fn update_wants(&mut self, view: &View<'_>, now: u64) {
        self.apply(view, now, |local, own, requests, clock| {
            vec![Transition::Want(demand::wants(local, own, requests, clock))]
        });
    }

    /// Delegates one unit that this node owns. Returns `false` if no request can be met.
    fn delegate_next(&mut self, view: &View<'_>, now: u64) -> bool {
        let local = local_view(&self.network, view, &self.state);
        let Some(loan) = owner::next_delegation(&local, &self.state) else { return false };
        self.state.apply(&self.network, loan, now);
        true
    }

    /// Selects an address for `ask` from the units that this node holds.
    fn choose(&self, ask: Ask, view: &View<'_>, now: u64) -> Option<AddressGrant> {
        let clock = clock(&self.timing, &self.idle_since, now);
        let local = local_view(&self.network, view, &self.state);
        match ask {
            Ask::Any(family) => {
                let avoided = Avoided::of(&local, &self.state, &clock, family);
                let rank = |ip| avoided.rank(&self.state, ip);
                demand::free(&local, &self.state, &clock, family)
                    .min_by_key(|grant| (rank(grant.ip), self.last_used(grant.ip), grant.ip))
                    .or_else(|| {
                        let requested = self.requests.singles(&self.state, family);
                        singles::received(&local, &self.state, requested)
                    })
            }
            Ask::Fixed(ip) => {
                let (unit, seq) = self.state.holder_of(&self.network, ip)?;
                Some(AddressGrant { ip, unit, seq })
            }
        }
    }

    /// Selects a quarantined address for a dynamic request when no other is free. Prefers one that
    /// was not used as a fixed address, and then the oldest. Returns `None` for a fixed request,
    /// which ignores the quarantine anyway.
    fn end_quarantine(&self, ask: Ask, view: &View<'_>) -> Option<AddressGrant> {
        let Ask::Any(family) = ask else { return None };
        let local = local_view(&self.network, view, &self.state);
        let is_fixed = |ip| self.state.memory.get(&ip) == Some(&Memory::Fixed);
        demand::unleased(&local, &self.state, family)
            .min_by_key(|grant| (is_fixed(grant.ip), self.last_used(grant.ip), grant.ip))
    }

    /// Returns the time at which `ip` was last released, or zero if it never was.
    fn last_used(&self, ip: IpAddr) -> u64 {
        self.state.last_used.get(&ip).copied().unwrap_or(0)
    }

    /// Expires old requests and updates block idle times. Timestamps in the future, left by a clock
    /// that was set back, are clamped to `now`.
    fn age(&mut self, now: u64) {
        for since in self.state.last_used.values_mut() {
            *since = now.min(*since);
        }
        let request_timeout = self.timing.request_timeout.as_secs();
        self.requests.0.retain(|_, (_, tried)| {
            *tried = now.min(*tried);
            now - *tried <= request_timeout
        });

        let layout = Layout::of(&self.network);
        let mut busy: Vec<Unit> =
            self.state.leases.keys().filter_map(|&ip| layout.block_of(ip)).collect();
        busy.dedup();
        let held = &self.state.holds.held;
        let is_idle = |unit: &Unit| held.contains_key(unit) && !busy.contains(unit);
        self.idle_since.retain(|unit, _| is_idle(unit));
        for unit in held.keys().filter(|unit| is_idle(unit)) {
            let since = self.idle_since.entry(*unit).or_insert(now);
            *since = now.min(*since);
        }
    }
}

/// The hash omits the network definition and timing. Only the model checker in the tests uses it,
/// and those two fields are the same in all states that it compares.
impl Hash for Ipam {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.state.hash(hasher);
        self.requests.hash(hasher);
        self.idle_since.hash(hasher);
        self.saved.hash(hasher);
    }
}

/// IPAM timeouts. They are local to this node and are not published.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Timing {
    /// Time for which a released address is excluded from dynamic allocation, as long as other
    /// addresses are free.
    pub quarantine: Duration,
    /// Time for which a block beyond the reserve stays empty before it is returned to its owner.
    pub idle: Duration,
    /// Time after which an unmet request expires unless the caller retries it.
    pub request_timeout: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            quarantine: Duration::from_mins(1),
            idle: Duration::from_mins(10),
            request_timeout: Duration::from_mins(10),
        }
    }
}

/// The outcome of [`Ipam::step`].
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[must_use = "a changed state must be saved, and fenced endpoints must be detached"]
pub struct Step {
    /// Whether the state must be saved and then published.
    pub changed: bool,
    /// Leases that this node has lost. Detach their endpoints and then release them. Every step
    /// lists a lease until it is released.
    pub fenced: Vec<Lease>,
}

/// A state snapshot that is waiting to be written to disk.
#[derive(Debug)]
#[must_use = "pass this to `Ipam::saved` once its state is synced to disk"]
pub struct Unsaved {
    state: State,
}

impl Unsaved {
    pub fn state(&self) -> &State {
        &self.state
    }
}

/// The IPAM records that a node publishes for one network.
#[derive(Clone, Copy, Debug)]
pub struct Records<'a> {
    pub loans: &'a LoanRecord,
    pub holds: &'a HoldRecord,
    pub wants: &'a WantRecord,
}

/// Highest delegation `seq` accepted from a removed node's records. The limit keeps a forged `seq`
/// from overflowing on the next delegation.
const MAX_INHERITED_SEQ: u64 = 1 << 48;

type Rule = fn(&LocalView<'_>, &State, &Requests, &Clock<'_>) -> Vec<Transition>;

fn local_view<'a>(network: &'a Network, view: &'a View<'a>, own: &'a State) -> LocalView<'a> {
    LocalView { layout: Layout::after(network, &view.successors), view, own: Some(own) }
}

fn clock<'a>(timing: &Timing, idle_since: &'a BTreeMap<Unit, u64>, now: u64) -> Clock<'a> {
    let quarantine = timing.quarantine.as_secs();
    let idle = timing.idle.as_secs();
    Clock { now, quarantine, idle, idle_since }
}
