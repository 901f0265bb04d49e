//! Plays connections segment by segment with the fast path on and off, and compares conntrack's
//! states after each segment. Every script also runs with a fault at each of its steps.

use std::{collections::BTreeMap, fs};

use super::{
    Route, TRANSLATED, build,
    segments::{
        Ends,
        Kind::{self, Ack, CrossingFin, Data, Fin, LastData, Reset, Syn, SynAck},
        Segment,
        Side::{self, Client, Server},
        first_port, tracked,
    },
};
use crate::services::{
    pair::{run, run_isolated, runtime_builder},
    site::Site,
};

/// A segment, and conntrack's state after it.
type Step = (Side, Kind, &'static str);

const HANDSHAKE: [Step; 3] =
    [(Client, Syn, "SYN_SENT"), (Server, SynAck, "SYN_RECV"), (Client, Ack, "ESTABLISHED")];
const EXCHANGE: [Step; 2] = [(Client, Data, "ESTABLISHED"), (Server, Data, "ESTABLISHED")];

fn scripts() -> Vec<Vec<Step>> {
    let mut scripts = vec![
        vec![HANDSHAKE[0], (Server, Reset, "")],
        vec![HANDSHAKE[0], HANDSHAKE[1], (Client, Reset, "CLOSE")],
        [&HANDSHAKE, &EXCHANGE[..], &[(Client, Reset, "CLOSE")], &HANDSHAKE].concat(),
        // The port is not reused here: only the fast path frees it at once after a server's RST.
        [&HANDSHAKE, &EXCHANGE[..], &[(Server, Reset, "CLOSE")]].concat(),
    ];
    for [first, second] in [[Client, Server], [Server, Client]] {
        let close =
            [(first, Fin, "FIN_WAIT"), (second, Fin, "LAST_ACK"), (first, Ack, "TIME_WAIT")];
        let half_close = [
            (first, Fin, "FIN_WAIT"),
            (second, Ack, "CLOSE_WAIT"),
            (second, Data, "CLOSE_WAIT"),
            (second, LastData, "LAST_ACK"),
            (first, Ack, "TIME_WAIT"),
        ];
        let simultaneous_close = [
            (first, Fin, "FIN_WAIT"),
            (second, CrossingFin, "LAST_ACK"),
            (second, Ack, "TIME_WAIT"),
            (first, Ack, "TIME_WAIT"),
        ];
        let reset_after_fin = [(first, Fin, "FIN_WAIT"), (second, Reset, "CLOSE")];

        // The next connection then reuses the port.
        for ending in [&close[..], &half_close, &simultaneous_close, &reset_after_fin] {
            scripts.push([&HANDSHAKE, &EXCHANGE[..], ending, &HANDSHAKE].concat());
        }
    }
    scripts
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Lost,
    Repeated,
    Corrupt,
}

#[derive(Debug)]
struct Connection {
    script: Vec<Step>,
    /// The step that has a fault.
    fault: Option<(usize, Fault)>,
    segments: Vec<Segment>,
}

impl Connection {
    fn new(script: &[Step], fault: Option<(usize, Fault)>) -> Self {
        let mut segments = Segment::sequence(script.iter().map(|(side, kind, _)| (*side, *kind)));
        if let Some((step, fault)) = fault {
            let segment = segments[step];

            // The other side repeats its last segment, because that has no answer yet.
            let mut recovery = Vec::new();
            if segment.is_retransmitted() {
                let unanswered = segments[..step].last().filter(|last| last.from != segment.from);
                recovery.extend(unanswered.filter(|last| last.is_retransmitted()));
                recovery.push(segment);
            }
            let replacement = match fault {
                Fault::Lost => recovery,
                Fault::Repeated => vec![segment; 2],
                Fault::Corrupt => [vec![segment.corrupted()], recovery].concat(),
            };
            segments.splice(step..=step, replacement);
        }
        Self { script: script.into(), fault, segments }
    }
}

fn connections() -> Vec<Connection> {
    let mut connections = Vec::new();
    for script in scripts() {
        connections.push(Connection::new(&script, None));
        for step in 0..script.len() {
            for fault in [Fault::Lost, Fault::Repeated, Fault::Corrupt] {
                connections.push(Connection::new(&script, Some((step, fault))));
            }
        }
    }
    connections
}

/// The result of one segment of a connection.
#[derive(Debug, Eq, PartialEq)]
struct Outcome {
    arrived: Vec<Segment>,
    /// Conntrack's state on hosts 1 and 2. It is empty where there is no entry.
    states: [String; 2],
}

/// Plays all connections at once, and returns the outcomes of each.
fn play(site: &Site, route: Route, is_v6: bool, connections: &[Connection]) -> Vec<Vec<Outcome>> {
    let mut ends = Ends::open(site, route, is_v6);
    let namespaces = [1, 2].map(|host| site.hosts[&host].network_namespace());
    for inside in &namespaces {
        run(inside, "conntrack -F 2>&1");
    }

    // A service remembers a refusal by its sequence number, which follows from the port.
    let first = first_port(route) + if is_v6 { 2000 } else { 0 };
    let by_port: BTreeMap<_, _> = (first..).zip(connections).collect();
    let mut outcomes = BTreeMap::<u16, Vec<Outcome>>::new();
    let rounds = connections.iter().map(|connection| connection.segments.len()).max().unwrap();
    for round in 0..rounds {
        let active: Vec<_> =
            by_port.iter().filter(|(_, connection)| round < connection.segments.len()).collect();
        for (port, connection) in &active {
            ends.send(**port, &connection.segments[round]);
        }

        let mut arrivals = ends.settle();
        let mut tables = namespaces.each_ref().map(|inside| tracked(inside, is_v6));
        for (port, _) in active {
            let arrived = arrivals.remove(port).unwrap_or_default();
            let states = tables.each_mut().map(|table| table.remove(port).unwrap_or_default());
            outcomes.entry(*port).or_default().push(Outcome { arrived, states });
        }
    }
    outcomes.into_values().collect()
}

#[test]
fn fast_path_changes_no_conntrack_state() {
    run_isolated(runtime_builder(), async move |dir| {
        let mut sites = Vec::new();
        for is_slow in [true, false] {
            let dir = dir.join(is_slow.to_string());
            fs::create_dir(&dir).unwrap();
            let site = build(&dir, is_slow).await;
            // No entry may expire between two rounds.
            for host in site.hosts.values() {
                let timeouts = "net.netfilter.nf_conntrack_tcp_timeout_$state=600";
                let command = format!("for state in close last_ack; do sysctl -q {timeouts}; done");
                run(&host.network_namespace(), &command);
            }
            sites.push(site);
        }

        let connections = connections();
        for route in TRANSLATED {
            for is_v6 in [false, true] {
                let slow = play(&sites[0], route, is_v6, &connections);
                let fast = play(&sites[1], route, is_v6, &connections);
                for ((connection, slow), fast) in connections.iter().zip(slow).zip(fast) {
                    let Connection { script, fault, .. } = connection;
                    let context = format!("{route:?}, IPv6: {is_v6}, {fault:?} in {script:?}");
                    for (round, (slow, fast)) in slow.iter().zip(&fast).enumerate() {
                        assert_eq!(slow, fast, "segment {round} of {context}");
                    }
                    if fault.is_none() {
                        check_script(script, &fast, &context);
                    }
                }
            }
        }
    });
}

/// Checks that each segment has arrived once, and has led to the state that its step names.
fn check_script(script: &[Step], outcomes: &[Outcome], context: &str) {
    for ((.., expected), outcome) in script.iter().zip(outcomes) {
        let state = outcome.states[0].split(' ').next();
        assert_eq!(state, Some(*expected), "{outcome:?} of {context}");
        // A service hides a backend's first refusal, so that the client's next SYN tries another.
        let is_refusal = expected.is_empty();
        assert!(is_refusal || outcome.arrived.len() == 1, "{outcome:?} of {context}");
    }
}
