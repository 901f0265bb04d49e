//! Trust store and key handling for cluster CA rotation.

use std::{path::Path, sync::Arc};

use weft_storage::{file, write_atomic};

use super::{
    Authority, CA_CERTIFICATE, CA_KEY, Certificate, Identity, IdentityError, Issuer, PrivateKey,
    read_key,
};

const NEXT_CA_KEY: &str = "ca-next.key";

impl Identity {
    /// Persists the key of the next CA before a rotation is announced.
    pub fn keep_successor(&self, successor: &Authority) -> Result<(), IdentityError> {
        let path = self.directory.join(NEXT_CA_KEY);
        Ok(write_atomic(&path, successor.key().to_pem().as_bytes())?)
    }

    /// Makes `ca` the current CA. Previous CAs stay trusted until [`Self::settled`] is called.
    pub fn succeeded(&self, ca: Certificate) -> Result<Self, IdentityError> {
        let former = self.authorities().filter(|known| **known != ca).cloned().collect();
        self.write_authorities(&ca, former)
    }

    /// Completes a rotation by removing all previous CAs from the trust store.
    pub fn settled(&self) -> Result<Self, IdentityError> {
        // Delete the key of a retired CA, which can no longer sign anything valid.
        if read_key(&self.directory, CA_KEY)
            .is_ok_and(|key| key.public_key() != self.ca.public_key())
        {
            file::remove(&self.directory.join(CA_KEY))?;
        }
        self.write_authorities(&self.ca, Vec::new())
    }

    fn write_authorities(
        &self,
        ca: &Certificate,
        former: Vec<Certificate>,
    ) -> Result<Self, IdentityError> {
        let pem: String = [ca].into_iter().chain(&former).map(Certificate::to_pem).collect();
        write_atomic(&self.directory.join(CA_CERTIFICATE), pem.as_bytes())?;
        self.with_authorities(ca.clone(), former)
    }

    /// Returns this identity with `ca` as the current CA and `former` as the other trusted CAs.
    /// Reloads the issuer, whose signing key depends on them.
    pub(super) fn with_authorities(
        &self,
        ca: Certificate,
        former: Vec<Certificate>,
    ) -> Result<Self, IdentityError> {
        let cluster = self.metadata.cluster;
        let mut issuer = Issuer::load(&self.directory, cluster, &ca, &former, &self.key)?;
        // Reuse the open token store, because a newly opened one would miss a change that is still
        // being written.
        if let Some((new, old)) = issuer.as_mut().zip(self.issuer.as_ref()) {
            new.tokens = Arc::clone(&old.tokens);
        }
        Ok(Self { ca, former, issuer, ..self.clone() })
    }
}

/// Promotes `ca-next.key` to `ca.key` if that file holds the key of the current CA.
pub(super) fn promote_next_key(
    directory: &Path,
    ca: &Certificate,
) -> Result<PrivateKey, IdentityError> {
    let key = read_key(directory, NEXT_CA_KEY)?;
    if key.public_key() != ca.public_key() {
        return Err(IdentityError::Absent { path: directory.join(CA_KEY) });
    }
    write_atomic(&directory.join(CA_KEY), key.to_pem().as_bytes())?;
    file::remove(&directory.join(NEXT_CA_KEY))?;
    Ok(key)
}
