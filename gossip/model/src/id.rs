//! The 128-bit ids of clusters, nodes, networks and endpoints, encoded as lower-case hexadecimal.

use std::{cmp::Ordering, fmt, str::FromStr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The error for a string that is not a valid 128-bit id.
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not {what}: expected 32 lower-case hexadecimal digits")]
pub struct InvalidId {
    what: &'static str,
    text: String,
}

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Deserialize, Eq, Hash, JsonSchema, PartialEq, Serialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name([u8; 16]);

        impl $name {
            pub const fn new(bytes: [u8; 16]) -> Self {
                Self(bytes)
            }

            pub fn as_bytes(&self) -> &[u8; 16] {
                &self.0
            }

            /// Returns the first 12 hexadecimal digits, as shown in tables.
            pub fn short(&self) -> String {
                hex::encode(&self.0[..6])
            }

            /// Returns the SHA-256 hash of this id followed by `context`, for deriving stable
            /// values from the id.
            pub fn digest(&self, context: &[u8]) -> [u8; 32] {
                Sha256::new().chain_update(self.0).chain_update(context).finalize().into()
            }
        }

        // Compare as integers, which orders like the bytes but avoids a call to `memcmp`.
        // That matters because most maps are keyed by an id.
        impl Ord for $name {
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl From<[u8; 16]> for $name {
            fn from(bytes: [u8; 16]) -> Self {
                Self(bytes)
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;

            fn from_str(text: &str) -> Result<Self, InvalidId> {
                let invalid = || InvalidId { what: $what, text: text.to_owned() };
                if text.bytes().any(|b| b.is_ascii_uppercase()) {
                    return Err(invalid());
                }
                let mut bytes = [0; 16];
                hex::decode_to_slice(text, &mut bytes).map_err(|_| invalid())?;
                Ok(Self(bytes))
            }
        }

        crate::string_conversions!($name, InvalidId);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                let mut digits = [0; 32];
                hex::encode_to_slice(self.0, &mut digits).expect("16 bytes have 32 digits");
                f.write_str(str::from_utf8(&digits).expect("hexadecimal digits are ASCII"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.short())
            }
        }
    };
}

id!(
    /// The id of a cluster, generated at random by `weft init` and included in every certificate.
    ClusterId,
    "a cluster id"
);
id!(
    /// The id of a node: the first 16 bytes of the SHA-256 hash of its public key (DER
    /// SubjectPublicKeyInfo). A host that loses its key becomes a new node.
    NodeId,
    "a node id"
);
id!(
    /// The id of a network. An overlay network's id is a hash of its definition, and a host-local
    /// network's id is random. Networks with the same name but different definitions have different
    /// ids.
    NetworkId,
    "a network id"
);
id!(
    /// The randomly generated id of an endpoint (an attachment of a container to a network).
    EndpointId,
    "an endpoint id"
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips_and_rejects_malformed_text() {
        let id = NodeId::from([0xab; 16]);
        assert_eq!(id.to_string().parse::<NodeId>().unwrap(), id);
        for bad in ["", "ab", &"AB".repeat(16), &"zz".repeat(16), &"ab".repeat(17)] {
            assert!(bad.parse::<NodeId>().is_err(), "{bad}");
        }
    }
}
