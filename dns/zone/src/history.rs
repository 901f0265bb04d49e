//! Reserves the names of removed containers for one day.
//!
//! Without the reservation, an upstream resolver with wildcard answers could resolve `db` to an
//! unrelated address while the container `db` is being replaced.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::NetworkId;

use crate::{
    directory::Directory,
    former::{Ended, FormerNames},
    network::NetworkNames,
};

/// Tracks the names that disappear between successive directories.
///
/// Callers pass the time as Unix seconds, because the history is persisted across restarts.
#[derive(Clone, Debug, Default)]
pub struct NameHistory {
    current: BTreeMap<NetworkId, Arc<NetworkNames>>,
    former: FormerNames,
}

impl NameHistory {
    /// Restores a history from the result of [`Self::remembered`].
    pub fn new(remembered: Ended, now: u64) -> Self {
        let mut former = FormerNames::new(remembered);
        former.expire(now);
        Self { current: BTreeMap::new(), former }
    }

    /// Records the names removed since the previous directory and sets `directory.former`. Returns
    /// whether any name was removed.
    pub fn follow(&mut self, directory: &mut Directory, now: u64) -> bool {
        let mut has_removals = false;
        for (&id, before) in &self.current {
            let names = directory.networks.get(&id);
            if names.is_some_and(|names| Arc::ptr_eq(names, before)) {
                continue;
            }

            let still_exists =
                |key: &str| names.is_some_and(|names| names.entries(key).next().is_some());
            let gone: Vec<&str> = before.keys().filter(|key| !still_exists(key)).collect();
            has_removals |= !gone.is_empty();
            self.former.add(id, gone.into_iter(), now + DAY);
        }

        self.current.clone_from(&directory.networks);
        if has_removals {
            self.former.expire(now);
        }
        directory.former = self.former.clone();
        has_removals
    }

    /// Returns the names to persist. Current names are included, because their containers may be
    /// removed before the agent restarts.
    pub fn remembered(&self, now: u64) -> Ended {
        let mut former = self.former.clone();
        for (&id, names) in &self.current {
            former.add(id, names.keys(), now + DAY);
        }
        former.expire(now);
        former.into_inner()
    }
}

/// Reservation time of a former name, in seconds.
const DAY: u64 = 24 * 60 * 60;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Entry;

    fn directory(names: &[&str]) -> Directory {
        let entry = |name: &&str| Entry::new(vec![name.parse().unwrap()], Vec::new());
        let mut directory = Directory::new("weft.internal".parse().unwrap());
        let app = NetworkNames::new("app".parse().unwrap(), false, vec![], names.iter().map(entry));
        directory.networks.insert(NetworkId::from([1; 16]), Arc::new(app));
        directory
    }

    #[test]
    fn former_name_survives_restart_for_one_day() {
        let network = NetworkId::from([1; 16]);
        let mut history = NameHistory::default();
        let at = |names: &[&str], now: u64, history: &mut NameHistory| {
            let mut next = directory(names);
            history.follow(&mut next, now);
            next.former
        };
        let both = at(&["db", "web", "0123456789ab"], 100, &mut history);
        assert!(!both.has(network, "db"));
        let one = at(&["web"], 200, &mut history);
        assert!(one.has(network, "db") && !one.has(network, "web"));
        assert!(!one.has(network, "0123456789ab"));

        let stored = history.remembered(200);
        let mut next = NameHistory::new(stored.clone(), 200 + DAY - 1);
        let later = at(&[], 200 + DAY - 1, &mut next);
        assert!(later.has(network, "db") && later.has(network, "web"));
        let mut late = NameHistory::new(stored, 200 + DAY);
        assert_eq!(at(&[], 200 + DAY, &mut late), FormerNames::default());
    }
}
