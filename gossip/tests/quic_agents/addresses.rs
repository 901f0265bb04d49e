//! Peers with several addresses, with the local node's address, or far away.

use std::time::Duration;

use weft_gossip::{Carrier as _, quic::FailureReason};

use crate::{
    cluster::Cluster,
    gateway::{Gateway, Sink},
};

#[tokio::test]
async fn dialling_own_address_is_not_reported_as_clone() {
    let cluster = Cluster::start();
    let (issuer, beta) = (&cluster.issuer, cluster.admit("beta").await.node());
    issuer.carrier.send_to(beta, issuer.address(), "hello".into());
    let failure = issuer.failure_with(issuer.address()).await;
    assert_eq!(failure.reason, FailureReason::Timeout, "{failure}");
    assert!(!issuer.carrier.failures().contains_key(&FailureReason::OwnIdentity));
}

#[tokio::test]
async fn public_address_is_dialled_if_advertised_one_is_unreachable() {
    let cluster = Cluster::start();
    let (issuer, beta, black_hole) = (&cluster.issuer, cluster.member("beta").await, Sink::open());
    beta.carrier.introduce(issuer.node(), black_hole.address());
    beta.carrier.set_public_addresses([(issuer.node(), vec![issuer.address()])].into());
    beta.carrier.send_to(issuer.node(), black_hole.address(), "hello".into());
    assert_eq!(&issuer.recv().await.message[..], b"hello");
}

#[tokio::test]
async fn connection_moves_from_public_to_advertised_address() {
    let nat = Gateway::start().await;
    let cluster = Cluster::start_with(|config| nat.place_behind(config));
    let (issuer, beta) = (&cluster.issuer, cluster.member("beta").await);
    beta.send(issuer, "through the public address");
    issuer.recv().await;
    beta.carrier.introduce(issuer.node(), nat.host());
    beta.carrier.set_public_addresses([(issuer.node(), vec![nat.address])].into());
    beta.until("the private address is used", |carrier| {
        (carrier.peers().first()?.address == nat.host()).then_some(())
    })
    .await;
}

#[tokio::test]
async fn agents_connect_over_round_trip_of_two_seconds() {
    let path = Gateway::start().await;
    let cluster = Cluster::start_with(|config| path.place_behind(config));
    let beta = cluster.member("beta").await;
    path.delay(Duration::from_secs(2));
    beta.send(&cluster.issuer, "hello");
    assert_eq!(&cluster.issuer.recv().await.message[..], b"hello");
}
