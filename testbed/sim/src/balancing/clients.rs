//! Follows a client's connections through its host's resolver and kernel.

use std::{collections::BTreeSet, fmt, net::IpAddr};

use super::site::{SERVICES, Service};
use crate::{
    audit::Running,
    host::Host,
    resolver::{Found, look_up},
    world::World,
};

/// The addresses that new connections from one host to one service go to.
#[derive(Debug)]
pub(super) struct Observation {
    pub(super) host: usize,
    pub(super) service: Service,
    pub(super) addresses: BTreeSet<IpAddr>,
    entrance: Entrance,
}

#[derive(Clone, Copy, Debug)]
enum Entrance {
    Name,
    PublishedPort,
}

/// Tries the name and the published port of every service, from `client` on `host`.
pub(super) fn observe(host: &Host, world: &mut World, client: &Running) -> Vec<Observation> {
    let mut observations = Vec::new();
    for service in SERVICES {
        let mut record = |entrance, mut addresses: BTreeSet<IpAddr>| {
            addresses.retain(|address| host.kernel.route(client.network, *address).is_some());
            observations.push(Observation { host: host.index, service, addresses, entrance });
        };

        match look_up(host, world, client, &service.label()) {
            Found::Addresses(vips) if service.port.is_some() => {
                let backends = vips.into_iter().flat_map(|vip| host.kernel.backends(vip, None));
                record(Entrance::Name, backends.collect());
            }
            Found::Addresses(addresses) => record(Entrance::Name, addresses),
            Found::Nothing => record(Entrance::Name, BTreeSet::new()),
            // An agent that has just started holds the query back.
            Found::Unknown => {}
        }

        if let Some(port) = service.port {
            record(Entrance::PublishedPort, host.kernel.published_backends(port));
        }
    }
    observations
}

impl fmt::Display for Observation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entrance = match self.entrance {
            Entrance::Name => "name",
            Entrance::PublishedPort => "published port",
        };
        write!(f, "on n{}, the {entrance} of {}", self.host, self.service.name)
    }
}
