//! Collects the flows of all hosts, for `weft flows`, `weft policy suggest` and the service map.

use std::{collections::BTreeMap, sync::Arc};

use weft_api::types::{FlowGapReason, FlowReport, Suggestion};
use weft_control::{
    HOST_SANDBOX,
    cluster::{Cluster, lookup},
    refusal::{Refusal, RefusalKind},
};
use weft_flows::{FlowQuery, Hints, gap, is_recorded, recorded, servers::Servers};
use weft_model::{CollectTree as _, Label, Network, NetworkId, Node};
use weft_shell::command;
use weft_storage::off_worker;

use super::{Diagnosis, Question, Silence};
use crate::observe::{
    flows::{judged, peers::peers, servers::ServerQuery},
    label,
};

impl Diagnosis {
    /// Returns the flows of all hosts.
    ///
    /// # Errors
    ///
    /// Fails if the filter names an unknown network. A host that does not respond is not an error,
    /// and is listed in the report's `gaps`.
    pub(crate) async fn flows(&self, query: &FlowQuery) -> Result<FlowReport, Refusal> {
        let snapshot = self.report.snapshot();
        let networks = recorded(&snapshot.cluster, query)?;
        let cluster = &snapshot.cluster;

        let mut peers = peers(&snapshot, &networks);
        let outdated: Vec<_> = peers
            .extract_if(.., |peer| cluster.node(*peer).is_some_and(Node::is_outdated))
            .collect();
        let question = flows_question(query, &networks);
        let (local, answers) = tokio::join!(
            self.report.recorder.unjudged(query),
            self.ask_all::<FlowReport>(&snapshot, peers, &question)
        );

        let mut report = local?;
        for peer in outdated {
            let why = "it is more than one release behind; upgrade weft there";
            report.gaps.push(gap(&label(cluster, peer), FlowGapReason::Outdated, why));
        }
        for (peer, answer) in answers {
            match answer {
                Ok(mut remote) => {
                    // Keep only the records of the selected networks. This also drops the peer's
                    // host-local bridge networks, whose names may clash with those on other hosts.
                    let is_selected = |id| networks.iter().any(|network| network.id == id);
                    remote.flows.retain(|flow| is_selected(flow.network_id));
                    remote.refused_names.retain(|refused| is_selected(refused.network_id));
                    remote.lookups.retain(|lookup| is_selected(lookup.network_id));
                    report.merge(FlowReport { recorded: Vec::new(), ..remote });
                }
                Err(silence) => {
                    let node = label(cluster, peer);
                    report.gaps.push(gap(&node, FlowGapReason::Unreachable, &silence.to_string()));
                }
            }
        }

        report.gaps.sort_by(|a, b| a.node.cmp(&b.node));
        Ok(judged(self.report.snapshot(), report).await)
    }

    /// Suggests policies for the networks in `names`. The policies allow the flows observed in the
    /// last `since` seconds, and deny everything else.
    ///
    /// `clusters` has the values of `--cluster`. Each names containers that form a clustered
    /// application, such as a replicated database.
    pub(crate) async fn suggestion(
        &self,
        names: &[&str],
        since: Option<u64>,
        clusters: &[&str],
    ) -> Result<Suggestion, Refusal> {
        let cluster = Arc::clone(&self.report.snapshot().cluster);
        let networks = recording_networks(&cluster, names)?;
        let requested: Vec<_> = networks.iter().map(AsRef::as_ref).collect();

        // Collect the hints from which the members of clustered applications are recognised.
        let named = clusters.iter().map(|text| weft_flows::named(&cluster, &requested, text));
        let mut hints = Hints { named: named.collect::<Result<_, _>>()?, ..Hints::default() };
        let mut unread_nodes = BTreeMap::new();
        for network in &requested {
            unread_nodes.extend(self.add_servers(network.id, &mut hints.servers).await);
        }

        let (report, periods) = self.observe_with_related(&cluster, &requested, since).await?;
        let start_warnings = self.unseen_starts(&networks, since, &report.exited).await;

        let suggest = move || {
            let requested: Vec<_> = networks.iter().map(AsRef::as_ref).collect();
            weft_flows::suggestion(&cluster, &requested, &report, &hints)
        };
        let mut suggestion = off_worker(suggest).await?;
        suggestion.warnings.extend(start_warnings);
        suggestion.warnings.extend(unread_nodes.iter().map(|(node, why)| {
            format!(
                "cannot recognise the members of clusters on {node} ({why}); name them with \
                 --cluster"
            )
        }));

        set_observed_periods(&mut suggestion, &periods);
        Ok(suggestion)
    }

    /// Collects the flows of the `requested` networks and of the networks related to them. Also
    /// returns the number of seconds for which each network was observed.
    async fn observe_with_related(
        &self,
        cluster: &Cluster,
        requested: &[&Network],
        since: Option<u64>,
    ) -> Result<(FlowReport, BTreeMap<Label, u64>), Refusal> {
        let mut report = FlowReport::default();
        let mut periods = BTreeMap::new();
        for network in requested.iter().copied().chain(weft_flows::related(cluster, requested)) {
            let mut query = FlowQuery::all_of(network.id.to_string());
            query.since = since.or(query.since);
            let observed = self.flows(&query).await?;
            if let Some(seconds) = observed.observed_seconds {
                periods.insert(network.name.clone(), seconds);
            }
            report.merge(observed);
        }

        // A host that does not respond leaves the same gap in every network, so keep only one.
        report.gaps.sort_by(|a, b| (&a.node, &a.message).cmp(&(&b.node, &b.message)));
        report.gaps.dedup();
        Ok((report, periods))
    }

    /// Asks each node for the details of its containers on `network`, such as their listening
    /// ports, and adds them to `servers`. Returns the name of each node that did not respond, with
    /// the reason.
    async fn add_servers(
        &self,
        network: NetworkId,
        servers: &mut Servers,
    ) -> Vec<(String, Silence)> {
        let snapshot = self.report.snapshot();
        let cluster = &snapshot.cluster;
        let containers =
            cluster.endpoints(network).filter(|placed| placed.endpoint.sandbox != HOST_SANDBOX);
        let nodes = containers.map(|placed| placed.node).collect_tree();
        let question = Question::new(ServerQuery { network, endpoint: None }.path());

        let mut unread = Vec::new();
        for (node, answer) in self.ask_all::<Servers>(&snapshot, nodes, &question).await {
            match answer {
                Ok(mut read) => {
                    // Accept only the containers that are on the responding node.
                    let hosted = cluster.endpoints(network).filter(|placed| placed.node == node);
                    servers
                        .extend(hosted.filter_map(|placed| read.remove_entry(&placed.endpoint.id)));
                }
                Err(silence) => unread.push((cluster.node_name(node), silence)),
            }
        }
        unread
    }
}

/// Returns the question for the flows that a peer has recorded on `networks`.
fn flows_question(query: &FlowQuery, networks: &[&Arc<Network>]) -> Question {
    let mut path = format!("/v1/flows/local?denied={}", query.denied);
    // A query can name only one network. For several, request all and filter the responses.
    if let [network] = networks {
        path += &format!("&network={}", network.id);
    }
    if let Some(since) = query.since {
        path += &format!("&since={since}");
    }
    Question::new(path)
}

/// Fills in for how many seconds each network of `suggestion` was observed.
///
/// A network that records no flows has no entry in `periods`. It gets the longest period, so that
/// it does not appear to have been observed too briefly.
fn set_observed_periods(suggestion: &mut Suggestion, periods: &BTreeMap<Label, u64>) {
    let longest = periods.values().copied().max().unwrap_or_default();
    let period = |network: &Label| periods.get(network).copied().unwrap_or(longest);
    suggestion.observed_seconds = period(&suggestion.network);
    for other in &mut suggestion.other_networks {
        other.observed_seconds = period(&other.network);
    }
}

/// Looks up the networks in `names`, each once. Fails if one of them records no flows.
fn recording_networks(cluster: &Cluster, names: &[&str]) -> Result<Vec<Arc<Network>>, Refusal> {
    let mut networks = Vec::new();
    for name in names {
        let network = lookup::network(cluster, name)?;
        if !is_recorded(cluster, network) {
            let message = format!(
                "network {} has no policy, so no flows are recorded; run `{}`, use the \
                 application, and try again",
                network.name,
                command!("weft policy deny {} --audit", network.name)
            );
            return Err(Refusal::new(RefusalKind::Conflict, message));
        }
        if !networks.contains(network) {
            networks.push(Arc::clone(network));
        }
    }
    Ok(networks)
}
