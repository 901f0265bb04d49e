//! Compares the host ports of published ports.

use std::net::IpAddr;

use weft_desired::HostPort;
use weft_model::{Family, Protocol, Publication};

/// Expands a published port into one [`HostPort`] for each address family that it covers.
///
/// No `host_ip` means all addresses of both families. An unspecified address (`0.0.0.0` or `::`)
/// means all addresses of that family.
pub fn host_ports(
    host_ip: Option<IpAddr>,
    protocol: Protocol,
    port: u16,
) -> impl Iterator<Item = HostPort> {
    let families = [Family::V4, Family::V6].into_iter();
    let families =
        families.filter(move |family| host_ip.is_none_or(|ip| Family::of(ip) == *family));
    let ip = host_ip.filter(|ip| !ip.is_unspecified());
    families.map(move |family| HostPort { ip, family, protocol, port })
}

/// Returns whether two host ports could match the same connection.
pub fn overlap(one: &HostPort, other: &HostPort) -> bool {
    let same_place = one.ip.is_none() || other.ip.is_none() || one.ip == other.ip;
    same_place && (one.family, one.protocol, one.port) == (other.family, other.protocol, other.port)
}

/// Returns every host port of `publication`.
pub fn places(publication: &Publication) -> impl Iterator<Item = HostPort> + use<> {
    let Publication { host_ip, protocol, .. } = *publication;
    publication.ports().numbers().flat_map(move |port| host_ports(host_ip, protocol, port))
}

/// Returns whether two publications could match the same connection.
pub fn clash(one: &Publication, other: &Publication) -> bool {
    // Test only the higher of the two first ports, because both ranges contain it if they overlap
    // at all.
    let port = one.port.max(other.port);
    if port > one.ports().last || port > other.ports().last {
        return false;
    }

    let places = |publication: &Publication| {
        host_ports(publication.host_ip, publication.protocol, port.get())
    };
    places(one).any(|left| places(other).any(|right| overlap(&left, &right)))
}
