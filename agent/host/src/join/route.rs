//! Finds the address from which this host reaches a seed.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

use anyhow::Context as _;
use nix::errno::Errno;
use weft_model::is_public;
use weft_vxlan::{HostAddress, InterfaceKind};

use crate::underlay_address::Candidates;

/// The local end of the route to a seed.
#[derive(Debug)]
pub(super) struct Route {
    /// The route's source address, or a stable address in place of a temporary one.
    pub(super) source: HostAddress,
    /// Whether `source` has another interface or family than the address that the agent would
    /// select.
    pub(super) avoids_selection: bool,
}

impl Route {
    /// Asks the kernel for its route to `seed`, and compares it with the `selected` address.
    /// Returns `None` if there is no route from a global address.
    pub(super) fn find(
        seed: SocketAddr,
        candidates: &Candidates,
        selected: IpAddr,
    ) -> anyhow::Result<Option<Self>> {
        match kernel_source(seed) {
            Ok(source) => Ok(Self::from_source(source, candidates, selected)),
            Err(error) if is_unroutable(&error) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot find the route to {seed}")),
        }
    }

    fn from_source(source: IpAddr, candidates: &Candidates, selected: IpAddr) -> Option<Self> {
        let source = candidates.stable_address(source)?.clone();
        let has_selection = candidates
            .stable_address(selected)
            .is_some_and(|selected| selected.interface == source.interface);
        let has_family = source.ip.is_ipv4() == selected.is_ipv4();
        Some(Self { source, avoids_selection: !(has_selection && has_family) })
    }

    /// Returns whether `seed` is a private address that neither a local subnet nor a VPN leads to.
    pub(super) fn may_end_at_nat(&self, seed: IpAddr) -> bool {
        let is_near =
            self.source.subnet.contains(&seed) || self.source.kind == InterfaceKind::Tunnel;
        !is_public(seed) && !is_near
    }
}

/// Returns the source address that the kernel chooses for `seed`. Sends no packet.
fn kernel_source(seed: SocketAddr) -> io::Result<IpAddr> {
    let unspecified: IpAddr = match seed {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((unspecified, 0))?;
    socket.connect(seed)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns whether the host lacks the address family, a source address or a route. `EACCES` and
/// `EINVAL` are the results of `prohibit` and `blackhole` routes.
fn is_unroutable(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error().map(Errno::from_raw),
        Some(
            Errno::EAFNOSUPPORT
                | Errno::EADDRNOTAVAIL
                | Errno::ENETUNREACH
                | Errno::EHOSTUNREACH
                | Errno::EACCES
                | Errno::EINVAL
        )
    )
}

#[cfg(test)]
mod tests {
    use ipnet::IpNet;
    use weft_vxlan::UnstableAddresses;

    use super::*;

    const DETECTED: &str = "203.0.113.2";
    const TEMPORARY: &str = "2001:db8:1::abcd";

    #[test]
    fn other_interface_or_family_replaces_the_detected_address() {
        for (source, expected) in [
            (DETECTED, None),
            ("10.19.0.2", None),
            ("10.8.0.2", Some("10.8.0.2")),
            ("100.64.0.2", Some("100.64.0.2")),
            ("2001:db8:1::2", Some("2001:db8:1::2")),
            (TEMPORARY, Some("2001:db8:1::2")),
        ] {
            let route = route_from(source).unwrap();
            let replacement = route.avoids_selection.then_some(route.source.ip);
            assert_eq!(replacement, expected.map(ip), "{source}");
        }
    }

    #[test]
    fn link_local_source_is_no_route() {
        assert!(route_from("fe80::2").is_none());
    }

    #[test]
    fn only_a_distant_private_seed_suggests_nat() {
        for (source, seed, expected) in [
            (DETECTED, "192.168.1.10", true),
            (DETECTED, "198.51.100.1", false),
            ("10.8.0.2", "10.8.0.1", false),
            ("100.64.0.2", "100.64.9.1", false),
        ] {
            assert_eq!(route_from(source).unwrap().may_end_at_nat(ip(seed)), expected, "{seed}");
        }
    }

    fn route_from(source: &str) -> Option<Route> {
        let addresses = vec![
            address("eth0", "203.0.113.2/24"),
            address("eth0", "10.19.0.2/16"),
            address("eth0", "fd00::2/64"),
            address("eth0", "2001:db8:1::abcd/64"),
            address("eth0", "2001:db8:1::2/64"),
            HostAddress { is_global: false, ..address("eth0", "fe80::2/64") },
            address("eth1", "10.8.0.2/24"),
            HostAddress { kind: InterfaceKind::Tunnel, ..address("wg0", "100.64.0.2/32") },
        ];
        let unstable = UnstableAddresses { superseded: vec![ip(TEMPORARY)], tentative: vec![] };
        let candidates = Candidates::new(None, addresses, unstable);
        Route::from_source(ip(source), &candidates, ip(DETECTED))
    }

    fn address(interface: &str, prefix: &str) -> HostAddress {
        let prefix: IpNet = prefix.parse().unwrap();
        HostAddress {
            ip: prefix.addr(),
            subnet: prefix.trunc(),
            is_global: true,
            interface: interface.into(),
            kind: InterfaceKind::Other,
        }
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }
}
