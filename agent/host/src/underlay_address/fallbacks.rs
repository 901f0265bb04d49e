//! Steers the selection towards a lasting address: a stable one, and the one that the host had before
//! a fallback. The fallback may be a floating address, which will move to another host.

use std::{net::IpAddr, path::Path};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_storage::StateFile;
use weft_vxlan::{HostAddress, UnderlayError, UnstableAddresses};

use super::{
    LastAddress, Origin, Selection,
    selection::{find, matching},
};
use crate::advertise::Selector;

/// The replacements of lost underlay addresses, oldest first.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Fallbacks {
    fallbacks: Vec<Fallback>,
    /// Whether the node began with the default route's source instead of its interface's first address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) follows_route: bool,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Fallback {
    from: IpAddr,
    to: IpAddr,
    origin: Origin,
    /// The prefix length of `from`. `None` if release 0.5.0 recorded the fallback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    prefix_len: Option<u8>,
}

impl Fallback {
    /// Returns whether `from` is back with its old prefix length. If that is unknown, a /32 does
    /// not count, because keepalived adds floating addresses in that form.
    fn is_restored_as(&self, HostAddress { subnet, .. }: &HostAddress) -> bool {
        match self.prefix_len {
            Some(before) => before == subnet.prefix_len(),
            None => !is_single(*subnet),
        }
    }
}

/// Returns the last detected address instead of `detected` if both are on the same interface and
/// subnet. The kernel's order is no guide, because an address that returns goes behind a floating
/// one.
fn prefer_last(detected: IpAddr, last: Option<&LastAddress>, addresses: &[HostAddress]) -> IpAddr {
    if let Some(last) = last
        && last.origin == Some(Origin::Detected)
        && let Some(old) = find(last.ip, addresses)
        && let Some(new) = find(detected, addresses)
        && old.interface == new.interface
        && old.subnet == new.subnet
    {
        return last.ip;
    }
    detected
}

fn is_single(subnet: IpNet) -> bool {
    subnet.prefix_len() == subnet.max_prefix_len()
}

const MAX_FALLBACKS: usize = 8;

/// The addresses that a selector may choose from.
#[derive(Debug)]
pub struct Candidates {
    selector: Option<Selector>,
    pub(super) addresses: Vec<HostAddress>,
    tentative: Vec<IpAddr>,
}

impl Candidates {
    /// Leaves out the superseded addresses, unless `selector` matches no other.
    pub fn new(
        selector: Option<Selector>,
        all: Vec<HostAddress>,
        unstable: UnstableAddresses,
    ) -> Self {
        let mut stable = all.clone();
        stable.retain(|address| !unstable.superseded.contains(&address.ip));

        let matches =
            |among| selector.and_then(|selector| matching(selector, None, among)).is_some();
        let addresses = if matches(&all) && !matches(&stable) { all } else { stable };
        Self { selector, addresses, tentative: unstable.tentative }
    }

    /// Puts `ip` first, so that it wins among the addresses that an interface or subnet matches.
    pub(super) fn preferring(mut self, ip: Option<IpAddr>) -> Self {
        self.addresses.sort_by_key(|address| Some(address.ip) != ip);
        self
    }

    pub fn contains(&self, ip: IpAddr) -> bool {
        find(ip, &self.addresses).is_some()
    }
}

impl Fallbacks {
    pub fn file(state_dir: &Path) -> StateFile<Self> {
        StateFile::new(state_dir.join("underlay-fallbacks.json"))
    }

    /// Selects as [`Selection::new`] does, but prefers the address that the result once replaced.
    pub fn select(
        &self,
        last: Option<&LastAddress>,
        Candidates { selector, addresses, tentative }: &Candidates,
        detect: impl FnOnce() -> Result<IpAddr, UnderlayError>,
    ) -> Result<Selection, UnderlayError> {
        let detect = || detect().map(|detected| prefer_last(detected, last, addresses));
        let selection = Selection::new(*selector, last, addresses, detect)?;

        let is_allowed = |address: &HostAddress| match *selector {
            None => true,
            Some(Selector::Address(ip)) => ip != selection.ip,
            Some(selector) => matching(selector, None, std::slice::from_ref(address)).is_some(),
        };

        // Return to the earliest lost address that the host has again.
        let earlier = self.predecessors(selection.ip, selection.origin);
        let restored = earlier.filter(|fallback| {
            !tentative.contains(&fallback.from)
                && find(fallback.from, addresses)
                    .is_some_and(|address| is_allowed(address) && fallback.is_restored_as(address))
        });
        let ip = restored.last().map_or(selection.ip, |fallback| fallback.from);
        Ok(Selection { ip, ..selection })
    }

    /// Records `selection` if it replaces `last` because that address is lost. Returns whether it does.
    pub fn record(&mut self, last: &LastAddress, selection: Selection, now: &Candidates) -> bool {
        let from = last.ip;
        let to = selection.ip;
        let origin = selection.origin;

        let is_return = self.predecessors(from, origin).any(|fallback| fallback.from == to);
        // A new address in place of the interface's only one is the host's own, unless only the
        // new one is a /32.
        let is_renumbered = last.sole
            && find(to, &now.addresses).is_some_and(|address| {
                address.interface == last.interface
                    && (is_single(last.subnet) || !is_single(address.subnet))
            });
        if from == to
            || is_return
            || is_renumbered
            || now.contains(from)
            || last.origin != Some(origin)
        {
            return false;
        }

        self.fallbacks.retain(|fallback| fallback.to != to && fallback.origin == origin);
        self.fallbacks.push(Fallback {
            from,
            to,
            origin,
            prefix_len: Some(last.subnet.prefix_len()),
        });
        self.fallbacks.drain(..self.fallbacks.len().saturating_sub(MAX_FALLBACKS));
        true
    }

    /// Forgets the lost addresses that another host now has, because those float. Returns whether there
    /// were any.
    pub fn forget(&mut self, is_elsewhere: impl Fn(IpAddr) -> bool) -> bool {
        let count = self.fallbacks.len();
        self.fallbacks.retain(|fallback| !is_elsewhere(fallback.from));
        self.fallbacks.len() < count
    }

    /// Returns the fallback to `ip`, then the one to the address that it replaced, and so on.
    fn predecessors(&self, ip: IpAddr, origin: Origin) -> impl Iterator<Item = &Fallback> {
        let fallback_to = move |ip: IpAddr| {
            self.fallbacks.iter().find(|fallback| fallback.to == ip && fallback.origin == origin)
        };
        std::iter::successors(fallback_to(ip), move |fallback| fallback_to(fallback.from))
            .take(MAX_FALLBACKS)
    }
}

#[cfg(test)]
mod tests {
    use weft_vxlan::InterfaceKind;

    use super::*;

    /// Starts an agent in each state of `eth0`, and returns its addresses. A state lists the hosts in
    /// 10.0.0.0/24 in the kernel's order. 8 is superseded, 9 is tentative, and 101 is 1 as a /32.
    fn follow(selector: &str, states: &[&[u8]]) -> Vec<u8> {
        let ip = |host: u8| IpAddr::from([10, 0, 0, host % 100]);
        let address = |host: &u8| HostAddress {
            ip: ip(*host),
            subnet: if *host > 100 { ip(*host).into() } else { "10.0.0.0/24".parse().unwrap() },
            is_global: true,
            interface: "eth0".into(),
            kind: InterfaceKind::Other,
        };
        let (mut fallbacks, mut last) = (Fallbacks::default(), None::<LastAddress>);
        let start = |state: &&[u8]| {
            let unstable = UnstableAddresses { superseded: vec![ip(8)], tentative: vec![ip(9)] };
            let all: Vec<_> = state.iter().map(address).collect();
            let now = Candidates::new(selector.parse().ok(), all.clone(), unstable);
            let chosen = fallbacks.select(last.as_ref(), &now, || Ok(now.addresses[0].ip)).unwrap();
            if let Some(last) = &last {
                fallbacks.record(last, chosen, &now);
            }
            last = find(chosen.ip, &all).map(|it| LastAddress::of(it, chosen.origin, &all));
            *state.iter().find(|it| ip(**it) == chosen.ip).unwrap()
        };
        states.iter().map(start).collect()
    }

    #[test]
    fn file_of_0_5_0_opens_whole() {
        let text = r#"{"fallbacks":[{"from":"10.0.0.1","to":"10.0.0.5","origin":"detected"}]}"#;
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("underlay-fallbacks.json"), text).unwrap();
        let loaded = Fallbacks::file(directory.path()).load().unwrap();
        assert_eq!(serde_json::to_string(&loaded).unwrap(), text);
    }

    #[test]
    fn host_returns_to_its_own_address_and_stays() {
        for selector in ["", "eth0", "10.0.0.0/24", "10.0.0.1", "203.0.113.9"] {
            let follow = |states| follow(selector, states);
            assert_eq!(
                follow(&[&[1, 5], &[5], &[5, 1], &[5, 1], &[1], &[5, 1]]),
                [1, 5, 1, 1, 1, 1]
            );
            assert_eq!(follow(&[&[1, 5], &[5], &[1], &[5, 1]]), [1, 5, 1, 1]);
            assert_eq!(follow(&[&[1], &[105], &[105, 1]]), [1, 105, 1]);
            assert_eq!(follow(&[&[1, 5], &[5, 1]]), [1, 1]);
            assert_eq!(follow(&[&[1], &[2, 5], &[5, 6], &[6], &[6, 5, 2]]), [1, 2, 5, 6, 2]);
        }
    }

    #[test]
    fn former_address_may_become_a_floating_one() {
        for selector in ["", "eth0", "10.0.0.0/24", "203.0.113.9"] {
            assert_eq!(follow(selector, &[&[1], &[2], &[2, 1]]), [1, 2, 2]);
            assert_eq!(follow(selector, &[&[1, 2], &[2], &[2, 101]]), [1, 2, 2]);
        }
    }

    #[test]
    fn only_an_explicit_choice_takes_a_superseded_address() {
        for (selector, expected) in [("", 1), ("eth0", 1), ("10.0.0.8", 8), ("10.0.0.8/30", 8)] {
            assert_eq!(follow(selector, &[&[8, 1]]), [expected], "{selector}");
        }
    }

    #[test]
    fn return_waits_for_duplicate_address_detection() {
        assert_eq!(follow("", &[&[9, 5], &[5], &[5, 9]]), [9, 5, 5]);
    }
}
