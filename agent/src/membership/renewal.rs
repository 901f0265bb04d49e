//! Keeps this node's certificate valid: asks an issuer for a new one at two thirds of its life, or at
//! once if it is not valid yet, because it was made while a clock was wrong, or if the cluster has
//! another authority since.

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

/// How often it is looked at: a clock may be set at any time.
const INTERVAL: Duration = Duration::from_secs(5);
/// The wait after a failure.
const RETRY: Duration = Duration::from_secs(60);

/// Renews until `stop`.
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
            Ok(until) => tracing::info!(%until, "the certificate was renewed"),
            // Issuers get theirs of a new authority within seconds.
            Err(why) if !is_current && !is_due => {
                tracing::debug!(why, "no certificate of the present authority yet");
            }
            Err(why) => {
                tracing::warn!(why, "the certificate could not be renewed; will try again");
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
    let mut last = String::from("no member can be reached");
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
    // One of the former authority is worth nothing new, unless the old one ends.
    if !is_current(&certificate)
        && !is_due(identity.certificate().validity(), OffsetDateTime::now_utc())
    {
        return Err("the issuers have no certificate of the present authority".into());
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
    fn a_certificate_is_renewed_in_time_and_when_it_came_from_a_wrong_clock() {
        let (now, day) = (OffsetDateTime::now_utc(), time::Duration::days(1));
        let made = |at| Validity::starting(at, NODE_VALIDITY);
        assert!(!is_due(made(now), now) && !is_due(made(now - 19 * day), now));
        assert!(is_due(made(now - 21 * day), now) && is_due(made(now + 40 * day), now));
    }
}
