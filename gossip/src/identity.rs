//! Node identity: the node's key and certificates, the cluster CA and the join tokens.
//!
//! The QUIC transport authenticates peers with this identity, and replication signs records with
//! it. All files are in the `identity` subdirectory of the agent's state directory:
//!
//! | File | Content |
//! |---|---|
//! | `identity.json` | Cluster ID, node name and seed addresses |
//! | `node.key`, `node.crt` | The node's private key and certificate |
//! | `ca.crt` | The cluster CA certificate, followed by previous CAs that are still trusted |
//! | `ca.key` | The CA key, on the node that created the cluster unless moved offline |
//! | `ca-next.key` | The key of the next CA during a rotation |
//! | `issuer.crt` | The intermediate CA certificate, on appointed issuers only |
//! | `tokens.json` | Join tokens, on nodes that admit other nodes |
//! | `statements.json` | Signed statements, such as node removals |
//! | `members.json` | The signed member list |
//! | `generation` | A number that increases with every agent start |
//! | `mark` | The time at which the agent last ran, accurate to ten minutes |
//!
//! The directory is written under a temporary name and then renamed, so a crash leaves either a
//! complete identity or none.

mod backup;
mod ca_rotation;
mod token_store;
mod authority;
mod certificate;

mod token;
mod key;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use weft_model::{ClusterId, Label, NodeId};
use weft_storage::file;

pub(crate) use authority::is_decided;
pub use authority::{Authority, NODE_VALIDITY};
pub use backup::{Backup, BackupError};
pub(crate) use certificate::format_time;
pub use certificate::{BACKDATING, Certificate, InvalidCertificate, Subject, Validity};

pub use key::{InvalidKey, PrivateKey, PublicKey};

pub use token::{InvalidToken, InvalidTokenId, Secret, SecretKey, Token, TokenId};
pub(crate) use token_store::ConsumeError;
pub use token_store::{Grant, TokenRecord, TokenRefusal, TokenStore, TokenStoreError, Tokens};
pub use weft_storage::{
    FileError, add_checksum, create_directory, read, verify_checksum, write_atomic,
};

/// A node's key, certificate and trust store for one cluster.
#[derive(Clone, Debug)]
pub struct Identity {
    directory: PathBuf,
    metadata: Metadata,
    key: Arc<PrivateKey>,
    certificate: Certificate,
    ca: Certificate,
    /// Previous cluster CAs that are still trusted during a rotation.
    former: Vec<Certificate>,
    issuer: Option<Issuer>,
}

impl Identity {
    /// Creates a new cluster with this node as its first member. The node certificate is valid for
    /// `validity`.
    ///
    /// # Errors
    /// Fails if `state_dir` already holds an identity.
    pub fn init(
        state_dir: &Path,
        name: Label,
        validity: Duration,
        now: OffsetDateTime,
    ) -> Result<Self, IdentityError> {
        refuse_existing(state_dir)?;
        let authority = Authority::generate(ClusterId::from(random()), now);
        let validity = Validity::starting(now, validity);
        Membership::issued_by(&authority, name, validity).store(state_dir, Some(&authority))
    }

    /// Loads the identity from `state_dir`.
    ///
    /// # Errors
    /// Fails if a file is missing, corrupt or inconsistent with another file. The error names the
    /// file.
    pub fn load(state_dir: &Path) -> Result<Self, IdentityError> {
        let directory = directory_in(state_dir);
        let metadata = Metadata::load(state_dir)?;
        let key = read_key(&directory, NODE_KEY)?;

        // The file has the current CA first, then the previous CAs that are still trusted.
        let (path, pem) = required(&directory, CA_CERTIFICATE)?;
        let mut authorities = Certificate::all_from_pem(&pem)
            .map_err(|error| IdentityError::content(path, &error))?
            .into_iter();
        let ca = authorities.next().expect("all_from_pem returns at least one certificate");
        let former: Vec<_> = authorities.collect();
        let certificate = read_certificate(&directory, NODE_CERTIFICATE)?;

        // The certificate must name this cluster and belong to the node's key.
        let expected =
            Subject::Node { cluster: metadata.cluster, node: key.public_key().node_id() };
        if *certificate.subject() != expected || certificate.public_key() != key.public_key() {
            return Err(IdentityError::Mismatch {
                one: directory.join(NODE_CERTIFICATE),
                other: directory.join(NODE_KEY),
            });
        }

        let key = Arc::new(key);
        let issuer = Issuer::load(&directory, metadata.cluster, &ca, &former, &key)?;
        Ok(Self { directory, metadata, key, certificate, ca, former, issuer })
    }

    /// Persists a renewed node certificate and returns the updated identity. The certificate must
    /// have the same subject and key.
    pub fn renewed(&self, certificate: Certificate) -> Result<Self, IdentityError> {
        let path = self.directory.join(NODE_CERTIFICATE);
        if certificate.subject() != self.certificate.subject()
            || certificate.public_key() != self.certificate.public_key()
        {
            return Err(IdentityError::Mismatch {
                one: path,
                other: self.directory.join(NODE_KEY),
            });
        }
        write_atomic(&path, certificate.to_pem().as_bytes())?;
        Ok(Self { certificate, ..self.clone() })
    }

    /// Persists a new node name, with the certificate that was issued for it.
    pub fn renamed(&self, name: Label, certificate: Certificate) -> Result<Self, IdentityError> {
        let mut identity = self.renewed(certificate)?;
        identity.metadata.name = name;
        write_atomic(&self.directory.join(METADATA), &identity.metadata.to_json())?;
        Ok(identity)
    }

    /// Persists this node's intermediate CA certificate, or deletes it if `certificate` is `None`.
    /// Returns the updated identity.
    pub fn appointed(&self, certificate: Option<&Certificate>) -> Result<Self, IdentityError> {
        let path = self.directory.join(ISSUER_CERTIFICATE);
        match certificate {
            Some(certificate) => write_atomic(&path, certificate.to_pem().as_bytes())?,
            None => file::remove(&path)?,
        }
        self.with_authorities(self.ca.clone(), self.former.clone())
    }

    /// Builds the cluster CA from its private key in PEM.
    ///
    /// # Errors
    /// Fails if the key is malformed or does not match the CA certificate.
    pub fn authority(&self, pem: &[u8]) -> Result<Authority, InvalidKey> {
        let key = PrivateKey::from_pem(pem)?;
        if key.public_key() == self.ca.public_key() {
            Ok(Authority::new(self.metadata.cluster, key, self.ca.clone()))
        } else {
            Err(InvalidKey)
        }
    }

    /// Persists and returns the generation for this agent start. The result is greater than all
    /// previous generations, even if the clock has gone backwards.
    pub fn next_generation(&self, now: OffsetDateTime) -> Result<u32, IdentityError> {
        let last = self.last_generation()?.unwrap_or(0);
        let clock = u32::try_from(now.unix_timestamp()).unwrap_or(0);
        let next = clock.max(last.saturating_add(1));
        self.keep_generation(next)?;
        Ok(next)
    }

    /// Returns the persisted generation, or `None` if the agent has never started.
    pub fn last_generation(&self) -> Result<Option<u32>, IdentityError> {
        self.number(GENERATION)
    }

    /// Persists `generation` as the node's current generation.
    ///
    /// This also works on most full disks, because an agent cannot start without it. If peers knew a
    /// generation that the disk lacks, the next start would look like a restored backup.
    pub fn keep_generation(&self, generation: u32) -> Result<(), IdentityError> {
        let path = self.directory.join(GENERATION);
        Ok(file::write_or_overwrite(&path, format!("{generation}\n").as_bytes())?)
    }

    /// Returns the persisted state marker, or zero if there is none. Comparing the marker with the
    /// copy that peers hold reveals a stale state directory.
    pub fn last_mark(&self) -> Result<u64, IdentityError> {
        Ok(self.number(MARK)?.unwrap_or(0))
    }

    pub fn keep_mark(&self, mark: u64) -> Result<(), IdentityError> {
        Ok(write_atomic(&self.directory.join(MARK), format!("{mark}\n").as_bytes())?)
    }

    /// Reads the number in the file `name`. Returns `None` if the file does not exist.
    fn number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, IdentityError> {
        let path = self.directory.join(name);
        let Some(bytes) = read(&path)? else { return Ok(None) };
        let text = std::str::from_utf8(&bytes).ok();
        let number = text.and_then(|text| text.trim().parse().ok());
        number.map(Some).ok_or_else(|| IdentityError::content(path, &"not a number"))
    }

    pub fn cluster(&self) -> ClusterId {
        self.metadata.cluster
    }

    pub fn node(&self) -> NodeId {
        self.key.public_key().node_id()
    }

    pub fn name(&self) -> &Label {
        &self.metadata.name
    }

    /// Returns the member addresses that were known when this node joined.
    pub fn seeds(&self) -> &[SocketAddr] {
        &self.metadata.seeds
    }

    /// Returns the node's private key, which signs its records and TLS handshakes.
    pub fn key(&self) -> &Arc<PrivateKey> {
        &self.key
    }

    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the certificate of the current cluster CA.
    pub fn ca(&self) -> &Certificate {
        &self.ca
    }

    /// Returns the certificates of all trusted CAs, starting with the current CA.
    pub fn authorities(&self) -> impl Iterator<Item = &Certificate> {
        std::iter::once(&self.ca).chain(&self.former)
    }

    /// Returns the CA and token store for admitting nodes, or `None` if this node is not an issuer.
    pub fn issuer(&self) -> Option<&Issuer> {
        self.issuer.as_ref()
    }
}

/// The state needed to admit nodes: the cluster CA or an intermediate CA, and the join tokens.
#[derive(Clone, Debug)]
pub struct Issuer {
    pub authority: Arc<Authority>,
    pub tokens: Arc<TokenStore>,
}

impl Issuer {
    /// Loads the cluster CA if this host has its key, and otherwise the node's intermediate CA.
    /// Returns `None` if the host has neither, and so is not an issuer.
    fn load(
        directory: &Path,
        cluster: ClusterId,
        ca: &Certificate,
        former: &[Certificate],
        node_key: &Arc<PrivateKey>,
    ) -> Result<Option<Self>, IdentityError> {
        let authority = if let Some(key) = read_ca_key(directory, ca, former)? {
            Authority::new(cluster, key, ca.clone())
        } else if let Some(certificate) = read_issuer_certificate(directory, node_key)? {
            Authority::appointed(cluster, node_key.clone(), certificate, ca.clone())
        } else {
            return Ok(None);
        };

        Ok(Some(Self {
            authority: Arc::new(authority),
            tokens: Arc::new(TokenStore::open(token_store::path_in(directory))?),
        }))
    }
}

/// Reads the private key of the current `ca`. Returns `None` if this host does not have it.
fn read_ca_key(
    directory: &Path,
    ca: &Certificate,
    former: &[Certificate],
) -> Result<Option<PrivateKey>, IdentityError> {
    let is_former =
        |key: &PrivateKey| former.iter().any(|former| former.public_key() == key.public_key());
    let key = match read_key(directory, CA_KEY) {
        // `ca.key` belongs to a previous CA, so switch to `ca-next.key` if that holds the new CA's
        // key.
        Ok(key) if is_former(&key) => ca_rotation::promote_next_key(directory, ca),
        other => other,
    };

    match key {
        Ok(key) if key.public_key() == ca.public_key() => Ok(Some(key)),
        Ok(_) => Err(IdentityError::Mismatch {
            one: directory.join(CA_CERTIFICATE),
            other: directory.join(CA_KEY),
        }),
        Err(IdentityError::Absent { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the intermediate CA certificate for `node_key`. Returns `None` if this node has not been
/// appointed as an issuer.
fn read_issuer_certificate(
    directory: &Path,
    node_key: &PrivateKey,
) -> Result<Option<Certificate>, IdentityError> {
    match read_certificate(directory, ISSUER_CERTIFICATE) {
        Ok(issuer) if issuer.public_key() == node_key.public_key() => Ok(Some(issuer)),
        Ok(_) => Err(IdentityError::Mismatch {
            one: directory.join(ISSUER_CERTIFICATE),
            other: directory.join(NODE_KEY),
        }),
        Err(IdentityError::Absent { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// A complete identity that has not been persisted yet.
pub(crate) struct Membership {
    pub(crate) cluster: ClusterId,
    pub(crate) name: Label,
    pub(crate) key: Arc<PrivateKey>,
    pub(crate) certificate: Certificate,
    /// Trusted CA certificates, starting with the current CA.
    pub(crate) authorities: Vec<Certificate>,
    pub(crate) seeds: Vec<SocketAddr>,
}

impl Membership {
    /// Creates a node with a new key and no seeds.
    fn issued_by(authority: &Authority, name: Label, validity: Validity) -> Self {
        let key = Arc::new(PrivateKey::generate());
        let certificate = authority.issue(&key.public_key(), &name, validity);
        let authorities = vec![authority.root().clone()];
        Self {
            cluster: authority.cluster(),
            name,
            key,
            certificate,
            authorities,
            seeds: Vec::new(),
        }
    }

    /// Writes the identity to a temporary directory and atomically renames that directory into
    /// place.
    pub(crate) fn store(
        self,
        state_dir: &Path,
        authority: Option<&Authority>,
    ) -> Result<Identity, IdentityError> {
        create_directory(state_dir)?;
        let temporary = state_dir.join(format!("{UNFINISHED}{}", hex::encode(random::<6>())));
        create_directory(&temporary)?;

        let metadata = Metadata {
            version: VERSION,
            cluster: self.cluster,
            name: self.name,
            seeds: self.seeds,
        };
        let write = |name: &str, bytes: &[u8]| file::write_new(&temporary.join(name), bytes);
        write(METADATA, &metadata.to_json())?;
        write(NODE_KEY, self.key.to_pem().as_bytes())?;
        write(NODE_CERTIFICATE, self.certificate.to_pem().as_bytes())?;
        let authorities: String = self.authorities.iter().map(Certificate::to_pem).collect();
        write(CA_CERTIFICATE, authorities.as_bytes())?;
        if let Some(authority) = authority {
            write(CA_KEY, authority.key().to_pem().as_bytes())?;
        }

        let published = file::publish_directory(&temporary, &directory_in(state_dir));
        remove_unfinished(state_dir);
        if let Err(error) = published {
            // If a concurrent `init` or `join` created the identity first, report that instead of
            // the file error.
            refuse_existing(state_dir)?;
            return Err(error.into());
        }
        Identity::load(state_dir)
    }
}

/// The node key of a join in progress. The key is persisted so that a join that was interrupted
/// after consuming its token can request the certificate again.
pub(crate) struct PendingKey {
    path: PathBuf,
    pub(crate) key: Arc<PrivateKey>,
}

impl PendingKey {
    /// Loads the key of an earlier attempt with `token`, or generates and persists a new one.
    pub(crate) fn obtain(state_dir: &Path, token: TokenId) -> Result<Self, IdentityError> {
        create_directory(state_dir)?;
        let path = state_dir.join(format!(".join-{token}.key"));
        let kept = read(&path)?.and_then(|pem| PrivateKey::from_pem(&pem).ok());
        let key = match kept {
            Some(key) => key,
            None => {
                let key = PrivateKey::generate();
                write_atomic(&path, key.to_pem().as_bytes())?;
                key
            }
        };
        Ok(Self { path, key: Arc::new(key) })
    }

    pub(crate) fn discard(self) -> Result<(), IdentityError> {
        Ok(file::remove(&self.path)?)
    }
}

/// An error creating, loading or updating an identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(
        "no cluster in {}: create a cluster with `weft init`, or join one with `weft join TOKEN`",
        state_dir.display()
    )]
    NotInitialised { state_dir: PathBuf },
    #[error(
        "{} already holds node {name} ({node}) of cluster {cluster}: to leave that cluster \
         permanently, stop the agent and remove {}",
        state_dir.display(), directory_in(state_dir).display()
    )]
    Exists { state_dir: PathBuf, name: Label, node: NodeId, cluster: ClusterId },
    #[error("{} is missing: restore the file, or remove {} and run `weft join TOKEN` again", path.display(), path.parent().unwrap_or(path).display())]
    Absent { path: PathBuf },
    #[error("{} is invalid: {what}; restore the file, or remove {} and run `weft join TOKEN` again", path.display(), path.parent().unwrap_or(path).display())]
    Content { path: PathBuf, what: String },
    #[error("{} does not match {}: restore both files from the same backup, or run `weft join TOKEN` again", one.display(), other.display())]
    Mismatch { one: PathBuf, other: PathBuf },
    #[error(transparent)]
    Tokens(#[from] TokenStoreError),
    #[error(transparent)]
    File(#[from] FileError),
}

impl IdentityError {
    fn content(path: PathBuf, what: &dyn std::fmt::Display) -> Self {
        Self::Content { path, what: what.to_string() }
    }
}

/// Fails if `state_dir` already holds an identity. The error names the existing node and cluster.
pub fn refuse_existing(state_dir: &Path) -> Result<(), IdentityError> {
    match Identity::load(state_dir) {
        Err(IdentityError::NotInitialised { .. }) => Ok(()),
        Err(error) => Err(error),
        Ok(identity) => Err(IdentityError::Exists {
            state_dir: state_dir.to_owned(),
            name: identity.metadata.name.clone(),
            node: identity.node(),
            cluster: identity.cluster(),
        }),
    }
}

/// Returns `N` bytes from the system's random source.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system random source is available");
    bytes
}

/// The content of `identity.json`.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Metadata {
    version: u32,
    cluster: ClusterId,
    name: Label,
    seeds: Vec<SocketAddr>,
}

impl Metadata {
    /// Reads `identity.json`, and checks its format version.
    fn load(state_dir: &Path) -> Result<Self, IdentityError> {
        let directory = directory_in(state_dir);
        let (path, json) = match required(&directory, METADATA) {
            Err(IdentityError::Absent { .. }) if !directory.exists() => {
                return Err(IdentityError::NotInitialised { state_dir: state_dir.to_owned() });
            }
            other => other?,
        };

        let metadata: Self =
            serde_json::from_slice(&json).map_err(|error| IdentityError::content(path, &error))?;
        if metadata.version != VERSION {
            let what =
                format!("unsupported format version {}, expected {VERSION}", metadata.version);
            return Err(IdentityError::content(directory.join(METADATA), &what));
        }
        Ok(metadata)
    }

    fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec_pretty(self).expect("the identity metadata serialises to JSON")
    }
}

const VERSION: u32 = 1;
const METADATA: &str = "identity.json";
const NODE_KEY: &str = "node.key";
const NODE_CERTIFICATE: &str = "node.crt";
const CA_CERTIFICATE: &str = "ca.crt";
const CA_KEY: &str = "ca.key";
const ISSUER_CERTIFICATE: &str = "issuer.crt";
const GENERATION: &str = "generation";
const MARK: &str = "mark";
const UNFINISHED: &str = ".identity-";

fn directory_in(state_dir: &Path) -> PathBuf {
    state_dir.join("identity")
}

fn required(directory: &Path, name: &str) -> Result<(PathBuf, Vec<u8>), IdentityError> {
    let path = directory.join(name);
    match read(&path)? {
        Some(bytes) => Ok((path, bytes)),
        None => Err(IdentityError::Absent { path }),
    }
}

fn read_key(directory: &Path, name: &str) -> Result<PrivateKey, IdentityError> {
    let (path, pem) = required(directory, name)?;
    PrivateKey::from_pem(&pem).map_err(|error| IdentityError::content(path, &error))
}

fn read_certificate(directory: &Path, name: &str) -> Result<Certificate, IdentityError> {
    let (path, pem) = required(directory, name)?;
    Certificate::from_pem(&pem).map_err(|error| IdentityError::content(path, &error))
}

/// Deletes the temporary directories of interrupted `init` and `join` runs. This is safe even if
/// another process is still writing one, because the identity now exists and that process's rename
/// would fail.
fn remove_unfinished(state_dir: &Path) {
    let entries = std::fs::read_dir(state_dir).into_iter().flatten().flatten();
    for entry in entries.filter(|e| e.file_name().to_string_lossy().starts_with(UNFINISHED)) {
        // Ignore errors, because a leftover directory is harmless.
        let _ = std::fs::remove_dir_all(entry.path());
    }
}

#[cfg(test)]
mod tests;
