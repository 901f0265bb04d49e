use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD as BASE64};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyUsagePurpose,
};
use time::OffsetDateTime;
use weft_model::{ClusterId, Label};
use weft_replication::{Decision, Entry, Statement};

use super::{
    certificate::{Certificate, ROTATED_CA_MARKER, Validity, format_time, uri_name},
    key::{PrivateKey, PublicKey},
};

/// A certificate authority: the cluster CA, or the intermediate CA of an appointed issuer.
#[derive(Debug)]
pub struct Authority {
    cluster: ClusterId,
    key: Arc<PrivateKey>,
    /// The signing certificate, which is the root or the issuer's intermediate certificate.
    own: Certificate,
    root: Certificate,
}

impl Authority {
    /// Generates the CA of a new cluster.
    pub fn generate(cluster: ClusterId, now: OffsetDateTime) -> Self {
        Self::with_name(cluster, format!("weft cluster {cluster}"), now)
    }

    /// Generates the next CA for a rotation. Announce the rotation with [`Decision::Replace`].
    pub fn successor(&self, now: OffsetDateTime) -> Self {
        let cluster = self.cluster;
        let since = format_time(now);
        Self::with_name(cluster, format!("weft cluster {cluster}{ROTATED_CA_MARKER}{since}"), now)
    }

    fn with_name(cluster: ClusterId, name: String, now: OffsetDateTime) -> Self {
        let key = PrivateKey::generate();
        let mut params = parameters(name, Validity::starting(now, AUTHORITY_VALIDITY));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let made = params.self_signed(&key).expect("signing with an in-memory key cannot fail");
        let certificate =
            Certificate::from_der(made.der()).expect("a generated certificate is well-formed");
        Self::new(cluster, key, certificate)
    }

    /// Builds the cluster CA from stored parts. `key` must match the certificate `root`.
    pub(super) fn new(cluster: ClusterId, key: PrivateKey, root: Certificate) -> Self {
        Self { cluster, key: Arc::new(key), own: root.clone(), root }
    }

    /// Builds an issuer's intermediate CA from the certificate that [`Self::appoint`] created for
    /// `key`.
    pub(super) fn appointed(
        cluster: ClusterId,
        key: Arc<PrivateKey>,
        own: Certificate,
        root: Certificate,
    ) -> Self {
        Self { cluster, key, own, root }
    }

    /// Returns `true` for the cluster CA and `false` for an issuer's intermediate CA.
    pub fn is_root(&self) -> bool {
        self.own == self.root
    }

    /// Issues a node certificate that binds `key` to `name`.
    ///
    /// The caller must have verified that the requester holds the private key. In TLS 1.3, the
    /// CertificateVerify message provides that proof (RFC 8446 §4.4.3).
    pub fn issue(&self, key: &PublicKey, name: &Label, validity: Validity) -> Certificate {
        let mut params = parameters(name.to_string(), validity);
        let uri = format!("spiffe://{}/node/{}", self.cluster, key.node_id());
        params.subject_alt_names = vec![uri_name(&uri)];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.sign(params, key).issued_by((!self.is_root()).then(|| self.own.clone()))
    }

    /// Issues an intermediate CA certificate that lets the node with `key` issue node certificates.
    /// The result is valid only if `self` is the cluster CA.
    pub fn appoint(&self, key: &PublicKey, now: OffsetDateTime) -> Certificate {
        let node = key.node_id();
        let validity = Validity::starting(now, AUTHORITY_VALIDITY);
        let mut params = parameters(format!("weft issuer {node}"), validity);
        params.subject_alt_names =
            vec![uri_name(&format!("spiffe://{}/issuer/{node}", self.cluster))];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        self.sign(params, key)
    }

    fn sign(&self, mut params: CertificateParams, key: &PublicKey) -> Certificate {
        params.use_authority_key_identifier_extension = true;
        let issuer = Issuer::from_ca_cert_der(self.own.der(), &*self.key)
            .expect("the CA certificate was validated when it was loaded");
        let made =
            params.signed_by(key, &issuer).expect("signing with an in-memory key cannot fail");
        Certificate::from_der(made.der()).expect("a generated certificate is well-formed")
    }

    /// Signs a permanent, cluster-wide decision.
    pub fn decide(&self, decision: &Decision) -> Statement {
        self.statement(serde_json::to_string(decision).expect("a decision serialises to JSON"))
    }

    /// Signs an entry of the member list.
    pub fn list(&self, entry: &Entry) -> Statement {
        self.statement(serde_json::to_string(entry).expect("an entry serialises to JSON"))
    }

    fn statement(&self, text: String) -> Statement {
        let sig = BASE64.encode(self.key.sign(&statement_message(self.cluster, &text)));
        let by = if self.is_root() {
            self.root.authority()
        } else {
            Some(self.key.public_key().node_id())
        };
        Statement { text, sig, by }
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the signing certificate, which is the root or the issuer's intermediate certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.own
    }

    /// Returns the certificate of the cluster CA. Join tokens pin the fingerprint of its key.
    pub fn root(&self) -> &Certificate {
        &self.root
    }

    pub(super) fn key(&self) -> &PrivateKey {
        &self.key
    }
}

/// Returns whether `statement` has a valid signature under `key` for `cluster`.
pub(crate) fn is_decided(statement: &Statement, cluster: ClusterId, key: &PublicKey) -> bool {
    let message = statement_message(cluster, &statement.text);
    BASE64.decode(&statement.sig).is_ok_and(|signature| key.verify(&message, &signature))
}

/// Builds the signed message of a statement. No certificate starts with this prefix, so a statement
/// signature can never pass as a certificate signature.
fn statement_message(cluster: ClusterId, text: &str) -> Vec<u8> {
    [b"weft statement 1\n", &cluster.as_bytes()[..], text.as_bytes()].concat()
}

/// Default lifetime of a node certificate.
pub const NODE_VALIDITY: Duration = Duration::from_hours(30 * 24);

const AUTHORITY_VALIDITY: Duration = Duration::from_hours(3650 * 24);

fn parameters(common_name: String, validity: Validity) -> CertificateParams {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    let mut params = CertificateParams::default();
    params.distinguished_name = name;
    params.not_before = validity.from;
    params.not_after = validity.until;
    params
}
