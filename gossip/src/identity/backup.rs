use std::{net::SocketAddr, path::Path, time::Duration};

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use weft_model::{ClusterId, Label};
use weft_replication::Statement;
use weft_storage::write_atomic;

use super::{
    Authority, Certificate, Identity, IdentityError, InvalidCertificate, InvalidKey, Membership,
    PrivateKey, Validity,
};

/// A backup of the cluster CA, used to recover when the host with the CA key is lost.
///
/// The backup omits that host's node identity and addresses, which must not be reused. It contains
/// the CA key, so its holder can admit and remove nodes.
#[derive(Deserialize, Serialize)]
pub struct Backup {
    version: u32,
    cluster: ClusterId,
    /// The CA certificate in PEM. `key` holds the matching private key.
    authority: String,
    key: String,
    /// Member addresses at the time of the backup.
    seeds: Vec<SocketAddr>,
    /// The signed statements at the time of the backup.
    statements: Vec<Statement>,
}

impl Backup {
    /// Creates a backup from the identity of the node that holds the CA key.
    ///
    /// # Errors
    /// Fails if this node does not hold the CA key.
    pub fn of(
        identity: &Identity,
        seeds: Vec<SocketAddr>,
        statements: Vec<Statement>,
    ) -> Result<Self, BackupError> {
        let authority = identity.issuer().map(|issuer| &issuer.authority);
        let authority = authority.filter(|one| one.is_root()).ok_or(BackupError::NoKey)?;
        Ok(Self {
            version: VERSION,
            cluster: identity.cluster(),
            authority: authority.root().to_pem(),
            key: authority.key().to_pem().to_string(),
            seeds,
            statements,
        })
    }

    /// Returns the member addresses that a restored node contacts.
    pub fn seeds(&self) -> &[SocketAddr] {
        &self.seeds
    }

    /// Adds the addresses of members that the backup does not know.
    pub fn add_seeds(&mut self, seeds: impl IntoIterator<Item = SocketAddr>) {
        self.seeds.extend(seeds);
    }

    /// Creates a new node named `name` in `state_dir` that holds the restored CA key.
    ///
    /// # Errors
    /// Fails if `state_dir` already holds an identity, or the backup is corrupt or has an
    /// unsupported format.
    pub fn restore(
        &self,
        state_dir: &Path,
        name: Label,
        validity: Duration,
        now: OffsetDateTime,
    ) -> Result<Identity, BackupError> {
        super::refuse_existing(state_dir)?;
        if self.version != VERSION {
            return Err(BackupError::Version(self.version));
        }

        let root = Certificate::from_pem(self.authority.as_bytes())?;
        let key = PrivateKey::from_pem(self.key.as_bytes())?;
        if key.public_key() != root.public_key() {
            return Err(InvalidKey.into());
        }

        let authority = Authority::new(self.cluster, key, root);
        let mut membership =
            Membership::issued_by(&authority, name, Validity::starting(now, validity));
        membership.seeds.clone_from(&self.seeds);
        let identity = membership.store(state_dir, Some(&authority))?;

        let statements =
            serde_json::to_vec(&self.statements).expect("statements serialise to JSON");
        write_atomic(&super::directory_in(state_dir).join("statements.json"), &statements)
            .map_err(IdentityError::from)?;
        Ok(identity)
    }
}

/// An error creating or restoring a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(
        "cannot create a backup: this host does not hold the cluster CA key; run the command \
         on the host that ran `weft init`, or copy identity/ca.key from that host"
    )]
    NoKey,
    #[error(
        "unsupported backup format {0}, expected {VERSION}: restore with the weft version \
         that created the backup"
    )]
    Version(u32),
    #[error("the CA certificate in the backup is corrupt: use another copy of the backup")]
    Certificate(#[from] InvalidCertificate),
    #[error("the CA key in the backup is corrupt: use another copy of the backup")]
    Key(#[from] InvalidKey),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

const VERSION: u32 = 1;

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::identity::NODE_VALIDITY;

    #[test]
    fn restore_keeps_ca_and_creates_new_node() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let now = OffsetDateTime::now_utc();
        let name: Label = "alpha".parse().unwrap();
        let lost = Identity::init(dirs[0].path(), name.clone(), NODE_VALIDITY, now).unwrap();
        let seeds = vec!["192.0.2.2:6790".parse().unwrap()];
        let backup = Backup::of(&lost, seeds, Vec::new()).unwrap();
        let text = serde_json::to_string(&backup).unwrap();

        let backup: Backup = serde_json::from_str(&text).unwrap();
        let restore = || backup.restore(dirs[1].path(), name.clone(), NODE_VALIDITY, now);
        let restored = restore().unwrap();
        assert_eq!((restored.cluster(), restored.ca()), (lost.cluster(), lost.ca()));
        assert_ne!(restored.node(), lost.node());
        assert!(restored.issuer().unwrap().authority.is_root());
        assert_eq!(restored.seeds().len(), 1);
        assert_matches!(restore(), Err(BackupError::Identity(IdentityError::Exists { .. })));
    }
}
