use std::{assert_matches, collections::BTreeSet, sync::Arc, time::Duration};

use domain::base::{Message, Rtype, iana::Rcode};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use weft_dns::{Config, Fallback, ListenError, Share, TcpLimits, UpstreamLimits};

use crate::{fixture::*, harness::*};

#[tokio::test]
async fn udp_and_tcp_queries_are_counted() {
    let harness = Harness::start(without_timeouts(), vec![]);
    for (name, expected) in [
        ("web1", "10.32.0.2"),
        ("nope.weft.internal", "NXDOMAIN weft.internal"),
        ("weft.internal", "NODATA weft.internal"),
    ] {
        let packet = query(name, Rtype::A);
        assert_eq!(line_of(&harness.ask_udp(&packet).await), expected);
        assert_eq!(line_of(&harness.ask_tcp(&packet).await), expected);
    }
    let refused = harness.ask_udp(&query("weft.internal", Rtype::AXFR)).await;
    assert_eq!(line_of(&refused), "REFUSED");

    let counts = harness.counts();
    let seen = (counts.answered, counts.nxdomain, counts.nodata, counts.refused);
    assert_eq!(seen, (2, 2, 2, 1), "{counts:?}");
}

#[tokio::test]
async fn directory_update_applies_to_next_query() {
    let harness = Harness::start(without_timeouts(), vec![]);
    let packet = query("later.app.weft.internal", Rtype::A);
    assert_eq!(line_of(&harness.ask_udp(&packet).await), "NXDOMAIN weft.internal");

    harness.directory.send_modify(|directory| {
        let later = weft_dns::Entry::member(&endpoint(0x61, "later", &["10.32.0.61"]));
        let app = names("app", false, &["10.32.0.0/24"], vec![later]);
        Arc::make_mut(directory).networks.insert(network(APP), app);
    });
    assert_eq!(line_of(&harness.ask_udp(&packet).await), "10.32.0.61");
}

#[tokio::test]
async fn query_waits_for_an_expected_container_until_the_timeout() {
    let harness = Harness::start(without_timeouts(), vec![]);
    harness.server.expected().set([(network(APP), ["web1".to_owned()].into())].into());
    let ask = async |name| {
        let start = tokio::time::Instant::now();
        assert_eq!(line_of(&harness.ask_udp(&query(name, Rtype::A)).await), "10.32.0.2", "{name}");
        assert!(start.elapsed() >= Duration::from_secs(2), "{name}");
    };
    tokio::join!(ask("WEB1"), ask("web1.app"), ask("web1.app.weft.internal"));
}

#[tokio::test]
async fn truncated_answer_is_complete_over_tcp() {
    let harness = Harness::start(without_timeouts(), vec![]);
    harness.directory.send_modify(|directory| {
        let name = "web".parse().unwrap();
        let backend = |last| {
            weft_dns::Entry::new(vec![Clone::clone(&name)], vec![ip(&format!("10.32.0.{last}"))])
        };
        let app = names("app", false, &["10.32.0.0/24"], (2..102).map(backend).collect());
        Arc::make_mut(directory).networks.insert(network(APP), app);
    });
    let packet = query("web", Rtype::A);
    let by_udp = harness.ask_udp(&packet).await;
    assert!(Message::from_slice(&by_udp).unwrap().header().tc());

    // One client opens more connections than it may have active.
    for reply in futures::future::join_all((0..100).map(|_| harness.ask_tcp(&packet))).await {
        assert_eq!(records(&reply).into_iter().collect::<BTreeSet<_>>().len(), 100);
    }
    assert_eq!(harness.counts().truncated, 1);
}

#[tokio::test]
async fn fragmented_pipelined_queries_are_answered() {
    let harness = Harness::start(without_timeouts(), vec![]);
    let mut stream = harness.connect().await;
    let packet = query("web1", Rtype::A);
    let frame = [(packet.len() as u16).to_be_bytes().as_slice(), &packet].concat();
    let stream_of_bytes = frame.repeat(50);
    // The chunk boundaries fall inside the length prefix, the header and the question.
    for piece in stream_of_bytes.chunks(frame.len() + 1) {
        stream.write_all(piece).await.unwrap();
        stream.flush().await.unwrap();
    }
    stream.shutdown().await.unwrap();
    for _ in 0..50 {
        assert_eq!(line_of(&read_frame(&mut stream).await.unwrap()), "10.32.0.2");
    }
    assert_eq!(
        read_frame(&mut stream).await,
        None,
        "the connection should close after the last answer"
    );
}

#[tokio::test]
async fn slow_upstream_does_not_block_pipeline() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![stub.address]);
    let mut stream = harness.connect().await;
    write_frame(&mut stream, &query("example.com", Rtype::A)).await;
    write_frame(&mut stream, &query("web1", Rtype::A)).await;
    assert_eq!(line_of(&read_frame(&mut stream).await.unwrap()), "10.32.0.2");

    stream.shutdown().await.unwrap();
    stub.serve_tcp(|query| reply(query, Rcode::NOERROR)).await;
    assert_eq!(line_of(&read_frame(&mut stream).await.unwrap()), "192.0.2.1");
}

#[tokio::test]
async fn trickling_connection_times_out() {
    let idle = Duration::from_millis(100);
    let tcp = TcpLimits { idle, ..TcpLimits::default() };
    let harness = Harness::start(Config { tcp, ..Config::default() }, vec![]);

    let mut silent = harness.connect().await;
    assert_eq!(read_frame(&mut silent).await, None);

    let (mut read, mut write) = harness.connect().await.into_split();
    let mut closed = [0; 1];
    let mut drip = tokio::time::interval(idle / 10);
    let ended = within(async {
        loop {
            tokio::select! {
                end = read.read(&mut closed) => return end,
                // Announce a 64 KiB message, then send it one byte at a time.
                _ = drip.tick() => drop(write.write_all(&[0xff]).await),
            }
        }
    });
    assert_matches!(ended.await, Ok(0) | Err(_));
}

#[tokio::test]
async fn pending_query_suspends_idle_timeout() {
    let (silent, good) = (Stub::start(), Stub::start());
    let config = Config {
        tcp: TcpLimits { idle: Duration::from_secs(1), ..TcpLimits::default() },
        upstream: UpstreamLimits { attempt: Duration::from_secs(2), ..without_timeouts().upstream },
        ..Config::default()
    };
    let harness = Harness::start(config, vec![silent.address, good.address]);
    let packet = query("example.com", Rtype::A);
    let (got, _) = tokio::join!(
        harness.ask_tcp(&packet),
        good.serve_tcp(|query| reply(query, Rcode::NOERROR)),
    );
    assert_eq!(line_of(&got), "192.0.2.1");
    assert_eq!(harness.server.counters().snapshot().upstream.timeouts, 1);
}

#[tokio::test]
async fn connections_over_client_limit_are_queued() {
    let connections = Share { per_port: 2, waiting: 1, total: 10 };
    let tcp = TcpLimits { connections, ..TcpLimits::default() };
    let harness = Harness::start(Config { tcp, ..Config::default() }, vec![]);
    let packet = query("web1", Rtype::A);

    let mut held = [harness.connect().await, harness.connect().await];
    for stream in &mut held {
        write_frame(stream, &packet).await;
        assert!(read_frame(stream).await.is_some());
    }
    let mut next = harness.connect().await;
    write_frame(&mut next, &packet).await;
    let mut beyond = harness.connect().await;
    assert_eq!(read_frame(&mut beyond).await, None);
    assert_eq!(harness.counts().connections_refused, 1);
    // The connection limit does not affect UDP queries.
    assert_eq!(line_of(&harness.ask_udp(&packet).await), "10.32.0.2");

    drop(held);
    assert_eq!(line_of(&read_frame(&mut next).await.unwrap()), "10.32.0.2");
    assert_eq!(harness.counts().connections_delayed, 1);
}

#[tokio::test]
async fn non_queries_are_dropped_and_counted() {
    let harness = Harness::start(without_timeouts(), vec![]);
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&[1, 2, 3], harness.address).await.unwrap();
    let mut response = query("web1", Rtype::A);
    response[2] |= 0x80;
    socket.send_to(&response, harness.address).await.unwrap();
    harness.counted(|counts| counts.dropped == 2).await;

    let mut stream = harness.connect().await;
    write_frame(&mut stream, &[0; 3]).await;
    assert_eq!(read_frame(&mut stream).await, None);
}

#[tokio::test]
async fn unlisten_closes_all_sockets() {
    let mut harness = Harness::start(without_timeouts(), vec![]);
    let (udp, tcp) = socket_pair();
    let other = harness.server.listen(network(BACK), udp, tcp).unwrap();
    assert_eq!(harness.server.listening().count(), 2);
    let mut stream = harness.connect().await;

    within(harness.server.unlisten(network(APP))).await;
    assert_eq!(read_frame(&mut stream).await, None);
    let udp = std::net::UdpSocket::bind(harness.address).unwrap();
    assert!(!harness.server.counters().snapshot().networks.contains_key(&network(APP)));

    let still = within(ask_udp(other, &query("cache", Rtype::A))).await;
    assert_eq!(line_of(&still), "10.33.0.5");

    // The address can be reused for a new listener.
    let tcp = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    tcp.set_reuse_address(true).unwrap();
    tcp.bind(&harness.address.into()).unwrap();
    tcp.listen(16).unwrap();
    harness.server.listen(network(APP), udp, tcp.into()).unwrap();
    assert_eq!(line_of(&harness.ask_udp(&query("web1", Rtype::A)).await), "10.32.0.2");
}

#[tokio::test]
async fn sandbox_listener_ignores_source_address() {
    let mut harness = Harness::start(without_timeouts(), vec![]);
    let packet = query("db", Rtype::A);
    assert_eq!(line_of(&harness.ask_udp(&packet).await), "10.32.0.9");

    let [both, one] = ["10.32.0.7", "10.32.0.3"].map(|address| {
        let (udp, tcp) = socket_pair();
        harness.server.listen_in_sandbox(network(APP), ip(address), Vec::new(), udp, tcp).unwrap()
    });
    assert_eq!(line_of(&within(ask_udp(both, &packet)).await), "10.33.0.9");
    assert_eq!(line_of(&within(ask_udp(one, &packet)).await), "10.32.0.9");

    within(harness.server.unlisten_in_sandbox(network(APP), ip("10.32.0.7"))).await;
    drop(std::net::UdpSocket::bind(both).unwrap());
    assert_eq!(line_of(&within(ask_udp(one, &packet)).await), "10.32.0.9");
    assert_eq!(line_of(&harness.ask_udp(&packet).await), "10.32.0.9");
}

#[tokio::test]
async fn sandbox_resolver_is_used_on_internal_network() {
    let (host, own) = (Stub::start(), Stub::start());
    let mut harness = Harness::start(without_timeouts(), vec![host.address]);
    let to = own.address;
    let fallback = Fallback {
        udp: Arc::new(move || {
            Box::pin(async move {
                let socket = std::net::UdpSocket::bind("127.0.0.1:0")?;
                socket.connect(to)?;
                Ok(socket)
            })
        }),
        tcp: Arc::new(move || Box::pin(async move { std::net::TcpStream::connect(to) })),
    };
    let (udp, tcp) = socket_pair();
    let server = &mut harness.server;
    let sandbox = server
        .listen_in_sandbox(network(VAULT), ip("10.34.0.2"), vec![fallback], udp, tcp)
        .unwrap();

    assert_eq!(line_of(&within(ask_udp(sandbox, &query("safe", Rtype::A))).await), "10.34.0.2");
    let packet = query("example.com", Rtype::A);
    let answer = |query: &[u8]| reply(query, Rcode::NOERROR);
    let (got, _) = tokio::join!(within(ask_udp(sandbox, &packet)), own.serve_udp(answer));
    assert_eq!(line_of(&got), "192.0.2.1");
    let by_tcp = async {
        let mut stream = within(TcpStream::connect(sandbox)).await.unwrap();
        write_frame(&mut stream, &packet).await;
        read_frame(&mut stream).await.expect("the server should answer")
    };
    let (got, _) = tokio::join!(by_tcp, own.serve_tcp(answer));
    assert_eq!(line_of(&got), "192.0.2.1");
}

#[tokio::test]
async fn duplicate_listener_is_rejected() {
    let mut harness = Harness::start(without_timeouts(), vec![]);
    let (udp, tcp) = socket_pair();
    let twin = (udp.try_clone().unwrap(), tcp.try_clone().unwrap());
    harness.server.listen(network(APP), udp, tcp).unwrap();
    let again = harness.server.listen(network(APP), twin.0, twin.1);
    assert!(matches!(again, Err(ListenError::Served { .. })), "{again:?}");
}

#[tokio::test]
async fn cancellation_stops_all_tasks() {
    let stub = Stub::start();
    let harness = Harness::start(without_timeouts(), vec![stub.address]);
    let mut stream = harness.connect().await;
    write_frame(&mut stream, &query("example.com", Rtype::A)).await;
    let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(&query("example.org", Rtype::A), harness.address).await.unwrap();
    stub.next_udp().await;

    harness.cancel.cancel();
    harness.tracker.close();
    within(harness.tracker.wait()).await;
    assert_eq!(read_frame(&mut stream).await, None);
}
