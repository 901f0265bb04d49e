//! Decides where an item's current data is, and how it reaches its new hosts. Performs no I/O.
//!
//! The planner lists every copy that may be current. It continues only if each of them stays on its
//! host or has a new host to go to. Otherwise the operator must choose. It never ranks copies.
//!
//! A move has one commit point, [`Action::HandOver`], which is a single write on the source. Before
//! it the source is current, and after it the destination's verified copy. A repeated command
//! therefore needs no log: it plans from wherever the current copy is.

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use weft_model::{CollectTree as _, NodeId};

use super::records::{Copies, Slot};
use crate::containers::compose::spread::record::Nodes;

/// The facts about one item.
#[derive(Clone, Default)]
pub(super) struct Situation {
    /// The hosts of its services according to the override, which is only a hint.
    pub(super) before: Nodes,
    pub(super) after: Nodes,
    pub(super) hosts: BTreeMap<NodeId, Observation>,
    pub(super) unreachable: Nodes,
    /// Whether the operator has named one of its services.
    pub(super) is_named: bool,
    /// Whether its hosts have all left the cluster.
    pub(super) is_lost: bool,
    /// Whether a further replica starts with a copy instead of empty.
    pub(super) seeds_replicas: bool,
    /// Whether it is a log or a cache, which a removed replica can leave behind.
    pub(super) is_dispensable: bool,
    /// The operator's answer to an earlier refusal.
    pub(super) choice: Option<Choice>,
}

/// The state of an item on one host.
#[derive(Clone, Default)]
pub(super) struct Observation {
    pub(super) content: Content,
    pub(super) usage: Usage,
    pub(super) copies: Copies,
    /// Whether the place is as it was when the host gave it up.
    pub(super) is_outdated: bool,
    /// Whether the place is the project's own, and no other container mounts it.
    pub(super) can_retire: bool,
    /// Whether a placeholder can stand in the place.
    pub(super) can_block: bool,
    /// The other hosts whose place is the same storage.
    pub(super) shares_with: Nodes,
}

impl Observation {
    /// Returns whether the current data is gone from its place, as when its disk is not mounted.
    fn is_emptied(&self) -> bool {
        let Copies { current, filled, parked, .. } = &self.copies;
        *current && *filled && parked.is_none() && self.content != Content::Filled
    }

    /// Returns whether an interrupted step may have linked a part of the parked copy into a mount point.
    fn is_attaching(&self) -> bool {
        self.copies.current
            && self.copies.parked.is_some()
            && !self.can_retire
            && self.usage != Usage::HasRun
    }
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Content {
    #[default]
    Missing,
    Placeholder,
    Empty,
    Filled,
}

impl Content {
    pub(super) fn exists(self) -> bool {
        matches!(self, Self::Empty | Self::Filled)
    }
}

/// The state of the project's containers that mount a place.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Usage {
    #[default]
    NoContainer,
    NeverStarted,
    HasRun,
}

#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Choice {
    /// Continue with the data in these hosts' places.
    Keep(Nodes),
    /// Continue with a copy that is outside the host's place.
    Restore(NodeId, Slot),
    Empty,
}

/// The reason that an item has no safe plan.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum PlanError {
    SeveralCopies(Vec<Choice>),
    OnlyOldCopies(Vec<Choice>),
    /// The data is on this host, from which the operator has not asked to move it.
    Unnamed(NodeId),
    /// The destination has other data that weft must not retire.
    Occupied(NodeId),
    Unreachable(NodeId),
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// In the order in which they run.
    pub(super) steps: Vec<Step>,
    /// The hosts on which the services can run before the first step.
    pub(super) usable: Nodes,
    /// The hosts whose place has data that is not used, and stays as it is.
    pub(super) left: Nodes,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) host: NodeId,
}

/// The variants are in the order in which they run.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Action {
    /// Records an existing copy as current.
    Adopt(Slot),
    /// Stops the item's services.
    Stop,
    /// Records a copy that the operator has rejected as old.
    Reject(Slot),
    /// Copies and verifies the data, outside the place. `slot` is the source's before its adoption.
    Receive {
        from: NodeId,
        slot: Slot,
    },
    HandOver(Slot),
    /// Records the received copy as current.
    Accept,
    /// Records that the host has no copy of its own.
    Forget,
    /// Moves old data out of the place.
    Retire,
    /// Removes a placeholder.
    Unblock,
    /// Records that the services start with whatever the place has.
    Open,
    /// Renames the parked copy to the place.
    Attach,
}

/// A copy that may be current.
#[derive(Clone, Copy, Eq, PartialEq)]
struct Candidate {
    host: NodeId,
    slot: Slot,
    /// Whether a record or a container shows that it has been in service.
    is_confirmed: bool,
}

impl Situation {
    pub(super) fn plan(&self) -> Result<Plan, PlanError> {
        if let Some(host) = (&self.before - &self.after).intersection(&self.unreachable).next() {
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

    /// Returns whether a record or a container shows where the data is.
    pub(super) fn is_located(&self) -> bool {
        let stays_unseen = !(&self.before & &self.after).is_disjoint(&self.unreachable);
        stays_unseen || self.all_copies().iter().any(|copy| copy.is_confirmed)
    }

    fn all_copies(&self) -> Vec<Candidate> {
        let mut copies = Vec::new();
        for (&host, observation) in &self.hosts {
            let waiting = self.waiting_copy(observation);
            if let Some(slot) = waiting {
                copies.push(Candidate { host, slot, is_confirmed: true });
            }

            let is_confirmed = observation.copies.current || observation.usage == Usage::HasRun;
            let counts = match observation.content {
                Content::Missing | Content::Placeholder => false,
                Content::Empty => {
                    is_confirmed && waiting.is_none() && observation.copies.outdated.is_none()
                }
                // An image fills the volume of the container that is created for a parked copy.
                Content::Filled
                    if waiting == Some(Slot::Parked)
                        && observation.usage == Usage::NeverStarted =>
                {
                    false
                }
                Content::Filled => !observation.is_outdated,
            };
            if counts && !observation.is_emptied() && !observation.is_attaching() {
                copies.push(Candidate { host, slot: Slot::Place, is_confirmed });
            }
        }
        copies
    }

    /// Returns a host's current copy that is not in its place yet.
    fn waiting_copy(&self, observation: &Observation) -> Option<Slot> {
        if observation.copies.parked.is_some() {
            return Some(Slot::Parked);
        }
        let incoming = observation.copies.incoming.as_ref()?;
        let handover = self.hosts.get(&incoming.from)?.copies.handover.as_ref()?;
        (*handover == incoming.deployment).then_some(Slot::Incoming)
    }

    /// Returns the copies that may be current, and shared storage only once.
    fn candidates(&self) -> Vec<Candidate> {
        let is_located = self.is_located();
        let mut candidates: Vec<Candidate> = Vec::new();
        for copy in self.all_copies() {
            if is_located && !copy.is_confirmed && self.is_bystander(copy.host) {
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

    /// Returns whether nothing suggests that a service has used the host's data. Copying a project's
    /// directory by hand leaves such data behind.
    fn is_bystander(&self, host: NodeId) -> bool {
        // Others may keep writing a place that weft cannot retire, so ask about it only before a move.
        let observation = &self.hosts[&host];
        let was_source = observation.copies.outdated.is_some()
            && (observation.can_retire || self.before != self.after);
        !was_source && !self.before.contains(&host) && !self.after.contains(&host)
    }

    /// Returns the copies with which the services continue.
    fn select(&self, candidates: &[Candidate]) -> Result<Vec<Candidate>, PlanError> {
        if self.is_lost || !self.is_located() && self.may_lack_current_copy(candidates) {
            if let Some(host) = self.unreachable.first() {
                return Err(PlanError::Unreachable(*host));
            }
            let options = self.old_options();
            if options == [Choice::Empty] && !self.has_vanished() {
                return Ok(Vec::new());
            }
            return self.chosen(&options).ok_or(PlanError::OnlyOldCopies(options));
        }

        if self.is_unambiguous(candidates) {
            return Ok(candidates.to_vec());
        }

        let mut needed = candidates.to_vec();
        needed.retain(|copy| !self.is_spare(copy));
        if !needed.is_empty()
            && needed.iter().all(|copy| copy.is_confirmed)
            && self.is_unambiguous(&needed)
        {
            return Ok(needed);
        }

        if let Some(host) = self.after.intersection(&self.unreachable).next() {
            return Err(PlanError::Unreachable(*host));
        }
        let options = self.current_options(candidates);
        self.chosen(&options).ok_or(PlanError::SeveralCopies(options))
    }

    /// Returns whether anything suggests newer data than the unconfirmed `candidates`.
    fn may_lack_current_copy(&self, candidates: &[Candidate]) -> bool {
        let has_moved = self.hosts.values().any(|host| host.copies.outdated.is_some());
        // A move by hand leaves no record, and its data may be where weft does not look.
        let contradicts_hint = self.is_named
            && !self.before.is_empty()
            && !candidates.is_empty()
            && candidates.iter().all(|copy| self.hosts_of(copy).is_disjoint(&self.before));
        has_moved || contradicts_hint || self.has_vanished()
    }

    fn has_vanished(&self) -> bool {
        self.hosts.iter().any(|(id, host)| {
            let is_missing = host.copies.current && host.content == Content::Missing;
            host.is_emptied() || is_missing && !self.after.contains(id)
        })
    }

    /// Several copies are replicas if each has a host of its own, before and after the move.
    fn is_unambiguous(&self, copies: &[Candidate]) -> bool {
        let hosts: Nodes = copies.iter().map(|copy| copy.host).collect_tree();
        let leaving = copies.iter().filter(|copy| self.is_leaving(copy)).count();
        let are_replicas = copies.iter().all(|copy| {
            copy.slot != Slot::Place
                || self.before.contains(&copy.host)
                || self.hosts[&copy.host].copies.current
        });

        hosts.len() == copies.len()
            && leaving <= self.hosts_without(copies).len()
            && (leaving == 0 || copies.len() == 1 || are_replicas)
    }

    /// Returns whether a removed replica's copy has nothing that the operator must decide on.
    fn is_spare(&self, copy: &Candidate) -> bool {
        let is_empty = self.hosts[&copy.host].content == Content::Empty;
        let is_dispensable = self.is_dispensable && self.after.is_subset(&self.before);
        copy.slot == Slot::Place && self.is_leaving(copy) && (is_empty || is_dispensable)
    }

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

        for replicas in [&in_place & &self.before, &in_place & &self.after] {
            let fits = (2..=self.after.len()).contains(&replicas.len());
            let option = Choice::Keep(replicas);
            if fits && !options.contains(&option) {
                options.insert(0, option);
            }
        }
        options
    }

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

    fn chosen(&self, options: &[Choice]) -> Option<Vec<Candidate>> {
        let copy = |host: &NodeId, slot| Candidate { host: *host, slot, is_confirmed: true };
        Some(match self.choice.as_ref().filter(|choice| options.contains(choice))? {
            Choice::Keep(hosts) => hosts.iter().map(|host| copy(host, Slot::Place)).collect(),
            Choice::Restore(host, slot) => vec![copy(host, *slot)],
            Choice::Empty => Vec::new(),
        })
    }

    /// Records which copies are current, and which are not.
    fn settle(&self, candidates: &[Candidate], current: &[Candidate], plan: &mut Plan) {
        for copy in current {
            plan.add(copy.host, Action::Adopt(copy.slot));
            if copy.slot == Slot::Place {
                plan.usable.extend(self.hosts_of(copy));
            }
        }

        for copy in candidates {
            let is_rejected =
                match current.iter().find(|chosen| self.hosts_of(chosen).contains(&copy.host)) {
                    // Adopting one copy shelves the host's others, apart from that in the place.
                    Some(chosen) => copy.slot == Slot::Place && chosen.slot != Slot::Place,
                    None => true,
                };
            if is_rejected {
                plan.add(copy.host, Action::Reject(copy.slot));
            }
        }
    }

    /// Gives each host that lacks the data a source, unless it is a replica that starts empty.
    fn route(&self, current: &[Candidate], plan: &mut Plan) -> Result<(), PlanError> {
        let mut sources: Vec<_> = current.iter().filter(|copy| self.is_leaving(copy)).collect();
        match sources.first() {
            Some(source) if !self.is_named => return Err(PlanError::Unnamed(source.host)),
            None if self.is_named && self.seeds_replicas => sources.extend(current.first()),
            _ => {}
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

    /// Plans for a host on which the services will run.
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

    /// Plans for a host on which the services will not run.
    fn vacate_place(&self, host: NodeId, observation: &Observation, plan: &mut Plan) {
        let gives_up =
            plan.has(host, |action| matches!(action, Action::HandOver(_) | Action::Reject(_)));
        if !gives_up && (observation.copies.current || plan.usable.contains(&host)) {
            plan.add(host, Action::Forget);
        }
        if !observation.shares_with.is_disjoint(&self.after) {
            return;
        }

        let is_due = match observation.content {
            Content::Placeholder => false,
            Content::Filled => gives_up || observation.is_outdated,
            // `down -v` removes a placeholder, so put it back.
            Content::Missing | Content::Empty => {
                observation.can_block && (gives_up || observation.copies.outdated.is_some())
            }
        };
        if is_due && observation.can_retire {
            plan.add(host, Action::Retire);
        } else if observation.content == Content::Filled {
            plan.left.insert(host);
        }
    }

    /// Returns the hosts that see a copy.
    fn hosts_of(&self, copy: &Candidate) -> Nodes {
        let mut hosts = Nodes::from([copy.host]);
        if copy.slot == Slot::Place {
            hosts.extend(&self.hosts[&copy.host].shares_with);
        }
        hosts
    }

    fn is_leaving(&self, copy: &Candidate) -> bool {
        self.hosts_of(copy).is_disjoint(&self.after)
    }

    /// Returns the new hosts that see none of `copies`, and only one of those that share storage.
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
    pub(super) fn needs_fence(&self) -> bool {
        self.steps.iter().any(|step| step.action == Action::Stop)
    }

    pub(super) fn has(&self, host: NodeId, test: impl Fn(Action) -> bool) -> bool {
        self.steps.iter().any(|step| step.host == host && test(step.action))
    }

    fn add(&mut self, host: NodeId, action: Action) {
        self.steps.push(Step { action, host });
    }

    fn add_stops(&mut self) {
        for Step { action, host } in self.steps.clone() {
            match action {
                Action::Receive { from, .. } => self.add(from, Action::Stop),
                Action::Reject(_)
                | Action::Forget
                | Action::Retire
                | Action::Unblock
                | Action::Attach => self.add(host, Action::Stop),
                Action::Adopt(_)
                | Action::Stop
                | Action::HandOver(_)
                | Action::Accept
                | Action::Open => {}
            }
        }
    }
}
