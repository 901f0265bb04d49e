//! The site of a run: the links between its hosts, and the kind of network that it needs.

use std::time::Duration;

use anyhow::ensure;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde::{Deserialize, Serialize};
use weft_testbed::{Disk, Lab, Link, Oversize};

use super::filter::{Filter, both_ways};

/// A site, as a step file records it. The default has perfect links and a plain network.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SitePlan {
    pub(crate) encrypted: bool,
    /// Two hosts that cannot reach each other's tunnel ports.
    pub(crate) relayed: Option<[u8; 2]>,
    /// The seed of the links' loss and jitter.
    pub(crate) seed: u64,
    pub(crate) links: Vec<LinkPlan>,
}

/// The link between two hosts.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LinkPlan {
    hosts: [u8; 2],
    delay_ms: u16,
    jitter_ms: u16,
    loss_percent: f64,
    /// The rate from each of `hosts` to the other.
    megabits: [u16; 2],
    queue_ms: u16,
    mtu: u16,
    /// Whether packets above the MTU cause an ICMP error.
    icmp: bool,
}

impl SitePlan {
    /// Draws a site with random numbers of its own, so that it does not affect a seed's steps.
    pub(crate) fn draw(seed: u64, hosts: u8) -> Self {
        let mut rng = StdRng::seed_from_u64(!seed);
        let encrypted = rng.random_bool(0.5);

        let pairs: Vec<_> =
            (1..hosts).flat_map(|one| (one + 1..=hosts).map(move |other| [one, other])).collect();
        let relayed = (encrypted && hosts > 2).then(|| pick(&mut rng, &pairs));
        let links = pairs.into_iter().map(|pair| LinkPlan::draw(pair, &mut rng)).collect();
        Self { encrypted, relayed, seed, links }
    }

    /// Builds a lab of `hosts` hosts, which may include some outside the site.
    pub(crate) fn build_lab(&self, hosts: u8) -> anyhow::Result<Lab> {
        let lab = Lab::builder().hosts(hosts).link_seed(self.seed).build()?;
        // Without a fixed MAC, the bridge's changes when a host reboots.
        lab.underlay_sh("ip link set br0 address 02:99:00:00:00:ff")?;
        Disk::install(&lab)?;

        for link in &self.links {
            link.apply(&lab)?;
        }
        if let Some([one, other]) = self.relayed {
            Filter("relayed").block(&lab, &both_ways(one, [other]), "udp dport 6791-6794")?;
        }
        Ok(lab)
    }

    /// Returns whether the relayed pair has no other relay than `host`, in a cluster of `hosts`.
    pub(crate) fn is_only_relay(&self, host: u8, hosts: usize) -> bool {
        hosts == 3 && self.relayed.is_some_and(|pair| !pair.contains(&host))
    }

    pub(crate) fn has_narrow_link(&self) -> bool {
        self.narrow_links() > 0
    }

    pub(super) fn narrow_links(&self) -> usize {
        self.links.iter().filter(|link| link.mtu < FULL_MTU).count()
    }

    /// Returns a bound for a round trip over idle links, even through a relay.
    pub(crate) fn longest_round_trip(&self) -> Duration {
        let delays = self.links.iter().map(|link| millis(link.delay_ms) + millis(link.jitter_ms));
        4 * delays.max().unwrap_or_default()
    }
}

impl LinkPlan {
    fn draw(hosts: [u8; 2], rng: &mut StdRng) -> Self {
        let delay_ms = pick(rng, &[0, 2, 10, 20, 40]);
        Self {
            hosts,
            delay_ms,
            jitter_ms: rng.random_range(0..=delay_ms / 5),
            loss_percent: pick(rng, &[0.0, 0.0, 0.1, 0.5]),
            megabits: [pick(rng, &MEGABITS), pick(rng, &MEGABITS)],
            queue_ms: pick(rng, &[50, 200]),
            // The smaller ones are those of PPPoE and WireGuard.
            mtu: pick(rng, &[FULL_MTU, FULL_MTU, FULL_MTU, 1492, 1420]),
            icmp: rng.random_bool(0.5),
        }
    }

    fn apply(&self, lab: &Lab) -> anyhow::Result<()> {
        let [one, other] = self.hosts;
        ensure!(
            self.mtu >= 1280 && !self.megabits.contains(&0),
            "the link between h{one} and h{other} needs rates above 0 and an MTU of at least 1280"
        );

        let link = Link::default()
            .delay(millis(self.delay_ms))
            .jitter(millis(self.jitter_ms))
            .loss_percent(self.loss_percent)
            .mtu(self.mtu, if self.icmp { Oversize::Reported } else { Oversize::Dropped });
        let [there, back] = self.megabits.map(|rate| link.rate(rate.into(), millis(self.queue_ms)));
        lab.set_one_way_link(one, other, there)?;
        lab.set_one_way_link(other, one, back)
    }
}

fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

fn millis(milliseconds: u16) -> Duration {
    Duration::from_millis(milliseconds.into())
}

const FULL_MTU: u16 = 1500;
const MEGABITS: [u16; 3] = [20, 100, 1000];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn seeds_cross_both_transports_with_wide_and_narrow_sites() {
        let mut kinds = BTreeSet::new();
        for seed in 0..40 {
            let site = SitePlan::draw(seed, 3);
            assert_eq!(site.relayed.is_some(), site.encrypted);
            assert_eq!(site.links.len(), 3);
            kinds.insert([site.encrypted, site.has_narrow_link()]);
        }

        assert_eq!(kinds.len(), 4);
    }
}
