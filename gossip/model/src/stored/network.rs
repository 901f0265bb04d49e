//! The encoding of a network's definition. Host access is stored as a reserved label.
//!
//! The choice of clear text is an ordinary label.

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::{Driver, Label, Labels, Network, NetworkId, NetworkOptions, NodeId, Pool, Vni};

const HOST_ACCESS: &str = "weft=host-access";

#[derive(Deserialize, Serialize)]
#[serde(remote = "Network")]
struct Fields {
    id: NetworkId,
    name: Label,
    #[serde(default, skip_serializing_if = "Driver::is_overlay")]
    driver: Driver,
    vni: Vni,
    pools: Vec<Pool>,
    #[serde(default)]
    internal: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    encrypted: bool,
    #[serde(skip)]
    clear_text: bool,
    #[serde(skip)]
    host_access: bool,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    labels: Labels,
    #[serde(default)]
    options: NetworkOptions,
    creator: NodeId,
    lenders: Vec<NodeId>,
    #[serde(default)]
    created: u64,
}

impl Serialize for Network {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if !self.host_access && !self.clear_text {
            return Fields::serialize(self, serializer);
        }

        let mut stored = self.clone();
        if self.host_access {
            stored.labels.insert(HOST_ACCESS.into(), "true".into());
        }
        if self.clear_text {
            stored.labels.insert(Self::ENCRYPTED_LABEL.into(), "false".into());
        }
        Fields::serialize(&stored, serializer)
    }
}

impl<'de> Deserialize<'de> for Network {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut network = Fields::deserialize(deserializer)?;

        // Any other value stays among the labels, and gives no access.
        if network.labels.get(HOST_ACCESS).is_some_and(|value| value == "true") {
            network.labels.remove(HOST_ACCESS);
            network.host_access = true;
        }
        if network.labels.get(Self::ENCRYPTED_LABEL).is_some_and(|value| value == "false") {
            network.labels.remove(Self::ENCRYPTED_LABEL);
            network.clear_text = true;
        }
        network.checked().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = concat!(
        r#"{"id":"02020202020202020202020202020202","name":"shop","vni":5000,"#,
        r#""pools":[{"subnet":"10.41.0.0/24","gateway":"10.41.0.1"}],"internal":false,"#,
        r#""encrypted":true,"labels":{"team":"a","weft=host-access":"true","zone":"b"},"#,
        r#""options":{"multicast":false},"creator":"01010101010101010101010101010101","#,
        r#""lenders":["01010101010101010101010101010101"],"created":1799065138}"#,
    );

    #[test]
    fn host_access_matches_golden() {
        let network: Network = serde_json::from_str(GOLDEN).unwrap();

        assert!(network.host_access);
        assert_eq!(network.labels.keys().collect::<Vec<_>>(), ["team", "zone"]);
        assert_eq!(serde_json::to_string(&network).unwrap(), GOLDEN);
    }

    #[test]
    fn choice_of_clear_text_is_a_label() {
        let plain = GOLDEN.replace(r#""encrypted":true,"#, "");
        let stored = plain.replace(r#""team":"a","#, r#""team":"a","weft.encrypted":"false","#);

        let network: Network = serde_json::from_str(&stored).unwrap();

        assert!(network.clear_text && network.labels.keys().eq(["team", "zone"]));
        assert_eq!(serde_json::to_string(&network).unwrap(), stored);
        assert!(serde_json::from_str::<Network>(&plain).unwrap().lacks_encryption_choice());
    }

    #[test]
    fn unknown_value_is_preserved_and_gives_no_access() {
        let stored = GOLDEN.replace(r#"access":"true""#, r#"access":"newer""#);

        let network: Network = serde_json::from_str(&stored).unwrap();

        assert!(!network.host_access);
        assert_eq!(serde_json::to_string(&network).unwrap(), stored);
    }
}
