//! Passes the controller's records to the replicator, and injects failed publications.

use weft_control::Event;
use weft_model::{Key, Record};

use crate::{host::Host, log::note, mutant::Mutant, world::World};

/// The outcome of a publication for each key.
pub(crate) type Outcomes = Vec<(Key, Result<(), String>)>;

impl Host {
    /// Publishes `changes`, except for those that an injected fault refuses.
    pub(crate) fn publish(
        &mut self,
        world: &mut World,
        changes: Vec<(Key, Option<Record>)>,
    ) -> Outcomes {
        let (mut outcomes, mut accepted) = (Vec::new(), Vec::new());
        for (key, record) in changes {
            if self.refuses_records && world.chance(0.5) {
                note!(world, self.index, "failed to publish {key}");
                outcomes.push((key, Err("injected failure".to_owned())));
            } else {
                outcomes.push((key, Ok(())));
                accepted.push((key, record));
            }
        }
        Mutant::filter_records(world, self.id, &mut accepted);
        if let Some(agent) = &mut self.agent {
            let (refused, index) =
                (agent.replicator.publish(world.instant(), accepted), self.index);
            world.audit.expect(refused.is_empty(), || {
                format!("n{index} failed to encode records: {refused:?}")
            });
        }
        self.after_replication(world);
        outcomes
    }

    /// Returns `outcomes` to the controller, and checks that it reports the failures.
    pub(crate) fn finish_publication(&mut self, world: &mut World, mut outcomes: Outcomes) {
        let last = |key: &Key| outcomes.iter().rfind(|(other, _)| other == key);
        let keys = outcomes.iter().map(|(key, _)| *key);
        let failed: Vec<Key> =
            keys.filter(|key| last(key).is_some_and(|(_, outcome)| outcome.is_err())).collect();
        if world.is(Mutant::HidesFailedPublication) {
            outcomes.retain(|(_, outcome)| outcome.is_ok());
        }
        let effects = self.apply(world, Event::Published(outcomes));
        if let Some(agent) = self.agent.as_ref().filter(|_| !failed.is_empty()) {
            let reported = agent.core.snapshot().unpublished;
            for key in failed {
                world.audit.expect(reported.contains_key(&key), || {
                    format!("n{} does not report that it failed to publish {key}", self.index)
                });
            }
        }
        self.execute_all(world, effects);
    }
}
