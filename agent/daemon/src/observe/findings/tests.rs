mod fields;

use std::{collections::BTreeMap, sync::Arc};

use serde_json::json;
use time::{Duration, macros::datetime};
use weft_api::types::FindingId;
use weft_control::{
    Snapshot,
    cluster::Cluster,
    fixture::{Builder, network, node_id},
};
use weft_gossip::quic::{Failure, FailureReason, LastFailure};
use weft_model::{Label, Liveness, PolicyRecord, Revision};

use super::*;

/// Returns the readings of node 1, at which nothing but `cluster` can be wrong.
fn readings(cluster: Cluster) -> Readings {
    let now = datetime!(2026-12-17 12:00 UTC);
    let encryption = json!({"available": true, "sockets": [], "warnings": [], "offloads": [], "peers": [], "networks": []});
    Readings {
        now,
        snapshot: Arc::new(Snapshot {
            me: node_id(1),
            cluster: Arc::new(cluster),
            state: Arc::default(),
            warming_up: false,
            disk_failure: None,
            unpublished: [].into(),
            disconnected: [].into(),
        }),
        reported: Vec::new(),
        plane: Arc::default(),
        observed: Default::default(),
        paths: Arc::default(),
        tables: Vec::new(),
        parent_faults: [].into(),
        encryption: serde_json::from_value(encryption).unwrap(),
        membership: Membership {
            name: "h1".parse().unwrap(),
            address: "192.0.2.1:6790".parse().unwrap(),
            certificate_expires: now + Duration::days(4),
            needs_issuer: false,
            removed_ca_key: false,
            restored_marker: None,
            statements: Arc::default(),
            blocked: [].into(),
            shared_names: Vec::new(),
            peers: Vec::new(),
            sessions: [].into(),
            failures: [].into(),
            has_foreign_records: false,
            over_budget: Vec::new(),
        },
        dns: DnsReadings::default(),
        crashes: Vec::new(),
        crash_loops: Vec::new(),
    }
}

fn healthy() -> Builder {
    let nodes = Builder::default().node(1).node(2);
    nodes.change_node(1, |own| own.addresses.push(own.vtep.ip())).network(1, &network(1, "app"))
}

fn ids(readings: &Readings) -> Vec<FindingId> {
    derive(readings).iter().map(|finding| finding.id).collect()
}

#[test]
fn each_reading_of_the_membership_raises_its_finding() {
    assert_eq!(ids(&readings(healthy().build())), []);
    let cases: [(fn(&mut Membership), _); 5] = [
        (|own| own.certificate_expires -= Duration::days(2), FindingId::CertificateNotRenewed),
        (|own| own.removed_ca_key = true, FindingId::CaKeyRemoved),
        (|own| own.has_foreign_records = true, FindingId::IdentityCopied),
        (|own| own.blocked = [(node_id(2), own.name.clone())].into(), FindingId::NodeBlocked),
        (
            |own| own.shared_names.push((own.name.clone(), [1, 2].map(node_id).into())),
            FindingId::NodeNameConflict,
        ),
    ];
    for (change, expected) in cases {
        let mut readings = readings(healthy().build());
        change(&mut readings.membership);
        assert_eq!(ids(&readings), [expected]);
    }
}

#[test]
fn unreachable_agent_on_live_node_is_reported() {
    let count = |has_session: bool, count, later| {
        let mut readings = readings(healthy().build());
        let failure = Failure { reason: FailureReason::Timeout, text: "no answer".into() };
        let last = LastFailure { failure, at: readings.now, count };
        readings.membership.failures.insert("192.0.2.2:6790".parse().unwrap(), last);
        readings.membership.sessions.extend(has_session.then(|| node_id(2)));
        readings.now += Duration::minutes(later);
        derive(&readings).len()
    };
    assert_eq!(count(false, 2, 0), 1);
    assert_eq!([count(true, 2, 0), count(false, 1, 0), count(false, 2, 3)], [0; 3]);

    let mut view = healthy().view();
    Arc::make_mut(&mut view).stopped = Arc::new([node_id(2)].into());
    let stopped = Cluster::resolve(view, &BTreeMap::new(), &[].into());
    assert_eq!(ids(&readings(stopped)), [FindingId::AgentUnreachable]);
}

#[test]
fn member_and_network_faults_are_reported() {
    let mut twin = network(2, "app");
    twin.vni = 7000.try_into().unwrap();
    for (cluster, expected) in [
        (healthy().change(2, |member| member.liveness = Liveness::Suspect), FindingId::NodeSilent),
        (healthy().change_node(2, |node| node.underlay_mtu = 600), FindingId::NodeMtu),
        (healthy().network(2, &twin), FindingId::NetworkDisabled),
    ] {
        assert_eq!(ids(&readings(cluster.build())), [expected]);
    }
}

#[test]
fn unreadable_deny_is_reported_with_its_effect() {
    let cluster = |action| {
        let policy = json!({"action": action, "from": {"name": "web"}, "to": {"labels": {"weft=egress": "eu"}}});
        let name: Label = "policy".parse().unwrap();
        let state = Revision::Defined(serde_json::from_value(policy).unwrap());
        let record = PolicyRecord {
            name: name.clone(),
            revision: 1,
            writer: node_id(2),
            state,
            history: None,
        };
        healthy()
            .change(2, |it| drop(it.policies.insert(network(1, "app").id, [(name, record)].into())))
    };
    assert_eq!(ids(&readings(cluster("allow").build())), []);
    let [finding] = &derive(&readings(cluster("deny").build()))[..] else { panic!() };
    assert_eq!(finding.id, FindingId::NodeNewer);
    assert!(finding.problem.ends_with("from web to outside addresses"), "{finding:?}");
}
