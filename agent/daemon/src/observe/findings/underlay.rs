//! Findings about this host's underlay address, and about settings that differ between hosts.

use std::collections::BTreeMap;

use weft_api::types::FindingId;
use weft_control::cluster::Cluster;
use weft_model::{Family, Node, NodeId};

use super::paths::list;
use crate::{
    findings::{Found, found},
    host::underlay::has_underlay_address,
};

/// A configuration value that must be the same on all hosts.
struct Setting {
    key: &'static str,
    /// Returns the value in a node's record, if its version publishes it.
    value: fn(&Node) -> Option<String>,
    consequence: &'static str,
    remedy: &'static str,
}

const SETTINGS: [Setting; 3] = [
    Setting {
        key: "vxlan_port",
        value: |node| Some(node.settings.as_ref()?.vxlan_port.to_string()),
        consequence: "plain networks do not work between them",
        remedy: "set the same `vxlan_port`",
    },
    Setting {
        key: "domain",
        value: |node| Some(node.settings.as_ref()?.domain.to_string()),
        consequence: "a fully qualified name resolves on only some hosts",
        remedy: "set the same `domain`",
    },
    Setting {
        key: "advertise",
        value: |node| Some(format!("an {} address", Family::of(node.vtep.ip()))),
        consequence: "their containers cannot reach each other",
        remedy: "set `advertise` to an address of the same family",
    },
];

pub(super) fn findings(cluster: &Cluster, me: NodeId) -> Vec<Found> {
    let Some(local) = cluster.node(me) else { return Vec::new() };
    let differing = SETTINGS.iter().filter_map(|setting| difference(setting, cluster, local));
    missing_address(local).into_iter().chain(differing).collect()
}

fn missing_address(local: &Node) -> Option<Found> {
    if has_underlay_address(local) {
        return None;
    }

    let interface = local.pinned_interface.map(|name| format!("interface {name}"));
    let interface = interface.unwrap_or_else(|| "its interface".into());
    Some(found(
        FindingId::UnderlayMissing,
        "this host",
        format!(
            "this host has lost its underlay address {}, so it cannot reach other hosts",
            local.vtep
        ),
        format!(
            "bring up {interface}; to use another one, set `advertise` in the configuration \
                 file and run `systemctl restart weft`"
        ),
    ))
}

/// Reports the hosts on which `setting` has another value than on this host.
fn difference(setting: &Setting, cluster: &Cluster, local: &Node) -> Option<Found> {
    let Setting { key, value, consequence, remedy } = setting;
    let ours = value(local)?;
    let mut others: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for node in cluster.members().filter_map(|member| member.node.as_ref()) {
        if let Some(theirs) = value(node).filter(|theirs| *theirs != ours) {
            others.entry(theirs).or_default().push(node.name.to_string());
        }
    }
    if others.is_empty() {
        return None;
    }

    let others = list(others.iter().map(|(value, names)| format!("{value} on {}", list(names))));
    Some(found(
        FindingId::SettingDiffers,
        format!("setting {key}"),
        format!("`{key}` is {ours} on this host but {others}, so {consequence}"),
        format!(
            "{remedy} in the configuration file of every host, and run `systemctl restart weft`"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, node_id};
    use weft_model::SharedSettings;

    use super::*;

    #[test]
    fn each_differing_setting_is_reported() {
        let set = |vxlan_port, domain: &'static str| {
            move |node: &mut Node| {
                node.addresses = vec![node.vtep.ip()];
                node.settings =
                    Some(SharedSettings { vxlan_port, domain: domain.parse().unwrap() });
            }
        };
        // Node 4 publishes no settings, like version 0.1.
        let cluster = (1..=4).fold(Builder::default(), Builder::node);
        let cluster = cluster
            .change_node(1, set(4789, "weft.internal"))
            .change_node(2, set(4790, "weft.internal"))
            .change_node(3, set(4790, "lab.internal"))
            .change_node(4, |node| node.vtep = "2001:db8::4".parse().unwrap())
            .build();
        let found = findings(&cluster, node_id(1));
        let problems: Vec<_> = found.iter().filter_map(|it| it.problem.split(',').next()).collect();
        assert_eq!(
            problems,
            [
                "`vxlan_port` is 4789 on this host but 4790 on h2 and h3",
                "`domain` is weft.internal on this host but lab.internal on h3",
                "`advertise` is an IPv4 address on this host but an IPv6 address on h4",
            ]
        );
    }
}
