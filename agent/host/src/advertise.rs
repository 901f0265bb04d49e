//! The advertised underlay address, as given to `weft init` or `weft join`.

mod option;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    path::Path,
    str::FromStr,
};

use serde::{Deserialize, Serialize};
use weft_storage::{FileError, StateFile};

pub use self::option::AdvertiseOption;
use crate::config::AGENT_PORT;
pub use crate::config::selector::Selector;

/// This host's advertised underlay address, with the agent's port if it is not the default.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Advertise {
    pub ip: IpAddr,
    #[serde(default)]
    pub port: Option<u16>,
}

impl Advertise {
    pub fn socket_address(self) -> SocketAddr {
        SocketAddr::new(self.ip, self.port.unwrap_or(AGENT_PORT))
    }

    /// Stores the address in `state_dir` for future starts of the agent.
    pub fn save(self, state_dir: &Path) -> Result<(), FileError> {
        StateFile::new(state_dir.join(FILE)).write(&self)
    }

    /// Loads the address that `weft init` or `weft join` stored, if any.
    pub fn load(state_dir: &Path) -> Result<Option<Self>, io::Error> {
        StateFile::new(state_dir.join(FILE)).load().map_err(io::Error::other)
    }
}

impl FromStr for Advertise {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let advertise = if let Ok(ip) = text.parse::<IpAddr>() {
            Self { ip, port: None }
        } else {
            let address: SocketAddr = text.parse().map_err(
                |_| "expected ADDRESS or ADDRESS:PORT, such as 192.0.2.11 or [2001:db8::1]:6790",
            )?;
            Self { ip: address.ip(), port: Some(address.port()) }
        };

        let Self { ip, port } = advertise;
        let is_reachable = !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast();
        if is_reachable && port != Some(0) {
            Ok(advertise)
        } else {
            Err("expected a unicast address and port that other hosts can reach".into())
        }
    }
}

const FILE: &str = "advertise.json";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_parses_with_optional_port() {
        assert_eq!("192.0.2.1".parse::<Advertise>().unwrap().socket_address().port(), AGENT_PORT);
        assert_eq!("[2001:db8::1]:7".parse::<Advertise>().unwrap().port, Some(7));
        for bad in ["", "host", "0.0.0.0", "127.0.0.1", "224.0.0.1", "192.0.2.1:0", "192.0.2.1:x"] {
            assert!(bad.parse::<Advertise>().is_err(), "{bad}");
        }
    }
}
