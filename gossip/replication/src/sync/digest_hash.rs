//! Digest hashes, which summarise the digest of a large cluster in a few hundred bytes.
//!
//! Members are split into 32 groups with one hash each. The receiver compares the hashes with its
//! own and starts a full anti-entropy exchange only for the groups that differ.

use sha2::{Digest, Sha256};
use weft_model::NodeId;

use crate::sync::{Incarnation, Summary};

/// Compact form of a digest: a hash per member group, plus the heartbeats of live members.
#[derive(Debug, Eq, PartialEq)]
pub(crate) struct DigestHash {
    /// Random per-message salt for the hashes. Prevents crafted collisions, and keeps an accidental
    /// collision from hiding a difference for more than one round.
    pub(crate) salt: u64,
    pub(crate) groups: Vec<Group>,
}

/// Hash and heartbeats of one member group.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Group {
    /// Truncated SHA-256 of the members' summaries. Covers whether each member has a heartbeat, but
    /// not the heartbeat's value.
    pub(crate) sum: [u8; 4],
    /// Low byte of each non-zero heartbeat, in node ID order.
    pub(crate) beats: Vec<u8>,
}

/// A bit set of member groups. The last byte of a node ID determines the node's group.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Groups(pub(crate) u32);

impl DigestHash {
    /// Hashes `digest`. The summaries must be sorted by node ID, and heartbeats that are not recent
    /// must be zero.
    pub(crate) fn of(digest: &[Summary], salt: u64) -> Self {
        let mut sums = vec![Sha256::new_with_prefix(salt.to_le_bytes()); GROUPS];
        let mut groups = vec![Group::default(); GROUPS];
        for summary in digest {
            let Summary { incarnation, heartbeat, dropped_to, version } = *summary;
            let Incarnation { node, number, .. } = incarnation;
            let group = group_of(node);
            sums[group].update(node.as_bytes());
            for number in [number, dropped_to, version, u64::from(heartbeat > 0)] {
                sums[group].update(number.to_le_bytes());
            }
            if heartbeat > 0 {
                groups[group].beats.push(heartbeat as u8);
            }
        }
        for (group, sum) in groups.iter_mut().zip(sums) {
            group.sum = *sum.finalize().first_chunk().expect("SHA-256 has 32 bytes");
        }
        Self { salt, groups }
    }

    /// Compares the received hashes with the local `digest`.
    ///
    /// Returns the sender's summaries of its live members, and the set of groups that differ. The
    /// summaries cover only the matching groups, where they equal the local ones except for the
    /// heartbeat.
    pub(crate) fn compare(&self, digest: &[Summary]) -> (Vec<Summary>, Groups) {
        let ours = Self::of(digest, self.salt);
        let mut differing = Groups::NONE;
        for (index, (ours, theirs)) in ours.groups.iter().zip(&self.groups).enumerate() {
            if ours.sum != theirs.sum {
                differing.0 |= 1 << index;
            }
        }

        // A matching group has the same live members on both sides, so its heartbeats pair up with
        // the local summaries in order. Only a heartbeat's low bits are sent, so take the value
        // with those bits that is nearest to the local one.
        let mut beats: Vec<_> = self.groups.iter().map(|group| group.beats.iter()).collect();
        let mut summaries = Vec::new();
        for summary in digest {
            let node = summary.incarnation.node;
            if summary.heartbeat > 0
                && !differing.contain(node)
                && let Some(&low) = beats[group_of(node)].next()
            {
                summaries.push(Summary { heartbeat: nearest(summary.heartbeat, low), ..*summary });
            }
        }
        (summaries, differing)
    }
}

impl Groups {
    pub(crate) const ALL: Self = Self(u32::MAX);
    pub(crate) const NONE: Self = Self(0);

    pub(crate) fn contain(self, node: NodeId) -> bool {
        self.0 >> group_of(node) & 1 == 1
    }
}

/// Reconstructs a heartbeat from its low byte by choosing the value nearest to `known`.
fn nearest(known: u64, low: u8) -> u64 {
    let ahead = low.wrapping_sub(known as u8).cast_signed();
    known.saturating_add_signed(ahead.into())
}

fn group_of(node: NodeId) -> usize {
    usize::from(node.as_bytes()[15]) % GROUPS
}

/// Number of member groups, equal to the number of bits in [`Groups`].
pub(crate) const GROUPS: usize = 32;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn digest_hash_preserves_heartbeats(
            beats in prop::collection::vec((0u64..100_000, -120i64..120), 1..100),
        ) {
            let ours: Vec<_> = (0..).zip(&beats).map(|(n, (beat, _))| summary(n, *beat)).collect();
            let theirs = |(n, (beat, ahead)): (u8, &(u64, i64))| {
                summary(n, if *beat == 0 { 0 } else { beat.saturating_add_signed(*ahead).max(1) })
            };
            let theirs: Vec<_> = (0..).zip(&beats).map(theirs).collect();
            let (summaries, differ) = DigestHash::of(&theirs, 7).compare(&ours);
            prop_assert_eq!(differ, Groups::NONE);
            let alive = theirs.into_iter().filter(|summary| summary.heartbeat > 0);
            prop_assert_eq!(summaries, alive.collect::<Vec<_>>());
        }
    }

    #[test]
    fn difference_affects_only_its_group() {
        let ours: Vec<_> = (0..100).map(|n| summary(n, 9)).collect();
        let change = |change: fn(&mut Summary)| {
            let mut theirs = ours.clone();
            change(&mut theirs[40]);
            theirs
        };
        let without = ours.iter().filter(|one| one.incarnation.node != node(40)).copied().collect();
        for theirs in [
            without,
            change(|summary| summary.version += 1),
            change(|summary| summary.dropped_to += 1),
            change(|summary| summary.incarnation.number += 1),
            change(|summary| summary.heartbeat = 0),
        ] {
            let (summaries, differ) = DigestHash::of(&theirs, 7).compare(&ours);
            assert_eq!(differ, Groups(1 << 8), "node 40 belongs to group 8");
            assert_eq!(summaries.len(), 97, "nodes 8, 40 and 72 are in the differing group");
        }
    }

    fn summary(n: u8, heartbeat: u64) -> Summary {
        let address = ([10, 0, 0, n], 6790).into();
        let incarnation = Incarnation { node: node(n), number: 1 << 32, address };
        Summary { incarnation, heartbeat, dropped_to: 0, version: 5 }
    }

    fn node(n: u8) -> NodeId {
        NodeId::from([n; 16])
    }
}
