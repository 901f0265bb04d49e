//! Joins whose request and response travel outside QUIC.

use std::{fs, net::SocketAddr, sync::Arc};

use serde_json::Value;
use weft_gossip::{
    identity::{Identity, Token},
    quic::{CarriedJoin, Failure, FailureReason, JoinError},
};

use crate::cluster::{Agent, Cluster};

const PRIVATE: &str = "10.0.0.2:6790";
const PUBLIC: &str = "203.0.113.2:6790";

#[tokio::test]
async fn issuer_reaches_the_admitted_node() {
    let cluster = Cluster::start();
    let join = begin(&cluster, "beta", cluster.token());

    let response = admit(&cluster, &join.request(), PRIVATE).await.unwrap();
    let beta = Agent::start(join.finish(&response).unwrap());

    cluster.issuer.send(&beta, "hello");
    beta.recv().await;
    assert_eq!(fs::read_dir(cluster.state_dir("beta")).unwrap().count(), 1);
}

#[tokio::test]
async fn token_name_and_dialled_address_are_checked() {
    let cluster = Cluster::start_with(|config| {
        config.admission.as_mut().unwrap().admit_addresses = Arc::new(|addresses| {
            let public: SocketAddr = PUBLIC.parse().unwrap();
            if addresses.contains(&public.ip()) { Err("public".into()) } else { Ok(()) }
        });
    });
    let token = cluster.token();
    let wrong_secret = Token { secret: cluster.token().secret, ..token.clone() };

    for (name, token, address, refusal) in [
        ("beta", &wrong_secret, PRIVATE, Some(FailureReason::TokenUnknown)),
        ("alpha", &token, PRIVATE, Some(FailureReason::NameTaken)),
        ("beta", &token, PUBLIC, Some(FailureReason::ClearText)),
        ("beta", &token, PRIVATE, None),
        ("gamma", &token, PRIVATE, Some(FailureReason::TokenUsedUp)),
    ] {
        let request = begin(&cluster, name, token.clone()).request();
        let outcome = admit(&cluster, &request, address).await;
        assert_eq!(outcome.err().map(|failure| failure.reason), refusal, "{name} at {address}");
    }
}

#[tokio::test]
async fn request_needs_the_signature_of_its_key() {
    let cluster = Cluster::start();
    let token = cluster.token();
    let parsed = |name| -> Value {
        serde_json::from_str(&begin(&cluster, name, token.clone()).request()).unwrap()
    };
    let mut mixed = parsed("beta");
    mixed["certificate"] = parsed("gamma")["certificate"].take();

    let failure = admit(&cluster, &mixed.to_string(), PRIVATE).await.unwrap_err();

    assert!(failure.text.contains("invalid signature"), "{failure}");
}

#[tokio::test]
async fn response_for_another_node_or_cluster_is_refused() {
    let cluster = Cluster::start();
    for issuer in [&cluster, &Cluster::start()] {
        let request = begin(issuer, "gamma", issuer.token()).request();
        let response = admit(issuer, &request, PRIVATE).await.unwrap();

        let error = begin(&cluster, "beta", cluster.token()).finish(&response).unwrap_err();

        assert!(matches!(error, JoinError::InvalidResponse(_)), "{error}");
        assert!(Identity::load(&cluster.state_dir("beta")).is_err());
    }
}

fn begin(cluster: &Cluster, name: &str, token: Token) -> CarriedJoin {
    let mut join = cluster.join(name, token);
    // The issuer has the directory `alpha`.
    if name == "alpha" {
        join.state_dir = cluster.state_dir("namesake");
    }
    CarriedJoin::begin(join).unwrap()
}

async fn admit(cluster: &Cluster, request: &str, address: &str) -> Result<String, Failure> {
    cluster.issuer.carrier.admit_carried(request, address.parse().unwrap()).await
}
