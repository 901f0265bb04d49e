//! Records the external names that each local container has resolved or was refused.
//!
//! The recorded answers are used to show the destinations of flows by name. They also let a new
//! domain policy admit the addresses that a container has cached. Successful queries are buffered
//! until the flow journal collects them, so the journal also includes queries that were made before
//! the user began recording flows.

use std::{
    collections::BTreeMap,
    mem,
    net::IpAddr,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;
use weft_desired::surplus;
use weft_flows::lookups::{QueryCount, RefusedName};
use weft_model::{Chain, CollectTree as _, EndpointId, Label, NetworkId};
use weft_storage::{StateFile, off_worker};

use crate::{host::clock, snapshots::Snapshots};

/// The time in seconds for which a refusal, or the answers of an exited container, are kept.
const RETENTION: u64 = 3600;
/// The maximum number of refused names of one endpoint.
const MAX_REFUSED: usize = 256;
/// The maximum number of resolved names that are buffered per endpoint for the flow journal.
const MAX_RESOLVED: usize = 512;
/// The maximum number of CNAME targets of one endpoint.
const MAX_ALIASES: usize = 128;
/// The maximum number of records of all exited containers together.
const MAX_EXITED_RECORDS: usize = 16_384;
const SAVE_INTERVAL: Duration = Duration::from_mins(1);

/// The lookups of this host's containers. Clones share the same records.
#[derive(Clone, Debug, Default)]
pub(crate) struct Lookups(Arc<Mutex<State>>);

/// The endpoint that sent a query.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Source {
    pub(crate) endpoint: EndpointId,
    pub(super) network: NetworkId,
    pub(crate) address: IpAddr,
}

#[derive(Debug, Default)]
struct State {
    /// Each endpoint's lookups. The `Arc` lets a disk write share a history, which is copied only
    /// if it changes during the write.
    by_endpoint: BTreeMap<EndpointId, Arc<History>>,
    is_unsaved: bool,
}

type Histories = Vec<Arc<History>>;

/// The lookups of one endpoint.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct History {
    source: Source,
    /// The names that resolved to each address, each with the sequence number of its latest answer.
    answers: BTreeMap<IpAddr, Vec<(String, u64)>>,
    /// The number of names in `answers`.
    size: usize,
    /// The sequence number of the latest answer.
    latest: u64,
    /// Maps each CNAME target to the name that was queried and the sequence number of its latest
    /// answer.
    aliases: BTreeMap<String, (String, u64)>,
    refused: BTreeMap<String, Refusals>,
    #[serde(default)]
    resolved: BTreeMap<String, QueryCount>,
    /// The hosts in MX and SPF answers, each with the number of its latest answer.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    mail_hosts: BTreeMap<String, u64>,
    /// The Unix time at which the endpoint was found to be gone.
    left: Option<u64>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Refusals {
    policy: Label,
    #[serde(flatten)]
    queries: QueryCount,
}

impl Lookups {
    /// Returns the names for which `source` has received `address`, the latest first.
    pub(crate) fn names(&self, source: EndpointId, address: IpAddr) -> Vec<String> {
        let state = self.state();
        let names =
            state.by_endpoint.get(&source).and_then(|history| history.answers.get(&address));
        names.into_iter().flatten().rev().map(|(name, _)| name.clone()).collect()
    }

    /// Returns the names that were refused to containers on `network` in the last hour.
    pub(crate) fn refused(&self, network: NetworkId) -> Vec<RefusedName> {
        let state = self.state();
        let mut refused = Vec::new();
        for history in
            state.by_endpoint.values().filter(|history| history.source.network == network)
        {
            for (name, Refusals { policy, queries }) in &history.refused {
                refused.push(RefusedName {
                    source: history.source.endpoint,
                    address: history.source.address,
                    name: name.clone(),
                    policy: policy.clone(),
                    queries: queries.clone(),
                });
            }
        }
        refused
    }

    /// Returns the names that containers on `network` have resolved since the last call.
    pub(crate) fn take_resolved(&self, network: NetworkId) -> Vec<(Source, String, QueryCount)> {
        let State { by_endpoint, is_unsaved } = &mut *self.state();
        let mut taken = Vec::new();
        for history in by_endpoint.values_mut() {
            if history.source.network != network || history.resolved.is_empty() {
                continue;
            }
            let history = Arc::make_mut(history);
            for (name, queries) in mem::take(&mut history.resolved) {
                taken.push((history.source, name, queries));
            }
            *is_unsaved = true;
        }
        taken
    }

    /// Returns each name and address that `endpoint` has received.
    pub(super) fn answers(&self, endpoint: EndpointId) -> Vec<(String, IpAddr)> {
        let state = self.state();
        let entries =
            state.by_endpoint.get(&endpoint).into_iter().flat_map(|history| history.entries());
        entries.map(|(address, name, _)| (name.clone(), address)).collect()
    }

    /// Records an answer. The endpoint keeps at most `limit` pairs of a name and an address.
    pub(super) fn add_answer(
        &self,
        source: Source,
        name: &str,
        addresses: &[IpAddr],
        limit: usize,
    ) {
        let mut state = self.state();
        let history = state.history(source);
        // Number this answer. Each name is stored with the number of its latest answer.
        history.latest += 1;

        let previous_size = history.size;
        for address in addresses {
            let names = history.answers.entry(*address).or_default();
            // Move a known name to the end, so that the names stay in the order of their answers.
            let name = match names.iter().position(|(other, _)| other == name) {
                Some(index) => names.remove(index).0,
                None => {
                    history.size += 1;
                    name.to_owned()
                }
            };
            names.push((name, history.latest));
        }

        let is_new = history.size > previous_size;
        if history.size > limit {
            // Evict an eighth at once, so that the next answers do not each need an eviction.
            history.evict(limit / 8 * 7);
        }
        state.is_unsaved |= is_new;
    }

    /// Records the CNAME targets in the latest answer, which was for `name`.
    pub(super) fn add_aliases(&self, source: Source, name: &str, targets: &[String]) {
        let mut state = self.state();
        let History { aliases, latest, .. } = state.history(source);
        aliases.extend(targets.iter().map(|target| (target.clone(), (name.to_owned(), *latest))));
        if aliases.len() > MAX_ALIASES {
            let entries =
                aliases.iter().map(|(target, (name, number))| (target.clone(), name, *number));
            for target in surplus(entries.collect(), MAX_ALIASES / 8 * 7) {
                aliases.remove(&target);
            }
        }
    }

    pub(super) fn add_mail_hosts(&self, source: Source, hosts: &[String]) {
        for host in hosts.iter().take(MAX_ALIASES) {
            let mut state = self.state();
            let History { mail_hosts, latest, .. } = state.history(source);
            let is_new = mail_hosts.remove(host).is_none();
            make_room(mail_hosts, MAX_RESOLVED, |number| *number);
            mail_hosts.insert(host.clone(), *latest);
            state.is_unsaved |= is_new;
        }
    }

    pub(super) fn is_mail_host(&self, endpoint: EndpointId, name: &str) -> bool {
        self.state()
            .by_endpoint
            .get(&endpoint)
            .is_some_and(|history| history.mail_hosts.contains_key(name))
    }

    /// Returns the queried name that has led `endpoint` to the CNAME target `name`.
    pub(super) fn origin(&self, endpoint: EndpointId, name: &str) -> Option<String> {
        let state = self.state();
        let (origin, _) = state.by_endpoint.get(&endpoint)?.aliases.get(name)?;
        Some(origin.clone())
    }

    pub(super) fn add_resolved(&self, source: Source, name: &str, record_type: &str) {
        let mut state = self.state();
        let resolved = &mut state.history(source).resolved;
        let known = resolved.remove(name);
        let is_new = known.is_none();
        // Evict the least queried name, so that a flood of one-off names cannot displace frequent
        // ones.
        make_room(resolved, MAX_RESOLVED, |queries| (queries.count, queries.last));
        resolved.insert(name.to_owned(), and_one(known.unwrap_or_default(), record_type));
        state.is_unsaved |= is_new;
    }

    pub(super) fn add_refusal(
        &self,
        source: Source,
        (name, record_type): (&str, &str),
        policy: &Label,
    ) {
        let mut state = self.state();
        state.is_unsaved = true;
        let refused = &mut state.history(source).refused;
        let known = refused.remove(name).map(|known| known.queries);
        make_room(refused, MAX_REFUSED, |refusals| refusals.queries.last);
        let queries = and_one(known.unwrap_or_default(), record_type);
        refused.insert(name.to_owned(), Refusals { policy: policy.clone(), queries });
    }

    /// Loads the stored lookups from `state_dir`, and returns the file for later writes. An
    /// unreadable file is treated as empty.
    pub(crate) fn restore(&self, state_dir: &Path) -> StateFile<Histories> {
        let file = StateFile::<Histories>::new(state_dir.join("lookups.json"));
        let stored = file.load_or_relearn().unwrap_or_default().into_iter();
        self.state().by_endpoint =
            stored.map(|history| (history.source.endpoint, history)).collect_tree();
        file
    }

    /// Deletes expired lookups and saves the remaining ones to `file`. Does so periodically, and a
    /// last time when `stop` is cancelled.
    pub(crate) async fn persist(
        self,
        file: StateFile<Histories>,
        snapshots: Snapshots,
        stop: CancellationToken,
    ) {
        let mut ticks = clock::every(SAVE_INTERVAL);
        loop {
            let is_last = stop.run_until_cancelled(ticks.tick()).await.is_none();
            let local = Arc::clone(&snapshots.borrow().state);
            self.expire(|id| local.endpoints.get(id).is_some(), clock::unix_seconds());
            if let Some(unsaved) = self.take_unsaved() {
                let file = file.clone();
                if let Err(error) = off_worker(move || file.write(&unsaved)).await {
                    tracing::warn!(error = %Chain(&error), "failed to store the containers' DNS lookups");
                    self.state().is_unsaved = true;
                }
            }
            if is_last {
                return;
            }
        }
    }

    /// Deletes old refusals, and the histories of exited containers that are old or over the limit.
    fn expire(&self, exists: impl Fn(EndpointId) -> bool, now: u64) {
        let State { by_endpoint, is_unsaved } = &mut *self.state();
        let is_recent = |time: u64| time.abs_diff(now) < RETENTION;

        let mut exited = Vec::new();
        for (endpoint, history) in by_endpoint.iter_mut() {
            let history = Arc::make_mut(history);
            let refused_before = history.refused.len();
            history.refused.retain(|_, refusals| is_recent(refusals.queries.last));
            *is_unsaved |= history.refused.len() < refused_before;

            if !exists(*endpoint) {
                history.mail_hosts.clear();
                let exited_at = *history.left.get_or_insert(now);
                exited.push((exited_at, *endpoint, history.record_count()));
            }
        }

        // Go from the latest exit to the oldest, so that the size limit deletes the oldest
        // histories.
        exited.sort_unstable();
        let mut total = 0;
        for (exited_at, endpoint, records) in exited.into_iter().rev() {
            total += records;
            if total > MAX_EXITED_RECORDS || !is_recent(exited_at) {
                by_endpoint.remove(&endpoint);
                *is_unsaved = true;
            }
        }
    }

    fn take_unsaved(&self) -> Option<Histories> {
        let mut state = self.state();
        mem::take(&mut state.is_unsaved).then(|| state.by_endpoint.values().cloned().collect())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts one more query, made now.
fn and_one(mut queries: QueryCount, record_type: &str) -> QueryCount {
    queries.add(QueryCount { types: [record_type.to_owned()].into(), count: 1, last: 0 });
    QueryCount { last: clock::unix_seconds(), ..queries }
}

impl State {
    fn history(&mut self, source: Source) -> &mut History {
        Arc::make_mut(self.by_endpoint.entry(source.endpoint).or_insert_with(|| {
            Arc::new(History {
                source,
                answers: BTreeMap::new(),
                size: 0,
                latest: 0,
                aliases: BTreeMap::new(),
                refused: BTreeMap::new(),
                resolved: BTreeMap::new(),
                mail_hosts: BTreeMap::new(),
                left: None,
            })
        }))
    }
}

impl History {
    /// Returns the number of records that count towards `MAX_EXITED_RECORDS`. The history itself
    /// counts as one, so that the limit also applies to empty histories.
    fn record_count(&self) -> usize {
        1 + self.size + self.aliases.len() + self.refused.len() + self.resolved.len()
    }

    fn entries(&self) -> impl Iterator<Item = (IpAddr, &String, u64)> {
        self.answers.iter().flat_map(|(address, names)| {
            names.iter().map(move |(name, number)| (*address, name, *number))
        })
    }

    /// Reduces the answers to `keep` pairs of a name and an address.
    fn evict(&mut self, keep: usize) {
        // Identify each pair by its address and the answer's sequence number. The number can stand
        // in for the name, because each answer is for a single name.
        let entries =
            self.entries().map(|(address, name, number)| ((address, number), name, number));
        for (address, number) in surplus(entries.collect(), keep) {
            self.answers.entry(address).or_default().retain(|(_, other)| *other != number);
        }
        self.answers.retain(|_, names| !names.is_empty());
        self.size = self.entries().count();
    }
}

/// Removes the name with the lowest `rank` if `names` has reached `limit`.
fn make_room<T, R: Ord>(names: &mut BTreeMap<String, T>, limit: usize, rank: impl Fn(&T) -> R) {
    if names.len() < limit {
        return;
    }
    let lowest = names.iter().min_by_key(|(_, value)| rank(value)).map(|(name, _)| name.clone());
    if let Some(lowest) = lowest {
        names.remove(&lowest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(n: u8) -> Source {
        Source { endpoint: [n; 16].into(), network: [1; 16].into(), address: [10, 1, 0, 8].into() }
    }

    fn address(n: u8) -> IpAddr {
        [192, 0, 2, n].into()
    }

    #[test]
    fn answers_belong_to_one_endpoint_and_outlive_it() {
        let (lookups, own) = (Lookups::default(), source(1));
        for name in ["a.example", "b.example", "a.example"] {
            lookups.add_answer(own, name, &[address(1)], 16);
        }
        assert_eq!(lookups.names(source(2).endpoint, address(1)), [""; 0]);
        for (exists, now, expected) in [
            (true, 0, &["a.example", "b.example"][..]),
            (false, 9 * RETENTION, &["a.example", "b.example"]),
            (false, 10 * RETENTION, &[]),
        ] {
            lookups.expire(|_| exists, now);
            assert_eq!(lookups.names(own.endpoint, address(1)), expected);
        }
    }

    #[test]
    fn exited_containers_share_one_limit() {
        let (lookups, addresses) = (Lookups::default(), (0..=255).map(address).collect::<Vec<_>>());
        for n in 0..100 {
            lookups.add_answer(source(n), "a.example", &addresses, 512);
            lookups.expire(|id| id == source(0).endpoint, n.into());
        }
        let is_kept = |n| !lookups.answers(source(n).endpoint).is_empty();
        assert_eq!([0, 1, 99].map(is_kept), [true, false, true]);
    }

    #[test]
    fn history_is_bounded_and_survives_restart() {
        let (lookups, own) = (Lookups::default(), source(1));
        let policy: Label = "deny".parse().unwrap();
        lookups.add_answer(own, "stable.example", &[address(0)], 16);
        (1..=200).for_each(|n| lookups.add_answer(own, "rotating.example", &[address(n)], 16));
        (0..2 * MAX_REFUSED)
            .for_each(|n| lookups.add_refusal(own, (&format!("{n}.example"), "A"), &policy));
        (0..3).for_each(|_| lookups.add_refusal(own, ("again.example", "A"), &policy));
        ["SRV", "TXT"].iter().for_each(|kind| lookups.add_resolved(own, "db.example", kind));
        (0..2 * MAX_RESOLVED).for_each(|n| lookups.add_resolved(own, &format!("{n}.example"), "A"));

        let (dir, restarted) = (tempfile::tempdir().unwrap(), Lookups::default());
        restarted.restore(dir.path()).write(&lookups.take_unsaved().unwrap()).unwrap();
        restarted.restore(dir.path());
        assert!(restarted.answers(own.endpoint).len() <= 16);
        assert_eq!(restarted.names(own.endpoint, address(0)), ["stable.example"]);
        assert_eq!(restarted.names(own.endpoint, address(200)), ["rotating.example"]);
        let refused = restarted.refused(own.network);
        assert_eq!(refused.len(), MAX_REFUSED);
        assert!(refused.iter().any(|it| it.name == "again.example" && it.queries.count == 3));
        let resolved = restarted.take_resolved(own.network);
        assert_eq!((resolved.len(), restarted.take_resolved(own.network).len()), (MAX_RESOLVED, 0));
        let (.., db) = resolved.iter().find(|(_, name, _)| name == "db.example").unwrap();
        assert_eq!(db.types.iter().collect::<Vec<_>>(), ["SRV", "TXT"]);
    }

    #[test]
    fn refusals_of_release_0_3_0_are_read() {
        let stored = r#"{"policy":"deny-1","count":3,"last":7}"#;
        let Refusals { queries, .. } = serde_json::from_str(stored).unwrap();
        assert_eq!(queries, QueryCount { types: [].into(), count: 3, last: 7 });
    }
}
