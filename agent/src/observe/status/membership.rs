//! Findings about this node's membership: issuers, certificates, clocks, removals and names.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use time::OffsetDateTime;
use weft_control::cluster::Cluster;
use weft_gossip::{
    Carrier as _, Decision, Statement,
    identity::BACKDATING,
    quic::{FailureReason, LastFailure},
};
use weft_model::{CollectTree as _, Label, Member, NodeId};

use super::{Report, findings::FAILURE_WINDOW};
use crate::{
    api::{
        findings::{Found, found},
        types::FindingId,
    },
    membership::{ca_key, names::Names, node_record::can_issue, renewal::may_be_issuer, seeds},
};

/// The time that a starting agent gets to reach an issuer.
const SEARCH_TIME: Duration = Duration::from_secs(5);

type Failures = BTreeMap<SocketAddr, LastFailure>;

impl Report {
    pub(super) fn membership(&self, cluster: &Cluster, now: OffsetDateTime) -> Vec<Found> {
        let identity = self.carrier.identity();
        let mut recent = self.carrier.last_failures();
        recent.retain(|_, last| (now - last.at).abs() < FAILURE_WINDOW);
        let own_expired = (identity.certificate().validity().until <= now).then(|| identity.node());
        let (expiries, skews) = certificate_failures(&recent, own_expired);

        let mut all: Vec<_> = expiries.into_iter().map(expired).collect();
        all.extend(self.clocks(&skews));
        all.extend(self.isolated(cluster, &recent));
        all.extend(self.blocked());
        let known = Arc::clone(&self.gossip.statements().borrow());
        all.extend(known.undone_removals().filter_map(|removal| undone(cluster, removal)));
        if ca_key::holders(&identity, cluster, &known).is_empty() {
            all.extend(self.ca_key_removed(identity.name()));
        }
        all.extend(Names::of(&self.gossip, &self.local).conflicts().map(name_conflict));
        if !can_issue(&identity, now) && self.local.since.elapsed() >= SEARCH_TIME {
            all.extend(self.no_issuer(cluster, &recent));
        }
        all
    }

    fn no_issuer(&self, cluster: &Cluster, recent: &Failures) -> Option<Found> {
        let me = self.snapshot().me;
        let is_reachable = |member: &Member| {
            let fails = member.node.as_ref().is_some_and(|node| recent.contains_key(&node.address));
            cluster.agent(member.id).is_running()
                && (!fails || self.carrier.session(member.id).is_some())
        };
        let mut issuers = cluster.members().filter(|one| one.id != me && may_be_issuer(one));
        (!issuers.any(is_reachable)).then(|| {
            found(
                FindingId::NoIssuer,
                "this host",
                "no issuer is reachable, so nodes cannot join or be removed, and certificates are \
                 not renewed",
                format!(
                    "start the agent on an issuer, or restore a backup on a new host with `weft \
                     init --restore FILE --peer {}` and start its agent; until then, you can lock \
                     out a node by running `weft node block NODE` on every host",
                    self.carrier.address()
                ),
            )
        })
    }

    /// Reports that this host, which is an issuer called `name`, has removed the CA key's last host.
    fn ca_key_removed(&self, name: &Label) -> Option<Found> {
        ca_key::removal_marker(&self.local.state_dir).exists().then(|| {
            found(
                FindingId::CaKeyRemoved,
                "cluster CA",
                "the only node with the cluster CA key was removed, so issuers cannot be added or \
                 removed and the CA cannot be rotated",
                format!(
                    "restore a backup on a new host with `weft init --restore FILE --peer {}`; to \
                     keep the key offline, run `weft issuer add {name} --authority-key FILE` on \
                     {name} with the backup or the removed host's identity/ca.key",
                    self.carrier.address()
                ),
            )
        })
    }

    /// Reports a node that was restored from a backup and has never reached another member.
    fn isolated(&self, cluster: &Cluster, recent: &Failures) -> Option<Found> {
        let marker = seeds::restored_marker(&self.local.state_dir);
        (cluster.members().count() == 1 && marker.exists()).then(|| {
            let last = recent.iter().next();
            let last = last.map(|(address, last)| format!(" ({address}: {})", last.failure));
            found(
                FindingId::NodeIsolated,
                "this host",
                format!(
                    "this node was restored from a backup and has not reached any other node{}",
                    last.unwrap_or_default()
                ),
                format!(
                    "run `weft node connect ADDRESS` with the address of a surviving host; if \
                     there is none, run `rm {}`",
                    marker.display()
                ),
            )
        })
    }

    fn blocked(&self) -> Vec<Found> {
        let mut blocked = self.local.blocked();
        blocked.retain(|node, _| !self.gossip.statements().borrow().removed().contains_key(node));
        let finding = |name| {
            found(
                FindingId::NodeBlocked,
                format!("node {name}"),
                format!("node {name} is blocked on this host, but is still a member"),
                format!(
                    "run `weft node rm {name}` on an issuer, or `weft node unblock {name}` here"
                ),
            )
        };
        blocked.into_values().map(finding).collect()
    }

    /// Reports clock skew, from the clocks of connected peers and from rejected certificates.
    fn clocks(&self, skews: &[(SocketAddr, &LastFailure)]) -> Option<Found> {
        let measured = self.carrier.peers().into_iter().filter_map(|peer| {
            let offset = peer.clock_offset.filter(|offset| offset.abs() > BACKDATING)?;
            let direction = if offset.is_positive() { "ahead" } else { "behind" };
            Some((peer.address, format!("that host is {} {direction}", offset.abs())))
        });
        let rejected = skews.iter().map(|(address, last)| (*address, last.failure.to_string()));
        let all: BTreeMap<_, _> = rejected.chain(measured).collect_tree();
        let (address, detail) = all.first_key_value()?;
        let more = match all.len() - 1 {
            0 => String::new(),
            more => format!(" (and {more} others)"),
        };
        Some(found(
            FindingId::ClockDiffers,
            "this host",
            format!("the clocks of this host and {address}{more} differ: {detail}"),
            "correct the wrong clock (check with `timedatectl`); the certificate is then renewed \
             automatically",
        ))
    }
}

fn undone(cluster: &Cluster, removal: &Statement) -> Option<Found> {
    let Decision::Remove { node, name, .. } = removal.decision()? else { return None };
    let signer =
        removal.by.map_or_else(|| "a former cluster CA".into(), |by| cluster.node_name(by));
    Some(found(
        FindingId::RemovalUndone,
        format!("node {name}"),
        format!(
            "node {name} is still a member: {signer} removed it, but that signer was revoked by a \
             host that did not know of the removal"
        ),
        format!(
            "on an issuer, run `weft node rm {node}` to remove the node again, or `weft node admit \
             {node}` to keep it"
        ),
    ))
}

fn name_conflict((name, nodes): (&Label, &BTreeSet<NodeId>)) -> Found {
    let ids: Vec<_> = nodes.iter().map(|node| node.short()).collect();
    let last = ids.last().map_or("ID", String::as_str);
    found(
        FindingId::NodeNameConflict,
        format!("node {name}"),
        format!("nodes {} have the same name, {name}", ids.join(" and ")),
        format!(
            "find them with `weft node members`; on an issuer, rename one, as with `weft node rename \
             {last} NAME`, or remove one that is gone with `weft node rm ID`"
        ),
    )
}

type Rejections<'a> = Vec<(SocketAddr, &'a LastFailure)>;

/// Returns the failures caused by an expired certificate, and those caused by a wrong clock.
///
/// Earlier releases report both as a clock failure. It counts as an expiry if it concerns this
/// node, and the local clock agrees that the certificate of `own_expired` has expired.
fn certificate_failures(
    recent: &Failures,
    own_expired: Option<NodeId>,
) -> (Rejections<'_>, Rejections<'_>) {
    let reasons = [FailureReason::Expired, FailureReason::Clock];
    let failures = recent.iter().filter(|(_, last)| reasons.contains(&last.failure.reason));
    failures.map(|(address, last)| (*address, last)).partition(|(_, last)| {
        last.failure.reason == FailureReason::Expired
            || own_expired.is_some_and(|own| last.failure.text.contains(&own.to_string()))
    })
}

fn expired((address, last): (SocketAddr, &LastFailure)) -> Found {
    let text = &last.failure.text;
    let holder = text.split(' ').find_map(|word| word.parse::<NodeId>().ok());
    let remedy = match holder {
        _ if last.failure.reason == FailureReason::Clock => {
            format!("upgrade weft on the host at {address}, and on an issuer")
        }
        Some(node) if !text.contains("strict_expiry") => format!(
            "if that node is still yours, run `weft node admit {node}` on an issuer; otherwise \
             run `weft node rm {node}`"
        ),
        Some(_) | None => "restart an issuer with strict_expiry = false until the certificate is \
                           renewed, or join the expired host as a new node"
            .to_owned(),
    };
    let problem = format!("the connection with {address} failed: {text}");
    found(FindingId::CertificateExpired, address.to_string(), problem, remedy)
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::node_id;
    use weft_gossip::quic::Failure;

    use super::*;

    #[test]
    fn own_expiry_at_older_peer_is_not_blamed_on_clocks() {
        let text = format!("rejected by peer: clock: certificate of node {} is valid", node_id(1));
        let failure = Failure { reason: FailureReason::Clock, text };
        let last = LastFailure { failure, at: OffsetDateTime::UNIX_EPOCH, count: 1 };
        let recent = Failures::from([("192.0.2.2:6790".parse().unwrap(), last)]);
        let (expiries, skews) = certificate_failures(&recent, Some(node_id(1)));
        assert!(skews.is_empty() && expired(expiries[0]).remedy.starts_with("upgrade weft"));
        assert_eq!(certificate_failures(&recent, None).1.len(), 1);
    }
}
