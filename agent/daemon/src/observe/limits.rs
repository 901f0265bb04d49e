//! Samples the usage of the host's limited resources, and warns before a limit is reached.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    num::NonZeroU32,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{
    sync::{Mutex, watch},
    task::spawn_blocking,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use weft_api::types::FindingId;
use weft_control::cluster::Cluster;
use weft_host::config::Config;
use weft_model::{Family, Label, NetworkId};
use weft_vxlan::{
    Namespace, NetlinkError,
    limits::{self, NeighbourTable, Usage},
    namespace_name,
};

use crate::{
    control::Snapshots,
    findings::{Findings, Found, Reporter, found},
    host::clock,
};

const INTERVAL: Duration = Duration::from_secs(30);
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// The usage, as a percentage of the limit, from which a resource is reported.
const WARNING_PERCENT: u64 = 80;
/// The time for which an overflow of a neighbour table is reported.
const OVERFLOW_WINDOW: Duration = Duration::from_mins(5);

/// A limited resource.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Resource {
    Neighbours(Family),
    Conntrack,
    OpenFiles,
    BridgePorts,
}

impl Resource {
    /// Returns the value of the `resource` metric label.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Neighbours(Family::V4) => "neighbours_ipv4",
            Self::Neighbours(Family::V6) => "neighbours_ipv6",
            Self::Conntrack => "conntrack",
            Self::OpenFiles => "open_files",
            Self::BridgePorts => "bridge_ports",
        }
    }
}

/// The usage of one resource.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) resource: Resource,
    /// The network that has the resource, or `None` for the host.
    pub(crate) network: Option<(NetworkId, Label)>,
    pub(crate) usage: Usage,
    is_near_limit: bool,
}

impl Sample {
    fn new(resource: Resource, network: Option<(NetworkId, Label)>, usage: Usage) -> Self {
        Self { resource, network, usage, is_near_limit: is_high(usage) }
    }

    /// Returns a warning with a remedy if the resource is near its limit.
    pub(crate) fn finding(&self) -> Option<Found> {
        if !self.is_near_limit {
            return None;
        }

        let Usage { used, limit } = self.usage;
        let place = self.network.as_ref().map(|(_, name)| format!("network {name}"));
        let place = place.unwrap_or_else(|| "this host".to_owned());
        let sysctl =
            |settings| format!("run `sysctl -w {settings}`, and add the same to /etc/sysctl.d");

        let (problem, remedy) = match self.resource {
            Resource::Neighbours(family) => {
                // `gc_thresh2` is the table's soft limit, and `gc_thresh3` its hard limit.
                let prefix = format!("net.{family}.neigh.default.gc_thresh").to_lowercase();
                (
                    format!(
                        "the {family} neighbour table is nearly full or has just overflowed \
                         ({used} of {limit} entries); a full table drops packets to new addresses"
                    ),
                    sysctl(format!("{prefix}2={} {prefix}3={}", limit * 2, limit * 4)),
                )
            }
            Resource::Conntrack => (
                format!(
                    "the conntrack table of {place} has {used} of {limit} entries; a full table \
                     drops new connections"
                ),
                sysctl(format!("net.netfilter.nf_conntrack_max={}", limit * 2)),
            ),
            Resource::OpenFiles => (
                format!(
                    "the agent has {used} of {limit} files open; at the limit, DNS forwarding and \
                     new containers fail"
                ),
                format!(
                    "run `prlimit --pid {} --nofile={}`, and raise LimitNOFILE with `systemctl \
                     edit weft`",
                    std::process::id(),
                    limit.saturating_mul(4)
                ),
            ),
            Resource::BridgePorts => (
                format!(
                    "the bridge of {place} has {used} of {limit} ports on this host; at the limit, \
                     no container can attach"
                ),
                "move containers to another host or network; Linux cannot raise this limit".into(),
            ),
        };

        let subject = format!("{} of {place}", self.resource.as_str());
        Some(
            found(FindingId::LimitNear, subject, problem, remedy)
                .about_network(self.network.as_ref().map(|(_, name)| name)),
        )
    }
}

/// Reports that connections from `ip` were dropped because of the per-source connection limit.
fn connection_limit_reached(
    cluster: &Cluster,
    network: NetworkId,
    ip: IpAddr,
    limit: NonZeroU32,
) -> Option<Found> {
    let owner = cluster
        .endpoints(network)
        .find(|placed| placed.endpoint.ips().any(|address| address == ip));
    // Name the address if no container owns it, as when a container forwards traffic.
    let subject = owner.map_or_else(
        || format!("address {ip}"),
        |placed| format!("container {}", placed.endpoint.name),
    );

    let network = &cluster.network(network)?.name;
    let problem = format!(
        "new egress connections of {subject} on network {network} were dropped in the last five \
         minutes, because it is at or near the limit of {limit}"
    );
    let remedy = format!(
        "if this load is expected, set `connection_limit = {}` in weft.toml and restart the \
         agent; keep net.netfilter.nf_conntrack_max at least twice as high",
        limit.get().saturating_mul(2)
    );
    Some(found(FindingId::ConnectionLimit, subject, problem, remedy))
}

fn is_high(Usage { used, limit }: Usage) -> bool {
    used.saturating_mul(100) >= limit.saturating_mul(WARNING_PERCENT)
}

/// A handle to the samples. Clones share them.
#[derive(Clone)]
pub(crate) struct Limits {
    snapshots: Snapshots,
    /// The directory that holds the networks' namespaces.
    runtime_dir: PathBuf,
    sampler: Arc<Mutex<Sampler>>,
    connection_limit: NonZeroU32,
    latest: watch::Sender<Arc<[Sample]>>,
}

impl Limits {
    pub(crate) fn new(snapshots: Snapshots, config: &Config, findings: &Findings) -> Self {
        let sampler = Sampler { neighbours: BTreeMap::new(), findings: findings.reporter() };
        Self {
            snapshots,
            runtime_dir: config.runtime_dir.clone(),
            sampler: Arc::new(Mutex::new(sampler)),
            connection_limit: config.connection_limit(),
            latest: watch::Sender::default(),
        }
    }

    pub(crate) fn samples(&self) -> Arc<[Sample]> {
        Arc::clone(&self.latest.borrow())
    }

    /// Takes new samples. If that takes longer than `REFRESH_TIMEOUT`, returns early, and the
    /// previous samples stay in use until the new ones are ready.
    pub(crate) async fn refresh(&self) {
        let refreshed = async {
            let mut sampler = Arc::clone(&self.sampler).lock_owned().await;
            let cluster = Arc::clone(&self.snapshots.borrow().cluster);
            let runtime_dir = self.runtime_dir.clone();
            let latest = self.latest.clone();
            let limit = self.connection_limit;
            spawn_blocking(move || {
                let samples = sampler.sample(&cluster, &runtime_dir, limit);
                latest.send_replace(samples.into());
            })
            .await
        };
        let _ = timeout(REFRESH_TIMEOUT, refreshed).await;
    }

    /// Takes new samples periodically until `stop` is cancelled, so that the event log records a
    /// warning even if no client requests the status.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut interval = clock::every(INTERVAL);
        while stop.run_until_cancelled(interval.tick()).await.is_some() {
            self.refresh().await;
        }
    }
}

#[derive(Debug)]
struct Sampler {
    neighbours: BTreeMap<Family, NeighbourHistory>,
    findings: Reporter,
}

impl Sampler {
    /// Samples the host and each of its networks, and updates the findings. Blocks.
    fn sample(
        &mut self,
        cluster: &Cluster,
        runtime_dir: &Path,
        connection_limit: NonZeroU32,
    ) -> Vec<Sample> {
        let mut samples = self.host();
        let mut limited = Vec::new();
        for network in cluster.networks() {
            // Skip a network without a namespace, which means that this host does not use it.
            let path = runtime_dir.join(namespace_name(network.id));
            let Ok(namespace) = Namespace::open(path) else { continue };

            let of_network = sample_network(&namespace, (network.id, network.name.clone()));
            samples.extend(of_network.unwrap_or_default());
            for ip in limits::limited_sources(&namespace).unwrap_or_default() {
                limited.extend(connection_limit_reached(cluster, network.id, ip, connection_limit));
            }
        }

        self.findings.set(samples.iter().filter_map(Sample::finding).chain(limited));
        samples
    }

    fn host(&mut self) -> Vec<Sample> {
        let mut samples = Vec::new();
        if let Ok(usage) = limits::open_files() {
            samples.push(Sample::new(Resource::OpenFiles, None, usage));
        }
        if let Some(usage) = limits::conntrack() {
            samples.push(Sample::new(Resource::Conntrack, None, usage));
        }

        for family in [Family::V4, Family::V6] {
            let Ok(Some(table)) = limits::neighbour_table(family) else { continue };
            let history = self.neighbours.entry(family).or_default();
            samples.push(Sample {
                resource: Resource::Neighbours(family),
                network: None,
                usage: Usage { used: table.entries, limit: table.limit },
                is_near_limit: history.is_near_limit(table, Instant::now()),
            });
        }
        samples
    }
}

fn sample_network(
    namespace: &Namespace,
    network: (NetworkId, Label),
) -> Result<Vec<Sample>, NetlinkError> {
    namespace.run(|| {
        let usage = [
            (Resource::Conntrack, limits::conntrack()),
            (Resource::BridgePorts, limits::bridge_ports(namespace)?),
        ];
        let sample = |(kind, usage): (_, Option<Usage>)| {
            Some(Sample::new(kind, Some(network.clone()), usage?))
        };
        Ok(usage.into_iter().filter_map(sample).collect())
    })
}

/// The earlier readings of one neighbour table.
///
/// A high entry count alone does not justify a warning, because it includes weft's permanent
/// entries. It would also miss a burst between two samples. Warnings therefore use the kernel's
/// counts of evictions and overflows since the previous reading.
#[derive(Debug, Default)]
struct NeighbourHistory {
    last: Option<NeighbourTable>,
    /// Whether the kernel has had to evict entries since the table became nearly full.
    is_crowded: bool,
    overflowed: Option<Instant>,
}

impl NeighbourHistory {
    /// Records a reading, and returns whether it needs a warning.
    fn is_near_limit(&mut self, table: NeighbourTable, now: Instant) -> bool {
        let last = self.last.replace(table).unwrap_or(table);
        if table.limit != last.limit {
            self.is_crowded = false;
            self.overflowed = None;
        } else if table.overflows != last.overflows {
            self.overflowed = Some(now);
        }

        let is_nearly_full = is_high(Usage { used: table.entries, limit: table.limit });
        let has_evicted = table.forced_collections != last.forced_collections;
        self.is_crowded = is_nearly_full && (self.is_crowded || has_evicted);

        let has_overflowed_recently = self.overflowed.is_some_and(|at| now - at < OVERFLOW_WINDOW);
        self.is_crowded || has_overflowed_recently
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbour_warning_needs_evictions_or_an_overflow() {
        let (mut history, start) = (NeighbourHistory::default(), Instant::now());
        for (why, seconds, entries, limit, forced_collections, overflows, expected) in [
            ("old events", 0, 10, 1024, 7, 3, false),
            ("permanent entries", 10, 2000, 1024, 7, 3, false),
            ("evictions with room left", 20, 600, 1024, 8, 3, false),
            ("evictions near the limit", 30, 900, 1024, 9, 3, true),
            ("still near the limit", 40, 900, 1024, 9, 3, true),
            ("entries expired", 50, 100, 1024, 9, 3, false),
            ("burst between samples", 60, 100, 1024, 20, 4, true),
            ("recent overflow", 350, 100, 1024, 20, 4, true),
            ("old overflow", 360, 100, 1024, 20, 4, false),
            ("another overflow", 370, 1024, 1024, 30, 5, true),
            ("limit raised", 380, 1024, 4096, 31, 6, false),
        ] {
            let table = NeighbourTable { entries, limit, forced_collections, overflows };
            let now = start + Duration::from_secs(seconds);
            assert_eq!(history.is_near_limit(table, now), expected, "{why}");
        }
    }

    #[test]
    fn finding_starts_at_eighty_percent_and_names_the_setting() {
        for (resource, setting) in [
            (Resource::Neighbours(Family::V6), "net.ipv6.neigh.default.gc_thresh3=4000"),
            (Resource::Conntrack, "net.netfilter.nf_conntrack_max=2000"),
            (Resource::OpenFiles, "--nofile=4000"),
        ] {
            let finding = |used| Sample::new(resource, None, Usage { used, limit: 1000 }).finding();
            assert_eq!(finding(799), None);
            assert!(finding(800).unwrap().remedy.contains(setting), "{resource:?}");
        }
    }
}
