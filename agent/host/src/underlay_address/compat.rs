//! Functions that the agent no longer calls. They remain because they are part of the public API.

use std::{net::IpAddr, path::Path};

use weft_vxlan::{Namespace, UnderlayError};

use super::select;
use crate::advertise::Selector;

/// Selects the local underlay address at startup, as [`Selection`](super::Selection) describes.
/// Without `requested`, returns the source address of the default route.
///
/// # Errors
///
/// Fails if the host has no suitable address, or its addresses cannot be read.
pub fn choose(
    requested: Option<IpAddr>,
    state_dir: &Path,
    host: &Namespace,
) -> Result<IpAddr, UnderlayError> {
    Ok(select(requested.map(Selector::Address), state_dir, host)?.ip)
}
