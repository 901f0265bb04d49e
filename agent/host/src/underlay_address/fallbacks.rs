//! Keeps the underlay on an address that will stay with this host.
//!
//! When the underlay address disappears, the agent falls back to another. That may be a floating
//! address, which will later move to another host. Each fallback is therefore recorded, and the
//! agent returns to the original address once it is back.

use std::{net::IpAddr, path::Path};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_storage::StateFile;
use weft_vxlan::{HostAddress, UnderlayError, UnstableAddresses};

use super::{
    LastAddress, Origin, Selection,
    selection::{find, matching, would_expose},
};
use crate::advertise::Selector;

/// The replacements of lost underlay addresses, oldest first.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Fallbacks {
    fallbacks: Vec<Fallback>,
    /// Whether address detection uses the source address that the kernel chooses for the default
    /// route. If not, it uses the route's explicit `src` or the first address of its interface, as
    /// releases before 0.6.0 did.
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
    /// Returns whether the lost address `from` is back with its old prefix length. If the old
    /// length is unknown, any length but a /32 or /128 counts, because keepalived adds floating
    /// addresses in that form.
    fn is_restored_as(&self, HostAddress { subnet, .. }: &HostAddress) -> bool {
        match self.prefix_len {
            Some(before) => before == subnet.prefix_len(),
            None => !is_single(*subnet),
        }
    }
}

/// Returns the last detected address instead of `detected` if both are on the same interface and
/// subnet. The kernel's order is unreliable here, because an address that is added again is listed
/// after any floating address.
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

/// Returns whether `new` has replaced the only address of an interface for good, as after a new
/// DHCP lease. A /32 in place of a shorter prefix is more likely a floating address.
fn is_renumbering(last: &LastAddress, new: &HostAddress) -> bool {
    let looks_floating = is_single(new.subnet) && !is_single(last.subnet);
    last.sole && new.interface == last.interface && !looks_floating
}

/// Returns whether `subnet` is a /32 or a /128.
fn is_single(subnet: IpNet) -> bool {
    subnet.prefix_len() == subnet.max_prefix_len()
}

const MAX_FALLBACKS: usize = 8;

/// The addresses that a selector may choose from.
#[derive(Debug)]
pub struct Candidates {
    selector: Option<Selector>,
    pub(super) addresses: Vec<HostAddress>,
    /// The addresses that were left out.
    superseded: Vec<HostAddress>,
    tentative: Vec<IpAddr>,
}

impl Candidates {
    /// Builds the candidates from the host's addresses, leaving out those in `unstable.superseded`.
    /// Keeps all addresses if `selector` would otherwise match none of them.
    pub fn new(
        selector: Option<Selector>,
        all: Vec<HostAddress>,
        unstable: UnstableAddresses,
    ) -> Self {
        let (superseded, stable): (Vec<_>, Vec<_>) =
            all.iter().cloned().partition(|address| unstable.superseded.contains(&address.ip));

        let matches =
            |among| selector.and_then(|selector| matching(selector, None, among)).is_some();
        let addresses = if matches(&all) && !matches(&stable) { all } else { stable };
        Self { selector, addresses, superseded, tentative: unstable.tentative }
    }

    /// Puts `ip` first, so that it wins among the addresses that an interface or subnet matches.
    pub(super) fn preferring(mut self, ip: Option<IpAddr>) -> Self {
        self.addresses.sort_by_key(|address| Some(address.ip) != ip);
        self
    }

    pub fn contains(&self, ip: IpAddr) -> bool {
        find(ip, &self.addresses).is_some()
    }

    /// Returns the global address `ip`. If that is superseded, returns a stable address of its
    /// interface and family instead, preferably from its subnet.
    pub(crate) fn stable_address(&self, ip: IpAddr) -> Option<&HostAddress> {
        let Some(unstable) = find(ip, &self.superseded) else {
            return find(ip, &self.addresses).filter(|address| address.is_global);
        };

        let siblings = self.addresses.iter().filter(|address| {
            let has_family = address.ip.is_ipv4() == ip.is_ipv4();
            address.is_global && has_family && address.interface == unstable.interface
        });
        siblings.min_by_key(|address| address.subnet != unstable.subnet)
    }
}

impl Fallbacks {
    pub fn file(state_dir: &Path) -> StateFile<Self> {
        StateFile::new(state_dir.join("underlay-fallbacks.json"))
    }

    /// Selects as [`Selection::new`] does. If the result is a recorded fallback and the address
    /// that it replaced is back, selects that address instead.
    pub fn select(
        &self,
        last: Option<&LastAddress>,
        Candidates { selector, addresses, tentative, .. }: &Candidates,
        detect: impl FnOnce() -> Result<IpAddr, UnderlayError>,
    ) -> Result<Selection, UnderlayError> {
        let detect = || detect().map(|detected| prefer_last(detected, last, addresses));
        let selection = Selection::new(*selector, last, addresses, detect)?;

        let is_allowed = |address: &HostAddress| match *selector {
            None => true,
            // Never move away from the exact address that the operator chose.
            Some(Selector::Address(ip)) => ip != selection.ip,
            Some(selector) => matching(selector, None, std::slice::from_ref(address)).is_some(),
        };

        // Return to the earliest lost address that the host has again. The loop visits the newest
        // fallback first, so the last match wins.
        let mut ip = selection.ip;
        for fallback in self.predecessors(selection.ip, selection.origin) {
            let Some(address) = find(fallback.from, addresses) else { continue };
            let is_back = !tentative.contains(&fallback.from) && fallback.is_restored_as(address);
            if is_back && is_allowed(address) {
                ip = fallback.from;
            }
        }
        Ok(Selection { ip, ..selection })
    }

    /// Records the move from `last` to `selection` if it is a fallback, which the agent should undo
    /// when the old address returns. Returns whether it was recorded.
    pub fn record(&mut self, last: &LastAddress, selection: Selection, now: &Candidates) -> bool {
        let from = last.ip;
        let to = selection.ip;
        let origin = selection.origin;

        let is_lost = from != to && !now.contains(from);
        let is_same_choice = last.origin == Some(origin);
        if !is_lost || !is_same_choice {
            return false;
        }

        let undoes_fallback = self.predecessors(from, origin).any(|fallback| fallback.from == to);
        let is_renumbered = find(to, &now.addresses).is_some_and(|new| is_renumbering(last, new));
        // Detection never leaves a private address for a public one. Record the opposite move, such
        // as to a modem's own lease during an outage, or the host could not return.
        let is_one_way = would_expose(to, from);
        if undoes_fallback || (is_renumbered && !is_one_way) {
            return false;
        }

        // Drop an older fallback to the same address, and those made under another `advertise`
        // setting.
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

    /// Drops the fallbacks whose lost address is now on another host. Such an address is a floating
    /// one, so the agent must not return to it. Returns whether any were dropped.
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
        let unstable = UnstableAddresses { superseded: vec![ip(8)], tentative: vec![ip(9)] };
        let mut agent = Agent::default();
        let start = |state: &&[u8]| {
            let chosen =
                agent.start(selector, state.iter().map(address).collect(), unstable.clone());
            *state.iter().find(|host| ip(**host) == chosen).unwrap()
        };
        states.iter().map(start).collect()
    }

    /// The state that an agent keeps between its starts.
    #[derive(Default)]
    struct Agent {
        fallbacks: Fallbacks,
        last: Option<LastAddress>,
    }

    impl Agent {
        /// Returns the address that the agent selects among `all`.
        fn start(
            &mut self,
            selector: &str,
            all: Vec<HostAddress>,
            unstable: UnstableAddresses,
        ) -> IpAddr {
            let now = Candidates::new(selector.parse().ok(), all.clone(), unstable);
            let chosen = self
                .fallbacks
                .select(self.last.as_ref(), &now, || Ok(now.addresses[0].ip))
                .unwrap();

            if let Some(last) = &self.last {
                self.fallbacks.record(last, chosen, &now);
            }
            if let Some(address) = find(chosen.ip, &all) {
                self.last = Some(LastAddress::of(address, chosen.origin, &all));
            }
            chosen.ip
        }
    }

    #[test]
    fn public_host_returns_from_a_private_lease_only_to_its_own_address() {
        let mut agent = Agent::default();
        let mut lease = |prefix: &str| {
            let prefix: IpNet = prefix.parse().unwrap();
            let address = HostAddress {
                ip: prefix.addr(),
                subnet: prefix.trunc(),
                is_global: true,
                interface: "eth0".into(),
                kind: InterfaceKind::Other,
            };
            let unstable = UnstableAddresses { superseded: vec![], tentative: vec![] };
            agent.start("", vec![address], unstable).to_string()
        };

        assert_eq!(lease("203.0.113.5/24"), "203.0.113.5");
        assert_eq!(lease("192.168.100.10/24"), "192.168.100.10");
        assert_eq!(lease("203.0.113.6/24"), "192.168.100.10");
        assert_eq!(lease("203.0.113.5/24"), "203.0.113.5");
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
