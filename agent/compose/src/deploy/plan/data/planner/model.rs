//! Explores every state that interrupted deployments and an operator's other commands can reach.
//!
//! The model has one database, which writes a row whenever it starts. That makes every other copy
//! of its data old. The model tracks which copies have all rows, and checks that the planner never
//! lets the database start on an old copy, and never loses the last complete one.

use std::collections::{BTreeMap, BTreeSet};

use weft_executor::protocol::data::Content;
use weft_model::NodeId;

use super::{Action, Choice, Observation, Plan, PlanError, Situation, Step, Usage};
use crate::deploy::facts::records::{Copies, Incoming, Slot};

#[test]
fn no_sequence_of_interruptions_loses_a_row() {
    let states = explore(2, usize::MAX);

    assert!(states > 1000, "only {states} states");
}

#[test]
fn two_interruptions_on_three_hosts_lose_no_row() {
    let states = explore(3, 2);

    assert!(states > 1000, "only {states} states");
}

/// Returns the number of states after up to `max_deployments` deployments.
fn explore(hosts: u8, max_deployments: usize) -> usize {
    let mut seen = BTreeSet::new();
    let mut pending = vec![World::new(hosts)];

    for deployments in 0.. {
        let mut deployed = Vec::new();
        while let Some(mut world) = pending.pop() {
            world.normalise();
            if !seen.insert(world.clone()) {
                continue;
            }
            assert!(world.hosts.values().any(Host::has_all_rows), "{world:#?}");

            pending.extend(world.after_other_commands());
            for destination in world.hosts.keys() {
                deployed.extend(world.clone().deploy(*destination));
            }
        }

        if deployed.is_empty() || deployments == max_deployments {
            break;
        }
        pending = deployed;
    }
    seen.len()
}

#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct World {
    hosts: BTreeMap<NodeId, Host>,
    /// The host that the override's recorded placement names for the database.
    hint: NodeId,
    /// The host on which the override starts the database.
    selected: Option<NodeId>,
    /// Whether the operator has started the database or copied its data by hand. Only then may the
    /// planner ask which copy is current.
    was_bypassed: bool,
}

#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
struct Host {
    /// The data at the path that containers mount: `ALL_ROWS`, `OLD_ROWS` or nothing. For the
    /// copies in `copies`, the model stores the same markers instead of paths.
    place: Option<String>,
    is_blocked: bool,
    usage: Usage,
    copies: Copies,
}

const ALL_ROWS: &str = "all rows";
const OLD_ROWS: &str = "old rows";
const UNCHANGED: &str = "unchanged";

impl Host {
    fn has_all_rows(&self) -> bool {
        self.copies.paths().chain(&self.place).any(|content| content == ALL_ROWS)
    }

    fn content(&self, slot: Slot) -> Option<&str> {
        let content =
            if slot == Slot::Place { self.place.as_ref() } else { self.copies.path(slot) };
        content.map(String::as_str)
    }

    fn mark_written(&mut self) {
        if let Some(outline) = &mut self.copies.outdated {
            outline.clear();
        }
    }

    fn observe(&self) -> Observation {
        let content = match &self.place {
            Some(_) => Content::Filled,
            None if self.is_blocked => Content::Placeholder,
            None => Content::Empty,
        };
        Observation {
            content,
            usage: self.usage,
            copies: self.copies.clone(),
            is_outdated: self.copies.outdated.as_deref() == Some(UNCHANGED),
            can_retire: true,
            can_block: true,
            is_guarded: true,
            ..Observation::default()
        }
    }
}

impl World {
    fn new(hosts: u8) -> Self {
        let first = NodeId::from([1; 16]);
        let hosts = (1..=hosts).map(|index| ([index; 16].into(), Host::default())).collect();
        let mut world = Self { hosts, hint: first, selected: Some(first), was_bypassed: false };
        world.host(first).place = Some(ALL_ROWS.into());
        world.serve(first);
        world
    }

    /// Returns the state after each step of a deployment.
    fn deploy(mut self, destination: NodeId) -> Vec<Self> {
        let plan = self.plan(destination);
        self.selected = plan.usable.first().copied();

        let mut states = vec![self.clone()];
        for step in plan.steps {
            // Before the first committing step, a deployment installs an override that keeps the
            // database from starting on its old host. That is a state of its own.
            if step.action >= Action::HandOver(Slot::Place)
                && self.selected.take_if(|host| *host != destination).is_some()
            {
                states.push(self.clone());
            }
            self.apply(step, destination, &mut states);
            states.push(self.clone());
        }

        self.hint = destination;
        self.selected = Some(destination);
        states.push(self.clone());

        self.serve(destination);
        states.push(self);
        states
    }

    /// Plans a move to `destination`. If the planner needs a choice, picks the copy with all rows.
    fn plan(&self, destination: NodeId) -> Plan {
        let mut situation = Situation {
            before: [self.hint].into(),
            after: [destination].into(),
            hosts: self.hosts.iter().map(|(id, host)| (*id, host.observe())).collect(),
            is_named: true,
            ..Situation::default()
        };
        let options = match situation.plan() {
            Ok(plan) => return plan,
            Err(PlanError::SeveralCopies(options)) if self.was_bypassed => options,
            Err(refusal) => panic!("{refusal:?} in {self:#?}"),
        };

        situation.choice = options.into_iter().find(|choice| match choice {
            Choice::Keep(hosts) => {
                self.hosts[hosts.first().unwrap()].content(Slot::Place) == Some(ALL_ROWS)
            }
            Choice::Restore(host, slot) => self.hosts[host].content(*slot) == Some(ALL_ROWS),
            Choice::Empty => false,
        });
        situation.plan().unwrap_or_else(|refusal| panic!("{refusal:?} in {self:#?}"))
    }

    /// Applies one step. Retiring and attaching consist of several operations, so this adds the
    /// states between those to `states`, as points at which the step can be interrupted.
    fn apply(
        &mut self,
        Step { action, host: id }: Step,
        destination: NodeId,
        states: &mut Vec<Self>,
    ) {
        let host = self.host(id);
        match action {
            Action::Block => {
                assert!(host.place.is_none() && id != destination);
                host.is_blocked = true;
            }
            Action::Adopt(slot) => host.copies.adopt(slot),
            Action::Stop => {}
            Action::Reject(slot) => host.copies.give_up(slot, UNCHANGED.into()),
            Action::Receive { from, slot } => {
                let path = self.hosts[&from].content(slot.after_adoption()).unwrap().to_owned();
                self.host(id).copies.receive(Incoming { from, deployment: "this".into(), path });
            }
            Action::HandOver(slot) => {
                host.copies.give_up(slot, UNCHANGED.into());
                host.copies.handover = Some("this".into());
            }
            Action::Accept => host.copies.adopt(Slot::Incoming),
            Action::Forget => host.copies.current = false,
            Action::Retire => {
                // Remove the containers, move the data aside, and install the placeholder.
                host.usage = Usage::NoContainer;
                states.push(self.clone());

                let host = self.host(id);
                host.copies.retired.extend(host.place.take());
                states.push(self.clone());

                self.host(id).is_blocked = id != destination;
            }
            Action::Unblock => host.is_blocked = false,
            Action::Open => host.copies.adopt(Slot::Place),
            Action::Attach => {
                assert!(host.place.is_none() && !host.is_blocked);

                // Create the container and record the attach, then rename the parked copy.
                host.usage = Usage::NeverStarted;
                host.copies.begin_attach();
                states.push(self.clone());

                let host = self.host(id);
                host.place = host.copies.parked.take();
            }
        }
    }

    /// Returns the states that one command other than a deployment can produce.
    fn after_other_commands(&self) -> Vec<Self> {
        let mut states = Vec::new();
        for (&id, host) in &self.hosts {
            // The operator removes the host's container, with `down`, or with `up` on a host that
            // the override does not select.
            let mut world = self.clone();
            world.host(id).usage = Usage::NoContainer;
            states.push(world);

            let mut world = self.clone();
            if self.selected == Some(id) {
                // The operator starts the database with a plain `up`.
                world.serve(id);
            } else if host.content(Slot::Place) == Some(ALL_ROWS) {
                // The operator bypasses the override with `docker start` or `-f compose.yaml up`,
                // on a source whose data has not been moved aside yet.
                world.was_bypassed = true;
                world.selected = None;
                world.serve(id);
            } else if host.place.is_none() {
                // The operator copies old data to the host with `rsync`.
                world.was_bypassed = true;
                let host = world.host(id);
                host.place = Some(OLD_ROWS.into());
                host.is_blocked = false;
                host.mark_written();
            }
            states.push(world);
        }
        states
    }

    /// Starts the database, which acknowledges a row.
    fn serve(&mut self, id: NodeId) {
        assert_eq!(self.hosts[&id].content(Slot::Place), Some(ALL_ROWS), "{id} in {self:#?}");

        for Host { place, copies, .. } in self.hosts.values_mut() {
            let incoming = copies.incoming.as_mut().map(|incoming| &mut incoming.path);
            for content in
                copies.retired.iter_mut().chain(place).chain(&mut copies.parked).chain(incoming)
            {
                *content = OLD_ROWS.into();
            }
        }

        let host = self.host(id);
        host.place = Some(ALL_ROWS.into());
        host.usage = Usage::HasRun;
        host.mark_written();
    }

    /// Keeps the number of states finite. Drops the retired copies, so no row may depend on one,
    /// and reduces each deployment ID to whether it matches the source's handover.
    fn normalise(&mut self) {
        let earlier = self.hosts.clone();
        for Host { copies, .. } in self.hosts.values_mut() {
            copies.retired.clear();
            if let Some(incoming) = &mut copies.incoming {
                let matches =
                    earlier[&incoming.from].copies.handover.as_ref() == Some(&incoming.deployment);
                incoming.deployment = if matches { "last" } else { "other" }.into();
            }
            if let Some(handover) = &mut copies.handover {
                *handover = "last".into();
            }
        }
    }

    fn host(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).unwrap()
    }
}
