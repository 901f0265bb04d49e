//! The task that copies the kernel's flows into a journal for each network, and persists the
//! journals.
//!
//! It reads a network's flows whenever a container leaves, before another can take the address. It
//! also reads them on request, every few minutes, and while a policy is denying packets.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};
use tokio::{
    sync::Notify,
    time::{self, Instant},
};
use tokio_util::sync::CancellationToken;
use weft_api::types::{FLOW_HISTORY, Note};
use weft_control::{Snapshot, projection::all_policies};
use weft_flows::{
    denials::Denials,
    holders::{self, Millis},
    is_recorded,
    journal::{Context, End, Journal, duration, millis},
    refused_names,
};
use weft_host::sandbox::Locate as _;
use weft_model::{Chain, CollectTree as _, Label, Network, NetworkId, PolicyAction, Protocol};
use weft_storage::StateFile;
use weft_vxlan::{DataPlane, FlowReading, OpenFlow, QueryError};

use crate::{
    dns::Listeners, findings::Found, health::connections, host::clock, snapshots::Snapshots,
};

/// The interval at which the flows are read and persisted without a request.
const SAVE_INTERVAL: Duration = Duration::from_mins(5);
/// The minimum interval between the reads of the flow table that container exits trigger.
const READ_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which the counters of the deny policies are read.
const COUNT_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum interval between two listings of a network's open connections. A listing is costly,
/// because it enters the namespace of each local container.
const LIST_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of notes about individual denials. It is lower than the number of notes that
/// a peer accepts from this host, so that none is cut off.
const MAX_NOTES: usize = 40;

/// A handle to the journals of this host. Clones share them.
#[derive(Clone)]
pub(crate) struct Recorder(Arc<Shared>);

struct Shared {
    snapshots: Snapshots,
    plane: DataPlane,
    listeners: Listeners,
    file: StateFile<Stored>,
    state: Mutex<State>,
    /// When each network's open connections were last listed. The lock is held during a reading, so
    /// that readings are applied in order.
    listed: tokio::sync::Mutex<BTreeMap<NetworkId, Instant>>,
    wake: Notify,
}

struct State {
    journals: BTreeMap<NetworkId, Journal>,
    denials: BTreeMap<NetworkId, Denials>,
    /// The last snapshot that was applied to the journals.
    followed: Option<Arc<Snapshot>>,
    /// The networks whose flows are to be read now.
    due: BTreeSet<NetworkId>,
}

/// Selects when a reading also lists the open connections.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum ListOpen {
    /// List open connections only when the network is first read.
    Once,
    /// List open connections unless they were listed within [`LIST_INTERVAL`].
    IfStale,
}

/// The contents of `flows.json`.
#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
struct Stored {
    saved: Millis,
    journals: BTreeMap<NetworkId, Journal>,
}

impl Recorder {
    /// Loads the journals from `state_dir`. If the file is unreadable, recording starts again.
    pub(crate) fn open(
        state_dir: &Path,
        snapshots: Snapshots,
        plane: DataPlane,
        listeners: Listeners,
    ) -> Self {
        let file = StateFile::new(state_dir.join("flows.json"));
        let Stored { saved, mut journals } = file.load_or_relearn().unwrap_or_default();
        let now = millis(SystemTime::now());
        journals.values_mut().for_each(|journal| journal.resume(saved, now));

        let due = journals.keys().copied().collect_tree();
        let state = Mutex::new(State { journals, denials: BTreeMap::new(), followed: None, due });
        let listed = tokio::sync::Mutex::default();
        let wake = Notify::new();
        Self(Arc::new(Shared { snapshots, plane, listeners, file, state, listed, wake }))
    }

    /// Records until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        // Follow the snapshots concurrently with the readings. Otherwise a short-lived container
        // could start and exit unnoticed during a reading.
        let follow = async {
            let mut snapshots = self.0.snapshots.clone();
            loop {
                // Locking the state applies the latest snapshot to it.
                drop(self.followed());
                if snapshots.changed().await.is_err() {
                    return;
                }
            }
        };
        let work = async { tokio::join!(follow, self.read_when_due(), self.watch_counters()) };
        stop.run_until_cancelled(work).await;

        // Add the final readings of deleted namespaces, without taking a new reading.
        self.add(None);
        self.save();
        self.0.file.clone().flush().await;
    }

    /// Returns the findings about denied connections.
    pub(crate) fn findings(&self) -> Vec<Found> {
        let snapshot = self.snapshot();
        let cluster = &snapshot.cluster;
        let now = millis(SystemTime::now());
        let state = self.followed();

        let mut findings = Vec::new();
        for (id, denials) in &state.denials {
            let Some(journal) = state.journals.get(id) else { continue };
            let Some(network) = cluster.network(*id) else { continue };
            findings.extend(denials.findings(cluster, network, &journal.holders, now));
        }

        for (id, Journal { holders, .. }) in &state.journals {
            let Some(network) = cluster.network(*id) else { continue };
            let refused = self.0.listeners.lookups().refused(*id);
            findings.extend(refused_names::findings(cluster, network, holders, &refused, now));
        }
        findings
    }

    /// Returns the notes about denied egress.
    pub(crate) fn notes(&self) -> Vec<Note> {
        let snapshot = self.snapshot();
        let now = millis(SystemTime::now());
        let state = self.followed();

        let by_network = state.denials.iter().filter_map(|(id, denials)| {
            let holders = &state.journals.get(id)?.holders;
            Some(denials.notes(&snapshot, snapshot.cluster.network(*id)?, holders, now))
        });
        let mut remaining = by_network.flatten();

        let mut notes: Vec<_> = remaining.by_ref().take(MAX_NOTES).collect();
        if remaining.next().is_some() {
            notes.push(Note {
                text: "further egress is denied".to_owned(),
                remedy: "list it with `weft flows --denied`".to_owned(),
                nodes: [].into(),
            });
        }
        notes
    }

    /// Returns the number of packets that each enforced deny policy has dropped on this host. Omits
    /// the networks without local endpoints, and those whose kernel state is failing.
    pub(crate) async fn denied_packets(&self) -> BTreeMap<NetworkId, BTreeMap<Label, u64>> {
        let snapshot = self.snapshot();
        let mut by_network = BTreeMap::new();

        for id in snapshot.state.endpoints.networks() {
            let Some(network) = snapshot.cluster.network(id) else { continue };
            let policies: Vec<_> = all_policies(&snapshot.cluster, network)
                .filter(|(_, policy)| policy.action == PolicyAction::Deny && !policy.audit)
                .map(|(name, _)| name.clone())
                .collect();

            // Skip a network whose kernel state cannot be applied. Each query for the counters
            // makes the data plane try to apply it again, which would defeat the delay between its
            // retries.
            if !policies.is_empty()
                && !self.is_failing(id)
                && let Ok(mut counts) = self.0.plane.denied(id).await
            {
                let count = |name| counts.remove_entry(&name).unwrap_or((name, 0));
                by_network.insert(id, policies.into_iter().map(count).collect_tree());
            }
        }
        by_network
    }

    fn is_failing(&self, network: NetworkId) -> bool {
        let status = Arc::clone(&self.0.plane.status().borrow());
        let tables = status.networks.get(&network).map(|network| &network.tables);
        let services = status.services.networks.get(&network);

        tables.is_some_and(|tables| tables.values().any(|table| table.error.is_some()))
            || services.is_some_and(|services| services.error.is_some())
    }

    /// Schedules a reading of each network that has denied packets since the last tick. The counters
    /// are much cheaper to read than the flows.
    async fn watch_counters(&self) {
        let mut ticks = clock::every(COUNT_INTERVAL);
        let mut previous_counts = BTreeMap::new();

        loop {
            ticks.tick().await;
            let counts = self.denied_packets().await;
            for (network, _) in
                counts.iter().filter(|(id, count)| previous_counts.get(*id) != Some(*count))
            {
                self.followed().due.insert(*network);
                self.0.wake.notify_one();
            }
            previous_counts = counts;
        }
    }

    /// Reads the networks that are due. On each save interval, reads all networks instead, then
    /// prunes and saves the journals.
    async fn read_when_due(&self) {
        let mut saves = clock::every(SAVE_INTERVAL);
        let mut last_flows = self.0.plane.last_flows();
        // Skip the first tick, which is immediate, because there is nothing to save yet.
        saves.tick().await;

        loop {
            let is_save_due = tokio::select! {
                _ = saves.tick() => true,
                () = self.0.wake.notified() => false,
                _ = last_flows.changed() => false,
            };
            // Add the final readings of deleted namespaces first.
            self.add(None);

            let due = {
                let mut state = self.followed();
                let due = mem::take(&mut state.due);
                if is_save_due { state.journals.keys().copied().collect_tree() } else { due }
            };
            let list_open = if is_save_due { ListOpen::IfStale } else { ListOpen::Once };
            for network in due {
                // Only log a failure. If it lasts, the next request for the flows reports it.
                if let Err(error) = self.read(network, list_open).await {
                    tracing::debug!(%network, error = %Chain(&error), "failed to read flows");
                }
            }

            if is_save_due {
                self.prune();
                self.save();
            }
            time::sleep(READ_INTERVAL).await;
        }
    }

    /// Brings the journal of `network` up to date.
    ///
    /// Adds the new DNS lookups and connection attempts. Also lists the open connections on the
    /// first read, and with `ListOpen::IfStale` whenever the last list is too old.
    pub(super) async fn read(
        &self,
        network: NetworkId,
        list_open: ListOpen,
    ) -> Result<(), QueryError> {
        let mut last_listed = self.0.listed.lock().await;
        let is_paused = self.with(network, |journal| journal.paused.is_some()) == Some(true);
        if is_paused {
            last_listed.remove(&network);
            return Ok(());
        }

        self.add_lookups(network);

        let should_list_open = match last_listed.get(&network) {
            Some(at) => list_open == ListOpen::IfStale && at.elapsed() >= LIST_INTERVAL,
            None => true,
        };

        // List the sockets before reading the flows, so that the reading includes the attempts that
        // opened them.
        let mut open = if should_list_open { self.inbound(network).await } else { Vec::new() };
        let reading = match self.0.plane.flows(network, should_list_open).await {
            Ok(reading) => Some(reading),
            // The network is not in this host's kernel, so it has no new flows.
            Err(QueryError::NotServed { .. }) => None,
            Err(error) => return Err(error),
        };
        open.extend(reading.iter().flat_map(|reading| &reading.open));
        self.add(reading);

        if should_list_open {
            let now = millis(SystemTime::now());
            self.update(network, |journal, context| journal.set_open(&open, now, context));

            // Note the time of this listing, and forget the networks that no longer have a journal.
            let state = self.followed();
            last_listed.insert(network, Instant::now());
            last_listed.retain(|id, _| state.journals.contains_key(id));
        }
        Ok(())
    }

    /// Moves the names that the DNS server has resolved for the containers of `network` into its
    /// journal.
    fn add_lookups(&self, network: NetworkId) {
        self.update(network, |journal, _| {
            let resolved = self.0.listeners.lookups().take_resolved(network).into_iter();
            journal.add_lookups(resolved.map(|(source, name, queries)| {
                (End { address: source.address, endpoint: Some(source.endpoint) }, name, queries)
            }));
        });
    }

    /// Calls `read` with the journal of `network`, if it has one.
    pub(super) fn with<T>(
        &self,
        network: NetworkId,
        read: impl FnOnce(&Journal) -> T,
    ) -> Option<T> {
        self.followed().journals.get(&network).map(read)
    }

    /// Lists the TCP connections that the local containers of `network` have accepted.
    async fn inbound(&self, network: NetworkId) -> Vec<OpenFlow> {
        let snapshot = self.snapshot();
        let Some(network) = snapshot.cluster.network(network) else { return Vec::new() };
        let locals = snapshot.state.endpoints.by_id.values();

        let mut flows = Vec::new();
        for local in locals.filter(|local| local.endpoint.network == network.id) {
            // A container that has exited has no connections.
            let Ok(Some(namespace)) = local.sandbox.open_if(&local.endpoint.sandbox) else {
                continue;
            };
            let ips = local.endpoint.usable_ips(network).collect_tree();
            let accepted = connections::accepted(&namespace, ips).await.unwrap_or_default();
            let flow = |(from, to)| OpenFlow { from, to, protocol: Protocol::Tcp };
            flows.extend(accepted.into_iter().map(flow));
        }
        flows
    }

    /// Adds the last readings of deleted namespaces, and then `reading`.
    fn add(&self, reading: Option<FlowReading>) {
        for reading in self.0.plane.take_last_flows().into_iter().chain(reading) {
            self.update(reading.network, |journal, context| {
                journal.add_attempts(&reading, context)
            });

            let snapshot = self.snapshot();
            let State { journals, denials, .. } = &mut *self.followed();
            denials.retain(|id, _| journals.contains_key(id));
            if let Some(journal) = journals.get(&reading.network) {
                let denials = denials.entry(reading.network).or_default();
                denials.observe(journal, &snapshot.cluster, millis(reading.at));
            }
        }
    }

    fn update(&self, network: NetworkId, change: impl FnOnce(&mut Journal, &Context<'_>)) {
        let mut state = self.followed();
        let snapshot = self.snapshot();
        let Some(journal) = state.journals.get_mut(&network) else { return };
        let Some(network) = snapshot.cluster.network(network) else { return };

        let names = |source, address| self.0.listeners.lookups().names(source, address);
        change(journal, &Context::new(&snapshot, network, &names));
    }

    fn prune(&self) {
        let snapshot = self.snapshot();
        let now = millis(SystemTime::now());

        for (network, journal) in &mut self.followed().journals {
            let refused = self.0.listeners.lookups().refused(*network);
            let needed = refused.iter().map(|name| name.source).collect_tree();
            journal.prune(now, &snapshot.cluster, needed);
        }
    }

    fn save(&self) {
        let journals = self.followed().journals.clone();
        if !journals.is_empty() {
            self.0.file.write_later(Stored { saved: millis(SystemTime::now()), journals });
        }
    }

    /// Locks the state, after updating it to the latest snapshot.
    fn followed(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        let had_journals = !state.journals.is_empty();
        state.follow(self.snapshot(), millis(SystemTime::now()));

        if had_journals && state.journals.is_empty() {
            self.0.file.write_later(Stored::default());
        }
        if !state.due.is_empty() {
            self.0.wake.notify_one();
        }
        state
    }

    pub(super) fn listeners(&self) -> &Listeners {
        &self.0.listeners
    }

    pub(super) fn snapshot(&self) -> Arc<Snapshot> {
        Arc::clone(&self.0.snapshots.borrow())
    }
}

impl State {
    /// Applies a new snapshot: creates, pauses or deletes each network's journal, and records which
    /// container holds each address.
    fn follow(&mut self, snapshot: Arc<Snapshot>, now: Millis) {
        if self.followed.as_ref().is_some_and(|before| Arc::ptr_eq(before, &snapshot)) {
            return;
        }
        let before = self.followed.replace(Arc::clone(&snapshot));
        let cluster = &snapshot.cluster;

        // Keep all journals during warm-up, when a network's records may not have arrived yet.
        if !snapshot.warming_up {
            self.journals.retain(|id, journal| {
                let paused_for = journal.paused.map_or(0, |paused| now.saturating_sub(paused));
                cluster.network(*id).is_some() && paused_for < duration(FLOW_HISTORY)
            });
        }

        for network in cluster.networks() {
            self.follow_network(network, before.as_deref(), &snapshot, now);
        }
    }

    /// Updates the journal of `network`. Schedules a reading if recording starts or a container leaves.
    fn follow_network(
        &mut self,
        network: &Network,
        before: Option<&Snapshot>,
        snapshot: &Snapshot,
        now: Millis,
    ) {
        let is_recorded = is_recorded(&snapshot.cluster, network);
        let is_new = !self.journals.contains_key(&network.id);
        // An unrecorded network needs no new journal. Leave an existing one running during warm-up,
        // when the network's policies may not have arrived yet.
        if !is_recorded && (is_new || snapshot.warming_up) {
            return;
        }

        let journal = self.journals.entry(network.id).or_insert_with(|| Journal::new(now));
        let was_recorded = !is_new && journal.paused.is_none();
        journal.set_recording(is_recorded, now);
        if is_recorded && !was_recorded {
            self.due.insert(network.id);
        }

        let is_unchanged = before.is_some_and(|before| {
            before.cluster.shares(&snapshot.cluster, network.id)
                && Arc::ptr_eq(&before.state, &snapshot.state)
        });
        if is_unchanged && !is_new {
            return;
        }

        // A local endpoint that the journal does not know yet has started during the recording.
        if was_recorded {
            for local in snapshot.state.endpoints.of(network.id) {
                if journal.holders.record(local.endpoint.id).is_none() {
                    journal.starts.insert(local.endpoint.id, now);
                }
            }
        }

        let has_departures = journal.holders.follow(holders::current(snapshot, network), now);
        if has_departures {
            self.due.insert(network.id);
        }
    }
}
