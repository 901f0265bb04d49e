//! The issuer's side of a join.

use std::{net::SocketAddr, time::Duration};

use quinn::{Connection, RecvStream, SendStream, VarInt};
use weft_model::Label;

use super::{
    QuicCarrier, carried_request,
    context::Context,
    event::Event,
    refusal::{Failure, PeerRefusal},
    request::{MAX_REQUEST_BYTES, REQUEST_TIMEOUT, Request, Response, read_json, write_json},
};
use crate::identity::{Certificate, PublicKey, TokenId};

impl QuicCarrier {
    /// Admits the node that made the `request` of a [`CarriedJoin`](super::CarriedJoin), and returns
    /// the response. `address` is where this issuer will dial the node. It counts as the source
    /// address of a join connection does.
    ///
    /// # Errors
    /// Fails for the same reasons as a join over a connection.
    pub async fn admit_carried(
        &self,
        request: &str,
        address: SocketAddr,
    ) -> Result<String, Failure> {
        self.decide_carried(request, address).await.map_err(|refusal| Failure::from(&refusal))
    }

    async fn decide_carried(&self, text: &str, address: SocketAddr) -> Result<String, PeerRefusal> {
        let enrolment = self.enrolment.clone().ok_or(PeerRefusal::NotIssuer)?;
        let (mut request, presented) = carried_request::decode(text)?;
        let token = enrolment.verify_token(&presented, self.clock.now())?;
        request.addresses.push(address.ip());

        let key = presented.public_key();
        let name = request.name.clone();
        let certificate = enrolment.clone().enrol(request, token, key, &self.clock).await?;
        tracing::info!(node = %key.node_id(), %name, %address, %token, "node joined the cluster");

        let admitted = enrolment.admitted(&certificate);
        Ok(serde_json::to_string(&admitted).expect("a response serialises to JSON"))
    }
}

/// Serves a join connection, which is limited to a single certificate request.
pub(super) async fn serve(
    context: &Context,
    connection: &Connection,
    token: TokenId,
    key: PublicKey,
    address: SocketAddr,
) {
    connection.set_max_concurrent_uni_streams(VarInt::from_u32(0));
    let exchange = tokio::time::timeout(REQUEST_TIMEOUT, async {
        let (mut send, mut receive) = connection.accept_bi().await?;
        let decision = decide_join(context, &mut receive, token, key, address).await;
        reply(&mut send, context, &decision).await?;
        decision.map_err(|refusal| Failure::from(&refusal))
    });

    let outcome = exchange.await.unwrap_or_else(|_| Err(Failure::timeout(REQUEST_TIMEOUT)));
    if let Ok((name, _)) = &outcome {
        tracing::info!(node = %key.node_id(), %name, %address, %token, "node joined the cluster");
    }
    let failure = outcome.err();

    // Wait for the joining node to close first. Closing now could discard the response before it is
    // delivered.
    let _ = tokio::time::timeout(RESPONSE_TIMEOUT, connection.closed()).await;
    connection.close(VarInt::from_u32(0), b"closed: join request completed");
    if let Some(failure) = failure {
        // Ignore a send error, which only means that the transport is shutting down.
        let _ = context.events.send(Event::Failed { address, failure, connected: false }).await;
    }
}

/// Reads a join request, issues the certificate and adds the node to the member list. Returns the
/// node's name and certificate.
async fn decide_join(
    context: &Context,
    receive: &mut RecvStream,
    token: TokenId,
    key: PublicKey,
    source: SocketAddr,
) -> Result<(Label, Certificate), PeerRefusal> {
    let mut request: Request =
        read_json(receive, MAX_REQUEST_BYTES).await.map_err(PeerRefusal::Request)?;
    // A node behind a NAT does not know the address at which its peers will reach it.
    request.addresses.push(source.ip());
    let enrolment = context.enrolment.clone().ok_or(PeerRefusal::NotIssuer)?;

    let name = request.name.clone();
    let certificate = enrolment.enrol(request, token, key, &context.clock).await?;
    Ok((name, certificate))
}

async fn reply(
    send: &mut SendStream,
    context: &Context,
    outcome: &Result<(Label, Certificate), PeerRefusal>,
) -> Result<(), Failure> {
    let response = match (outcome, &context.enrolment) {
        (Ok((_, certificate)), Some(enrolment)) => enrolment.response(certificate),
        (Ok(_), None) => Response::refused(&PeerRefusal::NotIssuer),
        (Err(refusal), _) => Response::refused(refusal),
    };
    write_json(send, &response).await
}

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
