//! Steers the selection towards a lasting address: a stable one, and the one that the host had before
//! a fallback. The fallback may be a floating address, which will move to another host.

use std::{net::IpAddr, path::Path};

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
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Fallback {
    from: IpAddr,
    to: IpAddr,
    origin: Origin,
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
        stable.retain(|it| !unstable.superseded.contains(&it.ip));
        let matches = |among| selector.and_then(|it| matching(it, None, among)).is_some();
        let addresses = if matches(&all) && !matches(&stable) { all } else { stable };
        Self { selector, addresses, tentative: unstable.tentative }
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
        // An address that returns goes to the end of the kernel's list, behind a floating address.
        let keep_last = |detected: IpAddr| {
            let place = |ip| find(ip, addresses).map(|it| (&it.interface, it.subnet));
            let last = last.filter(|it| it.origin == Some(Origin::Detected)).map(|it| it.ip);
            last.filter(|ip| place(*ip).is_some() && place(*ip) == place(detected))
                .unwrap_or(detected)
        };
        let selection = Selection::new(*selector, last, addresses, || detect().map(keep_last))?;
        let is_allowed = |address: &HostAddress| match *selector {
            None => true,
            Some(Selector::Address(ip)) => ip != selection.ip,
            Some(selector) => matching(selector, None, std::slice::from_ref(address)).is_some(),
        };
        let earlier = self.predecessors(selection.ip, selection.origin);
        let back = earlier
            .filter(|ip| !tentative.contains(ip) && find(*ip, addresses).is_some_and(is_allowed));
        Ok(Selection { ip: back.last().unwrap_or(selection.ip), ..selection })
    }

    /// Records `selection` if it replaces `last` because that address is lost. Returns whether it does.
    pub fn record(&mut self, last: &LastAddress, selection: Selection, now: &Candidates) -> bool {
        let (from, to, origin) = (last.ip, selection.ip, selection.origin);
        let is_return = self.predecessors(from, origin).any(|ip| ip == to);
        if from == to || is_return || now.contains(from) || last.origin != Some(origin) {
            return false;
        }
        self.fallbacks.retain(|it| it.to != to && it.origin == origin);
        self.fallbacks.push(Fallback { from, to, origin });
        self.fallbacks.drain(..self.fallbacks.len().saturating_sub(MAX_FALLBACKS));
        true
    }

    /// Forgets the lost addresses that another host now has, because those float. Returns whether there
    /// were any.
    pub fn forget(&mut self, is_elsewhere: impl Fn(IpAddr) -> bool) -> bool {
        let count = self.fallbacks.len();
        self.fallbacks.retain(|it| !is_elsewhere(it.from));
        self.fallbacks.len() < count
    }

    /// Returns the address that `ip` replaced, then the one that this one replaced, and so on.
    fn predecessors(&self, ip: IpAddr, origin: Origin) -> impl Iterator<Item = IpAddr> {
        let replaced = move |ip: &IpAddr| {
            self.fallbacks.iter().find(|it| (it.to, it.origin) == (*ip, origin)).map(|it| it.from)
        };
        std::iter::successors(replaced(&ip), replaced).take(MAX_FALLBACKS)
    }
}

#[cfg(test)]
mod tests {
    use weft_vxlan::InterfaceKind;

    use super::*;

    /// Starts an agent in each state of `eth0`, and returns its addresses. A state lists the hosts in
    /// 10.0.0.0/24 in the kernel's order. 8 is superseded, and 9 is tentative.
    fn follow(selector: &str, states: &[&[u8]]) -> Vec<u8> {
        let ip = |host: u8| IpAddr::from([10, 0, 0, host]);
        let address = |host: &u8| HostAddress {
            ip: ip(*host),
            subnet: "10.0.0.0/24".parse().unwrap(),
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
            assert_eq!(follow(&[&[1, 5], &[5, 1]]), [1, 1]);
            assert_eq!(follow(&[&[1], &[2], &[5], &[6], &[6, 5, 2]]), [1, 2, 5, 6, 2]);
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
        assert_eq!(follow("", &[&[9], &[5], &[5, 9]]), [9, 5, 5]);
    }
}
