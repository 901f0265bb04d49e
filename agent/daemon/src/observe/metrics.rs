//! Prometheus metrics, collected from each subsystem's own counters at scrape time.
//!
//! Label cardinality is bounded. Labels name networks, services, policies, peers, tables, states and
//! results, but never an address or a container. Removed networks have no series.

mod exposition;
mod limits;
mod paths;
mod services;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, PoisonError},
};

use axum::{
    Router,
    http::{HeaderMap, header},
    routing::get,
};
use prometheus_client::{
    collector::Collector, encoding::DescriptorEncoder, metrics::info::Info, registry::Registry,
};
use weft_api::types::{EncryptionStatus, FindingId, NodeLiveness};
use weft_control::{
    cluster::Cluster,
    request::{Answer, Request, SpaceUsage},
};
use weft_gossip::Gossip;
use weft_model::{Label, NetworkId};
use weft_tunnel::DropReason;

pub(crate) use self::exposition::Format;
use crate::{
    control::Control,
    dns::Listeners,
    encryption::{self, Encryption},
    metrics_writer::{NO_LABELS, Totals, Writer},
    observe::status::Report,
};

/// The subsystems that are read during a scrape.
#[derive(Clone)]
pub struct Sources {
    pub report: Report,
    pub control: Control,
    pub gossip: Gossip,
    pub listeners: Listeners,
    pub plane: tokio::sync::watch::Receiver<Arc<weft_vxlan::Status>>,
    pub encryption: Encryption,
}

/// Returns a router that serves `/metrics`.
pub fn router(sources: Sources) -> Router {
    let scrape_state = ScrapeState::default();
    let answer = move |headers: HeaderMap| {
        let sources = sources.clone();
        let scrape_state = scrape_state.clone();
        let format = Format::accepted(headers.get(header::ACCEPT));
        async move {
            let text = format.encode(&sources.registry(scrape_state).await);
            ([(header::CONTENT_TYPE, format.content_type())], text)
        }
    };
    Router::new().route("/metrics", get(answer))
}

/// The state that is kept between scrapes.
#[derive(Clone, Debug, Default)]
struct ScrapeState {
    totals: Arc<Mutex<Totals>>,
    traffic: Arc<Mutex<services::Traffic>>,
}

impl Sources {
    /// Samples all subsystems and returns the registry for one scrape.
    async fn registry(&self, scrape_state: ScrapeState) -> Registry {
        let reading = self.read(scrape_state).await;
        reading.totals.lock().unwrap_or_else(PoisonError::into_inner).begin();
        let mut registry = Registry::with_prefix("weft");
        let build = Info::new([("version", weft_api::version())]);
        registry.register("build", "Version of the weft agent", build);
        registry.register_collector(Box::new(reading));
        registry
    }

    async fn read(&self, ScrapeState { totals, traffic }: ScrapeState) -> Reading {
        self.report.limits.refresh().await;
        let snapshot = self.report.snapshot();
        let names = labels(&snapshot.cluster);

        let mut endpoints = BTreeMap::new();
        for network in snapshot.cluster.networks() {
            let local = snapshot.state.endpoints.of(network.id).count();
            let cluster = snapshot.cluster.endpoints(network.id).count();
            endpoints.insert(network.id, EndpointCounts { local, cluster });
        }

        let mut nodes = BTreeMap::from([
            (NodeLiveness::Alive, 0),
            (NodeLiveness::Suspect, 0),
            (NodeLiveness::Left, 0),
        ]);
        for node in self.report.nodes() {
            *nodes.entry(node.state).or_default() += 1;
        }

        let encryption = self.report.encryption();
        let mut findings = BTreeMap::from_iter(FindingId::ALL.iter().map(|id| (*id, 0)));
        for finding in self.report.findings(&encryption) {
            *findings.entry(finding.id).or_default() += 1;
        }

        let plane = self.report.data_plane();
        let mut services = services::Reading::take(&snapshot.cluster, plane, &traffic).await;
        services.add_crashed(&self.report.exits.crashes());
        let denied = self.report.recorder.denied_packets().await;
        let tunnel_counters = self.tunnel_counters(&encryption).await;
        Reading {
            totals,
            names,
            findings,
            nodes,
            endpoints,
            expires: self.report.certificate_expires().unix_timestamp(),
            usage: self
                .control
                .send(Request::Usage)
                .await
                .and_then(Answer::value)
                .unwrap_or_default(),
            gossip: self.gossip.counters(),
            dns: self.listeners.counters().await,
            plane: self.plane.borrow().clone(),
            services,
            denied,
            limits: limits::Reading::take(&snapshot.cluster, self.report.limits.samples()),
            paths: paths::Reading::take(&snapshot.cluster, self.report.data_plane()),
            sealed: encryption::Reading {
                counters: tunnel_counters,
                status: encryption,
                loss: self.encryption.loss(),
            },
        }
    }

    /// Returns the tunnel's counters, with the frames that the kernel dropped before the tunnel
    /// could read them.
    async fn tunnel_counters(&self, status: &EncryptionStatus) -> weft_tunnel::Counters {
        let mut counters = self.encryption.counters();
        for network in &status.networks {
            if !network.carried {
                continue;
            }
            let id = network.network_id;
            let Some(traffic) = counters.networks.get_mut(&id) else { continue };
            match self.report.data_plane().tap_drops(id).await {
                Ok(0) => {}
                Ok(dropped) => *traffic.drops.entry(DropReason::Queue).or_default() += dropped,
                // Omit the sample, because a lower value would look like a reset of the counter.
                Err(_) => drop(traffic.drops.remove(&DropReason::Queue)),
            }
        }
        counters
    }
}

/// Returns the `network` label value of each network: its name, or its short ID if another network
/// owns that name. The values must be unique, because two series with the same labels would make
/// the whole response invalid.
fn labels(cluster: &Cluster) -> BTreeMap<NetworkId, String> {
    let mut labels = BTreeMap::new();
    for network in cluster.networks() {
        let owner = cluster.find_network(network.name.as_str());
        let has_name = owner.is_some_and(|owner| owner.id == network.id);
        let label = if has_name { network.name.to_string() } else { network.id.short() };
        labels.insert(network.id, label);
    }
    labels
}

/// A point-in-time sample of all metrics.
#[derive(Debug)]
struct Reading {
    totals: Arc<Mutex<Totals>>,
    names: BTreeMap<NetworkId, String>,
    findings: BTreeMap<FindingId, i64>,
    nodes: BTreeMap<NodeLiveness, i64>,
    endpoints: BTreeMap<NetworkId, EndpointCounts>,
    /// The expiry time of the node certificate, in seconds since the Unix epoch.
    expires: i64,
    usage: SpaceUsage,
    gossip: weft_gossip::Counters,
    dns: weft_dns::Snapshot,
    plane: Arc<weft_vxlan::Status>,
    services: services::Reading,
    denied: BTreeMap<NetworkId, BTreeMap<Label, u64>>,
    limits: limits::Reading,
    paths: paths::Reading,
    sealed: encryption::Reading,
}

/// The number of endpoints on a network.
#[derive(Debug)]
struct EndpointCounts {
    local: usize,
    cluster: usize,
}

impl Collector for Reading {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let out = &mut Writer { encoder: &mut encoder, totals: &self.totals };
        self.cluster(out)?;
        self.tables(out)?;
        self.gossip_traffic(out)?;
        self.gossip(out)?;
        self.dns(out)?;
        self.space(out)?;
        self.policies(out)?;
        self.limits.encode(out, |id| self.network(id))?;
        self.services.encode(out, |id| self.network(id))?;
        self.paths.encode(out)?;
        self.sealed.encode(out, |id| self.network(id))
    }
}

impl Reading {
    fn cluster(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let findings = self.findings.iter().map(|(id, n)| {
            let severity = id.severity().as_str().to_owned();
            ([("id", id.as_str().to_owned()), ("severity", severity)], *n)
        });
        out.gauges(
            "finding",
            "Current problems that weft status reports, by finding ID and severity",
            findings,
        )?;

        let nodes = self.nodes.iter().map(|(state, n)| {
            let state = match state {
                NodeLiveness::Alive => "alive",
                NodeLiveness::Suspect => "suspect",
                NodeLiveness::Left => "left",
            };
            ([("state", state.to_owned())], *n)
        });
        out.gauges("gossip_nodes", "Nodes in the cluster, by liveness state", nodes)?;

        out.gauge("networks", "Networks known to this node", self.names.len())?;
        out.gauges(
            "endpoints_local",
            "Endpoints on this host, by network",
            self.by_network(&self.endpoints).map(|(network, counts)| ([network], counts.local)),
        )?;
        out.gauges(
            "endpoints",
            "Endpoints in the whole cluster, by network",
            self.by_network(&self.endpoints).map(|(network, counts)| ([network], counts.cluster)),
        )?;

        out.gauge(
            "certificate_expiry_timestamp_seconds",
            "Expiry time of this node's certificate, in seconds since the Unix epoch",
            self.expires,
        )
    }

    fn policies(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let rows = self.denied.iter().flat_map(|(id, counts)| {
            counts.iter().filter_map(|(policy, count)| {
                Some(([self.network(*id)?, ("policy", policy.to_string())], *count))
            })
        });
        out.counters("policy_denied_packets", "Packets that a policy has denied on this host", rows)
    }

    /// Writes the reconciliation metrics of each kernel table. The host's own tables have an empty
    /// `network` label.
    fn tables(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let host = (("network", String::new()), &self.plane.host);
        let networks = self
            .by_network(&self.plane.networks)
            .map(|(network, status)| (network, &status.tables));

        let mut rows = Vec::new();
        for (network, tables) in [host].into_iter().chain(networks) {
            for (&table, status) in tables {
                rows.push(([network.clone(), ("table", table.as_str().to_owned())], status));
            }
        }

        let series = |read: fn(&weft_vxlan::TableStatus) -> u64| {
            rows.iter().map(move |(labels, status)| (labels.clone(), read(status)))
        };
        out.counters(
            "reconcile_ops",
            "Operations applied to the kernel, by network and table",
            series(|status| status.applied),
        )?;
        out.counters(
            "reconcile_drift",
            "Kernel operations that repaired a change made outside weft",
            series(|status| status.drift),
        )?;
        out.counters(
            "reconcile_failures",
            "Kernel operations that failed",
            series(|status| status.failed),
        )?;

        let lag = rows
            .iter()
            .filter_map(|(labels, status)| Some((labels.clone(), status.lag?.as_secs_f64())));
        out.float_gauges(
            "reconcile_lag_seconds",
            "Time taken to apply the last desired state change to the kernel table",
            lag,
        )
    }

    fn gossip_traffic(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let gossip = &self.gossip;
        let flows = [
            ("gossip", gossip.gossip),
            ("push", gossip.push),
            ("receipt", gossip.receipt),
            ("statements", gossip.statements),
        ];

        let mut bytes = Vec::new();
        let mut messages = Vec::new();
        for (kind, flow) in flows {
            let labels = |direction: &str| [("direction", direction.into()), ("kind", kind.into())];
            bytes.push((labels("received"), flow.received_bytes));
            bytes.push((labels("sent"), flow.sent_bytes));
            messages.push((labels("received"), flow.received_messages));
            messages.push((labels("sent"), flow.sent_messages));
        }

        out.counters(
            "gossip_bytes",
            "Bytes of gossip messages exchanged with other agents",
            bytes,
        )?;
        out.counters("gossip_messages", "Gossip messages exchanged with other agents", messages)
    }

    fn gossip(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let gossip = &self.gossip;
        let plain = |n: u64| [(NO_LABELS, n)];
        out.counters("gossip_rounds", "Gossip anti-entropy rounds started", plain(gossip.rounds))?;
        out.counters("gossip_pushes", "Local changes pushed to peers", plain(gossip.pushes))?;
        out.counters(
            "gossip_suspicions",
            "Times that a peer was marked as suspect",
            plain(gossip.suspicions),
        )?;
        out.counters(
            "gossip_frozen",
            "Times that failure detection was paused because this agent stalled",
            plain(gossip.frozen),
        )?;
        out.counters(
            "gossip_rejected",
            "Gossip messages rejected because they could not be decoded",
            plain(gossip.rejected),
        )?;
        out.counters(
            "gossip_forged",
            "Gossip records rejected because their signature was invalid",
            plain(gossip.forged),
        )?;

        out.gauge(
            "gossip_unknown_keys",
            "Gossip keys that this version does not recognise, usually from newer agents",
            gossip.unknown_keys,
        )?;
        out.gauge(
            "gossip_undecodable",
            "Gossip values that this version cannot decode",
            gossip.undecodable,
        )?;
        out.gauge(
            "gossip_digest_bytes",
            "Uncompressed size of the gossip digest for the whole cluster",
            gossip.digest_bytes,
        )
    }

    fn dns(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let queries = self.by_network(&self.dns.networks).flat_map(|(network, counts)| {
            [
                ("answered", counts.answered),
                ("nodata", counts.nodata),
                ("nxdomain", counts.nxdomain),
                ("forwarded", counts.forwarded),
                ("refused", counts.refused),
                ("failed", counts.failed),
                ("dropped", counts.dropped),
                ("over_limit", counts.over_limit),
            ]
            .map(|(result, n)| ([network.clone(), ("result", result.to_owned())], n))
        });
        out.counters("dns_queries", "DNS queries from containers, by result", queries)?;

        let limited = self.by_network(&self.dns.networks).flat_map(|(network, counts)| {
            [
                ("query", "delayed", counts.delayed),
                ("query", "refused", counts.over_limit),
                ("connection", "delayed", counts.connections_delayed),
                ("connection", "refused", counts.connections_refused),
            ]
            .map(|(kind, result, n)| {
                ([network.clone(), ("kind", kind.to_owned()), ("result", result.to_owned())], n)
            })
        });
        out.counters(
            "dns_limited",
            "DNS queries and connections delayed or refused by the per-container rate limit",
            limited,
        )?;

        let upstream = &self.dns.upstream;
        let attempts = [
            ("reply", upstream.replies),
            ("timeout", upstream.timeouts),
            ("error", upstream.errors),
            ("mismatch", upstream.mismatches),
            ("over_limit", upstream.over_limit),
            ("without_server", upstream.without_server),
        ]
        .map(|(result, n)| ([("result", result.to_owned())], n));
        out.counters(
            "dns_upstream",
            "Queries forwarded to upstream DNS servers, by result",
            attempts,
        )
    }

    fn space(&self, out: &mut Writer<'_, '_>) -> fmt::Result {
        let mut rows = Vec::new();
        for (network, spaces) in self.by_network(&self.usage) {
            for space in spaces {
                let family = ("family", space.family.to_string().to_lowercase());
                rows.push(([network.clone(), family], space));
            }
        }

        let series = |read: fn(&weft_api::types::SpaceStatus) -> u64| {
            rows.iter().map(move |(labels, space)| (labels.clone(), read(space)))
        };
        out.gauges(
            "ipam_owned_addresses",
            "Addresses in the blocks that this node can allocate from",
            series(|space| space.owned),
        )?;
        out.gauges(
            "ipam_free_addresses",
            "Addresses that are free in this node's blocks",
            series(|space| space.free),
        )?;
        out.gauges(
            "ipam_leased_addresses",
            "Addresses that are allocated from this node's blocks",
            series(|space| space.leased),
        )
    }

    /// Replaces each network ID with its label, and skips the removed networks.
    fn by_network<'a, T>(
        &self,
        rows: impl IntoIterator<Item = (&'a NetworkId, T)>,
    ) -> impl Iterator<Item = ((&'static str, String), T)> {
        rows.into_iter().filter_map(|(id, row)| Some((self.network(*id)?, row)))
    }

    /// Returns the `network` label of a network, or `None` if the network has been removed.
    fn network(&self, id: NetworkId) -> Option<(&'static str, String)> {
        Some(("network", self.names.get(&id)?.clone()))
    }
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, network};

    use super::*;

    #[test]
    fn networks_with_same_name_get_distinct_labels() {
        let (first, second) = (network(1, "app"), network(2, "app"));
        let cluster = Builder::default().node(1).network(1, &first).network(1, &second).build();
        let expected = [(first.id, "app".to_owned()), (second.id, second.id.short())];
        assert_eq!(labels(&cluster), BTreeMap::from(expected));
    }

    #[test]
    fn alerts_and_dashboard_use_documented_metrics() {
        let documented = include_str!("../../../../docs/reference/metrics.md");
        let rules = include_str!("../../../../deploy/monitoring/rules.yml");
        let dashboard = include_str!("../../../../deploy/monitoring/grafana.json");
        // Names that contain a colon are series that the recording rules define, not agent metrics.
        let name = |c: char| !(c.is_ascii_lowercase() || c == '_' || c == ':');
        let mut named = 0;
        for word in [rules, dashboard].into_iter().flat_map(|text| text.split(name)) {
            if word.strip_prefix("weft_").is_some_and(|rest| !rest.is_empty()) {
                let is_listed = |end| documented.contains(&format!("`{word}{end}"));
                assert!(is_listed('`') || is_listed('{'), "{word}");
                named += 1;
            }
        }
        assert!(named > 20, "found only {named} metric names");
    }
}
