//! Linux interface names and the macvlan settings of a network definition.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A valid Linux interface name: 1 to 15 bytes without slashes, colons or whitespace, and not `.`
/// or `..` (`dev_valid_name()` in net/core/dev.c).
#[derive(Clone, Copy, Deserialize, Eq, Hash, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct InterfaceName {
    /// The UTF-8 name, padded with zero bytes.
    bytes: [u8; Self::MAX],
}

impl InterfaceName {
    /// The maximum length in bytes: `IFNAMSIZ` minus the terminating NUL.
    const MAX: usize = 15;

    pub fn as_str(&self) -> &str {
        let end = self.bytes.iter().position(|byte| *byte == 0).unwrap_or(Self::MAX);
        std::str::from_utf8(&self.bytes[..end]).expect("the bytes were copied from a str")
    }

    /// Splits a name such as `eth0.50` into the lower interface and the VLAN id (1 to 4094, IEEE
    /// 802.1Q). Returns `None` for other names.
    pub fn vlan(&self) -> Option<(Self, u16)> {
        let (lower, id) = self.as_str().rsplit_once('.')?;
        let is_number = id.bytes().all(|byte| byte.is_ascii_digit()) && !id.starts_with('0');
        let id: u16 = id.parse().ok()?;
        if !is_number || !(1..=4094).contains(&id) {
            return None;
        }
        Some((lower.parse().ok()?, id))
    }
}

impl std::str::FromStr for InterfaceName {
    type Err = InvalidInterfaceName;

    fn from_str(text: &str) -> Result<Self, InvalidInterfaceName> {
        let is_forbidden = |c: char| c == '/' || c == ':' || c.is_whitespace() || c.is_control();
        let fits = (1..=Self::MAX).contains(&text.len());
        if !fits || text == "." || text == ".." || text.contains(is_forbidden) {
            return Err(InvalidInterfaceName(text.to_owned()));
        }
        let mut bytes = [0; Self::MAX];
        bytes[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Self { bytes })
    }
}

crate::string_conversions!(InterfaceName, InvalidInterfaceName);

impl fmt::Display for InterfaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for InterfaceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "invalid interface name {0:?}: expected 1 to 15 characters without whitespace, slashes \
     or colons, such as eth0"
)]
pub struct InvalidInterfaceName(String);

/// The settings of a macvlan network.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub struct Macvlan {
    /// The host interface on which container sub-interfaces are created. If omitted, the containers
    /// share an isolated segment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<InterfaceName>,
    #[serde(default)]
    pub mode: MacvlanMode,
}

/// The macvlan mode, which controls traffic between containers on one parent interface (`-o
/// macvlan_mode`, as in Docker).
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MacvlanMode {
    /// Containers can reach each other directly, as well as the parent's link.
    #[default]
    Bridge,
    /// Containers can reach the parent's link, but not each other.
    Private,
    /// All traffic goes to the parent's link. Containers reach each other only if the switch
    /// reflects their frames (IEEE 802.1Qbg).
    Vepa,
    /// A single container has exclusive use of the parent interface.
    Passthru,
}

impl MacvlanMode {
    pub const ALL: [Self; 4] = [Self::Bridge, Self::Private, Self::Vepa, Self::Passthru];

    /// Returns the name of the mode in options and records.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Bridge => "bridge",
            Self::Private => "private",
            Self::Vepa => "vepa",
            Self::Passthru => "passthru",
        }
    }
}

impl fmt::Display for MacvlanMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_name_follows_kernel_rules() {
        for name in ["eth0", "eth0.50", "e", "abcdefghijklmno", "wlän0"] {
            let parsed: InterfaceName = name.parse().unwrap();
            assert_eq!((parsed.as_str(), format!("{parsed:?}")), (name, format!("{name:?}")));
            let json = serde_json::to_string(&parsed).unwrap();
            assert_eq!(serde_json::from_str::<InterfaceName>(&json).unwrap(), parsed);
        }
        for name in ["", ".", "..", "a b", "a/b", "a:b", "abcdefghijklmnop", "a\0"] {
            assert!(name.parse::<InterfaceName>().is_err(), "{name:?}");
        }
    }

    #[test]
    fn vlan_id_is_parsed_from_name() {
        let vlan = |name: &str| {
            let (lower, id) = name.parse::<InterfaceName>().unwrap().vlan()?;
            Some((lower.as_str().to_owned(), id))
        };
        assert_eq!(vlan("eth0.50"), Some(("eth0".into(), 50)));
        assert_eq!(vlan("eth0.10.4094"), Some(("eth0.10".into(), 4094)));
        for name in ["eth0", "eth0.", ".50", "eth0.0", "eth0.4095", "eth0.+5", "eth0.05", "eth0.x"]
        {
            assert_eq!(vlan(name), None, "{name}");
        }
    }
}
