use std::{fmt, time::Duration};

use rustls_pki_types::{CertificateDer, pem::PemObject};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use weft_model::{ClusterId, NodeId};
use x509_parser::{
    extensions::GeneralName,
    prelude::{FromDer, X509Certificate},
};

use super::{
    key::{PrivateKey, PublicKey},
    token::{Secret, TokenId},
};

/// A parsed X.509 certificate. Parsing does not verify the signature.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Certificate {
    der: CertificateDer<'static>,
    subject: Subject,
    name: Option<String>,
    public_key: PublicKey,
    validity: Validity,
    /// The issuer's intermediate certificate, or `None` if the cluster CA signed directly.
    issuer: Option<Box<Self>>,
}

impl Certificate {
    /// Parses a DER certificate.
    ///
    /// # Errors
    /// Fails unless the certificate has an Ed25519 key and either is a root CA or has exactly one
    /// subject alternative name in one of the [`Subject`] formats.
    pub fn from_der(der: &[u8]) -> Result<Self, InvalidCertificate> {
        match Self::split(der)? {
            (certificate, []) => Ok(certificate),
            (_, _) => Err(InvalidCertificate::Encoding),
        }
    }

    /// Parses a certificate from a statement, which holds its DER in unpadded base64.
    pub fn from_base64(text: &str) -> Result<Self, InvalidCertificate> {
        use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
        Self::from_der(&STANDARD_NO_PAD.decode(text).map_err(|_| InvalidCertificate::Encoding)?)
    }

    /// Parses the output of [`Self::chain`]: a DER certificate, optionally followed by its issuer's
    /// intermediate certificate.
    pub fn from_chain(der: &[u8]) -> Result<Self, InvalidCertificate> {
        let (certificate, rest) = Self::split(der)?;
        let issuer = if rest.is_empty() { None } else { Some(Self::from_der(rest)?) };
        Ok(certificate.issued_by(issuer))
    }

    /// Parses a TLS certificate chain, taking the issuer's intermediate certificate from `others`.
    pub(crate) fn from_tls(
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
    ) -> Result<Self, InvalidCertificate> {
        let mut others = others.iter().filter_map(|der| Self::from_der(der).ok());
        let issuer = others.find(|other| matches!(other.subject, Subject::Issuer { .. }));
        Ok(Self::from_der(leaf)?.issued_by(issuer))
    }

    /// Parses the first certificate in `der`, and returns it with the remaining bytes.
    fn split(der: &[u8]) -> Result<(Self, &[u8]), InvalidCertificate> {
        let (rest, parsed) =
            X509Certificate::from_der(der).map_err(|_| InvalidCertificate::Encoding)?;
        let public_key = PublicKey::from_spki(parsed.public_key().raw)
            .map_err(|_| InvalidCertificate::KeyAlgorithm)?;
        let validity = Validity {
            from: parsed.validity().not_before.to_datetime(),
            until: parsed.validity().not_after.to_datetime(),
        };
        let certificate = Self {
            subject: Subject::of(&parsed)?,
            name: common_name(&parsed),
            public_key,
            validity,
            der: CertificateDer::from(&der[..der.len() - rest.len()]).into_owned(),
            issuer: None,
        };
        Ok((certificate, rest))
    }

    /// Parses the first certificate in `pem`, together with its issuer's intermediate certificate
    /// if present.
    pub fn from_pem(pem: &[u8]) -> Result<Self, InvalidCertificate> {
        let all = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let all = all.map_err(|_| InvalidCertificate::Encoding)?;
        let (leaf, others) = all.split_first().ok_or(InvalidCertificate::Encoding)?;
        Self::from_tls(leaf, others)
    }

    /// Parses every certificate in `pem`. Fails if there is none.
    pub(crate) fn all_from_pem(pem: &[u8]) -> Result<Vec<Self>, InvalidCertificate> {
        let all = CertificateDer::pem_slice_iter(pem).map(|der| {
            let der = der.map_err(|_| InvalidCertificate::Encoding)?;
            Self::from_der(&der)
        });
        let all = all.collect::<Result<Vec<_>, _>>()?;
        if all.is_empty() { Err(InvalidCertificate::Encoding) } else { Ok(all) }
    }

    /// Returns the key ID by which statements refer to this CA, or `None` for the cluster's
    /// original CA.
    pub fn authority(&self) -> Option<NodeId> {
        let is_rotated_in = self.name().is_some_and(|name| name.contains(ROTATED_CA_MARKER));
        is_rotated_in.then(|| self.public_key.node_id())
    }

    pub(super) fn issued_by(self, issuer: Option<Self>) -> Self {
        let issuer = issuer.filter(|issuer| matches!(issuer.subject, Subject::Issuer { .. }));
        Self { issuer: issuer.map(Box::new), ..self }
    }

    /// Returns the issuer's intermediate certificate, or `None` if the cluster CA signed directly.
    pub fn issuer(&self) -> Option<&Self> {
        self.issuer.as_deref()
    }

    /// Returns this certificate followed by its issuer's intermediate certificate, if any, in DER.
    pub fn chain(&self) -> Vec<u8> {
        let issuer = self.issuer.iter().flat_map(|issuer| issuer.der.iter());
        self.der.iter().chain(issuer).copied().collect()
    }

    /// Creates the self-signed certificate that a node presents when joining. Its subject
    /// alternative name proves knowledge of the token's secret and binds that proof to `key`.
    pub(crate) fn for_joining(key: &PrivateKey, token: TokenId, secret: &Secret) -> Self {
        let proof = secret.key().prove(&key.public_key());
        let uri = format!("weft-join://{token}/{}", hex::encode(proof));
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.subject_alt_names = vec![uri_name(&uri)];
        let made = params.self_signed(key).expect("signing with an in-memory key cannot fail");
        Self::from_der(made.der()).expect("a generated certificate is well-formed")
    }

    pub fn der(&self) -> &CertificateDer<'static> {
        &self.der
    }

    /// Encodes this certificate and its issuer's intermediate certificate, if any, as PEM (RFC 7468
    /// §5).
    pub fn to_pem(&self) -> String {
        use base64::{Engine, engine::general_purpose::STANDARD};
        let body = STANDARD.encode(&self.der);
        let lines: Vec<&str> = body
            .as_bytes()
            .chunks(64)
            .map(|line| std::str::from_utf8(line).expect("base64 is ASCII"))
            .collect();
        let issuer = self.issuer.as_ref().map_or_default(|issuer| issuer.to_pem());
        let body = lines.join("\n");
        format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n{issuer}")
    }

    pub fn subject(&self) -> &Subject {
        &self.subject
    }

    /// Returns the common name. In a node certificate, this is the node name.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    pub fn public_key(&self) -> PublicKey {
        self.public_key
    }

    pub fn validity(&self) -> Validity {
        self.validity
    }
}

/// The role and identity that a certificate claims for its holder.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Subject {
    /// A cluster member, named `spiffe://<cluster>/node/<node>`.
    Node { cluster: ClusterId, node: NodeId },
    /// A joining node with a self-signed certificate, named `weft-join://<token>/<proof>`.
    Joiner { token: TokenId, proof: [u8; 32] },
    /// An issuer's intermediate CA, named `spiffe://<cluster>/issuer/<node>`.
    Issuer { cluster: ClusterId, node: NodeId },
    /// The cluster CA.
    Authority,
}

impl Subject {
    /// Determines the role from the CA flag and the subject alternative name. Only the cluster CA
    /// has no such name.
    fn of(certificate: &X509Certificate<'_>) -> Result<Self, InvalidCertificate> {
        let names = certificate
            .subject_alternative_name()
            .map_err(|_| InvalidCertificate::Encoding)?
            .map_or_default(|extension| extension.value.general_names.as_slice());
        match names {
            [GeneralName::URI(uri)] if certificate.is_ca() => Self::issuer_from_uri(uri)
                .ok_or_else(|| InvalidCertificate::Name(uri.chars().take(128).collect())),
            [] if certificate.is_ca() => Ok(Self::Authority),
            [GeneralName::URI(uri)] => Self::from_uri(uri)
                .ok_or_else(|| InvalidCertificate::Name(uri.chars().take(128).collect())),
            [] | [_] | [_, ..] => Err(InvalidCertificate::Names(names.len())),
        }
    }

    fn issuer_from_uri(uri: &str) -> Option<Self> {
        let (cluster, node) = uri.strip_prefix("spiffe://")?.split_once("/issuer/")?;
        Some(Self::Issuer { cluster: cluster.parse().ok()?, node: node.parse().ok()? })
    }

    fn from_uri(uri: &str) -> Option<Self> {
        if let Some(path) = uri.strip_prefix("spiffe://") {
            let (cluster, node) = path.split_once("/node/")?;
            return Some(Self::Node { cluster: cluster.parse().ok()?, node: node.parse().ok()? });
        }
        let (token, proof) = uri.strip_prefix("weft-join://")?.split_once('/')?;
        let mut bytes = [0; 32];
        hex::decode_to_slice(proof, &mut bytes).ok()?;
        Some(Self::Joiner { token: token.parse().ok()?, proof: bytes })
    }
}

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Validity {
    pub from: OffsetDateTime,
    pub until: OffsetDateTime,
}

impl Validity {
    /// Returns a period that starts [`BACKDATING`] before `now` and ends `length` after `now`.
    pub fn starting(now: OffsetDateTime, length: Duration) -> Self {
        Self { from: now - BACKDATING, until: now + length }
    }

    /// Returns the renewal time, which is two thirds of the way through the period.
    pub fn renew_at(&self) -> OffsetDateTime {
        self.from + (self.until - self.from) * 2 / 3
    }

    /// Returns the lifetime from the time of issue, excluding the backdating.
    pub fn length(&self) -> Duration {
        let length = self.until - self.from - BACKDATING;
        length.try_into().unwrap_or_default()
    }

    pub fn contains(&self, now: OffsetDateTime) -> bool {
        (self.from..self.until).contains(&now)
    }
}

impl fmt::Display for Validity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "from {} until {}", format_time(self.from), format_time(self.until))
    }
}

/// A certificate that is malformed or does not follow weft's certificate profile.
#[derive(Debug, thiserror::Error)]
pub enum InvalidCertificate {
    #[error("not an X.509 certificate")]
    Encoding,
    #[error("certificate key is not an Ed25519 key")]
    KeyAlgorithm,
    #[error("certificate has {0} subject alternative names, expected one URI")]
    Names(usize),
    #[error("certificate name {0:?} is not a weft node, issuer or join URI")]
    Name(String),
}

/// Substring of the common name that distinguishes a rotated-in CA from the cluster's original CA.
pub(super) const ROTATED_CA_MARKER: &str = " since ";

/// Interval by which new certificates are backdated, to tolerate clocks that lag behind the
/// issuer's.
pub const BACKDATING: Duration = Duration::from_hours(1);

/// Formats `time` for messages as RFC 3339, truncated to seconds.
pub(crate) fn format_time(time: OffsetDateTime) -> String {
    let second = time.replace_nanosecond(0).unwrap_or(time);
    second.format(&Rfc3339).unwrap_or_else(|_| second.unix_timestamp().to_string())
}

pub(super) fn uri_name(uri: &str) -> rcgen::SanType {
    rcgen::SanType::URI(uri.try_into().expect("identifiers are ASCII"))
}

fn common_name(certificate: &X509Certificate<'_>) -> Option<String> {
    let name = certificate.subject().iter_common_name().next()?;
    name.as_str().ok().map(str::to_owned)
}
