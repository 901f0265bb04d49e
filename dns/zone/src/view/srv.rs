//! Selects the SRV records (RFC 2782) that a client may see.

use std::{collections::BTreeSet, net::IpAddr};

use rand::{RngExt, seq::SliceRandom};
use weft_model::{CollectTree as _, DnsName};

use super::{Lookup, Search, Source, Target, View, split_srv_prefix};
use crate::{
    key::Key,
    network::NetworkNames,
    service::{Backend, SrvPort, ports_of},
};

impl<'a> View<'a> {
    /// Looks up the SRV targets of `<service>` or `tasks.<service>`, optionally prefixed with
    /// `_port._protocol`. Falls back to an ordinary lookup if no backend matches.
    pub(crate) fn find_backends(&self, name: &Key, rng: &mut impl RngExt) -> Lookup {
        let mut targets = self.targets(name).unwrap_or_default();
        targets.shuffle(rng);
        if targets.is_empty() {
            self.find(name, rng)
        } else {
            Lookup::Targets { targets, zone: name.label_count() }
        }
    }

    /// Returns one target for each matching port of each visible backend, or `None` if `name` is
    /// not a service that the client can see.
    fn targets(&self, name: &Key) -> Option<Vec<Target>> {
        // Strip the cluster domain and the `_port._protocol` prefix, which are both optional.
        let key = name.below(&self.directory.domain_key).unwrap_or(name.as_str());
        let (service_key, wanted_port) = match split_srv_prefix(key) {
            Some((service_key, port, protocol)) => {
                (service_key, Some(SrvPort::parse(port, protocol)?))
            }
            None => (key, None),
        };
        let (network, backends) = self.backends(service_key)?;

        let mut targets = Vec::new();
        for backend in backends {
            let full = format!("{}.{}.{}", backend.target, network.name(), self.domain());
            let Ok(name) = full.parse::<DnsName>() else { continue };

            let entry = network.entries(backend.target.as_str()).next();
            let named_ports = entry.map_or(&[][..], |entry| &entry.named_ports);
            let ports = ports_of(backend, named_ports, wanted_port.as_ref());
            targets.extend(ports.into_iter().map(|port| Target {
                name: name.clone(),
                port: port.target,
                weight: backend.weight,
                addresses: backend.addresses.clone(),
            }));
        }
        Some(targets)
    }

    /// Returns the network of the service `key` and the backends that the client may see. These are
    /// the backends that an address query for `tasks.<service>` would return, so that SRV records
    /// do not reveal another project's containers.
    ///
    /// A key has its labels in reverse order. For `tasks.web.shop`, `key` is `shop.web.tasks`, the
    /// service's key is `shop.web`, and its name is `web`. The `.tasks` suffix is optional. Returns
    /// `None` if the client can see no such service.
    fn backends(&self, key: &str) -> Option<(&'a NetworkNames, Vec<&'a Backend>)> {
        let service_key = key.trim_suffix(".tasks");
        let tasks_key = format!("{service_key}.tasks");
        let selection = match self.source(&tasks_key, Search::ClusterOnly) {
            Some(Source::Entries(selection)) => selection,
            Some(Source::Engine | Source::Hidden | Source::Undecided) => return None,
            // Without a `tasks` entry there is no project scope, so return all backends.
            None => {
                return self.names().find_map(|network| {
                    let service = network.services(key).next()?;
                    Some((network, service.backends.iter().collect()))
                });
            }
        };

        // The service is the last label of the key, after the network and the project.
        let network = selection.network;
        let service_name = service_key.rsplit('.').next()?;
        let service = network.services(service_name).next()?;

        // Keep only the backends that an address query for the `tasks` name would return.
        let mut ips: Vec<IpAddr> =
            selection.entries(&tasks_key).flat_map(|entry| &entry.addresses).copied().collect();
        network.retain_best(&mut ips);

        let visible: BTreeSet<&IpAddr> = ips.iter().collect_tree();
        let is_visible =
            |backend: &&Backend| backend.addresses.iter().any(|ip| visible.contains(ip));
        Some((network, service.backends.iter().filter(is_visible).collect()))
    }
}
