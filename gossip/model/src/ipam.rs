//! The gossip records of distributed IP address management (IPAM).
//!
//! A node requests addresses in its [`WantRecord`]. A block owner delegates them in its
//! [`LoanRecord`], and the node accepts and later releases them in its [`HoldRecord`]. The
//! `weft-ipam` crate implements the protocol.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::NodeId;

/// An IP address family.
#[derive(
    Clone, Copy, Debug, Deserialize, Eq, Hash, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub fn of(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// The zero-based index of an address block within its pool.
pub type BlockIndex = u32;

/// The unit of delegation: a block of a pool, or a single address.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Unit {
    Block(Family, BlockIndex),
    Address(IpAddr),
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Block(family, index) => write!(f, "{family} block {index}"),
            Self::Address(ip) => write!(f, "address {ip}"),
        }
    }
}

/// The delegation of one unit to a node: an entry in the block owner's allocation table.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Loan {
    pub to: NodeId,
    /// A sequence number that increases each time the unit is delegated.
    pub seq: u64,
    /// Addresses in the block that are delegated individually and so are excluded from this
    /// delegation.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub except: BTreeSet<IpAddr>,
}

/// A block owner's allocation table for one network.
///
/// Only the block owner writes this record, and it syncs the record to disk before gossiping it.
/// Entries are never deleted, so that sequence numbers are never reused.
#[derive(Clone, Debug, Default, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct LoanRecord {
    #[serde(default, with = "pairs")]
    pub loans: BTreeMap<Unit, Loan>,
}

impl LoanRecord {
    /// Adds the entries of another part of the table. The higher sequence number wins.
    pub fn merge(&mut self, part: &Self) {
        for (unit, loan) in &part.loans {
            if self.loans.get(unit).is_none_or(|known| known.seq < loan.seq) {
                self.loans.insert(*unit, loan.clone());
            }
        }
    }
}

/// A node's acceptance of a delegated unit.
#[derive(Clone, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Hold {
    /// The sequence number of the accepted delegation.
    pub seq: u64,
    /// Addresses in the block that the holder has returned to the block owner for individual
    /// delegation.
    #[serde(rename = "ceded", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub transferred: BTreeSet<IpAddr>,
}

/// The units that one node holds and has released in one network. Only that node writes this
/// record, and it syncs the record to disk before gossiping it.
#[derive(Clone, Debug, Default, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct HoldRecord {
    #[serde(default, with = "pairs")]
    pub held: BTreeMap<Unit, Hold>,
    /// The highest released sequence number of each unit, kept for as long as the network exists.
    #[serde(default, with = "pairs")]
    pub released: BTreeMap<Unit, u64>,
}

impl HoldRecord {
    /// Adds the entries of another part of the table. The higher sequence number wins.
    pub fn merge(&mut self, part: &Self) {
        for (unit, hold) in &part.held {
            if self.held.get(unit).is_none_or(|known| known.seq < hold.seq) {
                self.held.insert(*unit, hold.clone());
            }
        }
        for (unit, seq) in &part.released {
            let known = self.released.entry(*unit).or_default();
            *known = (*known).max(*seq);
        }
    }
}

/// One node's address requests to the block owners of a network. The record describes the node's
/// whole current demand, so a request stays in it until it is satisfied.
#[derive(Clone, Debug, Default, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct WantRecord {
    /// The total number of blocks that the node wants from each block owner, per IP family.
    #[serde(default, with = "pairs")]
    pub blocks: BTreeMap<(NodeId, Family), u32>,
    /// The static addresses that the node requests.
    #[serde(default)]
    pub addresses: BTreeSet<IpAddr>,
    /// The IP families in which an endpoint is waiting for an address. Block owners serve these
    /// requests first, and other nodes release spare blocks for them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub urgent: BTreeSet<Family>,
}

/// Serialises maps with structured keys as lists of pairs, because JSON object keys must be
/// strings.
mod pairs {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<K, V, S>(map: &BTreeMap<K, V>, serializer: S) -> Result<S::Ok, S::Error>
    where
        K: Serialize,
        V: Serialize,
        S: Serializer,
    {
        serializer.collect_seq(map)
    }

    pub(super) fn deserialize<'de, K, V, D>(deserializer: D) -> Result<BTreeMap<K, V>, D::Error>
    where
        K: Deserialize<'de> + Ord,
        V: Deserialize<'de>,
        D: Deserializer<'de>,
    {
        Vec::<(K, V)>::deserialize(deserializer).map(|pairs| pairs.into_iter().collect())
    }
}

/// An address and the delegation under which its host may use it. Peers accept the address only if
/// the block owner's allocation table matches.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct AddressGrant {
    pub ip: IpAddr,
    pub unit: Unit,
    pub seq: u64,
}
