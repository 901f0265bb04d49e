//! Renews this node's certificate.
//!
//! Renewal is due after two thirds of the certificate's lifetime. It is also due immediately if the
//! cluster CA has been replaced, or if the certificate is not yet valid because a clock was wrong
//! when it was issued.

use std::{sync::Arc, time::Duration};

use time::OffsetDateTime;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use weft_gossip::{
    Gossip, Member,
    identity::{Certificate, NODE_VALIDITY, Validity},
    membership::is_renewal_due,
    quic::{QuicCarrier, is_by_present_authority},
};
use weft_model::{Chain, Label};
use weft_storage::off_worker;

use super::node_record::can_issue;
use crate::host::clock;

/// The interval between validity checks. It is short because the clock can be changed at any time.
const INTERVAL: Duration = Duration::from_secs(5);
/// The delay before a refused renewal is retried, and between warnings.
const RETRY: Duration = Duration::from_mins(1);

/// The reason why no certificate was obtained.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RenewalError {
    #[error("no issuer is reachable; run `weft status` for details")]
    NoIssuer,
    #[error("{0}")]
    Failed(String),
}

/// Renews the certificate whenever it is due, until `stop` is cancelled.
pub async fn keep_valid(carrier: Arc<QuicCarrier>, gossip: Gossip, stop: CancellationToken) {
    let mut interval = clock::every(INTERVAL);
    let mut last_warning = Instant::now();
    while stop.run_until_cancelled(interval.tick()).await.is_some() {
        let identity = carrier.identity();
        // Renew if the certificate's dates call for it, or if the cluster has a new CA.
        let is_from_current_ca = is_by_present_authority(&identity, identity.certificate());
        let Validity { from, until } = identity.certificate().validity();
        let now = OffsetDateTime::now_utc().unix_timestamp();
        let is_due_by_date = is_renewal_due(from.unix_timestamp(), until.unix_timestamp(), now);
        if is_from_current_ca && !is_due_by_date {
            continue;
        }

        let obtained = obtain(&carrier, &gossip, identity.name()).await;
        let carrier = Arc::clone(&carrier);
        let renewed = off_worker(move || {
            let certificate = obtained?;
            // If the only reason to renew is a new CA, a certificate from the former CA is no use.
            if !is_due_by_date && !is_by_present_authority(&carrier.identity(), &certificate) {
                return Err(RenewalError::NoIssuer);
            }
            install(&carrier, certificate)
        });

        match renewed.await {
            Ok(until) => tracing::info!(%until, "node certificate renewed"),
            // Log only at debug level, because after a CA replacement the issuers need a few
            // seconds to get their own new certificates.
            Err(error) if !is_due_by_date => {
                tracing::debug!(%error, "no certificate from the new cluster CA is available yet");
            }
            // Keep looking for an issuer on each tick, but warn only once per `RETRY`.
            Err(RenewalError::NoIssuer) if last_warning.elapsed() < RETRY => {}
            Err(error) => {
                tracing::warn!(%error, "failed to renew the node certificate; will retry");
                last_warning = Instant::now();
                // An issuer has refused, or the certificate could not be stored, so back off.
                if matches!(error, RenewalError::Failed(_)) {
                    interval.reset_after(RETRY);
                }
            }
        }
    }
}

/// Makes `certificate` this node's certificate, and returns the time at which it expires. Blocks.
fn install(
    carrier: &QuicCarrier,
    certificate: Certificate,
) -> Result<OffsetDateTime, RenewalError> {
    let until = certificate.validity().until;
    match carrier.present(certificate) {
        Ok(()) => Ok(until),
        Err(error) => Err(RenewalError::Failed(Chain(&error).to_string())),
    }
}

/// Obtains a certificate with `name` from this node or a connected issuer. Prefers a certificate
/// from the current CA.
pub(crate) async fn obtain(
    carrier: &QuicCarrier,
    gossip: &Gossip,
    name: &Label,
) -> Result<Certificate, RenewalError> {
    let identity = carrier.identity();
    let now = OffsetDateTime::now_utc();
    if let Some(issuer) = identity.issuer()
        && can_issue(&identity, now)
    {
        let validity = Validity::starting(now, NODE_VALIDITY);
        return Ok(issuer.authority.issue(&identity.key().public_key(), name, validity));
    }

    let view = Arc::clone(&gossip.view().borrow());
    let mut fallback = Err(RenewalError::NoIssuer);
    for member in view.members.values() {
        if !may_be_issuer(member) || carrier.session(member.id).is_none() {
            continue;
        }
        match carrier.renew(member.id, name).await {
            Ok(certificate) if is_by_present_authority(&identity, &certificate) => {
                return Ok(certificate);
            }
            // Keep a certificate from a former CA, in case no issuer offers a better one.
            Ok(certificate) => fallback = Ok(certificate),
            Err(_) if fallback.is_ok() => {}
            Err(failure) => fallback = Err(RenewalError::Failed(failure.text)),
        }
    }
    fallback
}

/// Returns whether `member` is an issuer, or runs a release that does not publish its role.
pub(crate) fn may_be_issuer(member: &Member) -> bool {
    member.node.as_ref().is_some_and(|node| node.issuer != Some(false))
}
