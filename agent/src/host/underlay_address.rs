//! Which address of this host others reach it by, and which one follows when that has gone.

use std::{io, net::IpAddr, path::Path};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_gossip::identity::{FileError, read, write_atomic};
use weft_model::{Chain, VtepAddr};
use weft_vxlan::{Namespace, Underlay, UnderlayError, advertise_address, successor};

/// Where the underlay address was when it was last seen: its successor is looked for there.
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

    /// What an agent of this host has kept, if anything.
    pub fn load(state_dir: &Path) -> Result<Option<Self>, io::Error> {
        let bytes = read(&state_dir.join(FILE)).map_err(io::Error::other)?;
        bytes.map(|bytes| serde_json::from_slice(&bytes).map_err(io::Error::other)).transpose()
    }

    /// Keeps it for the next start.
    pub fn save(&self, state_dir: &Path) -> Result<(), FileError> {
        let text = serde_json::to_vec(self).expect("plain fields become JSON");
        write_atomic(&state_dir.join(FILE), &text)
    }

    /// The address that the host has in its place, once it has gone.
    ///
    /// # Errors
    ///
    /// The kernel refuses to tell.
    pub fn successor(&self, host: &Namespace) -> Result<Option<IpAddr>, UnderlayError> {
        Ok(successor(&self.interface, self.subnet, host)?.map(VtepAddr::ip))
    }
}

/// The address to start with: the one that was `asked` for or, if the host has another one by now, what
/// has taken its place; that of the default route if none was.
///
/// # Errors
///
/// The host has no address, or the kernel refuses to tell.
pub fn choose(
    asked: Option<IpAddr>,
    state_dir: &Path,
    host: &Namespace,
) -> Result<IpAddr, UnderlayError> {
    let Some(asked) = asked else { return Ok(advertise_address(host)?.ip()) };
    match Underlay::of(asked.into(), &[], host) {
        Err(UnderlayError::NoSuchAddress { .. }) => {}
        Ok(_) => return Ok(asked),
        Err(error) => return Err(error),
    }
    let last = LastAddress::load(state_dir).unwrap_or_else(|error| {
        tracing::warn!(error = %Chain(&error), "it is not known where the underlay address was");
        None
    });
    // One that was never seen here may be another host's, or a NAT's: nothing takes its place.
    let unknown = UnderlayError::NoSuchAddress { vtep: asked.into() };
    let Some(last) = last else { return Err(unknown) };
    let found = match Underlay::of(last.ip.into(), &[], host) {
        Ok(_) => last.ip,
        Err(_) => last.successor(host)?.ok_or(unknown)?,
    };
    tracing::warn!(%asked, %found, "this host no longer has the address that it was given: another has taken its place");
    Ok(found)
}

const FILE: &str = "underlay.json";
