//! The event log: changes in the cluster, as observed by this host.
//!
//! Once a second, if the cluster has changed, the recorder compares it with the previous snapshot
//! and logs each difference. Findings that appear without a cluster change are logged within five
//! seconds. Changes to [`definitions`] are logged at once, so that none is missed.

mod addresses;
mod definitions;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use time::OffsetDateTime;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use weft_api::{
    text::rfc3339,
    types::{Event, Finding},
};
use weft_control::cluster::{Cluster, Readiness};
use weft_model::{CollectTree as _, EndpointId, Label, Liveness, NetworkId, NodeId};

use self::addresses::KnownAddresses;
use crate::{host::clock, observe::status::Report};

/// The maximum number of events in the log.
const MAX_EVENTS: usize = 1000;
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which findings are recomputed while the cluster is unchanged.
const FINDINGS_INTERVAL: Duration = Duration::from_secs(5);

/// A handle to the log of recent events. Clones share the same log.
#[derive(Clone)]
pub struct Events(watch::Receiver<Arc<VecDeque<Event>>>);

impl Events {
    /// Returns the events with a number greater than `after`. If there are none, waits up to
    /// `max_wait` for one.
    pub(crate) async fn since(&self, after: u64, max_wait: Duration) -> Vec<Event> {
        let mut events = self.0.clone();
        let has_newer =
            |log: &Arc<VecDeque<Event>>| log.back().is_some_and(|last| last.number > after);
        // A timeout is not an error, and gives an empty list.
        let _ = timeout(max_wait, events.wait_for(has_newer)).await;
        let log = events.borrow();
        log.iter().filter(|event| event.number > after).cloned().collect()
    }
}

/// Returns the event log, and the task that records events until `stop` is cancelled.
pub fn record(report: Report, stop: CancellationToken) -> (Events, impl Future<Output = ()>) {
    let (log, events) = watch::channel(Arc::<VecDeque<Event>>::default());
    let task = async move {
        let append = |changes: Vec<Change>| {
            if !changes.is_empty() {
                let now = OffsetDateTime::now_utc();
                log.send_modify(|events| append(Arc::make_mut(events), changes, now));
            }
        };
        let definitions = definitions::follow(report.snapshots.clone(), append);
        let recording = async { tokio::join!(biased; definitions, follow_states(&report, append)) };
        stop.run_until_cancelled(recording).await;
    };
    (Events(events), task)
}

/// Passes the changes to nodes, containers, backends and findings to `append`.
async fn follow_states(report: &Report, append: impl Fn(Vec<Change>)) {
    let mut interval = clock::every(INTERVAL);
    let mut last_cluster: Option<Arc<Cluster>> = None;
    let mut addresses = KnownAddresses::default();
    let mut findings = Facts::new();
    let mut last_check: Option<Instant> = None;

    loop {
        interval.tick().await;
        let snapshot = report.snapshot();
        // Log nothing during warm-up, when differences come from records that are still arriving.
        if snapshot.warming_up {
            continue;
        }

        let is_unchanged =
            last_cluster.as_ref().is_some_and(|last| Arc::ptr_eq(last, &snapshot.cluster));
        let mut new_changes = Vec::new();

        // Compare the findings after each cluster change, and otherwise at `FINDINGS_INTERVAL`.
        let are_findings_stale = last_check.is_none_or(|at| at.elapsed() >= FINDINGS_INTERVAL);
        if !is_unchanged || are_findings_stale {
            last_check = Some(Instant::now());
            let current = facts_of_findings(&report.findings(&report.encryption()));
            new_changes = changes(&findings, &current);
            findings = current;
        }

        if !is_unchanged {
            // The first snapshot after startup has no predecessor and produces no events.
            let last = last_cluster.replace(Arc::clone(&snapshot.cluster));
            new_changes.extend(last.iter().flat_map(|last| diff(last, &snapshot.cluster)));
            new_changes.extend(addresses.update(&snapshot.cluster));
        }
        append(new_changes);
    }
}

fn append(events: &mut VecDeque<Event>, new_changes: Vec<Change>, now: OffsetDateTime) {
    for Change { kind, subject, state, by, detail } in new_changes {
        let number = events.back().map_or(0, |last| last.number) + 1;
        let time = rfc3339(now);
        events.push_back(Event { number, time, kind: kind.into(), subject, state, by, detail });
    }
    while events.len() > MAX_EVENTS {
        events.pop_front();
    }
}

/// The identity of an object whose state the event log tracks.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Key {
    Node(NodeId),
    Container(NetworkId, NodeId, EndpointId),
    Service(NetworkId, String),
    Finding(String, String),
}

impl Key {
    fn kind(&self) -> &'static str {
        match self {
            Self::Node(_) => "node",
            Self::Container(..) => "container",
            Self::Service(..) => "service",
            Self::Finding(..) => "finding",
        }
    }

    /// Returns the event state to report when the object disappears.
    fn end(&self) -> &'static str {
        match self {
            Self::Node(_) | Self::Service(..) => "removed",
            Self::Container(..) => "detached",
            Self::Finding(..) => "over",
        }
    }
}

/// An object's name and state, as they appear in an event.
#[derive(Clone, Debug)]
struct Fact {
    subject: String,
    state: String,
}

type Facts = BTreeMap<Key, Fact>;

#[derive(Debug, Eq, PartialEq)]
struct Change {
    kind: &'static str,
    subject: String,
    state: String,
    by: Option<Label>,
    detail: Option<String>,
}

impl Change {
    fn new(kind: &'static str, subject: String, state: &str) -> Self {
        Self { kind, subject, state: state.to_owned(), by: None, detail: None }
    }
}

fn diff(before: &Cluster, after: &Cluster) -> Vec<Change> {
    changes(&facts(before, after), &facts(after, before))
}

/// Returns the name and state of each node, container and service in `cluster`. Skips the networks
/// that are identical in `other`, because they cannot produce an event.
fn facts(cluster: &Cluster, other: &Cluster) -> Facts {
    let mut facts = Facts::new();
    let mut note = |key, subject: String, state: String| {
        facts.insert(key, Fact { subject, state });
    };

    for member in cluster.members() {
        let Some(node) = &member.node else { continue };
        let state = match member.liveness {
            Liveness::Alive => "alive",
            Liveness::Suspect => "not heard",
            Liveness::Left => "left",
        };
        note(Key::Node(member.id), node.name.to_string(), state.to_owned());
    }

    for network in cluster.networks().filter(|network| !cluster.shares(other, network.id)) {
        for placed in cluster.endpoints(network.id) {
            let endpoint = placed.endpoint;
            let ips: Vec<String> = endpoint.ips().map(|ip| ip.to_string()).collect();
            note(
                Key::Container(network.id, placed.node, endpoint.id),
                format!("{}.{}", endpoint.name, network.name),
                format!("attached on {} with {}", cluster.node_name(placed.node), ips.join(", ")),
            );
        }

        for service in cluster.services(network.id) {
            let ready = service
                .backends()
                .filter(|backend| service.readiness(backend) == Readiness::Ready)
                .count();
            note(
                Key::Service(network.id, service.name.to_string()),
                format!("{}.{}", service.name.as_service(), network.name),
                format!("{ready} of {} backends ready", service.backends().count()),
            );
        }
    }
    facts
}

fn facts_of_findings(findings: &[Finding]) -> Facts {
    let fact = |finding: &Finding| {
        let key = Key::Finding(finding.id.as_str().to_owned(), finding.subject.clone());
        (key, Fact { subject: finding.id.as_str().to_owned(), state: finding.problem.clone() })
    };
    findings.iter().map(fact).collect_tree()
}

/// Returns the differences between two sets of facts. A finding whose text changes does not produce
/// an event.
fn changes(before: &Facts, after: &Facts) -> Vec<Change> {
    let change =
        |key: &Key, fact: &Fact, state: &str| Change::new(key.kind(), fact.subject.clone(), state);
    let ended = before.iter().filter(|(key, _)| !after.contains_key(*key));
    let ended = ended.map(|(key, fact)| match key {
        Key::Finding(..) => change(key, fact, &format!("{}: {}", key.end(), fact.state)),
        Key::Node(_) | Key::Container(..) | Key::Service(..) => change(key, fact, key.end()),
    });

    let begun = after.iter().filter(|(key, fact)| match before.get(*key) {
        None => true,
        Some(_) if matches!(key, Key::Finding(..)) => false,
        Some(known) => known.state != fact.state,
    });
    ended.chain(begun.map(|(key, fact)| change(key, fact, &fact.state))).collect()
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, network};

    use super::*;

    #[test]
    fn snapshot_differences_become_events() {
        let app = network(1, "app");
        let cluster = || Builder::default().node(1).node(2).network(1, &app);
        let describe = |before: Builder, after: Builder| -> Vec<String> {
            let before = before.build();
            let after = before.renew(after.view(), &BTreeMap::new(), &[].into());
            let changes = diff(&before, &after).into_iter();
            changes.map(|its| format!("{} {} {}", its.kind, its.subject, its.state)).collect()
        };
        assert!(describe(cluster(), cluster()).is_empty());
        let web = || cluster().endpoint(2, &app, "web", "10.1.0.8");
        assert_eq!(describe(cluster(), web()), ["container web.app attached on h2 with 10.1.0.8"]);
        assert_eq!(describe(web(), cluster()), ["container web.app detached"]);
        let silent = web().change(2, |member| member.liveness = Liveness::Suspect);
        assert_eq!(describe(web(), silent), ["node h2 not heard"]);
        assert_eq!(describe(cluster(), Builder::default().node(1)), ["node h2 removed"]);
    }

    #[test]
    fn full_log_drops_oldest_events() {
        let mut events = VecDeque::new();
        let change = || Change::new("node", "h2".into(), "alive");
        for _ in 0..MAX_EVENTS + 5 {
            append(&mut events, vec![change()], OffsetDateTime::UNIX_EPOCH);
        }
        assert_eq!((events.len(), events.front().unwrap().number), (MAX_EVENTS, 6));
    }
}
