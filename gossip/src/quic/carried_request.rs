//! A join request that another channel carries to the issuer, such as SSH.
//!
//! On a join connection, the TLS handshake proves that the node holds its key. A carried request
//! has a signature instead, so that it cannot obtain a certificate for the key of another node.

use serde::{Deserialize, Serialize};

use super::{refusal::PeerRefusal, request::Request};
use crate::identity::{Certificate, PrivateKey, Token};

/// The start of the signed message, which sets it apart from all else that a node key signs.
const SIGNATURE_CONTEXT: &str = "weft carried join/1\n";

#[derive(Deserialize, Serialize)]
struct Signed {
    /// The joining node's self-signed certificate in PEM, with the proof of the token.
    certificate: String,
    /// The [`Request`] in JSON.
    request: String,
    /// The signature of `request`, in hexadecimal.
    signature: String,
}

/// Encodes `request` with proof that the node holds `key` and knows the secret of `token`.
pub(super) fn encode(request: &Request, token: &Token, key: &PrivateKey) -> String {
    let request = serde_json::to_string(request).expect("a request serialises to JSON");
    let signed = Signed {
        certificate: Certificate::for_joining(key, token.id, &token.secret).to_pem(),
        signature: hex::encode(key.sign(&signed_message(&request))),
        request,
    };
    serde_json::to_string(&signed).expect("strings serialise to JSON")
}

/// Returns the request in `text`, and the certificate of the key that has signed it. The caller
/// must verify the certificate's proof of the token.
pub(super) fn decode(text: &str) -> Result<(Request, Certificate), PeerRefusal> {
    let invalid = |error| PeerRefusal::Request(format!("invalid join request: {error}"));
    let signed: Signed = serde_json::from_str(text).map_err(invalid)?;
    let certificate = Certificate::from_pem(signed.certificate.as_bytes())?;

    let message = signed_message(&signed.request);
    let is_authentic = hex::decode(&signed.signature)
        .is_ok_and(|signature| certificate.public_key().verify(&message, &signature));
    if !is_authentic {
        return Err(PeerRefusal::Request("the join request has an invalid signature".into()));
    }

    Ok((serde_json::from_str(&signed.request).map_err(invalid)?, certificate))
}

fn signed_message(request: &str) -> Vec<u8> {
    [SIGNATURE_CONTEXT, request].concat().into_bytes()
}
