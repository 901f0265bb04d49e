//! The rules that map the operator's choice to one of the host's addresses.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use weft_model::{InterfaceName, is_public};
use weft_vxlan::{HostAddress, InterfaceKind, UnderlayError};

use super::LastAddress;
use crate::advertise::Selector;

/// This host's underlay addresses.
///
/// If an address that the operator chose disappears, it is replaced only from its own subnet or
/// interface, because any other interface may be untrusted. Without such a replacement, it stays
/// selected while it is missing. If the operator chose an address that the host never had, and the
/// host appears to be behind NAT, that address is taken as the host's public address.
///
/// Detection never replaces a private address with a public one. The private address stays
/// selected, even while it is missing.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Selection {
    /// The operator's choice, if any.
    pub selector: Option<Selector>,
    /// The address to which the agent's sockets and VXLAN devices are bound.
    pub ip: IpAddr,
    pub origin: Origin,
    /// The configured address that a NAT translates to `ip`.
    pub public: Option<IpAddr>,
}

/// The reason why an address is the underlay address.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    Detected,
    Chosen(Selector),
}

impl Selection {
    /// Selects among the host's `addresses`. `detect` returns the address to use if the operator has
    /// chosen no local one.
    pub fn new(
        selector: Option<Selector>,
        last: Option<&LastAddress>,
        addresses: &[HostAddress],
        detect: impl FnOnce() -> Result<IpAddr, UnderlayError>,
    ) -> Result<Self, UnderlayError> {
        let Some(choice) = selector else {
            let detected = detect()?;
            let ip = match last {
                Some(last) if would_expose(last.ip, detected) => last.ip,
                Some(_) | None => detected,
            };
            return Ok(Self { selector, ip, origin: Origin::Detected, public: None });
        };

        let last_match = last.filter(|last| stood_for(last, choice));
        if let Some(address) = matching(choice, last_match, addresses) {
            return Ok(Self::chosen(choice, address.ip));
        }

        // None of the host's addresses matches the choice now.
        match (choice, last_match) {
            // The chosen address has disappeared. Use its replacement, or wait for it to return.
            (Selector::Address(_), Some(last)) => {
                Ok(Self::chosen(choice, replacement(last, addresses).unwrap_or(last.ip)))
            }
            (Selector::Address(requested), None) => {
                Self::for_foreign_address(requested, last, addresses, detect)
            }
            // The interface or subnet has lost its address. Wait for that address to return.
            (_, Some(last)) => Ok(Self::chosen(choice, last.ip)),
            (_, None) => Err(UnderlayError::NoMatch(choice.to_string())),
        }
    }

    /// Returns the selection of `ip` as the address for the operator's `choice`.
    fn chosen(choice: Selector, ip: IpAddr) -> Self {
        Self { selector: Some(choice), ip, origin: Origin::Chosen(choice), public: None }
    }

    /// Selects an address when the operator has `requested` one that the host never had. That is
    /// valid if the requested address can be the public side of a NAT.
    fn for_foreign_address(
        requested: IpAddr,
        last: Option<&LastAddress>,
        addresses: &[HostAddress],
        detect: impl FnOnce() -> Result<IpAddr, UnderlayError>,
    ) -> Result<Self, UnderlayError> {
        let choice = Selector::Address(requested);

        // The NAT's local side is the previously detected address if the host still has it, or else
        // a newly detected one.
        let last_detected = last.filter(|last| {
            let was_chosen = matches!(last.origin, Some(Origin::Chosen(_)));
            !was_chosen && find(last.ip, addresses).is_some()
        });
        if let Some(local) = last_detected.map(|last| last.ip).or_else(|| detect().ok())
            && may_translate(requested, local, addresses)
        {
            let public = Some(requested);
            return Ok(Self {
                selector: Some(choice),
                ip: local,
                origin: Origin::Detected,
                public,
            });
        }

        match last_detected {
            // Only version 0.1 stored no origin. That version used `last` in place of the requested
            // address, so keep using it, or peers could no longer reach the host.
            Some(last) if last.origin.is_none() => Ok(Self::chosen(choice, last.ip)),
            _ => Err(UnderlayError::NoSuchAddress { vtep: requested.into() }),
        }
    }

    /// Returns the interface to which VXLAN traffic must be confined, if any. That applies if the
    /// operator chose the interface by name, or chose an address on a VPN tunnel.
    pub fn pinned_interface(&self, address: &HostAddress) -> Option<InterfaceName> {
        let is_pinned = match (self.origin, address.kind) {
            (Origin::Detected, _) | (_, InterfaceKind::Virtual) => false,
            (Origin::Chosen(_), InterfaceKind::Tunnel) => true,
            (Origin::Chosen(choice), InterfaceKind::Other) => {
                matches!(choice, Selector::Interface(_))
            }
        };
        if is_pinned { address.interface.parse().ok() } else { None }
    }
}

/// Returns whether a move from `old` to `new` could send plain networks across the Internet.
pub(super) fn would_expose(old: IpAddr, new: IpAddr) -> bool {
    !is_public(old) && is_public(new)
}

/// Returns the address that `selector` matches. If there is a `previous` address, only its family
/// is considered, and that address itself is preferred. Otherwise IPv4 is preferred.
pub(super) fn matching<'a>(
    selector: Selector,
    previous: Option<&LastAddress>,
    addresses: &'a [HostAddress],
) -> Option<&'a HostAddress> {
    let matches = |address: &&HostAddress| match selector {
        Selector::Address(ip) => address.ip == ip,
        Selector::Interface(name) => address.is_global && address.interface == name.as_str(),
        Selector::Subnet(subnet) => address.is_global && subnet.contains(&address.ip),
    };
    let previous = previous.map(|last| last.ip);
    let has_family =
        |address: &&HostAddress| previous.is_none_or(|ip| ip.is_ipv4() == address.ip.is_ipv4());
    let found = addresses.iter().filter(matches).filter(has_family);
    found.min_by_key(|address| (Some(address.ip) != previous, address.ip.is_ipv6()))
}

/// Returns whether `last` is the host's most recent address for `selector`.
fn stood_for(last: &LastAddress, selector: Selector) -> bool {
    if last.origin == Some(Origin::Chosen(selector)) {
        return true;
    }

    match selector {
        Selector::Address(ip) => {
            // Version 0.1 stored no origin. If its address is in the same subnet as `ip`, assume
            // that it was the replacement for `ip`.
            let is_old_replacement = last.origin.is_none() && last.subnet.contains(&ip);
            last.ip == ip || is_old_replacement
        }
        Selector::Interface(name) => last.interface == name.as_str(),
        Selector::Subnet(subnet) => subnet.contains(&last.ip),
    }
}

/// Finds the address to use in place of `last`. In order of preference, that is `last` itself,
/// another address in its subnet, or a new address on its interface. The interface counts only if
/// `last` was its sole address, because a second address might belong to another network.
fn replacement(last: &LastAddress, addresses: &[HostAddress]) -> Option<IpAddr> {
    let usable = || {
        addresses
            .iter()
            .filter(|address| address.is_global && address.ip.is_ipv4() == last.ip.is_ipv4())
    };
    let in_subnet = || {
        usable().find(|address| address.subnet == last.subnet && address.subnet.prefix_len() > 0)
    };
    let renumbered = || usable().find(|address| last.sole && address.interface == last.interface);

    find(last.ip, addresses).or_else(in_subnet).or_else(renumbered).map(|found| found.ip)
}

pub(super) fn find(ip: IpAddr, addresses: &[HostAddress]) -> Option<&HostAddress> {
    addresses.iter().find(|address| address.ip == ip)
}

/// Returns whether a NAT could translate `public` to `local`.
///
/// That requires `local` to be a private, shared (RFC 6598) or unique local address of the same
/// family. `public` must not be in a subnet of the host, where it would belong to a neighbour. Nor
/// may it be a shared or unique local address, which suggests a mesh VPN that is not up yet.
fn may_translate(public: IpAddr, local: IpAddr, addresses: &[HostAddress]) -> bool {
    let is_plausible = match (public, local) {
        (IpAddr::V4(public), IpAddr::V4(local)) => {
            !SHARED.contains(&public) && (local.is_private() || SHARED.contains(&local))
        }
        (IpAddr::V6(public), IpAddr::V6(local)) => {
            !public.is_unique_local() && local.is_unique_local()
        }
        (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => false,
    };
    is_plausible && !addresses.iter().any(|address| address.subnet.contains(&public))
}

/// The shared address space (RFC 6598).
const SHARED: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(100, 64, 0, 0), 10);

#[cfg(test)]
mod tests {
    use ipnet::IpNet;

    use super::*;

    /// Parses `INTERFACE=ADDRESS/LENGTH` words. The first address has the default route.
    fn addresses(text: &str) -> Vec<HostAddress> {
        let parse = |word: &str| {
            let (interface, net) = word.split_once('=').unwrap();
            let net: IpNet = net.parse().unwrap();
            let kind =
                if interface == "wg0" { InterfaceKind::Tunnel } else { InterfaceKind::Other };
            HostAddress {
                ip: net.addr(),
                subnet: net.trunc(),
                is_global: true,
                interface: interface.into(),
                kind,
            }
        };
        text.split(' ').map(parse).collect()
    }

    /// Selects for each state of the host in turn, and returns the last result.
    fn select(selector: &str, mut last: Option<LastAddress>, states: &[&str]) -> String {
        let mut shown = String::new();
        for all in states.iter().copied().map(addresses) {
            let detect = || Ok(all[0].ip);
            let Ok(selection) = Selection::new(selector.parse().ok(), last.as_ref(), &all, detect)
            else {
                return "error".into();
            };
            let found = find(selection.ip, &all);
            last = found.map(|found| LastAddress::of(found, selection.origin, &all)).or(last);
            let public = selection.public.map(|public| format!(" as {public}"));
            shown = format!("{}{}", selection.ip, public.unwrap_or_default());
        }
        shown
    }

    const LAN: &str = "eth0=10.0.0.5/24";
    const VPN: &str = "eth0=10.0.0.5/24 wg0=10.8.0.2/24";

    #[test]
    fn detection_never_moves_from_private_to_public() {
        let public = "eth1=198.51.100.5/24";
        let both = "eth1=198.51.100.5/24 eth0=10.0.0.5/24";

        assert_eq!(select("", None, &[LAN, both, both]), "10.0.0.5");
        assert_eq!(select("", None, &[LAN, public, public]), "10.0.0.5");
        assert_eq!(select("", None, &[LAN, "eth0=2001:db8::5/64"]), "10.0.0.5");
    }

    #[test]
    fn detection_makes_every_other_move() {
        let public = "eth0=198.51.100.5/24";

        assert_eq!(select("", None, &[LAN, "eth1=10.1.0.5/24 eth0=10.0.0.5/24"]), "10.1.0.5");
        assert_eq!(select("", None, &[public, "eth0=203.0.113.5/24"]), "203.0.113.5");
        assert_eq!(select("", None, &[public, LAN]), "10.0.0.5");
    }

    #[test]
    fn chosen_vpn_is_kept_while_down() {
        for selector in ["10.8.0.2", "wg0", "10.8.0.0/16"] {
            assert_eq!(select(selector, None, &[VPN, LAN, LAN]), "10.8.0.2");
            let renumbered = "eth0=10.0.0.5/24 wg0=10.8.1.7/24";
            assert_eq!(select(selector, None, &[VPN, LAN, renumbered, LAN]), "10.8.1.7");
            assert_eq!(select(selector, None, &[VPN, renumbered, VPN]), "10.8.0.2");
        }
    }

    #[test]
    fn chosen_address_does_not_move_to_another_subnet_of_its_interface() {
        let public = "eth0=198.51.100.5/24";
        let both = "eth0=198.51.100.5/24 eth0=10.8.0.2/24";
        assert_eq!(select("10.8.0.2", None, &[both, public]), "10.8.0.2");
    }

    #[test]
    fn interface_prefers_ipv4_and_keeps_its_family() {
        let (both, v6) = ("wg0=fd00::2/64 wg0=10.8.0.2/24", "wg0=fd00::2/64");
        assert_eq!(select("wg0", None, &[both, v6]), "10.8.0.2");
        assert_eq!(select("wg0", None, &[v6, both]), "fd00::2");
        assert_eq!(select("wg0", None, &[LAN]), "error");
    }

    #[test]
    fn foreign_address_is_public_only_behind_nat() {
        assert_eq!(select("203.0.113.9", None, &[LAN, LAN]), "10.0.0.5 as 203.0.113.9");
        assert_eq!(select("10.8.0.2", None, &["eth0=198.51.100.5/24"]), "error");
        for selector in ["10.0.0.6", "100.64.0.1", "2001:db8::1"] {
            assert_eq!(select(selector, None, &[LAN]), "error", "{selector}");
        }
        assert_eq!(select("10.8.0.2", None, &[LAN, VPN, LAN]), "10.8.0.2");
    }

    #[test]
    fn host_moved_by_version_0_1_returns_to_its_vpn() {
        let stored = r#"{"ip":"198.51.100.5","interface":"eth0","subnet":"198.51.100.0/24"}"#;
        let last = || serde_json::from_str(stored).ok();
        let (down, up) = ("eth0=198.51.100.5/24", "eth0=198.51.100.5/24 wg0=10.8.0.2/24");
        assert_eq!(select("10.8.0.2", last(), &[down, down]), "198.51.100.5");
        assert_eq!(select("10.8.0.2", last(), &[down, up, down]), "10.8.0.2");
    }

    #[test]
    fn vpns_and_named_interfaces_are_pinned() {
        let all = addresses(VPN);
        for (selector, pinned) in
            [("", false), ("10.0.0.5", false), ("eth0", true), ("10.8.0.2", true)]
        {
            let selection =
                Selection::new(selector.parse().ok(), None, &all, || Ok(all[1].ip)).unwrap();
            let found = selection.pinned_interface(find(selection.ip, &all).unwrap());
            assert_eq!(found.is_some(), pinned, "{selector}");
        }
    }
}
