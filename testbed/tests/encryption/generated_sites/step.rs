//! The events that disturb a site.

use std::{fmt, time::Duration};

use super::site::{Outage, Router, Site};

/// An outage that ends before any peer has given up its paths.
pub(super) const SHORT: Duration = Duration::from_secs(5);
/// An outage that outlasts a NAT's unanswered mappings and the tunnel's last route, both 30 s.
pub(super) const LONG: Duration = Duration::from_secs(45);

/// An absence, a change, or both. The change then happens just before the host returns.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) absence: Option<Absence>,
    pub(super) change: Option<Change>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Absence {
    pub(super) host: u8,
    pub(super) outage: Outage,
    pub(super) length: Duration,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Change {
    /// The host's public address is replaced.
    PublicAddress { host: u8 },
    /// The host's private address is replaced, as by a new DHCP lease.
    PrivateAddress { host: u8 },
    /// A NAT router gets another public address, and forgets its mappings.
    RouterAddress { lan: usize },
    /// A private host gets a public link with the default route, and its agent restarts.
    PublicLink { host: u8 },
}

impl Change {
    pub(super) fn apply(self, site: &mut Site) {
        match self {
            Self::PublicAddress { host } | Self::PublicLink { host } => {
                site.member_mut(host).public = Some(site.new_public_address());
            }
            Self::PrivateAddress { host } => {
                let private = site.member_mut(host).private.as_mut();
                private.expect("only a host on a LAN gets a lease").last_byte += 20;
            }
            Self::RouterAddress { lan } => {
                let address = site.new_public_address();
                if let Router::Nat { public, .. } = &mut site.lans[lan].router {
                    *public = address;
                }
            }
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        if let Some(Absence { host, outage, length }) = self.absence {
            parts.push(format!("{outage:?} of h{host} for {length:?}"));
        }
        if let Some(change) = self.change {
            parts.push(format!("new {change:?}"));
        }
        f.write_str(&parts.join(", and meanwhile a "))
    }
}
