//! Applies the commands' rules for grouping and warnings to derived findings, whatever their words.

use std::time::Instant;

use weft_api::types::{ClusterFindings, FindingText, TableStatus, UnknownNode};
use weft_control::fixture::endpoint;
use weft_desired::{HostPort, VxlanPath, VxlanPathState};
use weft_model::{Condition, Family, Health, Network, Protocol};

use super::*;

#[test]
fn grouping_does_not_depend_on_the_words() {
    for findings in [derived(), reworded()] {
        assert_eq!(
            outline(&on_h1(findings)),
            [
                "agent-unreachable h4",
                "agent-unreachable h4 > encrypted-node-unreachable h4 secret",
                "clear-text app",
                "kernel-table app",
                "node-silent h3",
                "node-silent h3 > encrypted-node-unreachable h3 secret",
                "node-silent h3 > service-down app db",
                "node-silent h3 > service-down app web",
                "port-taken 8080-8082",
                "service-down app cache",
                "vxlan-unreachable h4",
            ]
        );
    }
}

#[test]
fn warnings_do_not_depend_on_the_words() {
    for findings in [derived(), reworded()] {
        let warnings = |network: &str, ports: &str| -> Vec<String> {
            let networks = [network.parse().unwrap()].into();
            let ports = [ports.parse().unwrap()];
            let printed = findings.iter().filter(|text| text.may_follow_change(&networks, &ports));
            printed.map(fields).collect()
        };

        assert_eq!(warnings("app", "80"), ["kernel-table app", "clear-text app"]);
        assert_eq!(warnings("other", "8081"), ["port-taken 8080-8082"]);
        assert_eq!(warnings("other", "8000-8080"), ["port-taken 8080-8082"]);
        for (network, ports) in [("secret", "80"), ("h3", "8081/udp"), ("app2", "8083")] {
            assert_eq!(warnings(network, ports), [""; 0], "{network}, {ports}");
        }
    }
}

#[test]
fn host_that_reports_explains_only_the_findings_of_those_that_lost_it() {
    let reported = derived().into_iter().map(|text| {
        let host = if text.is(FindingId::NodeSilent) { "h2" } else { "h1" };
        (text, host.parse().unwrap())
    });
    let cluster = ClusterFindings::merge(reported, Vec::new());

    let lines = outline(&cluster);
    assert!(!lines.iter().any(|line| line.starts_with("node-silent h3 >")), "{lines:?}");
    assert!(lines.iter().any(|line| line.starts_with("agent-unreachable h4 >")), "{lines:?}");
}

#[test]
fn finding_without_fields_is_listed_and_merges_with_its_twin() {
    let without_fields = derived().into_iter().map(|text| {
        let mut json = serde_json::to_value(text).unwrap();
        json.as_object_mut().unwrap().remove("about").unwrap();
        serde_json::from_value(json).unwrap()
    });
    let without_fields: Vec<FindingText> = without_fields.collect();
    assert_eq!(on_h1(without_fields.clone()).by_cause().len(), derived().len());

    for mixed in [[derived(), without_fields.clone()], [without_fields, derived()]] {
        assert_eq!(outline(&on_h1(mixed.concat())), outline(&on_h1(derived())));
    }
}

/// Returns the findings of h1 in a cluster that has lost the host h3 and the agent on h4.
fn derived() -> Vec<FindingText> {
    let mut readings = readings(damaged_cluster());

    let path = |node: u8, state| {
        let vtep = readings.snapshot.cluster.node(node_id(node)).unwrap().vtep;
        let path = VxlanPath {
            vtep,
            port: 4789,
            state,
            since: Instant::now(),
            rtt: None,
            loss_percent: 0,
            link_mtu: 1500,
            path_mtu: 1500,
            narrow: false,
        };
        (node_id(node), path)
    };
    let paths = [path(3, VxlanPathState::NotReceived), path(4, VxlanPathState::NotDelivered)];
    readings.paths = Arc::new(paths.into());

    let tunnel = json!({"network": "secret", "network_id": network(2, "secret").id, "carried": true,
        "unreachable": {"h3": "no reply", "h4": "no reply"},
        "sealed_packets": 0, "opened_packets": 0, "drops": {}});
    readings.encryption.networks.push(serde_json::from_value(tunnel).unwrap());

    let table = json!({"table": "rules", "network": "app", "error": "refused",
        "operations": 0, "drift_repaired": 0, "lag_ms": 0});
    readings.tables.push(serde_json::from_value::<TableStatus>(table).unwrap());

    for port in 8080..=8082 {
        let port = HostPort { ip: None, family: Family::V4, protocol: Protocol::Tcp, port };
        Arc::make_mut(&mut readings.plane).services.host.taken.insert(port, "nginx".into());
    }
    derive(&readings).into_iter().map(|finding| finding.split().0).collect()
}

fn damaged_cluster() -> Cluster {
    let app = network(1, "app");
    let secret = Network { encrypted: true, ..network(2, "secret") };
    let mut cluster = healthy().node(3).node(4).network(1, &secret);

    for (node, network, service, ip) in [
        (3, &app, "db", "10.1.0.8"),
        // Only the second backend of this service is on the lost host.
        (2, &app, "web", "10.1.0.40"),
        (3, &app, "web", "10.1.0.80"),
        (2, &app, "cache", "10.1.0.120"),
    ] {
        let name = format!("{service}-{node}");
        cluster = cluster.endpoint(node, network, &name, ip).change_endpoint(
            node,
            network,
            ip,
            |endpoint| endpoint.service = service.parse().ok(),
        );
        if node == 2 {
            let id = endpoint(network, &name, ip).id;
            let health = Health { is_paused: true, ..Health::default() };
            cluster = cluster.condition(node, network, Condition { health, ..Condition::new(id) });
        }
    }

    let mut view = cluster.change(3, |member| member.liveness = Liveness::Suspect).view();
    Arc::make_mut(&mut view).stopped = Arc::new([node_id(4)].into());
    Cluster::resolve(view, &BTreeMap::new(), &[].into())
}

/// Returns the same findings with texts that name nothing, and that sort in the opposite order.
fn reworded() -> Vec<FindingText> {
    let mut findings = derived();
    for (finding, letter) in findings.iter_mut().zip(('a'..='z').rev()) {
        finding.subject = letter.into();
        finding.problem = letter.into();
        finding.remedy = letter.into();
    }
    findings
}

fn on_h1(findings: Vec<FindingText>) -> ClusterFindings {
    let lost =
        ["h3", "h4"].map(|node| UnknownNode { node: node.parse().unwrap(), reason: String::new() });
    let reported = findings.into_iter().map(|text| (text, "h1".parse().unwrap()));
    ClusterFindings::merge(reported, lost.into())
}

/// Lists each finding in alphabetical order, a consequence as `CAUSE > CONSEQUENCE`.
fn outline(cluster: &ClusterFindings) -> Vec<String> {
    let mut lines = Vec::new();
    for (cause, consequences) in cluster.by_cause() {
        let cause = fields(&cause.text);
        lines.extend(
            consequences.iter().map(|finding| format!("{cause} > {}", fields(&finding.text))),
        );
        lines.push(cause);
    }
    lines.sort();
    lines
}

/// Formats a finding's ID and the objects that it is about.
fn fields(FindingText { id, about, .. }: &FindingText) -> String {
    let mut words = vec![id.clone()];
    words.extend(about.nodes.iter().chain(&about.networks).map(ToString::to_string));
    words.extend(about.service.clone());
    words.extend(about.ports.iter().map(ToString::to_string));
    words.join(" ")
}
