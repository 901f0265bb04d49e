//! Computes per-second traffic rates from container counters.

use std::collections::BTreeMap;

use serde::Serialize;
use weft_api::types::ContainerTraffic;
use weft_model::{CollectTree as _, EndpointId, Label};

use super::Reading;

/// The traffic rate of one container on one network.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Rate {
    pub(super) name: Label,
    pub(super) network: Label,
    pub(super) host: Label,
    /// Bytes received per second.
    pub(super) received: f64,
    /// Bytes sent per second.
    pub(super) sent: f64,
    /// Packets per second, in both directions.
    pub(super) packets: f64,
}

/// The sort order of the container table.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Order {
    /// By bytes per second, highest first.
    #[default]
    Traffic,
    /// By container name.
    Name,
    /// By node name.
    Host,
}

/// Computes each container's traffic rate between two snapshots. A container missing from `before`
/// is assumed to have started at zero.
pub(super) fn between(before: &Reading, after: &Reading, order: Order) -> Vec<Rate> {
    let old: BTreeMap<EndpointId, &ContainerTraffic> =
        before.traffic.values().flatten().map(|traffic| (traffic.id, traffic)).collect_tree();
    let seconds = after.at.saturating_duration_since(before.at).as_secs_f64().max(0.001);

    let mut rates = Vec::new();
    for (host, containers) in &after.traffic {
        for now in containers {
            let per_second = |counter: fn(&ContainerTraffic) -> u64| {
                let start = old.get(&now.id).copied().map_or(0, counter);
                counter(now).saturating_sub(start) as f64 / seconds
            };
            rates.push(Rate {
                name: now.name.clone(),
                network: now.network.clone(),
                host: host.clone(),
                received: per_second(|traffic| traffic.received_bytes),
                sent: per_second(|traffic| traffic.sent_bytes),
                packets: per_second(|traffic| traffic.received_packets + traffic.sent_packets),
            });
        }
    }

    sort(&mut rates, order);
    rates
}

fn sort(rates: &mut [Rate], order: Order) {
    let name = |rate: &Rate| (rate.name.clone(), rate.network.clone(), rate.host.clone());
    match order {
        Order::Traffic => rates.sort_by(|a, b| {
            let bytes = |rate: &Rate| rate.received + rate.sent;
            bytes(b).total_cmp(&bytes(a)).then_with(|| name(a).cmp(&name(b)))
        }),
        Order::Name => rates.sort_by_key(name),
        Order::Host => rates.sort_by_key(|rate| (rate.host.clone(), name(rate))),
    }
}
