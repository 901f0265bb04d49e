//! Selects this host's underlay address, and a replacement if that address disappears.

use std::{io, net::IpAddr, path::Path};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_gossip::identity::{FileError, read, write_atomic};
use weft_model::{Chain, VtepAddr};
use weft_vxlan::{Namespace, Underlay, UnderlayError, advertise_address, successor};

/// The last known underlay address. Its interface and subnet are searched for a replacement.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct LastAddress {
    pub ip: IpAddr,
    pub interface: String,
    pub subnet: IpNet,
}

impl LastAddress {
    pub fn new(ip: IpAddr, underlay: &Underlay) -> Self {
        Self { ip, interface: underlay.ifname.clone(), subnet: underlay.subnet }
    }

    /// Loads the address that a previous run of the agent stored, if any.
    pub fn load(state_dir: &Path) -> Result<Option<Self>, io::Error> {
        let bytes = read(&state_dir.join(FILE)).map_err(io::Error::other)?;
        bytes.map(|bytes| serde_json::from_slice(&bytes).map_err(io::Error::other)).transpose()
    }

    /// Stores the address for the next start of the agent.
    pub fn save(&self, state_dir: &Path) -> Result<(), FileError> {
        let text = serde_json::to_vec(self).expect("the address serialises to JSON");
        write_atomic(&state_dir.join(FILE), &text)
    }

    /// Returns the address that replaces this one after it has disappeared from the host.
    ///
    /// # Errors
    ///
    /// Fails if the host's addresses cannot be read.
    pub fn successor(&self, host: &Namespace) -> Result<Option<IpAddr>, UnderlayError> {
        Ok(successor(&self.interface, self.subnet, host)?.map(VtepAddr::ip))
    }
}

/// Selects the underlay address at startup: `requested` if the host still has it, otherwise its
/// replacement. Without `requested`, returns the source address of the default route.
///
/// # Errors
///
/// Fails if the host has no suitable address, or its addresses cannot be read.
pub fn choose(
    requested: Option<IpAddr>,
    state_dir: &Path,
    host: &Namespace,
) -> Result<IpAddr, UnderlayError> {
    let Some(requested) = requested else { return Ok(advertise_address(host)?.ip()) };
    match Underlay::of(requested.into(), &[], host) {
        Err(UnderlayError::NoSuchAddress { .. }) => {}
        Ok(_) => return Ok(requested),
        Err(error) => return Err(error),
    }
    let last = LastAddress::load(state_dir).unwrap_or_else(|error| {
        tracing::warn!(error = %Chain(&error), "failed to read the stored underlay address");
        None
    });
    // An address that this host never had may belong to another host or a NAT, so do not replace
    // it.
    let unknown = UnderlayError::NoSuchAddress { vtep: requested.into() };
    let Some(last) = last else { return Err(unknown) };
    let found = match Underlay::of(last.ip.into(), &[], host) {
        Ok(_) => last.ip,
        Err(_) => last.successor(host)?.ok_or(unknown)?,
    };
    tracing::warn!(configured = %requested, replacement = %found, "configured underlay address is no longer on this host; using its replacement");
    Ok(found)
}

const FILE: &str = "underlay.json";
