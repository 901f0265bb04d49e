//! Wire encoding of the anti-entropy messages: digests, digest hashes and deltas.
//!
//! The encoding is that of chitchat 0.11, extended with digest hashes. See
//! docs/internals/formats.md. The decoder rejects a whole message if a key is not printable
//! ASCII, or if a version is out of order or close to overflow, so that none of its content is
//! relayed.

pub(crate) mod digest_hash;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use weft_model::NodeId;

use self::digest_hash::{DigestHash, GROUPS, Group, Groups};
use crate::MAX_VALUE_BYTES;

/// One message of the three-way exchange. A sends its digest (SYN), B responds with its own digest
/// and the values that A is missing (SYN-ACK), and A sends the values that B is missing (ACK). An
/// exchange can be limited to some member groups.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Sync {
    /// Per-group hashes of the sender's digest. The receiver sends a SYN for the groups that
    /// differ.
    DigestHash(DigestHash),
    Syn {
        groups: Groups,
        cluster: String,
        digest: Vec<Summary>,
    },
    SynAck {
        groups: Groups,
        digest: Vec<Summary>,
        delta: Vec<NodeDelta>,
    },
    Ack {
        delta: Vec<NodeDelta>,
    },
    /// Response to a SYN that carried another cluster's ID.
    BadCluster,
}

/// Identifies one run of a node's agent.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Incarnation {
    pub(crate) node: NodeId,
    /// Incarnation number, which increases with every agent start.
    pub(crate) number: u64,
    pub(crate) address: SocketAddr,
}

/// Digest entry that describes the sender's copy of one node's records.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Summary {
    pub(crate) incarnation: Incarnation,
    pub(crate) heartbeat: u64,
    /// Equal to `version` if the sender has forgotten the node's records, and otherwise zero.
    pub(crate) dropped_to: u64,
    /// Version up to which the sender has every write.
    pub(crate) version: u64,
}

/// The values of one node within a version range, in version order.
#[derive(Debug, Eq, PartialEq)]
pub(crate) struct NodeDelta {
    pub(crate) incarnation: Incarnation,
    /// A field of the encoding that weft sets to zero and ignores.
    pub(crate) dropped_to: u64,
    /// Start of the version range (exclusive).
    pub(crate) from: u64,
    /// End of the version range (inclusive).
    pub(crate) to: u64,
    pub(crate) values: Vec<Value>,
}

/// An encoded record with its key and version.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Value {
    pub(crate) key: Arc<str>,
    pub(crate) text: Arc<str>,
    pub(crate) version: u64,
    /// Whether the value is a tombstone, which is garbage-collected after the grace period.
    pub(crate) tombstone: bool,
}

impl Value {
    /// Returns the encoded size of the value in a delta.
    pub(crate) fn encoded_bytes(&self) -> usize {
        VALUE_OVERHEAD + self.key.len() + self.text.len()
    }
}

/// Returns whether a delta can carry `text` under `key`. Any other value must not be stored: an
/// invalid key makes peers reject the whole message, and an oversized value blocks all later ones.
pub(crate) fn is_relayable(key: &str, text: &str) -> bool {
    is_key(key.as_bytes()) && key.len() <= MAX_KEY_BYTES && text.len() <= MAX_VALUE_BYTES
}

fn is_key(key: &[u8]) -> bool {
    !key.is_empty() && key.iter().all(u8::is_ascii_graphic)
}

/// An anti-entropy message that is malformed or has an invalid key or version.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SyncError {
    #[error("key {0:?} is not printable ASCII")]
    Key(String),
    #[error("version {0} is out of range or out of order")]
    Version(u64),
    #[error("delta decompresses to more than {MAX_DELTA_BYTES} bytes")]
    TooLong,
    #[error("malformed anti-entropy message")]
    Malformed,
}

impl Sync {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut writer = Writer(Vec::with_capacity(256));
        writer.0.extend(MAGIC.to_le_bytes());
        writer.0.push(PROTOCOL);

        match self {
            Self::DigestHash(digest_hash) => {
                writer.0.push(DIGEST_HASH);
                writer.digest_hash(digest_hash);
            }
            Self::Syn { groups, cluster, digest } => {
                writer.step(SYN, *groups);
                writer.digest(digest);
                writer.text(cluster);
            }
            Self::SynAck { groups, digest, delta } => {
                writer.step(SYN_ACK, *groups);
                writer.digest(digest);
                writer.delta(delta);
            }
            Self::Ack { delta } => {
                writer.0.push(ACK);
                writer.delta(delta);
            }
            Self::BadCluster => writer.0.push(BAD_CLUSTER),
        }
        writer.0
    }

    /// Decodes the output of [`Sync::encode`].
    ///
    /// # Errors
    ///
    /// Fails if the message is malformed, or has an invalid key or version.
    pub(crate) fn decode(message: &[u8]) -> Result<Self, SyncError> {
        let mut reader = Reader(message);
        if reader.take()? != MAGIC.to_le_bytes() || reader.byte()? != PROTOCOL {
            return Err(SyncError::Malformed);
        }

        // This byte is the message type. If its `SOME_GROUPS` flag is set, a group mask follows.
        let step = reader.byte()?;
        let groups = match step & SOME_GROUPS {
            0 => Groups::ALL,
            _ => Groups(u32::from_le_bytes(reader.take()?)),
        };

        let decoded = match step & !SOME_GROUPS {
            DIGEST_HASH => Self::DigestHash(reader.digest_hash()?),
            SYN => {
                let digest = reader.digest()?;
                Self::Syn { groups, digest, cluster: reader.utf8()?.to_owned() }
            }
            SYN_ACK => Self::SynAck { groups, digest: reader.digest()?, delta: reader.delta()? },
            ACK => Self::Ack { delta: reader.delta()? },
            BAD_CLUSTER => Self::BadCluster,
            _ => return Err(SyncError::Malformed),
        };
        if reader.0.is_empty() { Ok(decoded) } else { Err(SyncError::Malformed) }
    }
}

struct Writer(Vec<u8>);

impl Writer {
    /// Writes the message type, followed by the group bit set if the exchange does not cover all
    /// groups.
    fn step(&mut self, step: u8, groups: Groups) {
        if groups == Groups::ALL {
            self.0.push(step);
        } else {
            self.0.push(step | SOME_GROUPS);
            self.0.extend(groups.0.to_le_bytes());
        }
    }

    fn digest_hash(&mut self, digest_hash: &DigestHash) {
        self.0.extend(digest_hash.salt.to_le_bytes());
        for group in &digest_hash.groups {
            self.0.extend(group.sum);
            self.short(group.beats.len());
            self.0.extend(&group.beats);
        }
    }

    fn digest(&mut self, digest: &[Summary]) {
        self.short(digest.len());
        for summary in digest {
            self.incarnation(&summary.incarnation);
            for number in [summary.heartbeat, summary.dropped_to, summary.version] {
                self.0.extend(number.to_le_bytes());
            }
        }
    }

    /// Writes a delta as a stream of operations, split into uncompressed blocks. Each node has one
    /// `NODE` operation, a `VALUE` for each record, and a `LAST_VERSION`.
    fn delta(&mut self, delta: &[NodeDelta]) {
        let mut operations = Self(Vec::new());
        for node in delta {
            operations.0.push(NODE);
            operations.incarnation(&node.incarnation);
            operations.0.extend(node.dropped_to.to_le_bytes());
            operations.0.extend(node.from.to_le_bytes());
            for value in &node.values {
                operations.0.push(VALUE);
                operations.text(&value.key);
                operations.text(&value.text);
                operations.0.extend(value.version.to_le_bytes());
                operations.0.push(if value.tombstone { TOMBSTONE } else { SET });
            }
            operations.0.push(LAST_VERSION);
            operations.0.extend(node.to.to_le_bytes());
        }

        for block in operations.0.chunks(BLOCK_BYTES) {
            self.0.push(PLAIN);
            self.short(block.len());
            self.0.extend(block);
        }
        self.0.push(END);
    }

    fn incarnation(&mut self, incarnation: &Incarnation) {
        let Incarnation { node, number, address } = incarnation;
        self.short(2 * node.as_bytes().len());
        for byte in node.as_bytes() {
            self.0.extend([HEX[usize::from(byte >> 4)], HEX[usize::from(byte & 15)]]);
        }
        self.0.extend(number.to_le_bytes());
        match address.ip() {
            IpAddr::V4(ip) => {
                self.0.push(4);
                self.0.extend(ip.octets());
            }
            IpAddr::V6(ip) => {
                self.0.push(6);
                self.0.extend(ip.octets());
            }
        }
        self.0.extend(address.port().to_le_bytes());
    }

    fn text(&mut self, text: &str) {
        self.short(text.len());
        self.0.extend(text.as_bytes());
    }

    fn short(&mut self, length: usize) {
        let length = u16::try_from(length).expect("callers keep lengths within 16 bits");
        self.0.extend(length.to_le_bytes());
    }
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn digest_hash(&mut self) -> Result<DigestHash, SyncError> {
        let salt = u64::from_le_bytes(self.take()?);
        let groups =
            (0..GROUPS).map(|_| Ok(Group { sum: self.take()?, beats: self.bytes()?.into() }));
        Ok(DigestHash { salt, groups: groups.collect::<Result<_, SyncError>>()? })
    }

    fn digest(&mut self) -> Result<Vec<Summary>, SyncError> {
        let count = self.short()?;
        let mut digest = Vec::with_capacity(count.min(self.0.len() / SUMMARY_BYTES + 1));
        for _ in 0..count {
            digest.push(Summary {
                incarnation: self.incarnation()?,
                heartbeat: self.version()?,
                dropped_to: self.version()?,
                version: self.version()?,
            });
        }
        digest.retain(|summary| summary.incarnation.node != invalid_node_id());
        Ok(digest)
    }

    /// Reads a delta's stream of operations. `NODE` starts the next node, and the operations after
    /// it belong to that node.
    fn delta(&mut self) -> Result<Vec<NodeDelta>, SyncError> {
        let unpacked = self.blocks()?;
        let mut operations = Reader(&unpacked);
        let mut delta: Vec<NodeDelta> = Vec::new();

        while !operations.0.is_empty() {
            match operations.byte()? {
                NODE => delta.push(NodeDelta {
                    incarnation: operations.incarnation()?,
                    dropped_to: operations.version()?,
                    from: operations.version()?,
                    to: 0,
                    values: Vec::new(),
                }),
                // A record, whose version must be higher than that of the previous record.
                VALUE => {
                    let node = delta.last_mut().ok_or(SyncError::Malformed)?;
                    let value = operations.value()?;
                    if value.version <= node.to {
                        return Err(SyncError::Version(value.version));
                    }
                    node.to = value.version;
                    node.values.push(value);
                }
                // The end of the version range, which may equal the version of the last record.
                LAST_VERSION => {
                    let node = delta.last_mut().ok_or(SyncError::Malformed)?;
                    let version = operations.version()?;
                    if version < node.to {
                        return Err(SyncError::Version(version));
                    }
                    node.to = version;
                }
                _ => return Err(SyncError::Malformed),
            }
        }

        delta.retain(|node| node.incarnation.node != invalid_node_id());
        Ok(delta)
    }

    fn value(&mut self) -> Result<Value, SyncError> {
        let key = self.bytes()?;
        if !is_key(key) {
            return Err(SyncError::Key(String::from_utf8_lossy(key).into_owned()));
        }
        let key = str::from_utf8(key).map_err(|_| SyncError::Malformed)?.into();
        let text = self.utf8()?.into();
        let version = self.version()?;
        let tombstone = match self.byte()? {
            SET => false,
            DELETED | TOMBSTONE => true,
            _ => return Err(SyncError::Malformed),
        };
        Ok(Value { key, text, version, tombstone })
    }

    /// Reads the blocks up to the `END` marker, and returns their decompressed, concatenated
    /// content.
    fn blocks(&mut self) -> Result<Vec<u8>, SyncError> {
        let mut unpacked = Vec::new();
        loop {
            let compressed = match self.byte()? {
                END => return Ok(unpacked),
                COMPRESSED => true,
                PLAIN => false,
                _ => return Err(SyncError::Malformed),
            };
            let block = self.bytes()?;
            if compressed {
                let block = zstd::bulk::decompress(block, usize::from(u16::MAX));
                unpacked.extend(block.map_err(|_| SyncError::Malformed)?);
            } else {
                unpacked.extend_from_slice(block);
            }
            if unpacked.len() > MAX_DELTA_BYTES {
                return Err(SyncError::TooLong);
            }
        }
    }

    fn incarnation(&mut self) -> Result<Incarnation, SyncError> {
        let name = self.bytes()?;
        let number = u64::from_le_bytes(self.take()?);
        let ip = match self.byte()? {
            4 => IpAddr::from(self.take::<4>()?),
            6 => IpAddr::from(self.take::<16>()?),
            _ => return Err(SyncError::Malformed),
        };
        let address = SocketAddr::new(ip, u16::from_le_bytes(self.take()?));
        let node = str::from_utf8(name).ok().and_then(|name| name.parse().ok());
        Ok(Incarnation { node: node.unwrap_or_else(invalid_node_id), number, address })
    }

    fn version(&mut self) -> Result<u64, SyncError> {
        match u64::from_le_bytes(self.take()?) {
            version if version < MAX_VERSION => Ok(version),
            version => Err(SyncError::Version(version)),
        }
    }

    fn utf8(&mut self) -> Result<&'a str, SyncError> {
        str::from_utf8(self.bytes()?).map_err(|_| SyncError::Malformed)
    }

    fn bytes(&mut self) -> Result<&'a [u8], SyncError> {
        let length = self.short()?;
        let (bytes, rest) = self.0.split_at_checked(length).ok_or(SyncError::Malformed)?;
        self.0 = rest;
        Ok(bytes)
    }

    fn short(&mut self) -> Result<usize, SyncError> {
        self.take().map(|bytes| u16::from_le_bytes(bytes).into())
    }

    fn byte(&mut self) -> Result<u8, SyncError> {
        self.take().map(|[byte]| byte)
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], SyncError> {
        let (bytes, rest) = self.0.split_first_chunk().ok_or(SyncError::Malformed)?;
        self.0 = rest;
        Ok(*bytes)
    }
}

/// Returns the placeholder for an unparsable node ID. The decoder drops entries with this ID. Real
/// IDs are SHA-256 prefixes and are never all zeros in practice.
fn invalid_node_id() -> NodeId {
    NodeId::from([0; 16])
}

/// Exclusive upper bound on versions. Agents up to version 0.1 increment versions without an
/// overflow check.
pub(crate) const MAX_VERSION: u64 = 1 << 62;

/// Encoded size of one digest entry with an IPv4 address.
pub(crate) const SUMMARY_BYTES: usize = 73;

/// Maximum encoded size of a [`NodeDelta`] without its values.
pub(crate) const NODE_DELTA_BYTES: usize = 87;

const MAX_KEY_BYTES: usize = 256;
const MAGIC: u16 = 45_139;
const PROTOCOL: u8 = 0;
const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;
const BAD_CLUSTER: u8 = 3;
const DIGEST_HASH: u8 = 4;
/// Flag in the message type for an exchange that is limited to some groups. The group bit set
/// follows the type byte.
const SOME_GROUPS: u8 = 16;
const END: u8 = 0;
const COMPRESSED: u8 = 1;
const PLAIN: u8 = 2;
const NODE: u8 = 0;
const VALUE: u8 = 1;
const LAST_VERSION: u8 = 2;
const SET: u8 = 0;
const DELETED: u8 = 1;
const TOMBSTONE: u8 = 2;
const VALUE_OVERHEAD: usize = 14;
const BLOCK_BYTES: usize = 16 * 1024;
const MAX_DELTA_BYTES: usize = 16 << 20;
const HEX: &[u8; 16] = b"0123456789abcdef";

#[cfg(test)]
mod tests;
