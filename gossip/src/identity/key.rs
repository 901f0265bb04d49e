use std::fmt;

use aws_lc_rs::{
    hmac,
    signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey},
};
use base64::{Engine, engine::general_purpose::STANDARD};
use rustls_pki_types::{PrivatePkcs8KeyDer, pem::PemObject};
use sha2::{Digest, Sha256};
use weft_model::NodeId;
use zeroize::Zeroizing;

/// An Ed25519 private key (RFC 8032).
pub struct PrivateKey {
    pair: Ed25519KeyPair,
    pkcs8: Zeroizing<Vec<u8>>,
    public: PublicKey,
}

impl PrivateKey {
    /// Generates a key from the system's random source.
    pub fn generate() -> Self {
        let pkcs8 = Ed25519KeyPair::generate()
            .and_then(|pair| pair.to_pkcs8v1())
            .expect("the system random source is available");
        Self::from_pkcs8(pkcs8.as_ref()).expect("a generated key is valid PKCS #8")
    }

    /// Parses a PKCS #8 key in PEM, as written by [`Self::to_pem`].
    pub fn from_pem(pem: &[u8]) -> Result<Self, InvalidKey> {
        let der = PrivatePkcs8KeyDer::from_pem_slice(pem).map_err(|_| InvalidKey)?;
        Self::from_pkcs8(der.secret_pkcs8_der())
    }

    fn from_pkcs8(der: &[u8]) -> Result<Self, InvalidKey> {
        let pair = Ed25519KeyPair::from_pkcs8(der).map_err(|_| InvalidKey)?;
        let public = pair.public_key().as_ref().try_into().map_err(|_| InvalidKey)?;
        Ok(Self { pair, pkcs8: Zeroizing::new(der.to_vec()), public: PublicKey(public) })
    }

    /// Encodes the key as PKCS #8 in PEM (RFC 7468 §10).
    pub fn to_pem(&self) -> Zeroizing<String> {
        let body = Zeroizing::new(STANDARD.encode(&*self.pkcs8));
        Zeroizing::new(format!(
            "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n",
            *body
        ))
    }

    pub fn public_key(&self) -> PublicKey {
        self.public
    }

    pub fn sign(&self, message: &[u8]) -> [u8; 64] {
        self.pair.sign(message).as_ref().try_into().expect("an Ed25519 signature has 64 bytes")
    }

    /// Derives an HMAC key from the private key. The same `label` always gives the same result.
    pub(crate) fn derive(&self, label: &str) -> hmac::Key {
        let seed = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.pkcs8), label.as_bytes());
        hmac::Key::new(hmac::HMAC_SHA256, seed.as_ref())
    }

    pub(crate) fn pkcs8(&self) -> PrivatePkcs8KeyDer<'_> {
        PrivatePkcs8KeyDer::from(self.pkcs8.as_slice())
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PrivateKey({})", self.public.node_id().short())
    }
}

impl rcgen::PublicKeyData for PrivateKey {
    fn der_bytes(&self) -> &[u8] {
        self.public.der_bytes()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

impl rcgen::SigningKey for PrivateKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(Self::sign(self, message).to_vec())
    }
}

/// An Ed25519 public key. A node's ID is derived from its public key.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct PublicKey([u8; 32]);

impl PublicKey {
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Parses a DER SubjectPublicKeyInfo (RFC 8410 §4).
    pub fn from_spki(der: &[u8]) -> Result<Self, InvalidKey> {
        let key = der.strip_prefix(&SPKI_PREFIX).ok_or(InvalidKey)?;
        key.try_into().map(Self).map_err(|_| InvalidKey)
    }

    /// Encodes the key as a DER SubjectPublicKeyInfo.
    pub fn spki(&self) -> [u8; 44] {
        let mut der = [0; 44];
        der[..12].copy_from_slice(&SPKI_PREFIX);
        der[12..].copy_from_slice(&self.0);
        der
    }

    /// Returns the SHA-256 of [`Self::spki`].
    pub fn fingerprint(&self) -> [u8; 32] {
        Sha256::digest(self.spki()).into()
    }

    /// Returns the node ID for this key, which is the first 16 bytes of the fingerprint.
    pub fn node_id(&self) -> NodeId {
        let mut id = [0; 16];
        id.copy_from_slice(&self.fingerprint()[..16]);
        NodeId::from(id)
    }

    /// Returns whether `signature` is a valid signature of `message` under this key.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, self.0).verify(message, signature).is_ok()
    }
}

impl From<[u8; 32]> for PublicKey {
    fn from(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

impl rcgen::PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

/// The error returned for data that is not a valid Ed25519 key.
#[derive(Debug, thiserror::Error)]
#[error("not an Ed25519 key")]
pub struct InvalidKey;

/// DER prefix of an Ed25519 SubjectPublicKeyInfo: SEQUENCE { SEQUENCE { OID 1.3.101.112 }, BIT
/// STRING }, up to the 32 key bytes.
const SPKI_PREFIX: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

#[cfg(test)]
mod tests {
    use rcgen::PublicKeyData;

    use super::*;

    #[test]
    fn private_key_round_trips_through_pem() {
        let key = PrivateKey::generate();
        let again = PrivateKey::from_pem(key.to_pem().as_bytes()).unwrap();

        assert_eq!(again.public_key(), key.public_key());
        assert!(key.public_key().verify(b"message", &again.sign(b"message")));
        assert!(!key.public_key().verify(b"another", &again.sign(b"message")));
        assert!(PrivateKey::from_pem(b"garbage").is_err());
    }

    #[test]
    fn public_key_round_trips_through_spki() {
        let key = PrivateKey::generate().public_key();
        assert_eq!(key.spki().to_vec(), key.subject_public_key_info());
        assert_eq!(PublicKey::from_spki(&key.spki()).unwrap(), key);
        assert!(PublicKey::from_spki(&key.spki()[..43]).is_err());
    }
}
