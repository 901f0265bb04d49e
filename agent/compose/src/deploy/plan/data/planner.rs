//! Decides where an item's current data is, and how it reaches its new hosts. Performs no I/O.
//!
//! An item is a volume or a path with data. A host can have these copies of it:
//!
//! - The copy in the *place*, which is the path that containers mount.
//! - An *incoming* copy, which another host has sent but may not have handed over yet.
//! - A *parked* copy, which is current, and waits to be *attached* by a rename to the place.
//! - *Retired* copies, which are old, and have been moved out of the place.
//!
//! The current copy is the one with the latest data. When services leave a host, weft puts a
//! *placeholder* in the place. Docker cannot mount it, so they cannot start there without data.
//! A named volume or a directory in the project also gets one where its services have never been.
//!
//! The planner lists every copy that may be current. It continues only if each of them stays on its
//! host or has a new host to go to. Otherwise the operator must choose. It never ranks copies.
//!
//! A move has one commit point, [`Action::HandOver`], which is a single write on the source. Before
//! that write, the source's copy is current. After it, the destination's verified copy is current.
//! A repeated command therefore needs no log: it plans from wherever the current copy is.

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use weft_executor::protocol::data::Content;
use weft_model::{CollectTree as _, NodeId};

use crate::{
    deploy::facts::records::{Copies, Slot},
    read::record::Nodes,
};

/// The planner's input for one item: where its services run, and its state on each host.
#[derive(Clone, Default)]
pub(crate) struct Situation {
    /// The old hosts of the item's services, according to the override. This is only a hint of
    /// where the data is.
    pub(crate) before: Nodes,
    /// The hosts of the item's services after the deployment.
    pub(crate) after: Nodes,
    pub(crate) hosts: BTreeMap<NodeId, Observation>,
    pub(crate) unreachable: Nodes,
    /// Whether the operator has named one of the item's services with `--place`.
    pub(crate) is_named: bool,
    /// Whether all hosts on which the item was placed have left the cluster.
    pub(crate) is_lost: bool,
    /// Whether an additional replica gets a copy of the existing data. Otherwise it starts empty.
    pub(crate) seeds_replicas: bool,
    /// Whether the item holds only logs or a cache. A removed replica's copy may then be abandoned
    /// without asking the operator.
    pub(crate) is_dispensable: bool,
    /// The copy that the operator has chosen after an earlier attempt found no safe plan.
    pub(crate) choice: Option<Choice>,
}

/// The state of an item on one host.
#[derive(Clone, Default)]
pub(crate) struct Observation {
    pub(crate) content: Content,
    pub(crate) usage: Usage,
    pub(crate) copies: Copies,
    /// Whether the data at the mounted path is known to be old, and has not been written since.
    pub(crate) is_outdated: bool,
    /// Whether weft may move the data aside: it belongs to the project, and no other container
    /// mounts it.
    pub(crate) can_retire: bool,
    /// Whether the place can be replaced with a placeholder, which Docker cannot mount.
    pub(crate) can_block: bool,
    /// Whether the place gets a placeholder even if it has never had the data.
    pub(crate) is_guarded: bool,
    /// The other hosts on which the item's path refers to the same storage, such as one NFS export.
    pub(crate) shares_with: Nodes,
}

impl Observation {
    /// Returns whether the current data is gone from its place, as when its disk is not mounted.
    fn is_emptied(&self) -> bool {
        let Copies { current, filled, parked, .. } = &self.copies;
        let should_be_filled = *current && *filled && parked.is_none();
        should_be_filled && self.content != Content::Filled
    }

    /// Returns whether an interrupted attach may have left a part of the parked copy in the place.
    /// That happens if the place is a mount point: a rename cannot replace it, so the files are
    /// linked into it one by one.
    fn is_attaching(&self) -> bool {
        let has_begun = self.copies.current && self.copies.parked.is_some();
        has_begun && !self.can_retire && self.usage != Usage::HasRun
    }

    /// Returns whether a command that bypasses the override could start the services here without
    /// data, and a placeholder would disturb nothing.
    fn needs_placeholder(&self) -> bool {
        let is_vacant = matches!(self.content, Content::Missing | Content::Empty);
        self.is_guarded && self.can_retire && is_vacant && self.usage == Usage::NoContainer
    }

    /// Returns whether a deployment record or a container that has run shows that services have
    /// used this copy.
    fn is_confirmed(&self) -> bool {
        self.copies.current || self.usage == Usage::HasRun
    }

    /// Returns whether the place may hold current data. `waiting` is the slot of the host's current
    /// copy outside the place, if it has one.
    fn may_be_current(&self, waiting: Option<Slot>) -> bool {
        if self.is_emptied() || self.is_attaching() {
            return false;
        }

        match self.content {
            Content::Missing | Content::Placeholder => false,
            Content::Empty => {
                let is_superseded = waiting.is_some() || self.copies.outdated.is_some();
                self.is_confirmed() && !is_superseded
            }
            Content::Filled => {
                // When a container is created for a parked copy, Docker fills its new volume from
                // the image. Those files are not data.
                let is_from_image =
                    waiting == Some(Slot::Parked) && self.usage == Usage::NeverStarted;
                !is_from_image && !self.is_outdated
            }
        }
    }
}

/// The state of the project's containers that mount a place.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Usage {
    #[default]
    NoContainer,
    NeverStarted,
    HasRun,
}

#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Choice {
    /// Continue with the data in these hosts' places.
    Keep(Nodes),
    /// Continue with a copy that is outside the host's place.
    Restore(NodeId, Slot),
    Empty,
}

/// The reason that an item has no safe plan.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum PlanError {
    SeveralCopies(Vec<Choice>),
    OnlyOldCopies(Vec<Choice>),
    /// The data would have to leave the given host, but the operator has not requested a move with
    /// `--place`.
    Unnamed(NodeId),
    /// The destination has other data that weft must not retire.
    Occupied(NodeId),
    Unreachable(NodeId),
}

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The steps, in the order in which they run.
    pub(crate) steps: Vec<Step>,
    /// The hosts on which the services can run before the first step.
    pub(crate) usable: Nodes,
    /// The hosts that keep an unused copy of the data at the item's path.
    pub(crate) left: Nodes,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Step {
    pub(crate) action: Action,
    pub(crate) host: NodeId,
}

/// An operation on one host. The variants are declared in the order in which they run.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Action {
    /// Puts a placeholder in a place that has no data and no container.
    Block,
    /// Records an existing copy as current.
    Adopt(Slot),
    /// Stops the item's services.
    Stop,
    /// Records a copy that the operator has rejected as old.
    Reject(Slot),
    /// Copies the data from the host `from` to this host, verifies it, and records it as incoming.
    /// `slot` identifies the source's copy as it was before [`Self::Adopt`].
    Receive { from: NodeId, slot: Slot },
    /// Records on the source that the received copy is now the current one. This commits the move.
    HandOver(Slot),
    /// Records the received copy as current.
    Accept,
    /// Records that the host has no copy of its own.
    Forget,
    /// Moves old data out of the place.
    Retire,
    /// Removes a placeholder.
    Unblock,
    /// Records the item's volume or path as current without copying data into it.
    Open,
    /// Moves the waiting copy of the data to the path that containers mount.
    Attach,
}

/// A copy that may be current.
#[derive(Clone, Copy, Eq, PartialEq)]
struct Candidate {
    host: NodeId,
    slot: Slot,
    /// Whether a deployment record, or a container that has run, shows that services have used this
    /// copy.
    is_confirmed: bool,
}

impl Situation {
    /// Plans the steps that bring the current data to the new hosts. Fails if that needs a decision
    /// by the operator, or a host that is unreachable.
    pub(crate) fn plan(&self) -> Result<Plan, PlanError> {
        let vacated = &self.before - &self.after;
        if let Some(host) = vacated.intersection(&self.unreachable).next() {
            return Err(PlanError::Unreachable(*host));
        }

        let candidates = self.candidates();
        let current = self.select(&candidates)?;

        let mut plan = Plan::default();
        self.settle(&candidates, &current, &mut plan);
        self.route(&current, &mut plan)?;
        for (host, observation) in &self.hosts {
            if self.after.contains(host) {
                self.prepare_place(*host, observation, &mut plan)?;
            } else {
                self.vacate_place(*host, observation, &mut plan);
            }
        }

        plan.add_stops();
        plan.steps.sort();
        plan.steps.dedup();
        Ok(plan)
    }

    /// Returns whether a record or a container shows where the data is. If the services stay on an
    /// unreachable host, the data is assumed to be there.
    pub(crate) fn is_located(&self) -> bool {
        let staying = &self.before & &self.after;
        let stays_on_unreachable_host = !staying.is_disjoint(&self.unreachable);
        stays_on_unreachable_host || self.all_copies().iter().any(|copy| copy.is_confirmed)
    }

    /// Lists each host's copies that may be current, both in and outside its place.
    fn all_copies(&self) -> Vec<Candidate> {
        let mut copies = Vec::new();
        for (&host, observation) in &self.hosts {
            let waiting = self.waiting_copy(observation);
            if let Some(slot) = waiting {
                copies.push(Candidate { host, slot, is_confirmed: true });
            }

            if observation.may_be_current(waiting) {
                let is_confirmed = observation.is_confirmed();
                copies.push(Candidate { host, slot: Slot::Place, is_confirmed });
            }
        }
        copies
    }

    /// Returns the slot of a host's current copy that is not in its place yet, if there is one. An
    /// incoming copy is current only if its source recorded the handover in the same deployment.
    fn waiting_copy(&self, observation: &Observation) -> Option<Slot> {
        if observation.copies.parked.is_some() {
            return Some(Slot::Parked);
        }
        let incoming = observation.copies.incoming.as_ref()?;
        let source = self.hosts.get(&incoming.from)?;
        let is_handed_over = source.copies.handover.as_ref() == Some(&incoming.deployment);
        is_handed_over.then_some(Slot::Incoming)
    }

    /// Returns the copies that may be current. Storage that several hosts share counts as one copy.
    /// Once the data is located, unused copies on uninvolved hosts are ignored.
    fn candidates(&self) -> Vec<Candidate> {
        let is_located = self.is_located();
        let mut candidates: Vec<Candidate> = Vec::new();
        for copy in self.all_copies() {
            if is_located && !copy.is_confirmed && self.is_uninvolved(copy.host) {
                continue;
            }

            let same_storage = candidates
                .iter_mut()
                .find(|known| known.slot == copy.slot && self.hosts_of(known).contains(&copy.host));
            match same_storage {
                Some(known) => known.is_confirmed |= copy.is_confirmed,
                None => candidates.push(copy),
            }
        }
        candidates
    }

    /// Returns whether a host is neither in the old or new placement, nor the source of an earlier
    /// move. Such a host can still have data if the project's directory was copied there by hand.
    fn is_uninvolved(&self, host: NodeId) -> bool {
        if self.before.contains(&host) || self.after.contains(&host) {
            return false;
        }

        let observation = &self.hosts[&host];
        let was_source = observation.copies.outdated.is_some();
        // If weft could not move the old data out of a former source's place, other programs may
        // keep writing to it, so that it looks current again. Ignore that host while the services
        // do not move, or every deployment would ask the operator about it.
        let is_ignored = !observation.can_retire && self.before == self.after;
        !was_source || is_ignored
    }

    /// Returns the copies with which the services continue, or no copies if they start empty. Fails
    /// if the operator must choose and has not done so yet.
    fn select(&self, candidates: &[Candidate]) -> Result<Vec<Candidate>, PlanError> {
        let may_be_missing = !self.is_located() && self.may_lack_current_copy(candidates);
        if self.is_lost || may_be_missing {
            return self.select_old_copy();
        }

        if self.is_unambiguous(candidates) {
            return Ok(candidates.to_vec());
        }

        // Try again without the empty or dispensable copies of replicas that are being removed.
        let mut needed = candidates.to_vec();
        needed.retain(|copy| !self.is_spare(copy));
        let are_confirmed = !needed.is_empty() && needed.iter().all(|copy| copy.is_confirmed);
        if are_confirmed && self.is_unambiguous(&needed) {
            return Ok(needed);
        }

        if let Some(host) = self.after.intersection(&self.unreachable).next() {
            return Err(PlanError::Unreachable(*host));
        }
        let options = self.current_options(candidates);
        self.chosen(&options).ok_or(PlanError::SeveralCopies(options))
    }

    /// Selects a copy when the current one may be gone. The operator must choose, unless there is
    /// nothing to restore and no recorded data has vanished. The services then start empty.
    fn select_old_copy(&self) -> Result<Vec<Candidate>, PlanError> {
        if let Some(host) = self.unreachable.first() {
            return Err(PlanError::Unreachable(*host));
        }

        let options = self.old_options();
        if options == [Choice::Empty] && !self.has_vanished() {
            return Ok(Vec::new());
        }
        self.chosen(&options).ok_or(PlanError::OnlyOldCopies(options))
    }

    /// Returns whether anything suggests newer data than the unconfirmed `candidates`.
    fn may_lack_current_copy(&self, candidates: &[Candidate]) -> bool {
        let has_moved = self.hosts.values().any(|host| host.copies.outdated.is_some());

        // Distrust the copies if none is on a host that the override names. A move by hand leaves no
        // record, and may have put the data where weft does not look.
        let are_all_elsewhere = !candidates.is_empty()
            && candidates.iter().all(|copy| self.hosts_of(copy).is_disjoint(&self.before));
        let contradicts_hint = self.is_named && !self.before.is_empty() && are_all_elsewhere;

        has_moved || contradicts_hint || self.has_vanished()
    }

    /// Returns whether data that is recorded as current is gone: its place has been emptied, or is
    /// missing on a host that the services leave.
    fn has_vanished(&self) -> bool {
        self.hosts.iter().any(|(id, host)| {
            let is_missing = host.copies.current && host.content == Content::Missing;
            host.is_emptied() || (is_missing && !self.after.contains(id))
        })
    }

    /// Returns whether the services can continue with all `copies`, so that the operator need not
    /// choose between them. That requires a separate host for each copy, before and after the move.
    fn is_unambiguous(&self, copies: &[Candidate]) -> bool {
        let hosts: Nodes = copies.iter().map(|copy| copy.host).collect_tree();
        let are_on_separate_hosts = hosts.len() == copies.len();
        let leaving_count = copies.iter().filter(|copy| self.is_leaving(copy)).count();
        let have_destinations = leaving_count <= self.hosts_without(copies).len();
        if !are_on_separate_hosts || !have_destinations {
            return false;
        }

        // Move one of several copies only if all of them are known to be replicas.
        leaving_count == 0 || copies.len() == 1 || copies.iter().all(|copy| self.is_replica(copy))
    }

    /// Returns whether a record or the override shows that a copy belongs to a replica.
    fn is_replica(&self, copy: &Candidate) -> bool {
        copy.slot != Slot::Place
            || self.before.contains(&copy.host)
            || self.hosts[&copy.host].copies.current
    }

    /// Returns whether a removed replica can leave its copy behind without the operator's decision.
    /// The copy must be empty, or be a log or cache of services that gain no host.
    fn is_spare(&self, copy: &Candidate) -> bool {
        let is_empty = self.hosts[&copy.host].content == Content::Empty;
        let is_dispensable = self.is_dispensable && self.after.is_subset(&self.before);
        copy.slot == Slot::Place && self.is_leaving(copy) && (is_empty || is_dispensable)
    }

    /// Lists the operator's choices when several `candidates` may be current.
    fn current_options(&self, candidates: &[Candidate]) -> Vec<Choice> {
        let mut options = Vec::new();
        let mut in_place = Nodes::new();
        for copy in candidates {
            if copy.slot == Slot::Place {
                in_place.insert(copy.host);
                options.push(Choice::Keep([copy.host].into()));
            } else {
                options.push(Choice::Restore(copy.host, copy.slot));
            }
        }

        // Also offer to keep several copies as replicas: either all on the old hosts, or all on the
        // new hosts. There must be a new host for each. List these options first.
        for replicas in [&in_place & &self.before, &in_place & &self.after] {
            let fits = (2..=self.after.len()).contains(&replicas.len());
            let option = Choice::Keep(replicas);
            if fits && !options.contains(&option) {
                options.insert(0, option);
            }
        }
        options
    }

    /// Lists the operator's choices when no copy is known to be current: any remaining copy, or an
    /// empty start.
    fn old_options(&self) -> Vec<Choice> {
        let mut options = Vec::new();
        for (&host, observation) in &self.hosts {
            if observation.content == Content::Filled {
                options.push(Choice::Keep([host].into()));
            }
            for slot in [Slot::Parked, Slot::Incoming, Slot::Retired] {
                if observation.copies.path(slot).is_some() {
                    options.push(Choice::Restore(host, slot));
                }
            }
        }
        options.push(Choice::Empty);
        options
    }

    /// Returns the copies that the operator has chosen, or `None` if no answer matches `options`.
    fn chosen(&self, options: &[Choice]) -> Option<Vec<Candidate>> {
        let choice = self.choice.as_ref()?;
        if !options.contains(choice) {
            return None;
        }

        let copy = |host: &NodeId, slot| Candidate { host: *host, slot, is_confirmed: true };
        Some(match choice {
            Choice::Keep(hosts) => hosts.iter().map(|host| copy(host, Slot::Place)).collect(),
            Choice::Restore(host, slot) => vec![copy(host, *slot)],
            Choice::Empty => Vec::new(),
        })
    }

    /// Adds the steps that adopt the `current` copies and reject the other `candidates`.
    fn settle(&self, candidates: &[Candidate], current: &[Candidate], plan: &mut Plan) {
        for copy in current {
            plan.add(copy.host, Action::Adopt(copy.slot));
            if copy.slot == Slot::Place {
                plan.usable.extend(self.hosts_of(copy));
            }
        }

        for copy in candidates {
            let chosen_on_host =
                current.iter().find(|chosen| self.hosts_of(chosen).contains(&copy.host));
            let is_rejected = match chosen_on_host {
                // Adopting a copy already retires the host's other copies outside the place, so
                // only a copy in the place needs a step.
                Some(chosen) => copy.slot == Slot::Place && chosen.slot != Slot::Place,
                None => true,
            };
            if is_rejected {
                plan.add(copy.host, Action::Reject(copy.slot));
            }
        }
    }

    /// Adds a transfer to each new host that lacks the data. The sources are the copies that leave
    /// their hosts. If none leaves, a new replica either gets a copy of an existing one or starts
    /// empty.
    fn route(&self, current: &[Candidate], plan: &mut Plan) -> Result<(), PlanError> {
        let mut sources: Vec<_> = current.iter().filter(|copy| self.is_leaving(copy)).collect();
        if let Some(source) = sources.first()
            && !self.is_named
        {
            return Err(PlanError::Unnamed(source.host));
        }
        if sources.is_empty() && self.is_named && self.seeds_replicas {
            sources.extend(current.first());
        }

        // Reuse the sources if there are more destinations.
        for (source, destination) in sources.iter().cycle().zip(self.hosts_without(current)) {
            if self.unreachable.contains(&destination) {
                return Err(PlanError::Unreachable(destination));
            }
            plan.add(destination, Action::Receive { from: source.host, slot: source.slot });
            plan.add(destination, Action::Accept);
            if self.is_leaving(source) {
                plan.add(source.host, Action::HandOver(source.slot.after_adoption()));
            }
        }
        Ok(())
    }

    /// Adds the steps for a host on which the services will run. Unless its place already has the
    /// current data, the place is cleared, and then gets the host's copy if there is one.
    fn prepare_place(
        &self,
        host: NodeId,
        observation: &Observation,
        plan: &mut Plan,
    ) -> Result<(), PlanError> {
        if plan.usable.contains(&host) {
            plan.add(host, Action::Adopt(Slot::Place));
            return Ok(());
        }

        match observation.content {
            Content::Filled if observation.can_retire => plan.add(host, Action::Retire),
            Content::Filled if observation.is_attaching() => {}
            Content::Filled => return Err(PlanError::Occupied(host)),
            Content::Placeholder => plan.add(host, Action::Unblock),
            Content::Missing | Content::Empty => {}
        }

        let gets_copy =
            plan.has(host, |action| matches!(action, Action::Accept | Action::Adopt(_)));
        plan.add(host, if gets_copy { Action::Attach } else { Action::Open });
        Ok(())
    }

    /// Adds the steps for a host on which the services will not run. Its old data is retired if
    /// possible, and otherwise left as it is.
    fn vacate_place(&self, host: NodeId, observation: &Observation, plan: &mut Plan) {
        let gives_up =
            plan.has(host, |action| matches!(action, Action::HandOver(_) | Action::Reject(_)));
        let counts_as_current = observation.copies.current || plan.usable.contains(&host);
        if counts_as_current && !gives_up {
            plan.add(host, Action::Forget);
        }

        let is_shared_with_new_host = !observation.shares_with.is_disjoint(&self.after);
        if is_shared_with_new_host {
            return;
        }

        let should_retire = match observation.content {
            Content::Placeholder => false,
            Content::Filled => gives_up || observation.is_outdated,
            // There is no data to move aside, but retiring also installs the placeholder. Do that
            // on any host that has given up its copy, because `docker compose down -v` may have
            // removed an earlier placeholder.
            Content::Missing | Content::Empty => {
                let had_data = gives_up || observation.copies.outdated.is_some();
                observation.can_block && (had_data || (observation.is_guarded && counts_as_current))
            }
        };
        if should_retire && observation.can_retire {
            plan.add(host, Action::Retire);
        } else if observation.content == Content::Filled {
            plan.left.insert(host);
        } else if observation.needs_placeholder() {
            plan.add(host, Action::Block);
        }
    }

    /// Returns the hosts that can access a copy: its own host, and those that share its storage.
    fn hosts_of(&self, copy: &Candidate) -> Nodes {
        let mut hosts = Nodes::from([copy.host]);
        if copy.slot == Slot::Place {
            hosts.extend(&self.hosts[&copy.host].shares_with);
        }
        hosts
    }

    /// Returns whether none of the hosts on which the services will run can access `copy`.
    fn is_leaving(&self, copy: &Candidate) -> bool {
        self.hosts_of(copy).is_disjoint(&self.after)
    }

    /// Returns the new hosts that cannot access any of `copies`. Of hosts that share storage, only
    /// the first is returned. An unreachable old host is assumed to have its own copy.
    fn hosts_without(&self, copies: &[Candidate]) -> Vec<NodeId> {
        let mut served = &self.before & &self.unreachable;
        served.extend(copies.iter().flat_map(|copy| self.hosts_of(copy)));

        let mut hosts = Vec::new();
        for host in &self.after {
            if served.insert(*host) {
                hosts.push(*host);
                served.extend(self.hosts.get(host).into_iter().flat_map(|seen| &seen.shares_with));
            }
        }
        hosts
    }
}

impl Plan {
    /// Returns whether the services must be kept from starting on the hosts that are not `usable`.
    pub(crate) fn needs_fence(&self) -> bool {
        self.steps.iter().any(|step| step.action == Action::Stop)
    }

    pub(crate) fn has(&self, host: NodeId, test: impl Fn(Action) -> bool) -> bool {
        self.steps.iter().any(|step| step.host == host && test(step.action))
    }

    fn add(&mut self, host: NodeId, action: Action) {
        self.steps.push(Step { action, host });
    }

    /// Adds a stop of the services on each host whose data is copied, replaced or given up.
    fn add_stops(&mut self) {
        for Step { action, host } in self.steps.clone() {
            match action {
                Action::Receive { from, .. } => self.add(from, Action::Stop),
                Action::Reject(_) | Action::Forget | Action::Retire | Action::Attach => {
                    self.add(host, Action::Stop)
                }
                Action::Block
                | Action::Adopt(_)
                | Action::Stop
                | Action::Unblock
                | Action::HandOver(_)
                | Action::Accept
                | Action::Open => {}
            }
        }
    }
}
