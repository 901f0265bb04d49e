//! Finds the ports that labels publish and that a change would close.

use std::collections::BTreeSet;

use weft_model::{CollectTree as _, NodeId, PortRange, Publication, SandboxId};

use super::{Cluster, ServiceView};
use crate::services::host_port::clash;

type Published<'a> = (ServiceView<'a>, &'a Publication);

impl Cluster {
    /// Returns the ports from labels that lead to none of their containers in `after`, on some
    /// address or for some part of their range.
    #[doc(hidden)]
    pub fn label_ports_closed_in(&self, after: &Self) -> Vec<(ServiceView<'_>, &Publication)> {
        let remaining: Vec<_> = after.all_published().collect();
        let is_closed = |before: &Published<'_>| {
            let (port, own) = (before.1, containers(before));
            let heirs = remaining.iter().filter(|heir| {
                clash(heir.1, port)
                    && heir.1.host_ip.is_none_or(|ip| port.host_ip == Some(ip))
                    && !containers(heir).is_disjoint(&own)
            });
            let kept: Vec<_> = heirs.map(|(_, port)| PortRange::of(port)).collect();
            !PortRange::of(port).is_within(&kept)
        };
        let labelled = self.all_published().filter(|(service, _)| service.is_from_labels());
        labelled.filter(is_closed).collect()
    }

    fn all_published(&self) -> impl Iterator<Item = Published<'_>> {
        let services = self.networks().flat_map(|network| self.services(network.id));
        services.flat_map(|service| service.published().map(move |port| (service, port)))
    }
}

/// Identifies the containers behind a port independently of their network.
fn containers<'a>((service, port): &Published<'a>) -> BTreeSet<(NodeId, &'a SandboxId)> {
    service
        .backends_of(port)
        .map(|backend| (backend.node, &backend.endpoint.sandbox))
        .collect_tree()
}
