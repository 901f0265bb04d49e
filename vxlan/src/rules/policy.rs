//! The rules that enforce network policies and record flows.
//!
//! Policies are map elements, so a connection traverses the same rules regardless of their number.
//! [`inbound`] and [`egress`] look up a connection's verdict and store it in the packet mark.
//! [`admitted`] does the same for domain policies. [`verdict`] then counts, records and applies the
//! verdict.
//!
//! A port range is stored as aligned *blocks* of ports, each of which is one map element. The key
//! has the block's first port. It also has a *tag* for the block's size, in spare bits of the
//! number that identifies the source group or the destination class.

mod egress;
pub(crate) mod admitted;
mod hairpin;
mod inbound;
pub(crate) mod forwarded;
mod multicast;
pub(crate) mod udp;
pub(crate) mod verdict;

use std::collections::BTreeSet;

use weft_desired::PortBlock;
use weft_model::{CollectTree as _, Label, PolicyPort};

use crate::{
    Connection, NetworkPolicy, OverlayNetwork, Port, Verdict,
    rules::INET,
    sys::nft::{Chain, Declaration, Elements, Field, SetId, Table},
};

/// The policy rules of one network.
#[derive(Debug, Default)]
pub(super) struct PolicyRules {
    pub(super) sets: Vec<Declaration>,
    pub(super) chains: Vec<Chain>,
    pub(super) elements: Elements,
}

impl PolicyRules {
    /// Builds the rules for `network`. A network without policies only tracks UDP flows.
    pub(super) fn of(network: &OverlayNetwork, ports: &[&Port], has_egress: bool) -> Self {
        let mut rules = Self::default();
        inbound::add(&mut rules, network, ports);

        let policy = &network.policy;
        if policy.drops_multicast {
            rules.chains.push(multicast::chain(network));
        }

        let mut forward = Vec::new();
        if has_egress && has_policies(network) {
            forward.push(egress::add(&mut rules, policy));
        }
        if policy.record {
            forward.push(hairpin::add(&mut rules, ports));
        }
        if !forward.is_empty() {
            rules.chains.push(Chain::hooked(INET, "connect", ["filter", "forward", "10"], forward));
            verdict::add(&mut rules, INET, policy, Vec::new());
        }
        rules
    }

    /// Declares a set or map whose contents the reconciler manages.
    fn declare(&mut self, declare: fn(SetId, &str) -> Declaration, id: SetId, kind: &str) {
        self.sets.push(declare(id, &format!("type {kind}")));
        self.elements.entry(id).or_default();
    }

    fn insert(&mut self, set: SetId, key: Vec<Field>, value: Option<Field>) {
        self.elements.entry(set).or_default().insert(key, value.into_iter().collect());
    }

    /// Declares the maps for keys that start with the types `key`.
    fn declare_verdicts(&mut self, [by_port, by_block, any_port]: VerdictMaps, key: &str) {
        let with_port = format!("{key} . inet_proto . inet_service");
        self.declare(Declaration::map, by_port, &format!("{with_port} : mark"));
        self.declare(Declaration::map, by_block, &format!("{with_port} : verdict"));
        self.declare(Declaration::map, any_port, &format!("{key} : mark"));
    }

    /// Adds a verdict to the map for one port, a block of ports or all ports. For a block, the
    /// caller must also add the [chain](Self::add_marking_chains) that sets `mark`.
    fn insert_verdict(
        &mut self,
        [by_port, by_block, any_port]: VerdictMaps,
        (source, destination, port): (Field, Field, Option<PolicyPort>),
        mark: u32,
    ) {
        let mut key = vec![source, destination];
        let Some(PolicyPort { protocol, port }) = port else {
            return self.insert(any_port, key, Some(Field::Mark(mark)));
        };

        let is_block =
            key.iter().any(|field| matches!(field, Field::Mark(id) if has_block_tag(*id)));
        key.extend([Field::Protocol(protocol), Field::Port(port.get())]);
        if is_block {
            self.insert(by_block, key, Some(Field::GotoMark(mark)));
        } else {
            self.insert(by_port, key, Some(Field::Mark(mark)));
        }
    }

    fn add_marking_chains(&mut self, table: Table, marks: BTreeSet<u32>) {
        let chain = |mark| Chain::marking(table, mark, verdict::DECIDE);
        self.chains.extend(marks.into_iter().map(chain));
    }
}

/// The maps for one port, for a [`PortBlock`] of several, and for all ports.
type VerdictMaps = [SetId; 3];

/// Returns whether the network needs the rules that look up verdicts.
pub(crate) fn has_policies(network: &OverlayNetwork) -> bool {
    network.policy.has_policies()
}

/// Returns each combination of verdict and policy that an inbound entry for a block of ports uses.
/// Every combination needs its own chain, so a change to this set requires a reload of the rules.
pub(crate) fn block_decisions(policy: &NetworkPolicy) -> BTreeSet<(Verdict, Option<&Label>)> {
    let is_block = |connection: &Connection| has_block_tag(connection.group);
    let allowed = policy.allowed.iter().filter(|connection| is_block(connection));
    let mut decisions: BTreeSet<_> = allowed
        .map(|connection| (Verdict::Allowed, policy.allowed_by.get(connection)))
        .collect_tree();
    for (verdict, entries) in
        [(Verdict::Denied, &policy.denied), (Verdict::Audited, &policy.audited)]
    {
        decisions.extend(
            entries
                .iter()
                .filter(|(connection, _)| is_block(connection))
                .map(|(_, name)| (verdict, Some(name))),
        );
    }
    decisions
}

fn has_block_tag(group_or_class: u32) -> bool {
    group_or_class & PortBlock::TAGS != 0
}

/// Builds the rules that look up a connection's verdict and apply it. They try its port, then the
/// blocks that contain the port, then all ports.
///
/// The packet mark holds a group or class when these rules run. `key` takes the expression for that
/// number, and returns the part of the lookup key that precedes the protocol and port.
fn look_up(key: impl Fn(&str) -> String, maps: VerdictMaps) -> Vec<String> {
    let decide = verdict::DECIDE;
    let [(_, by_port), (_, by_block), (_, any_port)] = maps;
    let untagged = key("meta mark");

    let mut rules = Vec::new();
    for block in PortBlock::ALL {
        if block.tag == 0 {
            // A single port has no tag, and its element holds the verdict's mark.
            rules.push(format!(
                "meta mark set {untagged} . meta l4proto . th dport map @{by_port} goto {decide}"
            ));
        } else {
            // Add the tag of this block size, and round the port down to the block's first one. The
            // element leads to a chain that sets the mark, because no `meta mark set` with a masked
            // port in its key works in both nft 0.9.8 and nft 1.1.
            let tagged = key(&format!("(meta mark ^ {:#x})", block.tag));
            let first_port = format!("(th dport & {:#x})", block.mask());
            rules.push(format!("{tagged} . meta l4proto . {first_port} vmap @{by_block}"));
        }
    }

    rules.push(format!("meta mark set {untagged} map @{any_port} goto {decide}"));
    // Allow a connection that no element matches.
    rules.push(format!("meta mark set 0 goto {decide}"));
    rules
}

/// The nftables protocol name and address type of IPv4 and IPv6.
const FAMILIES: [(&str, &str); 2] = [("ip", "ipv4_addr"), ("ip6", "ipv6_addr")];
/// Matches all fragments but the first, for each address family.
const LATER_FRAGMENT: [&str; 2] = ["ip frag-off & 0x1fff != 0", "frag frag-off != 0"];

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use ipnet::IpNet;

    use super::*;
    use crate::{
        Connection, Decision, EgressConnection, Prefix, Verdict,
        rules::tests::{network, port},
        sys::nft::Ruleset,
    };

    /// Returns the rules for `count` inbound and `count` egress policies.
    fn rules(count: u8, record: bool) -> (Ruleset, Elements) {
        let port = port(&["10.0.0.7", "fd00::7"]);
        let prefix = |ip: &str, len| Prefix { ip: ip.parse().unwrap(), len };
        let mut network = network(false);
        network.gateways = vec![prefix("10.0.0.1", 24), prefix("fd00::1", 64)];
        let policy = &mut network.policy;
        policy.record = record;
        for n in 1..=count {
            let name = format!("p{n}").parse::<Label>().unwrap();
            let (group, to) = (u32::from(n) + 1, IpAddr::from([10, 0, 0, 7]));
            policy.groups.insert(IpAddr::from([10, 0, 0, n]), group);
            policy.denied.insert(Connection { group, to, port: None }, name.clone());
            policy.egress.groups.insert(port.mac, group);
            for prefix in [format!("198.51.{n}.0/24"), format!("2001:db8:{n}::/48")] {
                policy.egress.classes.insert(prefix.parse::<IpNet>().unwrap(), group);
            }
            let decision = Decision { verdict: Verdict::Audited, policy: Some(name) };
            let connection = EgressConnection { group, class: group, port: None };
            policy.egress.decisions.insert(connection, decision);
        }
        let PolicyRules { sets, chains, elements } = PolicyRules::of(&network, &[&port], true);
        (Ruleset::new(sets, chains), elements)
    }

    /// A reload keeps dynamic sets by name, so a set whose definition changes needs a new name.
    #[test]
    fn policy_rules_match_snapshot() {
        let (ruleset, elements) = rules(1, true);
        insta::assert_snapshot!(ruleset.replacement(&elements));
    }

    #[test]
    fn rule_count_does_not_depend_on_policy_count() {
        let counts = |count| {
            let labels = rules(count, true).0.labels();
            labels.into_iter().map(|(chain, rules)| (chain, rules.len())).collect::<Vec<_>>()
        };
        assert_eq!(counts(1), counts(200));
    }

    #[test]
    fn network_without_policies_only_tracks_udp() {
        let (ruleset, elements) = rules(0, false);
        let sets: Vec<_> = ruleset.set_names().into_iter().map(|(_, name)| name).collect();
        assert_eq!(sets, ["udp4", "udp6"]);
        assert!(elements.is_empty());
        assert!(!rules(1, false).0.script().contains("flows"));
    }
}
