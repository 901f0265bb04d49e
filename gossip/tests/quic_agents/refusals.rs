use std::time::Duration;

use tokio::net::UdpSocket;
use weft_gossip::{identity::PublicKey, quic::FailureReason};

use crate::{
    cluster::Cluster,
    unknown_peer::{UnknownPeer, exchange_no_statements},
};

fn key() -> rcgen::KeyPair {
    rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap()
}

fn public(key: &rcgen::KeyPair) -> PublicKey {
    PublicKey::from(<[u8; 32]>::try_from(key.public_key_raw()).unwrap())
}

#[tokio::test]
async fn foreign_certificates_are_rejected() {
    let cluster = Cluster::start();
    let own = cluster.issuer.identity.cluster();
    let key = key();
    let node = public(&key).node_id();
    let cases = [
        (format!("spiffe://{own}/node/{}", "0".repeat(32)), "weft/2", FailureReason::Certificate),
        (format!("spiffe://{}/node/{node}", "0".repeat(32)), "weft/2", FailureReason::WrongCluster),
        ("https://example.org/".to_owned(), "weft/2", FailureReason::Certificate),
        (
            format!("weft-join://{}/{}", "0".repeat(16), "0".repeat(64)),
            "weft-join/1",
            FailureReason::TokenUnknown,
        ),
    ];
    for (uri, alpn, reason) in cases {
        let unknown = UnknownPeer::named(&uri, &key, alpn.as_bytes());
        let text = unknown.refusal(cluster.issuer.address()).await;
        assert!(text.contains(reason.code()), "{uri}: {text}");
        let noted = cluster.issuer.failure_with(unknown.address()).await;
        assert_eq!(noted.reason, reason, "{uri}: {noted}");
    }
    assert!(cluster.issuer.carrier.peers().is_empty());
}

#[tokio::test]
async fn self_signed_certificate_is_rejected_after_statement_exchange() {
    let cluster = Cluster::start();
    let key = key();
    let node = public(&key).node_id();
    let uri = format!("spiffe://{}/node/{node}", cluster.issuer.identity.cluster());
    let unknown = UnknownPeer::named(&uri, &key, b"weft/2");

    let connection = unknown.connect(cluster.issuer.address()).await.unwrap();
    exchange_no_statements(&connection).await;

    let text = connection.closed().await.to_string();
    assert!(text.contains(FailureReason::WrongAuthority.code()), "{text}");
    let noted = cluster.issuer.failure_with(unknown.address()).await;
    assert_eq!(noted.reason, FailureReason::WrongAuthority, "{noted}");
    assert!(cluster.issuer.carrier.peers().is_empty());
}

#[tokio::test]
async fn server_rejection_names_both_clusters() {
    let (ours, theirs) = (Cluster::start(), Cluster::start());
    let foreign = theirs.issuer.identity.cluster();
    let key = key();
    let uri = format!("spiffe://{foreign}/node/{}", public(&key).node_id());
    let text = UnknownPeer::named(&uri, &key, b"weft/2").refusal(ours.issuer.address()).await;
    for cluster in [foreign, ours.issuer.identity.cluster()] {
        assert!(text.contains(&cluster.to_string()), "{text}");
    }
}

#[tokio::test]
async fn missing_certificate_or_wrong_alpn_is_rejected() {
    let cluster = Cluster::start();
    let bare = UnknownPeer::new(None, b"weft/2");
    bare.refusal(cluster.issuer.address()).await;
    let noted = cluster.issuer.failure_with(bare.address()).await;
    assert_eq!(noted.reason, FailureReason::NoCertificate, "{noted}");

    for alpn in ["h3", "weft/1"] {
        let foreign = UnknownPeer::new(None, alpn.as_bytes());
        foreign.refusal(cluster.issuer.address()).await;
        let noted = cluster.issuer.failure_with(foreign.address()).await;
        assert_eq!(noted.reason, FailureReason::Protocol, "{alpn}: {noted}");
    }
}

#[tokio::test]
async fn only_the_post_quantum_key_exchange_is_accepted() {
    use rustls::crypto::{CryptoProvider, aws_lc_rs};

    let cluster = Cluster::start();
    for &group in aws_lc_rs::ALL_KX_GROUPS {
        let provider = CryptoProvider { kx_groups: vec![group], ..aws_lc_rs::default_provider() };
        let peer = UnknownPeer::with_provider(provider, None, b"weft/2");

        // The client finishes its handshake before the server misses the certificate.
        let has_agreed = peer.connect(cluster.issuer.address()).await.is_ok();

        let name = group.name();
        assert_eq!(has_agreed, name == rustls::NamedGroup::X25519MLKEM768, "{name:?}");
    }
}

#[tokio::test]
async fn join_proof_is_rejected_with_another_key() {
    let cluster = Cluster::start();
    let token = cluster.token();
    let (joiner, thief) = (key(), key());
    let proof = hex::encode(token.secret.key().prove(&public(&joiner)));
    let uri = format!("weft-join://{}/{proof}", token.id);

    let stolen = UnknownPeer::named(&uri, &thief, b"weft-join/1");
    let text = stolen.refusal(cluster.issuer.address()).await;
    assert!(text.contains(FailureReason::TokenUnknown.code()), "{text}");
    let honest = UnknownPeer::named(&uri, &joiner, b"weft-join/1");
    honest.connect(cluster.issuer.address()).await.unwrap();
}

#[tokio::test]
async fn revoked_key_cannot_rejoin() {
    let cluster = Cluster::start();
    let token = cluster.token();
    let removed = key();
    let node = public(&removed).node_id();
    cluster.issuer.revoked.send_replace([node].into());
    let proof = hex::encode(token.secret.key().prove(&public(&removed)));
    let uri = format!("weft-join://{}/{proof}", token.id);
    let text =
        UnknownPeer::named(&uri, &removed, b"weft-join/1").refusal(cluster.issuer.address()).await;
    assert!(text.contains(FailureReason::Revoked.code()), "{text}");
}

#[tokio::test]
async fn joiner_cannot_act_as_member() {
    let cluster = Cluster::start();
    let token = cluster.token();
    let joiner = key();
    let proof = hex::encode(token.secret.key().prove(&public(&joiner)));
    let uri = format!("weft-join://{}/{proof}", token.id);

    let text = UnknownPeer::named(&uri, &joiner, b"weft/2").refusal(cluster.issuer.address()).await;
    assert!(text.contains(FailureReason::Certificate.code()), "{text}");

    let unknown = UnknownPeer::named(&uri, &joiner, b"weft-join/1");
    let connection = unknown.connect(cluster.issuer.address()).await.unwrap();
    connection.send_datagram("gossip".into()).unwrap();
    if let Ok(mut stream) = connection.open_uni().await {
        // Ignore write errors, because the server may already have stopped the stream.
        let _ = stream.write_all(&[1; 100]).await;
        let _ = stream.finish();
    }
    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    // Exceed the request size limit, so that the server stops reading.
    let _ = send.write_all(&[b' '; 10_000]).await;
    let _ = send.finish();
    let answer = receive.read_to_end(4096).await.unwrap();
    assert!(String::from_utf8_lossy(&answer).contains("refused"), "{answer:?}");
    assert!(cluster.issuer.carrier.peers().is_empty());
    assert_eq!(cluster.issuer.carrier.traffic().received_messages(), 0);
    assert_eq!(cluster.issuing().tokens.list(time::OffsetDateTime::now_utc()).len(), 1);
}

#[tokio::test]
async fn oversized_stream_is_stopped_without_disconnect() {
    let cluster = Cluster::start();
    let identity = cluster.admit("beta").await;
    let key = rcgen::KeyPair::from_pkcs8_pem_and_sign_algo(
        &identity.key().to_pem(),
        &rcgen::PKCS_ED25519,
    )
    .unwrap();
    let chain = vec![identity.certificate().der().clone()];
    let turned = UnknownPeer::new(Some((chain, &key)), b"weft/2");
    let connection = turned.connect(cluster.issuer.address()).await.unwrap();
    exchange_no_statements(&connection).await;

    let mut stream = connection.open_uni().await.unwrap();
    let endless = vec![1; 8 << 20];
    let error = stream.write_all(&endless).await.unwrap_err();
    assert!(matches!(error, quinn::WriteError::Stopped(_)), "{error}");
    let counted =
        |c: &weft_gossip::quic::QuicCarrier| (c.traffic().dropped_oversized == 1).then_some(());
    cluster.issuer.until("counted", counted).await;

    let mut unknown = connection.open_uni().await.unwrap();
    unknown.write_all(b"\xffof a newer kind").await.unwrap();
    unknown.finish().unwrap();
    let mut stream = connection.open_uni().await.unwrap();
    stream.write_all(b"\x01short").await.unwrap();
    stream.finish().unwrap();
    let received = cluster.issuer.recv().await;
    assert_eq!((received.from, &received.message[..]), (identity.node(), &b"short"[..]));
}

#[tokio::test]
async fn garbage_packets_are_not_amplified() {
    let cluster = Cluster::start();
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.connect(cluster.issuer.address()).await.unwrap();
    let mut sent = 0;
    for seed in 0..400_u64 {
        let packet = garbage(seed);
        sent += packet.len();
        socket.send(&packet).await.unwrap();
    }

    let beta = cluster.member("beta").await;
    beta.send(&cluster.issuer, "hello");
    cluster.issuer.recv().await;

    let mut received = 0;
    let mut buffer = [0; 65_536];
    while let Ok(Ok(length)) =
        tokio::time::timeout(Duration::from_millis(100), socket.recv(&mut buffer)).await
    {
        received += length;
    }
    assert!(received <= sent, "received {received} bytes in response to {sent}");
    assert_eq!(cluster.issuer.carrier.peers().len(), 1);
}

#[tokio::test]
async fn spoofed_initial_packet_is_not_amplified() {
    let cluster = Cluster::start();
    // Capture a valid Initial packet, then replay it from an address that never completes the
    // handshake.
    let catcher = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let unknown = UnknownPeer::new(None, b"weft/2");
    let target = catcher.local_addr().unwrap();
    let mut first = [0; 2048];
    let length = tokio::select! {
        _ = unknown.connect(target) => panic!("the capture socket never responds"),
        caught = catcher.recv(&mut first) => caught.unwrap(),
    };
    let spoofed = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    spoofed.send_to(&first[..length], cluster.issuer.address()).await.unwrap();

    let mut buffer = [0; 65_536];
    let mut received = tokio::time::timeout(crate::cluster::TIMEOUT, spoofed.recv(&mut buffer))
        .await
        .unwrap()
        .unwrap();
    while let Ok(Ok(more)) =
        tokio::time::timeout(Duration::from_secs(1), spoofed.recv(&mut buffer)).await
    {
        received += more;
    }
    assert!((1..length).contains(&received), "received {received} bytes in response to {length}");
}

/// Returns a pseudo-random packet. Depending on `seed`, the packet starts with random bytes, a QUIC
/// long header or a QUIC short header.
fn garbage(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    let length = [1, 20, 40, 600, 1200, 1400][seed as usize % 6];
    let mut packet: Vec<u8> = (0..length).map(|_| next()).collect();
    match seed % 4 {
        0 => {}
        1 => packet[0] = 0xc3,
        2 => packet[0] = 0x43,
        _ => {
            let head = [0xc3, 0, 0, 0, 1, 8];
            let take = packet.len().min(head.len());
            packet[..take].copy_from_slice(&head[..take]);
        }
    }
    packet
}
