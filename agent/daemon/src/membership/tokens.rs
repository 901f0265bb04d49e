//! The API operations on join tokens.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use time::OffsetDateTime;
use tokio::sync::watch;
use weft_api::{
    text::rfc3339,
    types::{CreateToken, CreatedToken, TokenStatus},
};
use weft_control::refusal::{Refusal, RefusalKind};
use weft_gossip::{
    identity::{Grant, Issuer, TokenId},
    quic::QuicCarrier,
};
use weft_model::Chain;

/// The maximum number of nodes that one token can admit.
const MAX_USES: u32 = 1000;
const MAX_TTL: Duration = Duration::from_hours(30 * 24);
/// The maximum number of seed addresses in a token.
const SEEDS: usize = 3;

/// The join tokens of this node. All operations fail unless the node is an issuer. Changes block
/// until they are on disk.
pub struct Tokens {
    carrier: Arc<QuicCarrier>,
    /// The addresses of live cluster members, starting with this node.
    addresses: watch::Receiver<Vec<SocketAddr>>,
}

impl Tokens {
    pub fn new(carrier: Arc<QuicCarrier>, addresses: watch::Receiver<Vec<SocketAddr>>) -> Self {
        Self { carrier, addresses }
    }

    pub fn create(&self, request: &CreateToken) -> Result<CreatedToken, Refusal> {
        let issuer = self.issuer()?;
        let ttl = Duration::from_secs(request.ttl_seconds);
        if ttl.is_zero() || ttl > MAX_TTL {
            return Err(Refusal::field(
                "ttl_seconds",
                format!(
                    "{} is out of range: expected 1 to {}",
                    request.ttl_seconds,
                    MAX_TTL.as_secs()
                ),
            ));
        }
        if !(1..=MAX_USES).contains(&request.uses) {
            return Err(Refusal::field(
                "uses",
                format!("{} is out of range: expected 1 to {MAX_USES}", request.uses),
            ));
        }

        let now = OffsetDateTime::now_utc();
        let seeds: Vec<_> = self.addresses.borrow().iter().copied().take(SEEDS).collect();
        let grant = Grant { ttl, uses: request.uses };
        let token = issuer
            .tokens
            .create(&issuer.authority, &seeds, grant, now)
            .map_err(|error| Refusal::new(RefusalKind::Failed, Chain(&error).to_string()))?;
        tracing::info!(token = %token.id, uses = request.uses, "join token created");
        Ok(CreatedToken {
            id: token.id.to_string(),
            token: token.to_string(),
            expires: rfc3339(now + ttl),
        })
    }

    pub fn list(&self) -> Result<Vec<TokenStatus>, Refusal> {
        let live = self.issuer()?.tokens.list(OffsetDateTime::now_utc());
        Ok(live
            .into_iter()
            .map(|(id, record)| TokenStatus {
                id: id.to_string(),
                expires: rfc3339(record.expires),
                uses_left: record.uses_left,
            })
            .collect())
    }

    pub fn remove(&self, id: &str) -> Result<(), Refusal> {
        let issuer = self.issuer()?;
        let parsed: TokenId =
            id.parse().map_err(|error| Refusal::field("token", Chain(&error).to_string()))?;
        let removed = issuer
            .tokens
            .remove(parsed, OffsetDateTime::now_utc())
            .map_err(|error| Refusal::new(RefusalKind::Failed, Chain(&error).to_string()))?;
        if removed {
            Ok(())
        } else {
            Err(Refusal::missing(format!(
                "token {id} not found; run `weft token ls` to list tokens"
            )))
        }
    }

    fn issuer(&self) -> Result<Issuer, Refusal> {
        self.carrier.identity().issuer().cloned().ok_or_else(|| {
            Refusal::new(
                RefusalKind::Conflict,
                "this node is not an issuer; run the command on a node listed by `weft issuer ls`",
            )
        })
    }
}
