//! Works beside the other firewalls on the host.
//!
//! An `accept` in one chain does not override a `drop` in another, so weft's own table cannot admit
//! its traffic. The agent therefore reads the other firewalls and adapts to them.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`ruleset`] | A model of another firewall's rules, read by [`nftables`] and [`legacy`] |
//! | [`exceptions`] | Lets egress and published ports pass a default drop |
//! | [`firewalld`] | Does the same through a firewalld policy |
//! | [`ports`] | Evaluates the rules for the cluster ports, and builds commands that open them |
//! | [`blocks`] | Finds rules that drop all egress, or all traffic to a published port |
//! | [`missed`] | Finds rules that miss containers without a NAT address |
//! | [`fine_rules`] | Finds rules that must see every VXLAN packet |
//! | [`forwarding`] | Confines IP forwarding to weft's networks if only weft needs it |

mod exceptions;
mod fine_rules;
pub(crate) mod forwarding;
pub(crate) mod missed;
pub(crate) mod blocks;
pub(crate) mod ports;
mod firewalld;
mod legacy;
mod nftables;
mod ruleset;

use std::{collections::BTreeMap, mem};

use ipnet::IpNet;
use weft_desired::FirewallBlocks;
use weft_model::VtepAddr;

use self::{
    blocks::Traffic,
    exceptions::Update,
    missed::Hidden,
    ruleset::{Key, Table, Test},
};
use crate::{
    HostRules, Namespace,
    sys::{
        nft::{
            self, Nft,
            uapi::{NFPROTO_IPV4, NFPROTO_IPV6},
        },
        reconcile::{KernelError, Pass, TableError},
    },
};

/// The other firewalls in the host's namespace, as last read.
pub(crate) struct Firewalls {
    namespace: Namespace,
    nftables: Vec<Table>,
    legacy: Vec<Table>,
    /// The count of other programs' nftables transactions at the last read. `None` forces a read.
    transactions: Option<u32>,
    policy: firewalld::Policy,
    /// The traffic and the `is_settled` flag with which `blocks` last searched, kept to skip an
    /// identical search. `None` once the rules may have changed.
    searched: Option<(Traffic, bool)>,
}

impl Firewalls {
    pub(crate) fn new(namespace: Namespace) -> Self {
        Self {
            namespace,
            nftables: Vec::new(),
            legacy: Vec::new(),
            transactions: None,
            policy: firewalld::Policy::default(),
            searched: None,
        }
    }

    /// Reads the firewalls. Unless `full_resync`, does nothing while no rule has changed.
    pub(crate) fn refresh(&mut self, nft: &mut Nft, full_resync: bool) -> Result<(), KernelError> {
        if full_resync {
            self.transactions = None;
        }
        let known = self.transactions.take();
        let transactions = nft.foreign_transactions()?;
        if known.is_none() {
            self.poll();
        }
        if known != Some(transactions) {
            self.nftables = nftables::read(&mut nft.socket)?;
            self.searched = None;
        }
        self.transactions = Some(transactions);
        Ok(())
    }

    /// Reads iptables-legacy, which sends no notifications. Returns whether its rules changed.
    pub(crate) fn poll(&mut self) -> bool {
        // Ignore a failure, because the agent's container image has no iptables. `weft check`
        // reports that.
        let Ok(tables) = legacy::read(&self.namespace) else { return false };
        let has_changed = mem::replace(&mut self.legacy, tables) != self.legacy;
        if has_changed {
            self.searched = None;
        }
        has_changed
    }

    /// Returns the parts of `traffic` that the firewalls block after `pass`, or `None` if nothing
    /// has changed since the last call.
    pub(crate) fn blocks(&mut self, traffic: Traffic, pass: &Pass) -> Option<FirewallBlocks> {
        let is_reloading = firewalld::is_reloading(&self.nftables);
        let is_settled = pass.applied == 0 && pass.errors.is_empty() && !is_reloading;
        let inputs = (traffic, is_settled);
        if self.searched.as_ref() == Some(&inputs) {
            return None;
        }
        let (traffic, is_settled) = self.searched.insert(inputs);
        Some(traffic.blocks(self.nftables.iter().chain(&self.legacy), *is_settled))
    }

    /// Returns whether a firewall accepts tunnel packets only if conntrack has seen them.
    pub(crate) fn need_tracking(&self, host: &HostRules) -> bool {
        self.nftables.iter().chain(&self.legacy).any(|table| ports::needs_tracking(table, host))
    }

    pub(crate) fn has_firewalld(&self) -> bool {
        self.nftables.iter().any(|table| table.name == firewalld::TABLE)
    }

    /// Returns whether a rule defeats routing by the packet mark for IPv4. It either looks up the
    /// route to a packet's source, which may ignore the mark, or overwrites the mark.
    pub(crate) fn defeats_nat_mark(&self) -> bool {
        let admits_ipv4 = |test: &Test| test.key != Key::Family || test.holds(&[NFPROTO_IPV4]);
        let mut tables =
            self.nftables.iter().chain(&self.legacy).filter(|table| table.family != NFPROTO_IPV6);
        tables.any(|table| {
            let rules = table.chains.values().flat_map(|chain| &chain.rules);
            let source_checks = rules.filter(|rule| rule.checks_source);
            let mark_writes = table.rules_after_nat_mark().filter(|rule| rule.sets_mark);
            source_checks.chain(mark_writes).any(|rule| rule.tests.iter().all(admits_ipv4))
        })
    }

    /// Names a chain with a rule that must see every VXLAN packet. `towards` are the interfaces
    /// that lead to the peers.
    pub(crate) fn fine_rule(
        &self,
        host: &HostRules,
        towards: &BTreeMap<VtepAddr, String>,
    ) -> Option<String> {
        self.nftables
            .iter()
            .chain(&self.legacy)
            .find_map(|table| fine_rules::find(table, host, towards))
    }

    /// Names a chain with a forward rule that depends on something `hidden`.
    pub(crate) fn missed_rule(&self, hidden: &Hidden) -> Option<String> {
        self.nftables.iter().chain(&self.legacy).find_map(|table| hidden.missed_rule(table))
    }

    /// Adds, moves or removes the exceptions that let the uplinks' traffic pass each firewall.
    /// `wanted` is whether the host has any uplinks, whose addresses come from `pools`.
    pub(crate) fn reconcile(&mut self, nft: &mut Nft, wanted: bool, pools: &[IpNet]) -> Pass {
        let mut pass = Pass::default();
        let is_reloading = firewalld::is_reloading(&self.nftables);
        for table in self.nftables.iter().chain(&self.legacy) {
            if is_reloading && table.name.starts_with(firewalld::TABLE) {
                continue;
            }

            // firewalld gets a policy instead of rules. Leave its table alone until that policy
            // works, so that any exceptions that are already there stay in effect.
            if table.name == firewalld::TABLE
                && let Some(problem) = self.policy.reconcile(table, pools, &self.namespace)
                && wanted
            {
                pass.errors.push(TableError::Blocked(problem));
                continue;
            }

            let Some(update) = Update::plan(table, wanted) else { continue };
            // Only its owner can change an owned table. Report that, unless the table already has
            // the operator's own rules for the uplinks.
            if table.is_owned {
                if !table.mentions_uplinks() {
                    pass.errors.push(TableError::Blocked(format!(
                        "nftables table {table} drops egress and published ports, and belongs to \
                         another process; make that program accept forwarded traffic from and to \
                         the interfaces wfu*"
                    )));
                }
                continue;
            }

            let script = update.to_string();
            let applied = if table.is_legacy {
                legacy::load(&self.namespace, table.family, &script)
            } else {
                nft.load(&script)
            };
            // Make the next refresh read the changed rules.
            self.transactions = None;
            match applied {
                Ok(()) => pass.applied += 1,
                Err(source) => {
                    let table = crate::Table::Firewall.as_str();
                    let op = script.replace('\n', "; ");
                    pass.errors.push(TableError::Apply { table, op, source });
                }
            }
        }
        pass
    }
}

/// Runs `program` with `input` on its standard input, and returns its standard output.
fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, KernelError> {
    let failed = |message: String| {
        let command = [&[program], arguments].concat().join(" ");
        KernelError::Command { command, message }
    };
    let output =
        nft::output(program, arguments, input).map_err(|error| failed(error.to_string()))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(failed(format!("{} ({})", stderr.trim(), output.status)));
    }
    Ok(String::from_utf8_lossy_owned(output.stdout))
}
