//! Functions that the agent no longer calls. They remain because they are part of the public API.

use super::{error::SandboxError, private_files::PrivateFile};

/// Bind-mounts a file containing `text` over `target`, in this process's mount namespace only. The
/// mount lasts until the host replaces `target`.
///
/// # Errors
///
/// Fails if the file cannot be written or mounted.
pub fn cover(target: &str, text: &str) -> Result<(), SandboxError> {
    PrivateFile::create(target, text).map(drop)
}
