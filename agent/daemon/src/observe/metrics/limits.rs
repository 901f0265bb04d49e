//! Metrics for the usage of limited resources and of subnets.

use std::{fmt, sync::Arc};

use weft_control::cluster::Cluster;
use weft_model::{Family, NetworkId};
use weft_vxlan::limits::Usage;

use super::Writer;
use crate::observe::{findings::subnets, limits::Sample};

/// The usage of the host's limited resources, and of each subnet.
#[derive(Debug)]
pub(super) struct Reading {
    samples: Arc<[Sample]>,
    subnets: Vec<(NetworkId, Family, Usage)>,
}

impl Reading {
    pub(super) fn take(cluster: &Cluster, samples: Arc<[Sample]>) -> Self {
        let subnets = cluster.networks().flat_map(|network| {
            let pools = subnets::usage(cluster, network).into_iter();
            pools.map(|(family, usage)| (network.id, family, usage))
        });
        Self { samples, subnets: subnets.collect() }
    }

    /// Writes the usage and limit of each resource and subnet. `label` returns a network's metric
    /// label, or `None` for a removed network, whose series are skipped.
    pub(super) fn encode(
        &self,
        out: &mut Writer<'_, '_>,
        label: impl Fn(NetworkId) -> Option<(&'static str, String)>,
    ) -> fmt::Result {
        let label = &label;

        // `resources` gives one series per sample, with the value that `read` selects. A resource of
        // the host itself has an empty `network` label.
        let resources = |read: fn(Usage) -> u64| {
            self.samples.iter().filter_map(move |sample| {
                let network = match &sample.network {
                    Some((id, _)) => label(*id)?,
                    None => ("network", String::new()),
                };
                Some(([network, ("resource", sample.resource.as_str().into())], read(sample.usage)))
            })
        };
        out.gauges(
            "resource_used",
            "Current usage of a limited resource on this host",
            resources(|usage| usage.used),
        )?;
        out.gauges(
            "resource_limit",
            "Limit of a resource on this host",
            resources(|usage| usage.limit),
        )?;

        // `subnets` does the same for each subnet.
        let subnets = |read: fn(Usage) -> u64| {
            self.subnets.iter().filter_map(move |(id, family, usage)| {
                Some(([label(*id)?, ("family", family.to_string().to_lowercase())], read(*usage)))
            })
        };
        out.gauges(
            "ipam_subnet_addresses",
            "Addresses of the subnet that weft can assign automatically",
            subnets(|usage| usage.limit),
        )?;
        out.gauges(
            "ipam_subnet_used_addresses",
            "Automatically assignable addresses that are in use in the whole cluster",
            subnets(|usage| usage.used),
        )
    }
}
