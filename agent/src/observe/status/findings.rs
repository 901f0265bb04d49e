//! Computes this node's findings: the problems that `weft status` reports, each with a remedy.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use time::OffsetDateTime;
use weft_control::{
    Snapshot, capabilities, cluster::Cluster, projection::MIN_UNDERLAY_MTU, state::Orphan,
};
use weft_gossip::quic::{FailureReason, LastFailure};
use weft_model::{AgentLiveness, CollectTree as _, Liveness, Network, NodeId};

use super::{Report, label, paths, records, services::services};
use crate::{
    api::{
        findings::{Found, found},
        types::{EncryptionStatus, Finding, FindingId, TableStatus},
    },
    encryption::findings_of,
    engines::audit,
    membership::tokens::rfc3339,
    observe::subnets,
};

/// The time for which a connection failure keeps producing a finding.
pub(super) const FAILURE_WINDOW: time::Duration = time::Duration::minutes(2);

/// The remaining certificate lifetime below which renewal must have failed repeatedly.
const RENEWAL_FAILED: time::Duration = time::Duration::days(3);

impl Report {
    /// Returns all findings of this node, most severe first.
    pub fn findings(&self, encryption: &EncryptionStatus) -> Vec<Finding> {
        let snapshot = self.snapshot();
        let Snapshot { me, cluster, .. } = snapshot.as_ref();
        let (failures, now) = (self.carrier.last_failures(), OffsetDateTime::now_utc());
        let mut all = self.control.findings.all();
        all.extend(disk(&snapshot));
        all.extend(certificate(self.certificate_expires(), now));
        all.extend(members(cluster, *me));
        all.extend(super::underlay::findings(cluster, *me));
        all.extend(outdated(cluster, self.gossip.statements().borrow().iter().next().is_some()));
        let has_session = |node| self.carrier.session(node).is_some();
        all.extend(agents(cluster, *me, has_session, &failures, now));
        all.extend(self.removal(*me, &failures));
        all.extend(self.membership(cluster, now));
        all.extend(copied(&failures, now));
        all.extend(self.gossip());
        all.extend(networks(cluster));
        all.extend(super::policies::learning(cluster));
        all.extend(super::policies::unreadable(cluster));
        all.extend(subnets::findings(cluster, *me));
        all.extend(records::unpublished(&snapshot));
        all.extend(services(cluster));
        all.extend(self.outages(&snapshot));
        all.extend(super::services::label_findings(&snapshot));
        all.extend(super::services::conflict_findings(&snapshot));
        all.extend(super::services::split_data(cluster));
        all.extend(names(&snapshot));
        all.extend(super::projects::findings(&snapshot, &self.listeners.collisions()));
        all.extend(orphans(&snapshot));
        all.extend(disconnected(&snapshot));
        all.extend(audit::invalid_labels(&snapshot));
        all.extend(refused_sources(&snapshot, &self.plane.status().borrow()));
        all.extend(self.failed_queries(cluster));
        all.extend(self.recorder.findings());
        all.extend(self.published_ports());
        all.extend(super::host_firewall::findings(&snapshot, &self.plane));
        all.extend(super::uplinks::findings(&snapshot, &self.plane));
        all.extend(kernel(&self.tables()));
        all.extend(self.parents(cluster));
        all.extend(self.vxlan_paths(&snapshot));
        all.extend(findings_of(encryption));
        if snapshot.state.endpoints.drains_all {
            all.push(found(
                FindingId::HostDrained,
                "this host",
                "this host is drained, so services send no new connections to its containers",
                format!(
                    "run `weft drain {} --undo` to put the host back in service",
                    cluster.node_name(*me)
                ),
            ));
        }
        let node = label(cluster, *me);
        let finding = |Found { id, subject, problem, remedy }| Finding {
            severity: id.severity(),
            id,
            node: node.clone(),
            subject,
            problem,
            remedy,
        };
        let mut findings: Vec<Finding> = all.into_iter().map(finding).collect();
        findings.sort();
        findings
    }

    /// Reports that this node has been removed from the cluster.
    pub(super) fn removal(
        &self,
        me: NodeId,
        failures: &BTreeMap<SocketAddr, LastFailure>,
    ) -> Option<Found> {
        let decided = self.gossip.statements().borrow().removed().contains_key(&me);
        let refused = failures.values().any(|last| {
            last.failure.reason == FailureReason::Revoked
                && last.failure.text.contains(&me.to_string())
        });
        (decided || refused).then(|| {
            found(
                FindingId::NodeRemoved,
                "this host",
                "this node has been removed from the cluster",
                "to rejoin, run `systemctl stop weft`, remove the state directory, and run \
                 `weft join` with a new token",
            )
        })
    }

    /// Reports gossip anomalies: records under this node's ID that it did not write, and peers that
    /// exceed their record budget.
    fn gossip(&self) -> Vec<Found> {
        let twice = (self.gossip.counters().conflicts > 0).then(|| {
            found(
                FindingId::IdentityCopied,
                "this host",
                "another agent is running with this node's identity, or this node's state \
                 directory was restored from a backup",
                "on the cloned or restored host, remove the state directory and run `weft \
                 join`; then run `systemctl restart weft` on this host",
            )
        });
        let refused = self.gossip.over_budget().borrow().clone();
        let refused = refused.into_iter().map(|member| {
            found(
                FindingId::NodeOverBudget,
                format!("node {}", member.node),
                member.to_string(),
                "run `weft ps` to see the containers on that node, and move some of them to \
                 other hosts",
            )
        });
        twice.into_iter().chain(refused).collect()
    }

    /// Reports published ports that another process on this host is using, or whose proxy is full.
    fn published_ports(&self) -> Vec<Found> {
        let status = self.plane.status().borrow().services.clone();
        let runs = weft_desired::port_runs(&status.host.taken).into_iter();
        let taken = runs.map(|(first, ports, owner)| {
            let port =
                first.to_string().replace(&format!(":{}/", first.port), &format!(":{ports}/"));
            found(
                FindingId::PortTaken,
                format!("port {port}"),
                format!(
                    "published port {port} is not open on this host because {owner} is using it"
                ),
                "stop that process (`ss -lntup` lists listeners), or publish a different port",
            )
        });
        let full = self.plane.observed().full_proxies.into_iter().map(|port| {
            found(
                FindingId::LimitReached,
                format!("port {port}"),
                format!(
                    "new connections to published port {port} wait, because its PROXY-protocol \
                     relay has reached its connection limit"
                ),
                "make the backends close idle connections, or spread the clients over more hosts",
            )
        });
        taken.chain(full).collect()
    }

    /// Reports peers that VXLAN packets cannot reach, or can reach only below the interface MTU.
    fn vxlan_paths(&self, snapshot: &Snapshot) -> Vec<Found> {
        let paths = Arc::clone(&self.plane.paths().borrow());
        let peers = self.carrier.peers().into_iter().filter(|peer| !peer.relayed);
        let seen = peers.map(|peer| (peer.node, peer.address.ip())).collect_tree();
        let (cluster, faults) = (&snapshot.cluster, &self.plane.observed().path_faults);
        let readings = paths::Readings { me: snapshot.me, cluster, paths: &paths, faults, seen };
        let unprobed = self.plane.observed().probe_error.map(|error| {
            found(
                FindingId::KernelTable,
                "path probes of this host",
                format!("failed VXLAN paths go unnoticed, because they cannot be probed: {error}"),
                "the agent keeps retrying; run `weft check` to test for missing kernel features",
            )
        });
        readings.findings().chain(unprobed).collect()
    }

    /// Reports macvlan networks whose parent interface is missing or down.
    fn parents(&self, cluster: &Cluster) -> Vec<Found> {
        let networks = cluster.networks().filter_map(|network| {
            let parent = network.options.macvlan?.parent?;
            let fault = self.parents.fault(parent)?;
            Some(found(
                FindingId::NetworkParent,
                format!("network {}", network.name),
                format!("network {}: {fault}", network.name),
                format!(
                    "restore interface {parent} and bring it up, or remove the network with \
                 `weft network rm`"
                ),
            ))
        });
        networks.collect()
    }
}

fn disk(snapshot: &Snapshot) -> Option<Found> {
    let reason = snapshot.disk_failure.as_ref()?;
    Some(found(
        FindingId::StateUnwritable,
        "this host",
        format!("the agent cannot write its state file: {reason}"),
        "free disk space or make the state directory writable; until then, this host rejects \
         changes",
    ))
}

fn certificate(expires: OffsetDateTime, now: OffsetDateTime) -> Option<Found> {
    (expires - now < RENEWAL_FAILED).then(|| {
        found(
            FindingId::CertificateNotRenewed,
            "this host",
            format!(
                "this node's certificate is valid until {} and has not been renewed",
                rfc3339(expires)
            ),
            "run `weft node ls` and check that the host that ran `weft init`, or a node listed \
             by `weft issuer ls`, is alive",
        )
    })
}

/// Reports hosts that use the identity of another node, or of this node.
fn copied(failures: &BTreeMap<SocketAddr, LastFailure>, now: OffsetDateTime) -> Vec<Found> {
    let reasons = [FailureReason::Copied, FailureReason::OwnIdentity];
    let copies = failures.iter().filter(|(_, last)| {
        reasons.contains(&last.failure.reason) && (now - last.at).abs() < FAILURE_WINDOW
    });
    let finding = |(address, last): (&SocketAddr, &LastFailure)| {
        found(
            FindingId::IdentityCopied,
            address.to_string(),
            format!(
                "two hosts are using the same node identity; the connection with {address} was \
             rejected ({})",
                last.failure
            ),
            "on the cloned host, run `systemctl stop weft`, remove the state directory, and \
             run `weft join`",
        )
    };
    copies.map(finding).collect()
}

fn members(cluster: &Cluster, me: NodeId) -> Vec<Found> {
    let mut all = Vec::new();
    for member in cluster.members().filter(|member| member.id != me) {
        let Some(node) = &member.node else { continue };
        let subject = format!("node {}", node.name);
        if member.liveness == Liveness::Suspect {
            all.push(found(
                FindingId::NodeSilent,
                &subject,
                format!("node {} ({}) is unreachable", node.name, node.address),
                format!(
                    "check that its agent is running, and run `weft ping {0}` to find where \
                     packets are lost; if the host is gone for good, run `weft node rm {0}`, after \
                     restoring the CA if it held the key",
                    node.name
                ),
            ));
        }
        if node.underlay_mtu < MIN_UNDERLAY_MTU {
            all.push(found(
                FindingId::NodeMtu,
                &subject,
                format!(
                    "node {} has an underlay MTU of {} bytes, but networks need at least \
                     {MIN_UNDERLAY_MTU}",
                    node.name, node.underlay_mtu
                ),
                "raise the MTU of that node's underlay interface; until then, large packets \
                 to the node are lost",
            ));
        }
        let unknown = member.unknown_keys + member.undecodable;
        if unknown > 0 {
            all.push(found(
                FindingId::NodeNewer,
                &subject,
                format!(
                    "node {} publishes {unknown} records that this version of weft cannot decode",
                    node.name
                ),
                "upgrade weft on this host; `weft node ls` shows each node's version",
            ));
        }
    }
    all
}

/// Reports live nodes whose agent has stopped, or to which this node cannot connect, either directly
/// or through a relay.
fn agents(
    cluster: &Cluster,
    me: NodeId,
    has_session: impl Fn(NodeId) -> bool,
    failures: &BTreeMap<SocketAddr, LastFailure>,
    now: OffsetDateTime,
) -> Vec<Found> {
    let others = cluster.members().filter(|member| member.id != me);
    let others = others.filter(|member| member.liveness == Liveness::Alive);
    let unreached = others.filter_map(|member| {
        let node = member.node.as_ref()?;
        // Require repeated failures, because a single attempt can fail at random and may not be
        // retried soon.
        let is_recent =
            |last: &&LastFailure| last.count > 1 && (now - last.at).abs() < FAILURE_WINDOW;
        let last = failures.get(&node.address).filter(is_recent);
        let silent = [FailureReason::Timeout, FailureReason::Unreachable, FailureReason::Closed];
        let why = match last {
            // Other failures have their own findings.
            Some(last) if !silent.contains(&last.failure.reason) => None,
            Some(last) if !has_session(member.id) => Some(last.failure.to_string()),
            Some(_) | None => (cluster.agent(member.id) == AgentLiveness::Stopped)
                .then(|| "it does not respond".to_owned()),
        };
        why.map(|why| {
            found(
                FindingId::AgentUnreachable,
                format!("node {}", node.name),
                format!(
                    "cannot connect to the agent on {} at {}: {}; its containers keep \
                     running, but this host may miss updates about them",
                    node.name, node.address, why
                ),
                format!(
                    "if the agent there is stopped, run `systemctl start weft`; if it is running, \
                     check that the firewalls of both hosts allow UDP port {}",
                    node.address.port()
                ),
            )
        })
    });
    unreached.collect()
}

fn networks(cluster: &Cluster) -> Vec<Found> {
    let conflict = |network: &Network| {
        let other = cluster.conflict(network.id)?;
        Some(found(
            FindingId::NetworkDisabled,
            format!("network {}", network.id.short()),
            format!(
                "network {} ({}) is disabled because network {} ({}) has the same name or VNI",
                network.name,
                network.id.short(),
                other.name,
                other.id.short()
            ),
            format!(
                "remove one of the networks with `weft network rm {}` or `weft network rm {}`",
                network.id.short(),
                other.id.short()
            ),
        ))
    };
    cluster.networks().filter_map(|network| conflict(network)).collect()
}

/// Reports containers that were attached before this host lost its state directory.
fn orphans(snapshot: &Snapshot) -> Vec<Found> {
    let orphans = snapshot.state.endpoints.orphans.values();
    let finding = |orphan: &Orphan| {
        let ips: Vec<_> = orphan.ips.iter().map(ToString::to_string).collect();
        let network = match snapshot.cluster.network(orphan.network) {
            Some(network) => network.name.to_string(),
            None => orphan.network.short(),
        };
        found(
            FindingId::ContainerUnknown,
            format!("container {}", orphan.container),
            format!(
                "the container at {} on network {network} ({}) was attached before this node \
                 lost its state, so its name no longer resolves",
                ips.join(" and "),
                orphan.container
            ),
            "remove this host's old node with `weft node rm`, then reattach the container \
             with `weft attach` or restart it; under Docker, remove the container and run `docker \
             network rm` instead; until then, it keeps running and its address stays reserved",
        )
    };
    orphans.map(finding).collect()
}

/// Reports containers whose name clients never send to DNS, for example because it parses as an IP
/// address. Container engines accept such names.
fn names(snapshot: &Snapshot) -> Vec<Found> {
    let endpoints = snapshot.state.endpoints.by_id.values().map(|local| &local.endpoint);
    let unfit = endpoints.filter_map(|endpoint| {
        let why = weft_dns::why_never_asked(endpoint.name.as_str())?;
        Some(found(
            FindingId::NameNeverAsked,
            format!("container {}", endpoint.name),
            format!("container {} cannot be resolved by name: {why}", endpoint.name),
            "rename the container, or give it a network alias",
        ))
    });
    unfit.collect()
}

/// Reports running containers whose interface was deleted and cannot be recreated.
fn disconnected(snapshot: &Snapshot) -> Vec<Found> {
    let lost = snapshot.disconnected.iter().filter_map(|(id, why)| {
        let name = &snapshot.state.endpoints.get(*id)?.endpoint.name;
        Some(found(
            FindingId::ContainerDisconnected,
            format!("container {name}"),
            format!("container {name} is disconnected: {why}"),
            "the agent retries every 10 s; restart the container if the problem persists",
        ))
    });
    lost.collect()
}

/// Reports containers that send from source addresses that are not theirs, without the label that
/// permits it.
fn refused_sources(snapshot: &Snapshot, plane: &weft_vxlan::Status) -> Vec<Found> {
    let foreign = plane.networks.values().flat_map(|network| &network.seen.foreign);
    let refused = foreign.filter_map(|(id, ip)| {
        let endpoint = &snapshot.state.endpoints.get(*id)?.endpoint;
        let network = snapshot.cluster.network(endpoint.network)?;
        let label = match network.pool_of(*ip) {
            Some(pool) if pool.is_auxiliary(*ip) => format!("weft.floating={ip}"),
            // The container probably had this address recently, or has it on another network.
            _ if snapshot.cluster.networks().any(|any| any.pool_of(*ip).is_some()) => return None,
            _ => "weft.forward=true".to_owned(),
        };
        let name = &endpoint.name;
        Some(found(
            FindingId::SourceRefused,
            format!("container {name}"),
            format!(
                "packets from container {name} with source address {ip} are dropped on \
                 network {}, because the address is not assigned to the container",
                network.name
            ),
            format!("to allow this source address, start the container with the label {label}"),
        ))
    });
    refused.collect()
}

/// Reports kernel tables that failed to reconcile.
fn kernel(tables: &[TableStatus]) -> Vec<Found> {
    let failed = tables.iter().filter_map(|table| {
        let error = table.error.as_ref()?;
        let place = match &table.network {
            Some(network) => format!("network {network}"),
            None => "this host".to_owned(),
        };
        Some(found(
            FindingId::KernelTable,
            format!("{} of {place}", table.table),
            format!("{place}: failed to update the {} table in the kernel: {error}", table.table),
            "the agent keeps retrying; run `weft check` to test for missing kernel features, \
             and look for other software that changes this table",
        ))
    });
    failed.collect()
}

/// Reports nodes that lack a capability which the cluster already uses.
fn outdated(cluster: &Cluster, has_statements: bool) -> Vec<Found> {
    let nodes = capabilities::outdated(cluster, has_statements).into_iter();
    let findings = nodes.map(|(node, missing)| {
        let features: Vec<_> = missing.iter().map(|capability| capability.description()).collect();
        found(
            FindingId::NodeOutdated,
            format!("node {}", node.name),
            format!(
                "node {} (version {}) ignores features that the cluster uses: {}",
                node.name,
                node.version,
                features.join("; ")
            ),
            format!("upgrade weft on {}", node.name),
        )
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;
    use weft_control::fixture::{Builder, network, node_id};
    use weft_gossip::quic::Failure;

    use super::*;

    #[test]
    fn unrenewed_certificate_is_reported_before_expiry() {
        let now = datetime!(2026-12-17 12:00 UTC);
        assert!(certificate(now + time::Duration::days(4), now).is_none());
        let found = certificate(now + time::Duration::days(2), now).unwrap();
        assert_eq!(found.id, FindingId::CertificateNotRenewed);
        assert!(found.problem.contains("2026-12-19"), "{found:?}");
    }

    #[test]
    fn unreachable_agent_on_live_node_is_reported() {
        let cluster = Builder::default().node(1).node(2).build();
        let now = datetime!(2026-12-17 12:00 UTC);
        let failure = Failure { reason: FailureReason::Timeout, text: "no answer".into() };
        let failures = |count| {
            let last = LastFailure { failure: failure.clone(), at: now, count };
            BTreeMap::from([("192.0.2.2:6790".parse().unwrap(), last)])
        };
        let found = |has_session: bool, count, later| {
            let now = now + time::Duration::minutes(later);
            agents(&cluster, node_id(1), |_| has_session, &failures(count), now).len()
        };
        assert_eq!(found(false, 2, 0), 1);
        assert_eq!([found(true, 2, 0), found(false, 1, 0), found(false, 2, 3)], [0; 3]);

        let mut view = Builder::default().node(1).node(2).view();
        Arc::make_mut(&mut view).stopped = Arc::new([node_id(2)].into());
        let stopped = Cluster::resolve(view, &BTreeMap::new(), &[].into());
        assert_eq!(agents(&stopped, node_id(1), |_| true, &BTreeMap::new(), now).len(), 1);
    }

    #[test]
    fn member_and_network_faults_are_reported() {
        let app = network(1, "app");
        let healthy = || Builder::default().node(1).node(2).network(1, &app);
        let found = |cluster: &Cluster| {
            let mut all = members(cluster, node_id(1));
            all.extend(networks(cluster));
            all.extend(services(cluster));
            all
        };
        assert_eq!(found(&healthy().build()), []);
        let silent = healthy().change(2, |member| member.liveness = Liveness::Suspect).build();
        assert!(found(&silent)[0].problem.starts_with("node h2"));
        let narrow = healthy().change_node(2, |node| node.underlay_mtu = 600).build();
        assert!(found(&narrow)[0].problem.starts_with("node h2 has an underlay MTU"));
        let mut twin = network(2, "app");
        twin.vni = 7000.try_into().unwrap();
        let double = found(&healthy().network(2, &twin).build());
        assert!(double[0].problem.contains("is disabled"), "{double:?}");
    }
}
