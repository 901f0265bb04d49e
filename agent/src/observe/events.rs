//! What has happened in the cluster, as this host learnt of it.
//!
//! Every second the cluster is read as a list of facts, if it has changed; what differs from the last one
//! has happened. Findings that come without a change of the cluster are told within five seconds.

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
use weft_control::cluster::Cluster;
use weft_model::{EndpointId, Liveness, NetworkId, NodeId};

use crate::{
    api::types::{Event, Finding},
    host::clock,
    membership::tokens::rfc3339,
    observe::status::Report,
};

/// How many events are remembered.
const KEPT: usize = 1000;
const INTERVAL: Duration = Duration::from_secs(1);
/// How often findings are looked for while the cluster does not change.
const FINDINGS: Duration = Duration::from_secs(5);

/// The last events. Clones see the same.
#[derive(Clone)]
pub struct Events(watch::Receiver<Arc<VecDeque<Event>>>);

impl Events {
    /// Those behind the event `after`; waits for one for at most `patience`.
    pub async fn since(&self, after: u64, patience: Duration) -> Vec<Event> {
        let mut events = self.0.clone();
        let is_news =
            |all: &Arc<VecDeque<Event>>| all.back().is_some_and(|last| last.number > after);
        // Without one in time there is nothing to tell.
        let _ = timeout(patience, events.wait_for(is_news)).await;
        let all = events.borrow();
        all.iter().filter(|event| event.number > after).cloned().collect()
    }
}

/// Notes events until `stop`.
pub fn record(report: Report, stop: CancellationToken) -> (Events, impl Future<Output = ()>) {
    let (noted, events) = watch::channel(Arc::<VecDeque<Event>>::default());
    let task = async move {
        let mut interval = clock::every(INTERVAL);
        let mut cluster: Option<Arc<Cluster>> = None;
        let mut findings = Facts::new();
        let mut looked: Option<Instant> = None;
        while stop.run_until_cancelled(interval.tick()).await.is_some() {
            let snapshot = report.snapshot();
            // What this agent has just not heard yet has not happened.
            if snapshot.warming_up {
                continue;
            }
            let same = cluster.as_ref().is_some_and(|last| Arc::ptr_eq(last, &snapshot.cluster));
            let mut news = Vec::new();
            if !same || looked.is_none_or(|at| at.elapsed() >= FINDINGS) {
                looked = Some(Instant::now());
                let found = facts_of_findings(&report.findings(&report.encryption()));
                news = changes(&findings, &found);
                findings = found;
            }
            if !same {
                // There was no last one when the agent started.
                let last = cluster.replace(Arc::clone(&snapshot.cluster));
                news.extend(last.iter().flat_map(|last| happened(last, &snapshot.cluster)));
            }
            if !news.is_empty() {
                noted.send_modify(|events| {
                    append(Arc::make_mut(events), news, OffsetDateTime::now_utc())
                });
            }
        }
    };
    (Events(events), task)
}

fn append(events: &mut VecDeque<Event>, news: Vec<Change>, now: OffsetDateTime) {
    for Change { kind, subject, state } in news {
        let number = events.back().map_or(0, |last| last.number) + 1;
        events.push_back(Event { number, time: rfc3339(now), kind: kind.into(), subject, state });
    }
    while events.len() > KEPT {
        events.pop_front();
    }
}

/// What tells one fact from another of its kind.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Key {
    Node(NodeId),
    Network(NetworkId),
    Container(NetworkId, NodeId, EndpointId),
    Service(NetworkId, String),
    Finding(String, String),
}

impl Key {
    fn kind(&self) -> &'static str {
        match self {
            Self::Node(_) => "node",
            Self::Network(_) => "network",
            Self::Container(..) => "container",
            Self::Service(..) => "service",
            Self::Finding(..) => "finding",
        }
    }

    /// What is said when it is no more.
    fn end(&self) -> &'static str {
        match self {
            Self::Node(_) | Self::Network(_) | Self::Service(..) => "removed",
            Self::Container(..) => "detached",
            Self::Finding(..) => "over",
        }
    }
}

/// A subject and its state, in words.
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
}

fn happened(before: &Cluster, after: &Cluster) -> Vec<Change> {
    changes(&facts(before, after), &facts(after, before))
}

/// Of `cluster`, without the networks that are the same in `other`.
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
        let state = match cluster.conflict(network.id) {
            None => "there",
            Some(_) => "disabled",
        };
        note(Key::Network(network.id), network.name.to_string(), state.to_owned());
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
            let ready = service.backends().filter(|backend| backend.state.is_ready()).count();
            note(
                Key::Service(network.id, service.name.to_string()),
                format!("{}.{}", service.name, network.name),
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
    findings.iter().map(fact).collect()
}

/// What has happened between two readings. A finding whose words alone change is the same one.
fn changes(before: &Facts, after: &Facts) -> Vec<Change> {
    let change = |key: &Key, fact: &Fact, state: &str| Change {
        kind: key.kind(),
        subject: fact.subject.clone(),
        state: state.to_owned(),
    };
    let ended = before.iter().filter(|(key, _)| !after.contains_key(*key));
    let ended = ended.map(|(key, fact)| match key {
        Key::Finding(..) => change(key, fact, &format!("{}: {}", key.end(), fact.state)),
        Key::Node(_) | Key::Network(_) | Key::Container(..) | Key::Service(..) => {
            change(key, fact, key.end())
        }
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
    fn what_differs_between_two_readings_has_happened() {
        let app = network(1, "app");
        let cluster = || Builder::default().node(1).node(2).network(1, &app);
        let said = |before: Builder, after: Builder| -> Vec<String> {
            let before = before.build();
            let after = before.renew(after.view(), &BTreeMap::new(), &[].into());
            let changes = happened(&before, &after).into_iter();
            changes.map(|its| format!("{} {} {}", its.kind, its.subject, its.state)).collect()
        };
        assert!(said(cluster(), cluster()).is_empty());
        let web = || cluster().endpoint(2, &app, "web", "10.1.0.8");
        assert_eq!(said(cluster(), web()), ["container web.app attached on h2 with 10.1.0.8"]);
        assert_eq!(said(web(), cluster()), ["container web.app detached"]);
        let silent = web().change(2, |member| member.liveness = Liveness::Suspect);
        assert_eq!(said(web(), silent), ["node h2 not heard"]);
        assert_eq!(
            said(cluster(), Builder::default().node(1)),
            ["node h2 removed", "network app removed"]
        );
    }

    #[test]
    fn the_oldest_events_go_and_numbers_go_on() {
        let mut events = VecDeque::new();
        let change = || Change { kind: "node", subject: "h2".into(), state: "alive".into() };
        for _ in 0..KEPT + 5 {
            append(&mut events, vec![change()], OffsetDateTime::UNIX_EPOCH);
        }
        assert_eq!((events.len(), events.front().unwrap().number), (KEPT, 6));
    }
}
