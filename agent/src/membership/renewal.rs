//! Renews this node's certificate.
//!
//! Renewal is due after two thirds of the certificate's lifetime. It is also due immediately if the
//! cluster CA has been replaced, or if the certificate is not yet valid because a clock was wrong
//! when it was issued.

use std::{sync::Arc, time::Duration};

use time::OffsetDateTime;
use tokio_util::sync::CancellationToken;
use weft_gossip::{
    Gossip,
    identity::{Certificate, Identity, NODE_VALIDITY, Validity},
    quic::{QuicCarrier, is_by_present_authority},
};
use weft_model::{Chain, NodeId};

use crate::host::clock;

/// The interval between validity checks. It is short because the clock can be changed at any time.
const INTERVAL: Duration = Duration::from_secs(5);
/// The delay before a failed renewal is retried.
const RETRY: Duration = Duration::from_secs(60);

/// Renews the certificate whenever it is due, until `stop` is cancelled.
pub async fn keep_valid(carrier: Arc<QuicCarrier>, gossip: Gossip, stop: CancellationToken) {
    let mut interval = clock::every(INTERVAL);
    while stop.run_until_cancelled(interval.tick()).await.is_some() {
        let identity = carrier.identity();
        let is_current = is_by_present_authority(&identity, identity.certificate());
        let is_due = is_due(identity.certificate().validity(), OffsetDateTime::now_utc());
        if is_current && !is_due {
            continue;
        }
        match renew(&carrier, &identity, &gossip).await {
            Ok(until) => tracing::info!(%until, "node certificate renewed"),
            // After a CA replacement, issuers need a few seconds to get their own new certificates.
            Err(error) if !is_current && !is_due => {
                tracing::debug!(%error, "no certificate from the new cluster CA is available yet");
            }
            Err(error) => {
                tracing::warn!(%error, "failed to renew the node certificate; will retry");
                interval.reset_after(RETRY);
            }
        }
    }
}

fn is_due(validity: Validity, now: OffsetDateTime) -> bool {
    now < validity.from || validity.renew_at() <= now
}

async fn renew(
    carrier: &QuicCarrier,
    identity: &Identity,
    gossip: &Gossip,
) -> Result<OffsetDateTime, String> {
    let is_current = |certificate: &Certificate| is_by_present_authority(identity, certificate);
    let mut last = String::from("no other node is reachable");
    let mut found = identity.issuer().map(|issuer| {
        let validity = Validity::starting(OffsetDateTime::now_utc(), NODE_VALIDITY);
        issuer.authority.issue(&identity.key().public_key(), identity.name(), validity)
    });
    if found.is_none() {
        let members: Vec<NodeId> = gossip.view().borrow().members.keys().copied().collect();
        for node in members.into_iter().filter(|node| *node != identity.node()) {
            match carrier.renew(node).await {
                Ok(certificate) => {
                    let is_best = is_current(&certificate);
                    found = Some(certificate);
                    if is_best {
                        break;
                    }
                }
                Err(failure) => last = failure.to_string(),
            }
        }
    }
    let certificate = found.ok_or(last)?;
    // A new certificate from the former CA helps only if the current certificate is about to
    // expire.
    if !is_current(&certificate)
        && !is_due(identity.certificate().validity(), OffsetDateTime::now_utc())
    {
        return Err("no issuer has a certificate from the current cluster CA".into());
    }
    let until = certificate.validity().until;
    carrier.present(certificate).map_err(|error| Chain(&error).to_string())?;
    gossip.renew_certificate().await.map_err(|error| error.to_string())?;
    Ok(until)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_near_expiry_or_before_validity() {
        let (now, day) = (OffsetDateTime::now_utc(), time::Duration::days(1));
        let made = |at| Validity::starting(at, NODE_VALIDITY);
        assert!(!is_due(made(now), now) && !is_due(made(now - 19 * day), now));
        assert!(is_due(made(now - 21 * day), now) && is_due(made(now + 40 * day), now));
    }
}
