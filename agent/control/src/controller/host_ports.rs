//! Allocates host ports for an endpoint's published ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use weft_desired::HostPort;
use weft_model::{Family, Network, Protocol};

use super::{
    Controller,
    pending::WaitReason,
    port_scan::{PortScan, PortUse},
    services::taken,
};
use crate::{
    projection::{host_ports, overlap},
    refusal::{Refusal, RefusalKind, refuse},
    request::{PortRequest, PublishedPort},
};

/// The range for automatically assigned host ports: the Linux default for
/// `net.ipv4.ip_local_port_range`.
const EPHEMERAL: RangeInclusive<u16> = 32_768..=60_999;

/// The number of candidate ports to scan at once when any port in a range is acceptable.
const SCAN_BATCH: usize = 64;

impl Controller {
    /// Allocates a host port for each request. Fails unless all requests can be satisfied.
    pub(super) fn host_ports_for(
        &self,
        network: &Network,
        requests: &[PortRequest],
        scan: &PortScan,
    ) -> Result<Vec<PublishedPort>, WaitReason> {
        if requests.is_empty() {
            return Ok(Vec::new());
        }
        for request in requests {
            check(network, request)?;
        }
        let declared = self.declared_ports();
        choose(requests, scan, self.port_owners(&declared, None))
    }
}

/// Picks the first free host port for each request.
///
/// A port is in use if `owner` reports a service or endpoint for it, or if `scan` found a process
/// bound to it.
///
/// If `scan` does not cover a chosen port yet, returns `PortsUnknown` with the ports to scan before
/// the next attempt.
fn choose(
    requests: &[PortRequest],
    scan: &PortScan,
    owner: impl Fn(&HostPort) -> Option<String>,
) -> Result<Vec<PublishedPort>, WaitReason> {
    let mut chosen = Vec::new();
    let mut chosen_places: BTreeMap<(Protocol, u16), Vec<HostPort>> = BTreeMap::new();
    let mut to_scan = BTreeSet::new();
    for request in requests {
        let PortRequest { host_ip, container_port, protocol, .. } = *request;
        // A port is also in use if an earlier request in this list has got it.
        let user_of = |place: &HostPort| {
            let mut earlier = chosen_places.get(&(protocol, place.port)).into_iter().flatten();
            if earlier.any(|other| overlap(other, place)) {
                Some("another port mapping of this container".to_owned())
            } else {
                owner(place)
            }
        };
        // `places` holds the chosen port once for each address family that it listens in.
        let (host_port, places) = first_free(request, scan, user_of)?;

        // If this port has not been scanned yet, request a scan. Include the next candidates, so
        // that no second scan is needed if a process has bound this port.
        if places.iter().any(|place| scan.of(place) == PortUse::Unknown) {
            let ahead = (host_port..=*candidates(request).end()).take(SCAN_BATCH);
            to_scan.extend(ahead.flat_map(|port| host_ports(host_ip, protocol, port)));
        }

        chosen_places.entry((protocol, host_port)).or_default().extend(places);
        chosen.push(PublishedPort { host_ip, host_port, container_port, protocol });
    }

    if to_scan.is_empty() { Ok(chosen) } else { Err(WaitReason::PortsUnknown(to_scan)) }
}

/// Returns the first port number for `request` that is not known to be in use, with its host ports.
fn first_free(
    request: &PortRequest,
    scan: &PortScan,
    owner: impl Fn(&HostPort) -> Option<String>,
) -> Result<(u16, Vec<HostPort>), Refusal> {
    let mut conflict = None;
    for number in candidates(request) {
        let places: Vec<_> = host_ports(request.host_ip, request.protocol, number).collect();
        conflict = places.iter().find_map(|place| match (owner(place), scan.of(place)) {
            (Some(owner), _) => Some(taken(place, &owner)),
            (None, PortUse::Taken(why)) => Some(why.to_owned()),
            (None, PortUse::Free | PortUse::Unknown) => None,
        });
        if conflict.is_none() {
            return Ok((number, places));
        }
    }
    Err(none_free(&candidates(request), conflict))
}

/// Returns the host port numbers that would satisfy `request`.
fn candidates(request: &PortRequest) -> RangeInclusive<u16> {
    match request.host_port {
        Some(first) => first..=request.host_port_last.unwrap_or(first),
        None => EPHEMERAL,
    }
}

/// Builds the error for a range without a free port. `reason` is the conflict of the last
/// candidate.
fn none_free(candidates: &RangeInclusive<u16>, reason: Option<String>) -> Refusal {
    let first = candidates.start();
    let last = candidates.end();
    let why = reason.unwrap_or_else(|| format!("port range {first}-{last} is empty"));
    let message = if first == last {
        why
    } else {
        format!("no free host port in range {first}-{last}: {why}")
    };
    Refusal { field: Some("ports"), ..Refusal::new(RefusalKind::Conflict, message) }
}

/// Fails if `network` cannot publish ports, or if `request` is invalid for it.
fn check(network: &Network, request: &PortRequest) -> Result<(), Refusal> {
    let name = &network.name;
    if network.internal {
        return refuse(
            "ports",
            format!(
                "cannot publish ports: network {name} is internal; use a network created without \
             --internal"
            ),
        );
    }
    if !network.driver.has_gateway() {
        return refuse(
            "ports",
            format!(
                "cannot publish ports: network {name} uses the {} driver, which puts \
                 containers directly on the host's link; connect to the container's own \
                 address instead",
                network.driver
            ),
        );
    }

    if request.container_port == 0 || request.host_port == Some(0) {
        return refuse("ports", "invalid port 0: expected a port from 1 to 65535");
    }
    let family = request.host_ip.map(Family::of);
    match family.filter(|family| network.pool(*family).is_none()) {
        Some(family) => refuse(
            "ports",
            format!(
                "cannot publish on an {family} host address: network {name} has no {family} \
                 subnet; use a host address of the other IP family"
            ),
        ),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use weft_desired::Taken;

    use super::*;

    fn request(host_port: Option<u16>, last: Option<u16>) -> PortRequest {
        let protocol = Protocol::Tcp;
        let host_ip = Some("192.0.2.1".parse().unwrap());
        PortRequest { host_ip, host_port, host_port_last: last, container_port: 80, protocol }
    }

    fn anonymous(port: HostPort) -> Taken {
        Taken { port, owner: None, left_for: None }
    }

    /// Runs port selection as the controller does, scanning on demand. Returns the number of scans
    /// and the result.
    fn chosen(requests: &[PortRequest], in_use: &[u16]) -> (usize, Result<Vec<u16>, String>) {
        let mut scan = PortScan::default();
        for scans in 0.. {
            let owner = |place: &HostPort| (place.port == 8081).then(|| "service web".to_owned());
            match choose(requests, &scan, owner) {
                Ok(ports) => {
                    return (scans, Ok(ports.into_iter().map(|port| port.host_port).collect()));
                }
                Err(WaitReason::Refused(refusal)) => return (scans, Err(refusal.message)),
                Err(WaitReason::Waits { .. } | WaitReason::NameTaken { .. }) => unreachable!(),
                Err(WaitReason::PortsUnknown(ports)) => {
                    let taken = ports.iter().filter(|port| in_use.contains(&port.port));
                    let taken = taken.map(|port| (*port, anonymous(*port)));
                    scan.note(ports.clone(), &taken.collect());
                }
            }
        }
        unreachable!()
    }

    #[test]
    fn port_range_needs_one_scan() {
        let requests: Vec<_> = (9000..10_000).map(|port| request(Some(port), None)).collect();
        let (scans, ports) = chosen(&requests, &[]);
        assert_eq!((scans, ports.unwrap().len()), (1, 1000));
        let (scans, refused) = chosen(&requests, &[9500]);
        assert!(scans == 1 && refused.unwrap_err().contains("192.0.2.1:9500/tcp"));
    }

    #[test]
    fn first_free_port_in_range_is_chosen() {
        let any = request(Some(8080), Some(8090));
        assert_eq!(chosen(&[any, any], &[8080]), (1, Ok(vec![8082, 8083])));
        let (_, refused) = chosen(&[request(Some(8080), Some(8081))], &[8080]);
        let refused = refused.unwrap_err();
        assert!(refused.starts_with("no free host port in range 8080-8081: "), "{refused}");
        assert!(refused.contains("service web"), "{refused}");
        assert_eq!(chosen(&[request(None, None)], &[32_768]), (1, Ok(vec![32_769])));
    }
}
