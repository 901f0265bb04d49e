//! Findings about this node's membership: issuers, certificates, clocks, removals and names.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use time::OffsetDateTime;
use weft_api::{text::rfc3339, types::FindingId};
use weft_control::{
    Snapshot,
    cluster::{Cluster, issuers::Issuers},
};
use weft_gossip::{
    Decision, Statement, Statements,
    identity::BACKDATING,
    quic::{FailureReason, LastFailure},
};
use weft_model::{CollectTree as _, Label, Member, NodeId};
use weft_shell::command;

use super::{
    Membership, Readings,
    readings::{FAILURE_WINDOW, Failures},
};
use crate::{
    findings::{Found, Subject, found},
    membership::{issuers, renewal::may_be_issuer},
};

/// A certificate with less than this lifetime left is reported, because its renewal must have
/// failed repeatedly by then.
const RENEWAL_FAILED: time::Duration = time::Duration::days(3);

pub(super) fn findings(Readings { snapshot, membership, now, .. }: &Readings) -> Vec<Found> {
    let cluster = &snapshot.cluster;
    // Take the recent connection failures, and pick out those that were caused by an expired
    // certificate or by a wrong clock.
    let mut recent = membership.failures.clone();
    recent.retain(|_, last| (*now - last.at).abs() < FAILURE_WINDOW);
    let expiries = failed_for(FailureReason::Expired, &recent);
    let skews = failed_for(FailureReason::Clock, &recent);

    let issuers = &Issuers::among(cluster, issuers::known(cluster, &membership.statements));
    let mut findings: Vec<_> =
        expiries.into_iter().map(|rejection| expired(rejection, issuers)).collect();
    findings.extend(certificate(membership.certificate_expires, *now, issuers));
    findings.extend(clocks(membership, &skews));
    findings.extend(isolated(membership, cluster, &recent));
    findings.extend(blocked(membership, issuers));
    findings.extend(
        membership
            .statements
            .undone_removals()
            .filter_map(|removal| undone(cluster, removal, issuers)),
    );
    findings.extend(ca_key_removed(membership));
    findings.extend(membership.shared_names.iter().map(|shared| name_conflict(shared, issuers)));

    if membership.needs_issuer {
        findings.extend(no_issuer(membership, snapshot, &recent, issuers));
    }
    if is_removed(snapshot.me, &membership.statements, &membership.failures) {
        findings.push(removed());
    }
    if membership.has_foreign_records {
        findings.push(foreign_records());
    }
    findings.extend(copied(&recent));
    findings
}

/// Returns whether the node `me` has been removed from the cluster.
pub(in crate::observe) fn is_removed(
    me: NodeId,
    statements: &Statements,
    failures: &Failures,
) -> bool {
    let is_refused = |last: &LastFailure| {
        last.failure.reason == FailureReason::Revoked && last.failure.rejected_node() == Some(me)
    };
    statements.removed().contains_key(&me) || failures.values().any(is_refused)
}

fn removed() -> Found {
    found(
        FindingId::NodeRemoved,
        "this host",
        "this node has been removed from the cluster",
        "to rejoin, run `systemctl stop weft`, remove the state directory, and run \
                 `weft join TOKEN` with a new token",
    )
}

fn certificate(expires: OffsetDateTime, now: OffsetDateTime, issuers: &Issuers) -> Option<Found> {
    (expires - now < RENEWAL_FAILED).then(|| {
        found(
            FindingId::CertificateNotRenewed,
            "this host",
            format!(
                "this node's certificate is valid until {} and has not been renewed",
                rfc3339(expires)
            ),
            format!("check that this host can reach the agent on {issuers}"),
        )
    })
}

fn foreign_records() -> Found {
    found(
        FindingId::IdentityCopied,
        "this host",
        "another agent is running with this node's identity, or this node's state \
                 directory was restored from a backup",
        "on the cloned or restored host, remove the state directory and run `weft \
                 join TOKEN`; then run `systemctl restart weft` on this host",
    )
}

/// Reports hosts that use the identity of another node, or of this node.
fn copied(recent: &Failures) -> Vec<Found> {
    let reasons = [FailureReason::Copied, FailureReason::OwnIdentity];
    let copies = recent.iter().filter(|(_, last)| reasons.contains(&last.failure.reason));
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
             run `weft join TOKEN`",
        )
    };
    copies.map(finding).collect()
}

/// Reports that no other node that may be an issuer is reachable.
fn no_issuer(
    membership: &Membership,
    Snapshot { me, cluster, .. }: &Snapshot,
    recent: &Failures,
    issuers: &Issuers,
) -> Option<Found> {
    let is_reachable = |member: &Member| {
        let has_failed_recently =
            member.node.as_ref().is_some_and(|node| recent.contains_key(&node.address));
        let is_connected = membership.sessions.contains(&member.id);
        cluster.agent(member.id).is_running() && (is_connected || !has_failed_recently)
    };
    let mut others = cluster.members().filter(|member| member.id != *me && may_be_issuer(member));
    if others.any(is_reachable) {
        return None;
    }
    if issuers::awaits_first_contact(cluster, &membership.statements) {
        return Some(no_first_contact(membership.address));
    }

    Some(found(
        FindingId::NoIssuer,
        "this host",
        "no issuer is reachable, so nodes cannot join or be removed, and certificates are \
                 not renewed",
        format!(
            "start the agent on {issuers}, or restore a backup on a new host with `{}` and \
                 start its agent; until then, you can lock out a node by running `weft node \
                 block NODE` on every host",
            command!("weft init --restore FILE --peer {}", membership.address)
        ),
    ))
}

/// Reports that a new node has never reached a member. The issuer admitted it, so the likely cause
/// is this host's `address`, and not a lost issuer.
fn no_first_contact(address: SocketAddr) -> Found {
    found(
        FindingId::NoIssuer,
        "this host",
        format!(
            "this host has joined, but no member has responded to its address {}",
            address.ip()
        ),
        format!(
            "if the members reach this host at another address, set `advertise` in the \
             configuration file and run `systemctl restart weft`; otherwise check that the \
             issuer's agent is running, and allow UDP port {} between the hosts",
            address.port()
        ),
    )
}

/// Reports that this host, which is an issuer, has removed the last node that held the CA key.
fn ca_key_removed(membership: &Membership) -> Option<Found> {
    let name = &membership.name;
    membership.removed_ca_key.then(|| {
        found(
            FindingId::CaKeyRemoved,
            "cluster CA",
            "the only node with the cluster CA key was removed, so issuers cannot be added or \
                 removed and the CA cannot be rotated",
            format!(
                "restore a backup on a new host with `{}`; to keep the key offline, run `{}` on \
                 {name} with the backup or the removed host's identity/ca.key",
                command!("weft init --restore FILE --peer {}", membership.address),
                command!("weft issuer add {} --authority-key FILE", name)
            ),
        )
    })
}

/// Reports a node that was restored from a backup and has never reached another member.
fn isolated(membership: &Membership, cluster: &Cluster, recent: &Failures) -> Option<Found> {
    let marker = membership.restored_marker.as_ref()?;
    if cluster.members().count() != 1 {
        return None;
    }

    let failure = recent.first_key_value();
    let detail = failure.map(|(address, last)| format!(" ({address}: {})", last.failure));
    Some(found(
        FindingId::NodeIsolated,
        "this host",
        format!(
            "this node was restored from a backup and has not reached any other node{}",
            detail.unwrap_or_default()
        ),
        format!(
            "run `weft node connect ADDRESS` with the address of a surviving host; if there \
                 is none, run `{}`",
            command!("rm {}", marker.display())
        ),
    ))
}

fn blocked(membership: &Membership, issuers: &Issuers) -> Vec<Found> {
    let mut blocked = membership.blocked.clone();
    blocked.retain(|node, _| !membership.statements.removed().contains_key(node));
    let finding = |name: Label| {
        found(
            FindingId::NodeBlocked,
            Subject::node(&name),
            format!("node {name} is blocked on this host, but is still a member"),
            format!(
                "run `{}` on {issuers}, or `{}` here",
                command!("weft node rm {}", name),
                command!("weft node unblock {}", name)
            ),
        )
    };
    blocked.into_values().map(finding).collect()
}

/// Reports clock skew, from the clocks of connected peers and from rejected certificates.
fn clocks(membership: &Membership, skews: &[(SocketAddr, &LastFailure)]) -> Option<Found> {
    let skewed_peers = membership.peers.iter().filter(|peer| peer.clock_offset.abs() > BACKDATING);
    let measured = skewed_peers.map(|peer| {
        let offset = peer.clock_offset;
        let direction = if offset.is_positive() { "ahead" } else { "behind" };
        (peer.address, format!("that host is {} {direction}", offset.abs()))
    });
    let rejected = skews.iter().map(|(address, last)| (*address, last.failure.to_string()));
    // Keep one explanation per peer. A measured offset comes last, so it replaces a rejection.
    let skewed: BTreeMap<_, _> = rejected.chain(measured).collect_tree();

    let (address, detail) = skewed.first_key_value()?;
    let more = match skewed.len() - 1 {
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

/// Reports a node removal that no longer counts, because its signer was revoked.
fn undone(cluster: &Cluster, removal: &Statement, issuers: &Issuers) -> Option<Found> {
    let Decision::Remove { node, name, .. } = removal.decision()? else { return None };
    let signer =
        removal.by.map_or_else(|| "a former cluster CA".into(), |by| cluster.node_name(by));
    Some(found(
        FindingId::RemovalUndone,
        Subject::node(&name),
        format!(
            "node {name} is still a member: {signer} removed it, but that signer was revoked by a \
             host that did not know of the removal"
        ),
        format!(
            "on {issuers}, run `{}` to remove the node again, or `{}` to keep it",
            command!("weft node rm {}", node),
            command!("weft node admit {}", node)
        ),
    ))
}

fn name_conflict((name, nodes): &(Label, BTreeSet<NodeId>), issuers: &Issuers) -> Found {
    let ids: Vec<_> = nodes.iter().map(|node| node.short()).collect();
    let last = ids.last().map_or("ID", String::as_str);
    found(
        FindingId::NodeNameConflict,
        Subject::node(name),
        format!("nodes {} have the same name, {name}", ids.join(" and ")),
        format!(
            "find them with `weft node members`; on {issuers}, rename one, as with `{}`, or \
             remove one that is gone with `weft node rm ID`",
            command!("weft node rename {} NAME", last)
        ),
    )
}

type Rejections<'a> = Vec<(SocketAddr, &'a LastFailure)>;

fn failed_for(reason: FailureReason, recent: &Failures) -> Rejections<'_> {
    let failures = recent.iter().filter(|(_, last)| last.failure.reason == reason);
    failures.map(|(address, last)| (*address, last)).collect()
}

/// Reports a connection that failed because a certificate has expired.
fn expired((address, last): (SocketAddr, &LastFailure), issuers: &Issuers) -> Found {
    let failure = &last.failure;
    let remedy = match failure.rejected_node() {
        Some(node) if !failure.is_strict_expiry() => format!(
            "if that node is still yours, run `{}` on {issuers}; otherwise run `{}`",
            command!("weft node admit {}", node),
            command!("weft node rm {}", node)
        ),
        Some(_) | None => format!(
            "restart {issuers} with strict_expiry = false until the certificate is renewed, or \
             join the expired host as a new node"
        ),
    };
    let problem = format!("the connection with {address} failed: {failure}");
    found(FindingId::CertificateExpired, address.to_string(), problem, remedy)
}
