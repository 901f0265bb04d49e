//! Lets traffic from and to weft's uplinks pass forward chains that drop by default.
//!
//! Two accept rules go directly before the chain's default verdict, so every explicit rule is
//! evaluated first. When the operator appends a rule, the agent moves the two behind it. Accepting
//! all of the uplinks' traffic is safe, because weft's own table drops what its networks forbid.

use std::fmt;

use super::{
    firewalld,
    ruleset::{Chain, DOCKER_USER, MARK, Rule, Table},
};
use crate::{sys::nft::uapi::NF_INET_FORWARD, tables::uplink::HOST_PREFIX};

/// The changes to one table. They form one transaction, so moving the rules drops no packet.
/// Displays as `nft` or `iptables` commands.
#[derive(Debug)]
pub(super) struct Update<'a> {
    table: &'a Table,
    changes: Vec<Change<'a>>,
}

#[derive(Debug)]
enum Change<'a> {
    Remove {
        chain: &'a str,
        index: usize,
    },
    /// Adds both rules after `position` other rules, and before the rule with handle `before`.
    Add {
        chain: &'a str,
        position: usize,
        before: Option<u64>,
    },
}

impl<'a> Update<'a> {
    /// Returns the changes that `table` needs, if any. `wanted` is whether the host has uplinks.
    pub(super) fn plan(table: &'a Table, wanted: bool) -> Option<Self> {
        let is_firewalld = table.name == firewalld::TABLE;
        let zone = firewalld::default_zone_chain(table);
        let mut changes = Vec::new();
        for (name, chain) in &table.chains {
            let is_forward = chain.hook == Some(NF_INET_FORWARD);
            let takes_exceptions =
                if is_firewalld { zone == Some(name.as_str()) } else { is_forward };
            // Also clean up after release 0.1.0, which put its rules into `DOCKER-USER` too.
            if is_forward || is_firewalld || name == DOCKER_USER {
                changes.extend(plan_chain(table, name, chain, wanted && takes_exceptions));
            }
        }
        (!changes.is_empty()).then_some(Self { table, changes })
    }
}

/// Plans the changes that put both exceptions directly before the chain's default verdict, or that
/// remove them if they are not `wanted`.
fn plan_chain<'a>(table: &Table, name: &'a str, chain: &Chain, wanted: bool) -> Vec<Change<'a>> {
    let others: Vec<&Rule> = chain.rules.iter().filter(|rule| !rule.is_exception()).collect();
    let exceptions = chain.rules.iter().enumerate().filter(|(_, rule)| rule.is_exception());
    let exceptions: Vec<usize> = exceptions.map(|(index, _)| index).collect();

    let default = table.default_verdict(chain, &others);
    let position = default.position;
    // Keep existing exceptions even if the chain accepts by default, because a firewall does that
    // for a moment while it reloads.
    let is_needed = wanted && (default.drops || !exceptions.is_empty());
    if is_needed && exceptions == [position, position + 1] {
        return Vec::new();
    }

    let before = others.get(position).map(|rule| rule.handle);
    let mut changes: Vec<_> =
        exceptions.into_iter().rev().map(|index| Change::Remove { chain: name, index }).collect();
    if is_needed {
        changes.push(Change::Add { chain: name, position, before });
    }
    changes
}

impl fmt::Display for Update<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let table = self.table;
        let mut lines = Vec::new();
        for change in &self.changes {
            match *change {
                Change::Remove { chain, index } => {
                    let rule = &table.chains[chain].rules[index];
                    lines.push(if table.is_legacy {
                        // Delete the rule by its text, because another program may have changed the
                        // rule numbers since they were read.
                        format!("-D {chain} {}", legacy_rule(rule.matches_output))
                    } else {
                        format!("delete rule {table} {chain} handle {}", rule.handle)
                    });
                }
                Change::Add { chain, position, .. } if table.is_legacy => {
                    // Both rules go in at the same position, so the `-i` rule ends up first.
                    let rules = [true, false].map(legacy_rule);
                    lines.extend(rules.map(|rule| format!("-I {chain} {} {rule}", position + 1)));
                }
                Change::Add { chain, before, .. } => {
                    let command = match before {
                        Some(handle) => format!("insert rule {table} {chain} position {handle}"),
                        None => format!("add rule {table} {chain}"),
                    };
                    // Include a counter, because iptables-nft cannot list rules without one.
                    lines.extend(["iifname", "oifname"].map(|side| {
                        format!(
                            "{command} {side} \"{HOST_PREFIX}*\" counter accept comment \"{MARK}\""
                        )
                    }));
                }
            }
        }
        f.write_str(&lines.join("\n"))
    }
}

/// Returns the iptables rule that accepts packets to an uplink (`output`) or from one.
fn legacy_rule(output: bool) -> String {
    let side = if output { "-o" } else { "-i" };
    format!("{side} {HOST_PREFIX}+ -m comment --comment {MARK} -j ACCEPT")
}

#[cfg(test)]
mod tests {
    use super::{super::legacy::tests::table, *};

    const OWN: &str = "-A FORWARD -i wfu+ -m comment --comment weft -j ACCEPT; \
                       -A FORWARD -o wfu+ -m comment --comment weft -j ACCEPT";

    /// Returns the number of removed rules, and the position of the added ones.
    fn plan(lines: &str, wanted: bool) -> (usize, Option<usize>) {
        let table = table(lines);
        let changes = Update::plan(&table, wanted).map_or_default(|update| update.changes);
        let added = changes.iter().find_map(|change| match change {
            Change::Add { position, .. } => Some(*position),
            Change::Remove { .. } => None,
        });
        (changes.len() - usize::from(added.is_some()), added)
    }

    #[test]
    fn exceptions_go_between_explicit_rules_and_default_verdict() {
        let chains = ":DOCKER-USER -; :bans -; :empty -; :logs -; :rejects -; \
                      -A DOCKER-USER -j DROP; -A bans -s 192.0.2.1/32 -j DROP; -A bans -j DROP; \
                      -A logs -m limit --limit 3/min -j LOG; -A rejects -j logs; \
                      -A rejects -j REJECT --reject-with icmp-port-unreachable";
        for (policy, rules, position) in [
            ("ACCEPT", &[][..], None),
            ("ACCEPT", &["-s 192.0.2.1/32 -j DROP"], None),
            ("DROP", &["-j ACCEPT"], None),
            ("DROP", &[], Some(0)),
            ("DROP", &["-j bans", "-j empty"], Some(2)),
            ("DROP", &["-j DOCKER-USER"], Some(1)),
            ("DROP", &["-j bans", "-j empty", "-j logs", "-j empty"], Some(2)),
            ("DROP", &["-j logs", "-i eth0 -j DROP"], Some(2)),
            ("DROP", &["-j DROP", "-j bans"], Some(2)),
            ("ACCEPT", &["-i eth0 -j DROP", "-j rejects", "-j bans"], Some(1)),
            ("ACCEPT", &["-j REJECT"], Some(0)),
        ] {
            let listed = rules.iter().fold(String::new(), |all, rule| all + "; -A FORWARD " + rule);
            let lines = format!(":FORWARD {policy}; {chains}{listed}");
            assert_eq!(plan(&lines, true), (0, position), "{policy} {rules:?}");
            assert_eq!(plan(&lines, false), (0, None), "{policy} {rules:?}");
        }
    }

    #[test]
    fn exceptions_move_behind_appended_rules() {
        let ban = "-A FORWARD -s 192.0.2.1/32 -j DROP";
        assert_eq!(plan(&format!(":FORWARD DROP; {ban}; {OWN}"), true), (0, None));
        assert_eq!(plan(&format!(":FORWARD ACCEPT; {ban}; {OWN}"), true), (0, None));
        assert_eq!(plan(&format!(":FORWARD DROP; {OWN}; {ban}"), true), (2, Some(1)));
        assert_eq!(plan(&format!(":FORWARD DROP; {OWN}; {OWN}"), true), (4, Some(0)));
        assert_eq!(plan(&format!(":FORWARD DROP; {OWN}"), false), (2, None));
    }

    #[test]
    fn operator_rule_with_same_comment_is_kept() {
        let rule = "-A FORWARD -i wfu+ -p tcp -m comment --comment weft -j ACCEPT";
        assert_eq!(plan(&format!(":FORWARD DROP; {rule}"), false), (0, None));
    }
}
