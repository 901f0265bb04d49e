use std::{net::SocketAddr, sync::atomic::Ordering, time::Duration};

use time::OffsetDateTime;
use weft_gossip::{
    identity::{Grant, Identity, IdentityError},
    quic::{Attempt, FailureReason, JoinError},
};

use crate::cluster::{Agent, Cluster, TIMEOUT};

/// Returns the per-seed failures of a rejected join.
fn attempts(error: JoinError) -> Vec<Attempt> {
    match error {
        JoinError::Refused { attempts, .. } => attempts.0,
        error => panic!("{error}"),
    }
}

/// Asserts that a join failed with `reason` on both sides and left no identity behind. Returns the
/// error texts of the joining node and the issuer.
async fn refused(
    cluster: &Cluster,
    name: &str,
    error: JoinError,
    reason: FailureReason,
) -> (String, String) {
    let joiner = attempts(error).pop().unwrap().failure;
    assert_eq!(joiner.reason, reason, "{joiner}");
    let server = cluster
        .issuer
        .until("failure recorded by the issuer", |carrier| {
            let last = carrier.last_failures();
            last.into_values().map(|l| l.failure).find(|f| f.reason == reason)
        })
        .await;
    let loaded = Identity::load(&cluster.state_dir(name));
    assert!(matches!(loaded, Err(IdentityError::NotInitialised { .. })), "{loaded:?}");
    (joiner.text, server.text)
}

#[tokio::test]
async fn single_use_token_admits_one_node() {
    let cluster = Cluster::start();
    let token = cluster.token();
    let identity = cluster.try_admit("beta", token.clone()).await.unwrap();

    assert_eq!(identity.cluster(), cluster.issuer.identity.cluster());
    assert_eq!(identity.name().as_str(), "beta");
    assert!(identity.issuer().is_none());
    let seeds: Vec<SocketAddr> = vec!["192.0.2.7:6790".parse().unwrap(), cluster.issuer.address()];
    assert_eq!(identity.seeds(), seeds);
    assert_eq!(Identity::load(&cluster.state_dir("beta")).unwrap().node(), identity.node());
    let leftover: Vec<_> = std::fs::read_dir(cluster.state_dir("beta")).unwrap().collect();
    assert_eq!(leftover.len(), 1, "{leftover:?}");

    let error = cluster.try_admit("gamma", token.clone()).await.unwrap_err();
    let (joiner, server) = refused(&cluster, "gamma", error, FailureReason::TokenUsedUp).await;
    for text in [joiner, server] {
        assert!(
            text.contains(&token.id.to_string()) && text.contains("weft token create"),
            "{text}"
        );
    }
}

#[tokio::test]
async fn second_join_is_rejected() {
    let cluster = Cluster::start();
    let token = cluster.token_of(Grant { uses: 2, ..Grant::default() });
    cluster.try_admit("beta", token.clone()).await.unwrap();
    let error = cluster.try_admit("beta", token).await.unwrap_err();
    let text = error.to_string();
    assert!(matches!(error, JoinError::Identity(IdentityError::Exists { .. })), "{text}");
    assert!(text.contains("already holds node beta") && text.contains("remove"), "{text}");
}

#[tokio::test]
async fn expired_token_error_shows_expiry() {
    let cluster = Cluster::start();
    let token = cluster.token();
    cluster.issuer.clock_error.store(2 * 3600, Ordering::Relaxed);
    let error = cluster.try_admit("beta", token).await.unwrap_err();
    let (joiner, server) = refused(&cluster, "beta", error, FailureReason::TokenExpired).await;
    assert!(joiner.contains("expired at") && server.contains("expired at"), "{joiner} / {server}");
}

#[tokio::test]
async fn removed_token_is_unknown() {
    let cluster = Cluster::start();
    let token = cluster.token();
    assert!(cluster.issuing().tokens.remove(token.id, OffsetDateTime::now_utc()).unwrap());
    let error = cluster.try_admit("beta", token).await.unwrap_err();
    refused(&cluster, "beta", error, FailureReason::TokenUnknown).await;
}

#[tokio::test]
async fn foreign_token_error_names_both_clusters() {
    let (ours, theirs) = (Cluster::start(), Cluster::start());
    let mut token = theirs.token();
    token.seeds = vec![ours.issuer.address()];
    let error = ours.try_admit("beta", token).await.unwrap_err();
    let (joiner, server) = refused(&ours, "beta", error, FailureReason::WrongCluster).await;
    for text in [joiner, server] {
        for cluster in [&ours, &theirs] {
            let id = cluster.issuer.identity.cluster().to_string();
            assert!(text.contains(&id), "{text}");
        }
    }
}

#[tokio::test]
async fn ca_fingerprint_mismatch_is_rejected() {
    let cluster = Cluster::start();
    let mut token = cluster.token();
    token.authority[0] ^= 1;
    let expected = hex::encode(token.authority);
    let error = cluster.try_admit("beta", token).await.unwrap_err();
    let (joiner, server) = refused(&cluster, "beta", error, FailureReason::WrongAuthority).await;
    assert!(joiner.contains(&expected) && server.contains(&expected), "{joiner} / {server}");
}

#[tokio::test]
async fn clock_skew_error_shows_both_times() {
    let day = time::Duration::days(1);
    for (offset, name) in [(-day, "behind"), (60 * day, "ahead")] {
        let cluster = Cluster::start();
        let token = cluster.token();
        let mut join = cluster.join(name, token.clone());
        join.now += offset;
        let joiner_date = join.now.date().to_string();
        let error = Box::pin(join.run()).await.unwrap_err();
        let (joiner, server) = refused(&cluster, name, error, FailureReason::Clock).await;
        for text in [joiner, server] {
            assert!(text.contains(&joiner_date) && text.contains("valid from"), "{text}");
        }
        let left = cluster.issuing().tokens.list(OffsetDateTime::now_utc());
        assert_eq!(left[&token.id].uses_left, 1, "a rejected join must not consume the token");
    }
}

#[tokio::test]
async fn issuer_rejects_clock_outside_new_certificate() {
    let cluster = Cluster::start();
    // The issuer's clock is two hours ahead. Its existing certificate is still valid for the
    // joining node, but a new certificate, backdated by only one hour, would not be valid yet.
    cluster.issuer.clock_error.store(2 * 3600, Ordering::Relaxed);
    let token = cluster.token_of(Grant { ttl: Duration::from_hours(24), uses: 1 });
    let error = cluster.try_admit("beta", token.clone()).await.unwrap_err();
    let (joiner, server) = refused(&cluster, "beta", error, FailureReason::Clock).await;
    assert!(joiner.contains("the requesting node's clock is at"), "{joiner}");
    assert!(server.contains("the requesting node's clock is at"), "{server}");
    assert_eq!(cluster.issuing().tokens.list(OffsetDateTime::now_utc())[&token.id].uses_left, 1);
}

#[tokio::test]
async fn seeds_share_the_requested_port_unless_it_is_taken() {
    let cluster = Cluster::start();
    let bind = || tokio::net::UdpSocket::bind("127.0.0.1:0");
    let silent = [bind().await.unwrap(), bind().await.unwrap()];
    let free = bind().await.unwrap().local_addr().unwrap();
    let mut token = cluster.token();
    token.seeds = silent.iter().map(|seed| seed.local_addr().unwrap()).collect();
    token.seeds.push(cluster.issuer.address());

    let mut join = cluster.join("beta", token);
    join.bind = free;
    let admittance = Box::pin(join.run()).await.unwrap();

    assert_eq!(admittance.seed, cluster.issuer.address());
    for seed in &silent {
        assert_eq!(seed.peek_sender().await.unwrap(), free);
    }

    let mut join = cluster.join("gamma", cluster.token());
    join.bind = cluster.issuer.address();
    Box::pin(join.run()).await.unwrap();
}

#[tokio::test]
async fn unreachable_seed_is_reported_and_skipped() {
    let cluster = Cluster::start();
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut token = cluster.token();
    token.seeds = vec![silent.local_addr().unwrap()];
    let mut join = cluster.join("beta", token.clone());
    join.limit = Duration::from_secs(1);
    let text = Box::pin(join.run()).await.unwrap_err().to_string();

    let named = format!("{}: no response within 1.0 s", token.seeds[0]);
    assert!(text.contains(&named), "{text}");

    token.seeds.push(cluster.issuer.address());
    let mut join = cluster.join("beta", token);
    // The first seed never times out, so the join must try the second in the meantime.
    join.limit = Duration::from_hours(1);
    tokio::time::timeout(TIMEOUT, Box::pin(join.run())).await.unwrap().unwrap();
}

#[tokio::test]
async fn non_issuer_seed_rejects_join() {
    let cluster = Cluster::start();
    let beta = cluster.member("beta").await;
    let mut token = cluster.token();
    token.seeds = vec![beta.address()];
    let error = cluster.try_admit("gamma", token).await.unwrap_err();
    let failure = attempts(error).pop().unwrap().failure;
    assert_eq!(failure.reason, FailureReason::NotIssuer, "{failure}");
}

#[tokio::test]
async fn duplicate_name_is_rejected() {
    let cluster = Cluster::start();
    cluster.taken.lock().unwrap().insert("beta".to_owned());
    let token = cluster.token();
    let error = cluster.try_admit("beta", token.clone()).await.unwrap_err();
    let (joiner, server) = refused(&cluster, "beta", error, FailureReason::NameTaken).await;
    assert!(joiner.contains("as beta") && server.contains("a live member"), "{joiner} / {server}");
    cluster.try_admit("gamma", token).await.unwrap();
}

#[tokio::test]
async fn join_is_refused_by_its_addresses_and_keeps_the_token() {
    let cluster = Cluster::start_with(|config| {
        config.admission.as_mut().unwrap().admit_addresses =
            std::sync::Arc::new(|addresses| match addresses {
                [_source] => Ok(()),
                _ => Err(format!("{addresses:?}")),
            });
    });
    let token = cluster.token();
    let mut join = cluster.join("beta", token.clone());
    join.addresses = vec![[203, 0, 113, 2].into()];

    let failure = attempts(join.run().await.unwrap_err()).pop().unwrap().failure;

    assert_eq!(failure.reason, FailureReason::ClearText);
    assert!(failure.text.ends_with("[203.0.113.2, 127.0.0.1]"), "{failure}");
    cluster.try_admit("beta", token).await.unwrap();
}

#[tokio::test]
async fn concurrent_joins_cannot_share_name() {
    let cluster = Cluster::start();
    let token = cluster.token_of(Grant { uses: 2, ..Grant::default() });
    let (mut one, mut other) = (cluster.join("beta", token.clone()), cluster.join("beta", token));
    one.state_dir = cluster.state_dir("one");
    other.state_dir = cluster.state_dir("other");
    let outcomes = tokio::join!(Box::pin(one.run()), Box::pin(other.run()));
    let error = match outcomes {
        (Ok(_), Err(error)) | (Err(error), Ok(_)) => error,
        both => panic!("exactly one join must succeed: {both:?}"),
    };
    assert_eq!(attempts(error).pop().unwrap().failure.reason, FailureReason::NameTaken);
}

#[tokio::test]
async fn cancelled_join_leaves_no_partial_identity() {
    let cluster = Cluster::start();
    let token = cluster.token();
    let (mut killed, mut joined) = (0, None);
    for step in 0..200_u64 {
        let limit = Duration::from_micros(150 * step);
        match tokio::time::timeout(limit, cluster.try_admit("beta", token.clone())).await {
            Err(_) => {
                killed += 1;
                match Identity::load(&cluster.state_dir("beta")) {
                    Err(IdentityError::NotInitialised { .. }) => {}
                    other => panic!("partial identity after cancelling at {limit:?}: {other:?}"),
                }
            }
            Ok(outcome) => {
                joined = Some(outcome.unwrap());
                break;
            }
        }
    }
    // The single-use token must still work, although cancelled attempts may have consumed it.
    let identity = match joined {
        Some(identity) => identity,
        None => cluster.try_admit("beta", token).await.unwrap(),
    };
    assert!(killed > 3, "{killed}");
    let beta = Agent::start(identity);
    beta.send(&cluster.issuer, "hello");
    assert_eq!(cluster.issuer.recv().await.from, beta.node());
}
