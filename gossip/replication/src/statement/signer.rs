//! The interface through which replication signs and verifies records and statements. The agent
//! implements it with the node key, which keeps X.509 out of this crate.

use std::fmt;

use weft_model::NodeId;

use crate::Statement;

/// Signs local records, and verifies the records and statements of other nodes.
pub trait Signer: fmt::Debug + Send + Sync {
    /// Returns the local node's certificate chain in DER.
    fn certificate(&self) -> Vec<u8>;

    /// Signs `message` with the local node's private key.
    fn sign(&self, message: &[u8]) -> Vec<u8>;

    /// Returns the public key in `certificate` if the certificate belongs to `node`, and either
    /// chains to the cluster CA or has a listed key. Expiry is ignored, because records outlive
    /// certificates.
    fn key_of(&self, node: NodeId, certificate: &[u8]) -> Option<[u8; 32]>;

    /// Returns whether `signature` is a valid signature of `message` under `key`.
    fn verify(&self, key: &[u8; 32], message: &[u8], signature: &[u8]) -> bool;

    /// Returns whether `statement` was signed with the key of `certificate` (base64 DER). If
    /// `certificate` is `None`, verifies against the CAs in the local trust store.
    fn is_decided(&self, statement: &Statement, certificate: Option<&str>) -> bool;

    /// Returns whether the local trust store holds the rotated-in CA with this key ID. The
    /// cluster's original CA has no key ID.
    fn trusts(&self, authority: NodeId) -> bool;
}

/// A [`Signer`] that produces empty signatures and accepts every signature. Saves CPU time in
/// simulations.
#[derive(Clone, Copy, Debug)]
pub struct Unsigned;

impl Signer for Unsigned {
    fn certificate(&self) -> Vec<u8> {
        Vec::new()
    }

    fn sign(&self, _: &[u8]) -> Vec<u8> {
        Vec::new()
    }

    fn key_of(&self, _: NodeId, _: &[u8]) -> Option<[u8; 32]> {
        Some([0; 32])
    }

    fn verify(&self, _: &[u8; 32], _: &[u8], _: &[u8]) -> bool {
        true
    }

    fn is_decided(&self, _: &Statement, _: Option<&str>) -> bool {
        true
    }

    fn trusts(&self, _: NodeId) -> bool {
        false
    }
}
