mod carried;
mod endpoints;

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use quinn::Endpoint;
use time::OffsetDateTime;
use tokio::{sync::watch, time::Instant};
use weft_model::Label;

pub use self::carried::CarriedJoin;
use self::endpoints::Endpoints;
use super::{
    connection::SERVER_NAME,
    refusal::{Failure, FailureReason, PeerRefusal},
    request::{self, Admitted, Request},
    timing::Timing,
    tls::{ALPN_JOIN, Presented, certified, client_config, direct},
    trust::{Anchor, TokenTrust},
};
use crate::identity::{
    Certificate, Identity, IdentityError, Membership, PendingKey, Token, refuse_existing,
};

/// Parameters for joining a cluster with a token.
#[derive(Clone, Debug)]
pub struct Join {
    pub token: Token,
    pub state_dir: PathBuf,
    pub name: Label,
    /// Local address to bind. A wildcard address stands for both families. If the port is 0 or
    /// taken, the join uses an ephemeral port.
    pub bind: SocketAddr,
    /// The addresses that the node's agent will advertise.
    pub addresses: Vec<IpAddr>,
    /// The address that the agent will advertise instead, if one of these seeds admits the node.
    pub routed_addresses: BTreeMap<SocketAddr, IpAddr>,
    pub now: OffsetDateTime,
    /// Timeout for the whole join.
    pub limit: Duration,
}

/// The result of a successful join.
#[derive(Debug)]
pub struct Admittance {
    pub identity: Identity,
    /// The seed that admitted this node.
    pub seed: SocketAddr,
}

impl Join {
    /// Requests a certificate from each of the token's seeds in turn, and persists the identity
    /// after the first success. An unresponsive seed delays the next one by at most a second.
    ///
    /// Dropping the future leaves no partial identity. If the interrupted join had already consumed
    /// the token, the join can be repeated from the same state directory until the token expires.
    ///
    /// # Errors
    /// Fails if the state directory already holds an identity, or no seed admits this node. In the
    /// latter case, the error lists the failure for each seed.
    pub async fn run(self) -> Result<Admittance, JoinError> {
        refuse_existing(&self.state_dir)?;
        let pending = PendingKey::obtain(&self.state_dir, self.token.id)?;

        let mut endpoints = Endpoints::new(self.bind, &pending.key);
        let outcome = self.try_seeds(&mut endpoints, &pending).await;
        endpoints.close().await;

        match outcome {
            Ok((seed, membership)) => {
                let identity = membership.store(&self.state_dir, None)?;
                pending.discard()?;
                Ok(Admittance { identity, seed })
            }
            Err(NotAdmitted { attempts, all_finished }) => {
                // Keep the key unless every seed gave a definite rejection. A lost response may
                // have consumed the token, and only the same key can retry.
                let is_rejected = |attempt: &Attempt| is_rejection(attempt.failure.reason);
                if all_finished && attempts.iter().all(is_rejected) {
                    pending.discard()?;
                }
                let attempts = Attempts(attempts);
                Err(JoinError::Refused { token: Box::new(self.token), attempts })
            }
        }
    }

    /// Tries the token's seeds until one admits this node or gives a final rejection.
    ///
    /// The attempts overlap: the next seed is tried as soon as an attempt fails, or after `stagger`
    /// without a result.
    async fn try_seeds(
        &self,
        endpoints: &mut Endpoints,
        pending: &PendingKey,
    ) -> Result<(SocketAddr, Membership), NotAdmitted> {
        let end = Instant::now() + self.limit;
        let mut seeds = self.token.seeds.iter().copied();
        let stagger = SEED_STAGGER.min(self.limit / seeds.len().max(1) as u32);

        let mut running = FuturesUnordered::new();
        let mut attempts = Vec::new();
        loop {
            if let Some(seed) = seeds.next() {
                let left = end.saturating_duration_since(Instant::now());
                let attempt = self.try_seed(endpoints.towards(seed), seed, pending, left);
                running.push(attempt.map(move |result| (seed, result)));
            }

            match tokio::time::timeout(stagger, running.next()).await {
                // No attempt has finished within `stagger`.
                Err(_) => {}
                // Every seed has been tried, and has failed.
                Ok(None) => break,
                Ok(Some((seed, Ok(membership)))) => return Ok((seed, membership)),
                Ok(Some((seed, Err(failure)))) => {
                    let should_stop = is_final(failure.reason);
                    attempts.push(Attempt { seed, failure });
                    if should_stop {
                        break;
                    }
                }
            }
        }
        Err(NotAdmitted { attempts, all_finished: running.is_empty() })
    }

    async fn try_seed(
        &self,
        endpoint: std::io::Result<Endpoint>,
        seed: SocketAddr,
        pending: &PendingKey,
        limit: Duration,
    ) -> Result<Membership, Failure> {
        let endpoint = endpoint.map_err(|error| {
            Failure::new(
                FailureReason::Unreachable,
                format!("failed to bind {}: {error}", self.bind),
            )
        })?;

        let begun = Instant::now();
        let response =
            tokio::time::timeout(limit, self.request_certificate(&endpoint, seed, pending)).await;
        match response {
            Ok(Ok(admitted)) => {
                let mut membership =
                    self.accept(admitted, pending).map_err(|refusal| Failure::from(&refusal))?;
                // Of the token's seeds, add only the one that worked. The token may list several
                // addresses of the issuer, and version 0.1 would mistake connections to two of them
                // for a cloned identity.
                if !membership.seeds.contains(&seed) {
                    membership.seeds.push(seed);
                }
                Ok(membership)
            }
            Ok(Err(failure)) if failure.reason == FailureReason::Timeout => {
                Err(Failure::timeout(begun.elapsed()))
            }
            Ok(Err(failure)) => Err(failure),
            Err(_) => Err(Failure::timeout(limit)),
        }
    }

    async fn request_certificate(
        &self,
        endpoint: &Endpoint,
        seed: SocketAddr,
        pending: &PendingKey,
    ) -> Result<Admitted, Failure> {
        let certificate = Certificate::for_joining(&pending.key, self.token.id, &self.token.secret);
        let (_sender, presented) = watch::channel(certified(&[&certificate], &pending.key));
        let trust = TokenTrust { token: self.token.clone(), now: self.now };
        let config = client_config(
            Arc::new(trust),
            Presented(presented),
            ALPN_JOIN,
            direct(&Timing::default()),
        );
        let connection = endpoint
            .connect_with(config, seed, SERVER_NAME)
            .map_err(|error| Failure::new(FailureReason::Unreachable, error.to_string()))?
            .await?;
        let addresses = match self.routed_addresses.get(&seed) {
            Some(routed) => vec![*routed],
            None => self.addresses.clone(),
        };
        request::enrol(&connection, &self.request(addresses)).await
    }

    fn request(&self, addresses: Vec<IpAddr>) -> Request {
        Request { name: self.name.clone(), clock: self.now.unix_timestamp(), addresses }
    }

    /// Verifies the issuer's response against the token's CA fingerprint and the local key.
    fn accept(&self, admitted: Admitted, pending: &PendingKey) -> Result<Membership, PeerRefusal> {
        let authorities = Certificate::all_from_pem(admitted.authority.as_bytes())?;
        let ca = &authorities[0];
        let certificate = Certificate::from_pem(admitted.certificate.as_bytes())?;

        let trust = TokenTrust { token: self.token.clone(), now: self.now };
        if !trust.accepts(ca) {
            return Err(PeerRefusal::WrongAuthority { ours: self.token.authority });
        }
        let node = Anchor::new([ca]).verify(self.token.cluster, &certificate, self.now)?;
        let own = pending.key.public_key().node_id();
        if node != own {
            return Err(PeerRefusal::ForeignKey { claimed: node, actual: own });
        }

        Ok(Membership {
            cluster: self.token.cluster,
            name: self.name.clone(),
            key: pending.key.clone(),
            certificate,
            authorities,
            seeds: admitted.seeds,
        })
    }
}

/// The outcome of a join in which no seed admitted this node.
struct NotAdmitted {
    attempts: Vec<Attempt>,
    /// Whether every attempt that was started has ended, so that `attempts` lists them all.
    all_finished: bool,
}

/// A failed join attempt against one seed.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub seed: SocketAddr,
    pub failure: Failure,
}

/// The failed join attempts, one for each seed that was contacted.
#[derive(Clone, Debug)]
pub struct Attempts(pub Vec<Attempt>);

impl fmt::Display for Attempts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, attempt) in self.0.iter().enumerate() {
            let separator = if index > 0 { "; " } else { "" };
            write!(f, "{separator}{}: {}", attempt.seed, attempt.failure)?;
            if attempt.failure.reason == FailureReason::Timeout {
                let port = attempt.seed.port();
                write!(
                    f,
                    " (check that an agent is running on that host and that its firewall \
                     allows UDP port {port})"
                )?;
            }
        }
        Ok(())
    }
}

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("failed to join cluster {} with token {}: {attempts}", token.cluster, token.id)]
    Refused { token: Box<Token>, attempts: Attempts },
    #[error("the issuer's response is invalid: {0}")]
    InvalidResponse(String),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Returns whether the failure is final, so that trying further seeds is pointless.
fn is_final(reason: FailureReason) -> bool {
    match reason {
        FailureReason::TokenExpired
        | FailureReason::TokenUsedUp
        | FailureReason::NameTaken
        | FailureReason::ClearText
        | FailureReason::Clock => true,
        FailureReason::WrongCluster
        | FailureReason::WrongAuthority
        | FailureReason::Certificate
        | FailureReason::NoCertificate
        | FailureReason::Expired
        | FailureReason::Revoked
        | FailureReason::Blocked
        | FailureReason::OwnIdentity
        | FailureReason::Copied
        | FailureReason::TokenUnknown
        | FailureReason::NotIssuer
        | FailureReason::Busy
        | FailureReason::Internal
        | FailureReason::Timeout
        | FailureReason::Unreachable
        | FailureReason::Closed
        | FailureReason::Protocol => false,
    }
}

/// Returns whether the failure is an explicit rejection by the issuer or this node, as opposed to a
/// transport or transient error.
fn is_rejection(reason: FailureReason) -> bool {
    match reason {
        FailureReason::TokenExpired
        | FailureReason::TokenUsedUp
        | FailureReason::TokenUnknown
        | FailureReason::NameTaken
        | FailureReason::ClearText
        | FailureReason::Clock
        | FailureReason::WrongCluster
        | FailureReason::WrongAuthority
        | FailureReason::Certificate
        | FailureReason::NoCertificate
        | FailureReason::Expired
        | FailureReason::Revoked
        | FailureReason::Blocked
        | FailureReason::OwnIdentity
        | FailureReason::Copied
        | FailureReason::NotIssuer => true,
        FailureReason::Busy
        | FailureReason::Internal
        | FailureReason::Timeout
        | FailureReason::Unreachable
        | FailureReason::Closed
        | FailureReason::Protocol => false,
    }
}

const SEED_STAGGER: Duration = Duration::from_secs(1);
