//! The addresses of a lab's underlay.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The underlay's address family. A lab has only one, so that traffic cannot fall back to the
/// other.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Family {
    #[default]
    V4,
    V6,
}

impl Family {
    /// Returns the underlay address of host `index`, counted from 1. Index 0 is the router.
    pub(crate) fn address(self, index: u8) -> IpAddr {
        match (self, index) {
            (Self::V4, 0) => Ipv4Addr::new(10, 99, 0, 1).into(),
            (Self::V4, _) => Ipv4Addr::new(10, 99, 0, 10 + index).into(),
            (Self::V6, 0) => Ipv6Addr::new(0xfd99, 0, 0, 0, 0, 0, 1, 0).into(),
            (Self::V6, _) => {
                Ipv6Addr::new(0xfd99, 0, 0, 0, 0, 0, 0, 0x10 + u16::from(index)).into()
            }
        }
    }

    pub(crate) fn prefix_len(self) -> u8 {
        match self {
            Self::V4 => 24,
            Self::V6 => 64,
        }
    }

    /// Returns the `ip address add` option that skips duplicate address detection, if one is
    /// needed.
    pub(crate) fn nodad(self) -> &'static str {
        match self {
            Self::V4 => "",
            Self::V6 => " nodad",
        }
    }
}
