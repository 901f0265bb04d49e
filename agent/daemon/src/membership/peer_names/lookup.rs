//! Resolves a peer's name to the addresses that this agent can dial.

use std::{
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    thread,
    time::Duration,
};

use tokio::sync::oneshot;
use weft_findings::lists::first_few;
use weft_host::peer_name::PeerName;

/// The maximum number of addresses that are dialled for one name.
const MAX_ADDRESSES: usize = 16;
/// The number of unusable addresses that an error names.
const MAX_SHOWN: usize = 3;

/// Resolves `name` with the host's resolver, for the agent at `own`. The result is never empty.
pub(super) async fn resolve(
    name: &PeerName,
    own: SocketAddr,
) -> Result<Vec<SocketAddr>, LookupError> {
    let name = name.clone();
    let (sender, results) = oneshot::channel();

    // Use a thread of its own, because a lookup cannot be cancelled. The runtime waits for its
    // blocking pool at shutdown, so a DNS server that is down would delay the agent's exit.
    let lookup = move || drop(sender.send((name.name().as_str(), name.port()).to_socket_addrs()));
    thread::Builder::new().name("peer-name".into()).spawn(lookup)?;

    let results = results.await.map_err(io::Error::other)??;
    select(results.collect(), own)
}

/// Keeps the `results` that can belong to another member, in the resolver's order.
fn select(results: Vec<SocketAddr>, own: SocketAddr) -> Result<Vec<SocketAddr>, LookupError> {
    let mut usable = Vec::new();
    let mut unusable = Vec::new();
    for result in results {
        let address = SocketAddr::new(result.ip().to_canonical(), result.port());
        if !can_dial(address, own) {
            unusable.push(address.ip().to_string());
        } else if !usable.contains(&address) {
            usable.push(address);
        }
    }

    if usable.is_empty() {
        let family = if own.is_ipv4() { "IPv4" } else { "IPv6" };
        return Err(LookupError::NoAddress { family, unusable });
    }
    usable.truncate(MAX_ADDRESSES);
    Ok(usable)
}

/// Returns whether the agent at `own` can reach another agent at `address`. Filtering DNS servers
/// return the unspecified address, and Debian maps a host's own name to a loopback address.
fn can_dial(address: SocketAddr, own: SocketAddr) -> bool {
    let ip = address.ip();
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_broadcast(),
        // DNS does not return the interface that such an address needs.
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let is_other_host = !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast();
    is_other_host && !is_special && address != own && address.is_ipv4() == own.is_ipv4()
}

#[derive(Debug, thiserror::Error)]
pub(super) enum LookupError {
    #[error(transparent)]
    Failed(#[from] io::Error),
    #[error("no DNS server responded within {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error("it has no {family} address of another host, only {}", first_few(unusable, MAX_SHOWN))]
    NoAddress { family: &'static str, unusable: Vec<String> },
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESULTS: &str = "127.0.1.1 0.0.0.0 224.0.0.1 255.255.255.255 192.0.2.1 192.0.2.9 \
                           ::ffff:192.0.2.8 192.0.2.9 ::1 :: ff02::1 fe80::1 2001:db8::1 2001:db8::9";

    #[test]
    fn only_other_hosts_of_the_same_family_are_dialled() {
        let ipv4 = select(addresses(RESULTS), address("192.0.2.1")).unwrap();
        let ipv6 = select(addresses(RESULTS), address("2001:db8::1")).unwrap();

        assert_eq!(ipv4, addresses("192.0.2.9 192.0.2.8"));
        assert_eq!(ipv6, addresses("2001:db8::9"));
    }

    #[test]
    fn name_without_a_usable_address_is_an_error() {
        let error = select(addresses("2001:db8::9"), address("192.0.2.1")).unwrap_err();

        assert_eq!(error.to_string(), "it has no IPv4 address of another host, only 2001:db8::9");
    }

    #[test]
    fn addresses_of_a_name_are_limited() {
        let results: Vec<_> =
            (1..=100).map(|host| address(&format!("198.51.100.{host}"))).collect();

        let selected = select(results.clone(), address("192.0.2.1")).unwrap();

        assert_eq!(selected, results[..MAX_ADDRESSES]);
    }

    fn address(ip: &str) -> SocketAddr {
        SocketAddr::new(ip.parse().unwrap(), 6790)
    }

    fn addresses(ips: &str) -> Vec<SocketAddr> {
        ips.split_whitespace().map(address).collect()
    }
}
