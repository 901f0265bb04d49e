//! Selects this host's underlay address, and a replacement if that address disappears.

mod fallbacks;
mod selection;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
};

use anyhow::Context as _;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_model::{Chain, VtepAddr};
use weft_storage::{FileError, StateFile};
use weft_vxlan::{
    HostAddress, Namespace, NetlinkError, Underlay, UnderlayError, UnstableAddresses,
    advertise_address, host_addresses, route_source, successor,
};

use self::selection::would_expose;
pub use self::{
    fallbacks::{Candidates, Fallbacks},
    selection::{Origin, Selection},
};
use crate::{
    advertise::{Advertise, AdvertiseOption, Selector},
    config::{AGENT_PORT, Config},
};

/// The last known underlay address. Its interface and subnet are searched for a replacement.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct LastAddress {
    pub ip: IpAddr,
    pub interface: String,
    pub subnet: IpNet,
    /// `None` if version 0.1 stored the address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Whether the interface had no other global address of this family.
    #[serde(default)]
    pub sole: bool,
    /// The underlay MTU in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u32>,
}

impl LastAddress {
    pub fn new(ip: IpAddr, underlay: &Underlay) -> Self {
        Self {
            ip,
            interface: underlay.ifname.clone(),
            subnet: underlay.subnet,
            origin: None,
            sole: false,
            mtu: Some(underlay.mtu),
        }
    }

    /// Describes `address`, which is one of the host's `addresses`.
    pub fn of(address: &HostAddress, origin: Origin, addresses: &[HostAddress]) -> Self {
        let is_sibling = |other: &HostAddress| {
            let is_comparable = other.is_global && other.ip.is_ipv4() == address.ip.is_ipv4();
            is_comparable && other.interface == address.interface && other.ip != address.ip
        };
        Self {
            ip: address.ip,
            interface: address.interface.clone(),
            subnet: address.subnet,
            origin: Some(origin),
            sole: !addresses.iter().any(is_sibling),
            mtu: None,
        }
    }

    /// Loads the address that a previous run of the agent stored, if any.
    pub fn load(state_dir: &Path) -> Result<Option<Self>, io::Error> {
        Self::file(state_dir).load().map_err(io::Error::other)
    }

    /// Stores the address for the next start of the agent.
    pub fn save(&self, state_dir: &Path) -> Result<(), FileError> {
        Self::file(state_dir).write(self)
    }

    pub fn file(state_dir: &Path) -> StateFile<Self> {
        StateFile::new(state_dir.join("underlay.json"))
    }

    /// Returns the address that replaces a detected address after it has disappeared from the host.
    /// The result may be on any interface.
    ///
    /// # Errors
    ///
    /// Fails if the host's addresses cannot be read.
    pub fn successor(&self, host: &Namespace) -> Result<Option<IpAddr>, UnderlayError> {
        Ok(successor(&self.interface, self.subnet, host)?.map(VtepAddr::ip))
    }
}

/// Selects the agent's local address at startup. The choice comes from the configuration, else from
/// `weft init` or `weft join`, else from detection.
///
/// Also returns the stored [`Fallbacks`]. If the selected address replaces one that the host has
/// lost, that is added to them, so that the agent can return to the old address later.
pub fn configured(
    config: &Config,
    host: &Namespace,
) -> anyhow::Result<(SocketAddr, Selection, Fallbacks)> {
    let (address, selection) = resolve(config, stored_option(&config.state_dir)?, host)?;
    if selection.selector.is_none()
        && let Ok(detected) = advertise_address(host)
        && would_expose(selection.ip, detected.ip())
    {
        tracing::warn!(
            private = %selection.ip,
            public = %detected,
            "keeping the private underlay address; set `advertise` to choose an address"
        );
    }

    let file = Fallbacks::file(&config.state_dir);
    let mut fallbacks = file.load_or_relearn().unwrap_or_default();
    if let Some(last) = LastAddress::file(&config.state_dir).load_or_relearn()
        && fallbacks.record(&last, selection, &candidates(selection.selector, host)?)
    {
        file.write_later(fallbacks.clone());
    }

    // A new node selects the default route's source address, whereas an existing node detects its
    // address with `advertise_address`. If the two differ, store that this node follows the route.
    // Its address would otherwise change at the next start, when the node is no longer new.
    if is_new(&config.state_dir)
        && route_source(host)? == Some(selection.ip)
        && advertise_address(host)?.ip() != selection.ip
    {
        fallbacks.follows_route = true;
        file.write_later(fallbacks.clone());
    }
    Ok((address, selection, fallbacks))
}

/// Returns the local address that the agent would use. Ignores an unreadable state directory.
pub(crate) fn current(config: &Config, host: &Namespace) -> Result<IpAddr, UnderlayError> {
    let stored = AdvertiseOption::load(&config.state_dir).ok().flatten();
    Ok(resolve(config, stored, host)?.1.ip)
}

/// Returns the socket address and the selection with which the agent will start, once a command has
/// stored the `--advertise` option.
pub(crate) fn expected(
    config: &Config,
    option: Option<AdvertiseOption>,
    host: &Namespace,
) -> anyhow::Result<(SocketAddr, Selection)> {
    let option = match option {
        Some(option) => Some(option),
        None => stored_option(&config.state_dir)?,
    };
    Ok(resolve(config, option, host)?)
}

fn stored_option(state_dir: &Path) -> anyhow::Result<Option<AdvertiseOption>> {
    AdvertiseOption::load(state_dir).context(
        "cannot load the value of --advertise; delete the file and set `advertise` in the \
         configuration",
    )
}

/// Returns the agent's socket address and its selection. The configuration overrides the `stored`
/// option.
fn resolve(
    config: &Config,
    stored: Option<AdvertiseOption>,
    host: &Namespace,
) -> Result<(SocketAddr, Selection), UnderlayError> {
    let port = config.listen.map(|listen| listen.port()).or_else(|| stored?.port);
    let selector = config.advertise.or_else(|| Some(stored?.selector));
    let selection = select(selector, &config.state_dir, host)?;
    Ok((SocketAddr::new(selection.ip, port.unwrap_or(AGENT_PORT)), selection))
}

/// Selects the underlay address, taking account of the previous address and the recorded fallbacks.
fn select(
    selector: Option<Selector>,
    state_dir: &Path,
    host: &Namespace,
) -> Result<Selection, UnderlayError> {
    let last = LastAddress::file(state_dir).load_or_relearn();
    let fallbacks = Fallbacks::file(state_dir).load_or_relearn().unwrap_or_default();
    let source =
        if fallbacks.follows_route || is_new(state_dir) { route_source(host)? } else { None };
    let candidates = candidates(selector, host)?.preferring(source);

    let detect = || {
        let detected = match source {
            Some(ip) => ip,
            None => advertise_address(host)?.ip(),
        };
        match &last {
            // The default route cannot replace the lost address, so search as a running agent does.
            // That agent restarts when it finds a successor, and this start must agree with it.
            Some(last)
                if selector.is_none()
                    && would_expose(last.ip, detected)
                    && !candidates.contains(last.ip) =>
            {
                Ok(last.successor(host)?.unwrap_or(detected))
            }
            Some(_) | None => Ok(detected),
        }
    };
    fallbacks.select(last.as_ref(), &candidates, detect)
}

/// Returns whether no agent has run with this state directory. Only a new node adopts the default
/// route's source address, because peers and firewalls may rely on the address that an earlier
/// release selected.
fn is_new(state_dir: &Path) -> bool {
    !["underlay.json", "state.json", "book.json"].iter().any(|file| state_dir.join(file).exists())
}

pub fn candidates(
    selector: Option<Selector>,
    host: &Namespace,
) -> Result<Candidates, UnderlayError> {
    Ok(Candidates::new(selector, host_addresses(host)?, UnstableAddresses::read(host)?))
}

/// Returns the address on this host that `selector` matches now.
pub fn locate(selector: Selector) -> Result<LastAddress, UnderlayError> {
    let host = Namespace::current().map_err(NetlinkError::from)?;
    let addresses = candidates(Some(selector), &host)?.preferring(route_source(&host)?).addresses;
    let found = selection::matching(selector, None, &addresses);
    let found = found.ok_or_else(|| UnderlayError::NoMatch(selector.to_string()))?;
    Ok(LastAddress::of(found, Origin::Chosen(selector), &addresses))
}

impl AdvertiseOption {
    /// Parses the option, and rejects an interface or subnet in which this host has no address.
    pub fn parse_local(text: &str) -> Result<Self, String> {
        let option: Self = text.parse()?;
        option.address().map_err(|error| Chain(&error).to_string())?;
        Ok(option)
    }

    /// Returns the address that the option currently stands for.
    pub fn address(self) -> Result<Advertise, UnderlayError> {
        let ip = match self.selector {
            Selector::Address(ip) => ip,
            Selector::Interface(_) | Selector::Subnet(_) => locate(self.selector)?.ip,
        };
        Ok(Advertise { ip, port: self.port })
    }
}
