//! Maps the addresses in recorded flows to containers.

use std::{collections::BTreeMap, net::IpAddr};

use weft_control::cluster::Cluster;
use weft_model::{DeclaredServices as _, Endpoint, Label, Network};

use crate::api::types::{FlowEnd, FlowEndKind};

/// The current owner of each address in one network.
pub(super) struct Names<'a> {
    cluster: &'a Cluster,
    network: &'a Network,
    owners: BTreeMap<IpAddr, &'a Endpoint>,
}

impl<'a> Names<'a> {
    pub(super) fn of(cluster: &'a Cluster, network: &'a Network) -> Self {
        let mut owners = BTreeMap::new();
        for endpoint in cluster.endpoints(network.id).map(|placed| placed.endpoint) {
            for ip in endpoint.usable_ips(network) {
                // The latest claim owns a floating address.
                let owner = owners.entry(ip).or_insert(endpoint);
                if endpoint.floating.get(&ip) > owner.floating.get(&ip) {
                    *owner = endpoint;
                }
            }
        }
        Self { cluster, network, owners }
    }

    pub(super) fn end(&self, address: IpAddr) -> FlowEnd {
        let owner = self.owners.get(&address).copied();
        let is_inside = self.network.pools.iter().any(|pool| pool.subnet.contains(address));
        FlowEnd {
            kind: match owner {
                Some(_) => FlowEndKind::Container,
                None if is_inside => FlowEndKind::Unknown,
                None => FlowEndKind::External,
            },
            name: owner.map(|endpoint| endpoint.name.clone()),
            address,
            endpoint: owner.map(|endpoint| endpoint.id),
            service: owner.and_then(|endpoint| self.service(endpoint)),
        }
    }

    /// Returns the service that `endpoint` names, or else a declared service that it backs.
    fn service(&self, endpoint: &Endpoint) -> Option<Label> {
        let mut names = endpoint.service_names().filter_map(|name| name.parse().ok());
        let is_declared = |name: &Label| self.cluster.is_declared(self.network.id, name);
        endpoint.service.clone().or_else(|| names.find(is_declared))
    }
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, network};

    use super::*;

    #[test]
    fn floating_address_is_named_after_latest_claim() {
        let mut app = network(1, "app");
        let floating: IpAddr = "10.1.0.200".parse().unwrap();
        app.pools[0].aux.insert("vip".into(), floating);
        let mut cluster = Builder::default().node(1).network(1, &app);
        for (name, ip, time) in [("a", "10.1.0.2", 5), ("b", "10.1.0.3", 9), ("c", "10.1.0.4", 7)] {
            cluster =
                cluster.endpoint(1, &app, name, ip).change_endpoint(1, &app, ip, |endpoint| {
                    endpoint.labels.insert("weft.floating".into(), floating.to_string());
                    endpoint.floating.insert(floating, time);
                });
        }
        let cluster = cluster.build();
        let names = Names::of(&cluster, &app);
        assert_eq!(names.end(floating).name.unwrap().as_str(), "b");
        let kinds =
            ["10.1.0.2", "10.1.0.9", "10.2.0.2"].map(|ip| names.end(ip.parse().unwrap()).kind);
        assert_eq!(kinds, [FlowEndKind::Container, FlowEndKind::Unknown, FlowEndKind::External]);
    }
}
