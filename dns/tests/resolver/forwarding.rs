use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use domain::base::{Message, Rtype, iana::Rcode};
use weft_dns::{Config, Share, UpstreamLimits};

use crate::{fixture::*, harness::*};

/// A closed port: it is unassigned and below the ephemeral range that other tests use.
const CLOSED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 4);

/// Returns a configuration with short upstream timeouts.
fn short_timeouts() -> Config {
    let upstream = UpstreamLimits {
        attempt: Duration::from_secs(1),
        deadline: Duration::from_secs(4),
        ..UpstreamLimits::default()
    };
    Config { upstream, ..Config::default() }
}

#[tokio::test]
async fn external_name_is_forwarded() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![stub.address]);
    let packet = query("wWw.Example.com", Rtype::A);

    // Simulate a server that does not preserve the case of the name.
    let lower = |query: &[u8]| {
        let mut query = query.to_vec();
        query[12..].make_ascii_lowercase();
        reply(&query, Rcode::NOERROR)
    };
    let (got, sent) = tokio::join!(harness.ask_udp(&packet), stub.serve_udp(lower));
    assert_eq!(line_of(&got), "192.0.2.1");
    assert_eq!(got[..2], packet[..2]);
    assert_eq!(got[12..packet.len()], packet[12..]);
    assert_eq!(sent[2..], packet[2..]);

    let nxdomain = |query: &[u8]| reply(query, Rcode::NXDOMAIN);
    let (got, _) = tokio::join!(harness.ask_udp(&packet), stub.serve_udp(nxdomain));
    assert_eq!(line_of(&got), "NXDOMAIN");

    let snapshot = harness.server.counters().snapshot();
    assert_eq!(harness.counts().forwarded, 2);
    assert_eq!((snapshot.upstream.queries, snapshot.upstream.replies), (2, 2));
}

#[tokio::test]
async fn dead_domains_are_an_outage_only_if_a_probe_fails_too() {
    let failures = async |other_names: Rcode| {
        let stub = Stub::start();
        let harness = Harness::start(without_timeouts(), vec![stub.address]);
        let respond = |query: &[u8]| {
            let name = Message::from_slice(query).unwrap().sole_question().unwrap().into_qname();
            let is_dead = name.to_string().starts_with("dead");
            reply(query, if is_dead { Rcode::SERVFAIL } else { other_names })
        };
        let serve = async {
            loop {
                stub.serve_udp(respond).await;
            }
        };
        // An outage must last for 10 s.
        let retry = async {
            for name in ["dead.example.com", "dead.example.org"].repeat(12) {
                assert_eq!(line_of(&harness.ask_udp(&query(name, Rtype::A)).await), "SERVFAIL");
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        };
        tokio::select! {
            () = retry => harness.server.counters().failures().len(),
            () = serve => unreachable!(),
        }
    };
    assert_eq!(tokio::join!(failures(Rcode::NXDOMAIN), failures(Rcode::SERVFAIL)), (0, 1));
}

#[tokio::test]
async fn single_label_waits_for_complete_directory() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![stub.address]);
    let known = |incomplete| {
        let mut directory = directory();
        directory.incomplete = incomplete;
        harness.directory.send_replace(std::sync::Arc::new(directory));
    };
    known(true);
    let (packet, public) = (query("new", Rtype::A), query("example.com", Rtype::A));
    let later = async {
        let sent = stub.serve_udp(|query| reply(query, Rcode::NXDOMAIN)).await;
        assert_eq!(sent[2..], public[2..], "only the public name should be forwarded");
        known(false);
        stub.serve_udp(|query| reply(query, Rcode::NXDOMAIN)).await
    };
    let ask_both = async { tokio::join!(harness.ask_udp(&packet), harness.ask_udp(&public)) };
    let ((new, other), sent) = tokio::join!(ask_both, later);
    assert_eq!(sent[2..], packet[2..]);
    assert_eq!((line_of(&new), line_of(&other)), ("NXDOMAIN".into(), "NXDOMAIN".into()));

    // A single-node cluster has no peers that could own the name.
    let mut alone = directory();
    (alone.incomplete, alone.is_alone) = (true, true);
    harness.directory.send_replace(std::sync::Arc::new(alone));
    let later = stub.serve_udp(|query| reply(query, Rcode::NXDOMAIN));
    assert_eq!(line_of(&tokio::join!(harness.ask_udp(&packet), later).0), "NXDOMAIN");
}

#[tokio::test]
async fn failed_single_label_query_gets_nxdomain() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![stub.address]);
    let packet = query("nosuch", Rtype::A);
    for rcode in [Rcode::SERVFAIL, Rcode::REFUSED] {
        let (got, _) =
            tokio::join!(harness.ask_udp(&packet), stub.serve_udp(|query| reply(query, rcode)));
        assert_eq!(line_of(&got), "NXDOMAIN nosuch");
        let message = Message::from_slice(&got).unwrap();
        let soa = message.authority().unwrap().next().unwrap().unwrap();
        assert_eq!(soa.ttl().as_secs(), 5);
    }
    harness.upstream.send_replace(Vec::new().into());
    assert_eq!(line_of(&harness.ask_udp(&packet).await), "NXDOMAIN nosuch");
}

/// Replays libc's queries with `search corp.example`, where that domain has a wildcard record.
#[tokio::test]
async fn search_domain_cannot_shadow_cluster_name() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![stub.address]);
    let lost = weft_dns::Entry::new(vec!["lost".parse().unwrap()], Vec::new());
    let web = weft_dns::Entry::new(vec!["web".parse().unwrap()], vec![ip("10.32.0.2")]);
    let mut directory = directory();
    let names = names("app", false, &["10.32.0.0/24"], vec![lost, web]);
    directory.networks.insert(network(APP), names);
    harness.directory.send_replace(std::sync::Arc::new(directory));

    let ask = async |name: &str| line_of(&harness.ask_udp(&query(name, Rtype::A)).await);
    for (name, domain) in [("lost", "corp.example"), ("lost.weft.internal", "corp.example")] {
        assert!(ask(name).await.starts_with("NODATA"), "{name}");
        assert_eq!(ask(&format!("lost.{domain}")).await, "NXDOMAIN");
    }
    // None of these queries was forwarded, but other names in the search domain still are.
    assert_eq!(harness.server.counters().snapshot().upstream.queries, 0);
    assert_eq!(ask("web").await, "10.32.0.2");
    let packet = query("web.corp.example", Rtype::A);
    let serve = stub.serve_udp(|query| reply(query, Rcode::NOERROR));
    let (got, _) = tokio::join!(harness.ask_udp(&packet), serve);
    assert_eq!(line_of(&got), "192.0.2.1");
}

#[tokio::test]
async fn upstream_queries_randomise_id_and_port() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![stub.address]);
    let packet = query("example.com", Rtype::A);
    let (mut ids, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..32 {
        let serve = async {
            let (sent, from) = stub.next_udp().await;
            ids.insert([sent[0], sent[1]]);
            ports.insert(from.port());
            stub.reply_udp(&reply(&sent, Rcode::NOERROR), from).await;
        };
        tokio::join!(harness.ask_udp(&packet), serve);
    }
    // Allow for a few random collisions among the 32 queries.
    assert!(ids.len() > 29 && ports.len() > 24, "{ids:?} {ports:?}");
}

#[tokio::test]
async fn mismatched_replies_are_ignored() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![stub.address]);
    let serve = async {
        let (sent, from) = stub.next_udp().await;
        let mut wrong_id = reply_with(&sent, Rcode::NOERROR, 2);
        wrong_id[0] ^= 1;
        let other_name = reply_with(&query("example.org", Rtype::A), Rcode::NOERROR, 2);
        let other_name = [&sent[..2], &other_name[2..]].concat();
        let no_question = [&sent[..2], &[0x81, 0x80, 0, 0, 0, 0, 0, 0, 0, 0]].concat();
        for wrong in [wrong_id, other_name, no_question, sent.clone(), vec![0; 5]] {
            stub.reply_udp(&wrong, from).await;
        }
        // Send a matching reply from the wrong source port.
        let stranger = Stub::start();
        stranger.reply_udp(&reply_with(&sent, Rcode::NOERROR, 2), from).await;
        stub.reply_udp(&reply(&sent, Rcode::NOERROR), from).await;
    };
    let packet = query("example.com", Rtype::A);
    let (got, ()) = tokio::join!(harness.ask_udp(&packet), serve);
    assert_eq!(line_of(&got), "192.0.2.1");
    assert_eq!(harness.server.counters().snapshot().upstream.mismatches, 5);
}

#[tokio::test]
async fn failing_and_unresponsive_servers_are_skipped() {
    let (failing, silent, good) = (Stub::start(), Stub::start(), Stub::start());
    let servers = vec![failing.address, CLOSED, silent.address, good.address];
    let harness = Harness::start(short_timeouts(), servers);
    let packet = query("example.com", Rtype::A);
    let (got, _, _, _) = tokio::join!(
        harness.ask_udp(&packet),
        failing.serve_udp(|query| reply(query, Rcode::SERVFAIL)),
        silent.next_udp(),
        good.serve_udp(|query| reply(query, Rcode::NOERROR)),
    );
    assert_eq!(line_of(&got), "192.0.2.1");
    let upstream = harness.server.counters().snapshot().upstream;
    assert_eq!((upstream.replies, upstream.errors, upstream.timeouts), (2, 1, 1), "{upstream:?}");
}

#[tokio::test]
async fn unresponsive_server_delays_only_one_query() {
    let (silent, good) = (Stub::start(), Stub::start());
    let harness = Harness::start(short_timeouts(), vec![silent.address, good.address]);
    let packet = query("example.com", Rtype::A);
    for _ in 0..3 {
        let (got, _) = tokio::join!(
            harness.ask_udp(&packet),
            good.serve_udp(|query| reply(query, Rcode::NOERROR)),
        );
        assert_eq!(line_of(&got), "192.0.2.1");
    }
    assert_eq!(harness.server.counters().snapshot().upstream.timeouts, 1);

    // The unresponsive server is still queried, and its answer wins once it recovers.
    let (got, _, _) = tokio::join!(
        harness.ask_udp(&packet),
        good.serve_udp(|query| reply(query, Rcode::NXDOMAIN)),
        async {
            for _ in 0..3 {
                silent.next_udp().await;
            }
            silent.serve_udp(|query| reply(query, Rcode::NOERROR)).await
        },
    );
    assert_eq!(line_of(&got), "192.0.2.1");
}

#[tokio::test]
async fn slow_preferred_server_beats_fallback_nxdomain() {
    let (own, public) = (Stub::start(), Stub::start());
    let harness = Harness::start(short_timeouts(), vec![own.address, public.address]);
    let packet = query("slow.work.example", Rtype::A);
    let slow = async {
        let (sent, from) = own.next_udp().await;
        // The public server replies first, with NXDOMAIN.
        public.serve_udp(|query| reply(query, Rcode::NXDOMAIN)).await;
        own.reply_udp(&reply(&sent, Rcode::NOERROR), from).await;
    };
    let (got, ()) = tokio::join!(harness.ask_udp(&packet), slow);
    assert_eq!(line_of(&got), "192.0.2.1");

    let packet = query("db.work.example", Rtype::A);
    let (got, _) =
        tokio::join!(harness.ask_udp(&packet), own.serve_udp(|query| reply(query, Rcode::NOERROR)));
    assert_eq!(line_of(&got), "192.0.2.1");
    assert_eq!(harness.server.counters().snapshot().upstream.replies, 3);
}

#[tokio::test]
async fn forwarding_loops_terminate() {
    let stub = Stub::start();
    let mut harness = Harness::start(short_timeouts(), Vec::new());
    let packet = query("example.com", Rtype::A);
    harness.upstream.send_replace(vec![harness.address, stub.address].into());
    let answer = |query: &[u8]| reply(query, Rcode::NOERROR);
    let (got, _) = tokio::join!(harness.ask_udp(&packet), stub.serve_udp(answer));
    assert_eq!(line_of(&got), "192.0.2.1");
    let upstream = harness.server.counters().snapshot().upstream;
    assert_eq!((upstream.queries, upstream.replies), (1, 1), "{upstream:?}");

    // If the upstream server forwards the query back, both queries are coalesced and time out.
    let (udp, tcp) = socket_pair();
    harness.server.listen(network(BACK), udp, tcp).unwrap();
    harness.upstream.send_replace(vec![stub.address].into());
    let circle = async {
        let (sent, from) = stub.next_udp().await;
        let got = harness.ask_udp(&sent).await;
        stub.reply_udp(&got, from).await;
    };
    let (got, ()) = tokio::join!(harness.ask_udp(&packet), circle);
    assert_eq!(line_of(&got), "SERVFAIL");
    assert!(harness.server.counters().snapshot().upstream.queries <= 3);
}

#[tokio::test]
async fn domain_uses_its_own_servers() {
    let (public, own) = (Stub::start(), Stub::start());
    let harness = Harness::start(without_timeouts(), Vec::new());
    let mut resolvers = weft_dns::Resolvers::from(vec![public.address]);
    resolvers.domains.insert("work.example".parse().unwrap(), vec![own.address]);
    harness.upstream.send_replace(resolvers);
    for (name, server) in [("db.Work.example", &own), ("example", &public)] {
        let packet = query(name, Rtype::A);
        let (got, _) =
            tokio::join!(harness.ask_udp(&packet), server.serve_udp(|q| reply(q, Rcode::NOERROR)));
        assert_eq!(line_of(&got), "192.0.2.1", "{name}");
    }
}

#[tokio::test]
async fn first_failure_is_returned_when_all_fail() {
    let (first, second) = (Stub::start(), Stub::start());
    let harness = Harness::start(without_timeouts(), vec![first.address, second.address]);
    let packet = query("example.com", Rtype::A);
    let (got, _, _) = tokio::join!(
        harness.ask_udp(&packet),
        first.serve_udp(|query| reply(query, Rcode::REFUSED)),
        second.serve_udp(|query| reply(query, Rcode::SERVFAIL)),
    );
    assert_eq!(line_of(&got), "REFUSED");
}

#[tokio::test]
async fn unanswered_query_fails_after_two_rounds() {
    let stub = Stub::start();
    let harness = Harness::start(short_timeouts(), vec![stub.address]);
    let got = harness.ask_udp(&query_with_edns("example.com", Rtype::A, 1232, 0)).await;
    assert_eq!(line_of(&got), "SERVFAIL");
    assert!(Message::from_slice(&got).unwrap().opt().is_some());
    assert_eq!(harness.counts().failed, 1);
    // Each of the two rounds sends a separate query.
    assert_eq!(harness.server.counters().snapshot().upstream.timeouts, 2);
    let sent = [stub.next_udp().await.0, stub.next_udp().await.0];
    assert_eq!(sent[0][2..], sent[1][2..]);
}

#[tokio::test]
async fn missing_upstream_gives_nxdomain() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![]);
    let packet = query("example.com", Rtype::A);
    // The answer has no SOA record, so it is not cached.
    assert_eq!(line_of(&harness.ask_udp(&packet).await), "NXDOMAIN");
    assert_eq!(harness.server.counters().snapshot().upstream.without_server, 1);
    let implied = weft_dns::Resolvers { is_implied: true, ..vec![CLOSED].into() };
    harness.upstream.send_replace(implied);
    assert_eq!(line_of(&harness.ask_udp(&packet).await), "NXDOMAIN");

    harness.upstream.send_replace(vec![stub.address].into());
    let (got, _) = tokio::join!(
        harness.ask_udp(&packet),
        stub.serve_udp(|query| reply(query, Rcode::NOERROR)),
    );
    assert_eq!(line_of(&got), "192.0.2.1");
}

#[tokio::test]
async fn queries_over_client_limit_are_queued() {
    let stub = Stub::start();
    let queries = Share { per_port: 1, waiting: 1, total: 10 };
    let upstream = UpstreamLimits { queries, ..without_timeouts().upstream };
    let harness = Harness::start(Config { upstream, ..Config::default() }, vec![stub.address]);
    let [first, second, third] =
        ["a.example", "b.example", "c.example"].map(|n| query(n, Rtype::A));

    let serve = async {
        let (sent, from) = stub.next_udp().await;
        // Local names bypass the limiter.
        assert_eq!(line_of(&harness.ask_udp(&query("web1", Rtype::A)).await), "10.32.0.2");
        assert_eq!(line_of(&harness.ask_udp(&third).await), "SERVFAIL");
        stub.reply_udp(&reply(&sent, Rcode::NOERROR), from).await;
        stub.serve_udp(|query| reply(query, Rcode::NOERROR)).await;
    };
    let (first, second, ()) =
        tokio::join!(harness.ask_udp(&first), harness.ask_udp(&second), serve);
    assert_eq!([line_of(&first), line_of(&second)], ["192.0.2.1", "192.0.2.1"]);
    assert_eq!((harness.counts().delayed, harness.counts().over_limit), (1, 1));
    assert_eq!(harness.server.counters().snapshot().upstream.over_limit, 1);
}

#[tokio::test]
async fn tcp_query_is_forwarded_over_tcp() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![stub.address]);
    let packet = query("example.com", Rtype::A);
    let (got, sent) = tokio::join!(
        harness.ask_tcp(&packet),
        stub.serve_tcp(|query| reply_with(query, Rcode::NOERROR, 200)),
    );
    assert_eq!(records(&got).len(), 200);
    assert_eq!(sent[2..], packet[2..]);
}

#[tokio::test]
async fn oversized_upstream_reply_sets_tc() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![stub.address]);
    let packet = query("example.com", Rtype::A);

    // One server exceeds the payload limit, and the other sets the TC bit itself.
    let oversized = |query: &[u8]| reply_with(query, Rcode::NOERROR, 100);
    let honest = |query: &[u8]| {
        let mut reply = reply_with(query, Rcode::NOERROR, 3);
        reply[2] |= 0x02;
        reply
    };
    let (got, _) = tokio::join!(harness.ask_udp(&packet), stub.serve_udp(oversized));
    assert!(Message::from_slice(&got).unwrap().header().tc());
    assert!(records(&got).is_empty());
    let (got, _) = tokio::join!(harness.ask_udp(&packet), stub.serve_udp(honest));
    assert!(Message::from_slice(&got).unwrap().header().tc());
    assert_eq!(records(&got).len(), 3);
    assert_eq!(harness.counts().truncated, 2);
}
