//! The API types for the default encryption, for testing tunnels and for encrypting a network.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_model::Label;

/// The response to `GET /v1/encryption/default`: whether a new overlay network is encrypted if its
/// request makes no choice.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DefaultEncryption {
    /// No member has a public address, or this is a lone host that cannot encrypt.
    #[default]
    Off,
    On,
}

/// The response to `GET /v1/encryption/test`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema, Serialize)]
pub struct TunnelTest {
    /// The reasons why the tested hosts cannot exchange encrypted traffic, with their remedies.
    pub faults: Vec<String>,
    /// The hosts that could not be tested, because their agent is stopped or unreachable.
    pub unreachable: Vec<HostFault>,
    /// Descriptions of the paths that work only through a relay.
    pub detours: Vec<String>,
    /// The other members that cannot exchange encrypted traffic with the tested hosts.
    pub others: Vec<HostFault>,
}

#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize)]
pub struct HostFault {
    pub node: Label,
    pub reason: String,
}

/// The body of `POST /v1/networks/NETWORK/encryption`.
#[derive(Clone, Debug, Deserialize, JsonSchema, Serialize)]
#[serde(deny_unknown_fields)]
pub struct EncryptNetwork {
    /// Accepts unreachable hosts. They are cut off, and send clear text until they have contact.
    #[serde(default)]
    pub force: bool,
}

impl TunnelTest {
    /// Returns the reasons not to encrypt, if there are any. `force` accepts unreachable hosts.
    pub fn obstacles(&self, force: bool) -> Option<String> {
        let mut reasons = self.faults.clone();
        if !force {
            reasons.extend(self.unreachable.iter().map(|host| host.reason.clone()));
        }
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }
}
