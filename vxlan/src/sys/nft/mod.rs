//! nftables of one namespace.
//!
//! Rules are text that the program `nft` loads, once. What comes and goes (ports, peers, backends)
//! is in sets and maps, whose elements are changed over netlink: that starts no process, and costs
//! what it changes.

mod attributes;
mod events;
mod messages;
mod program;
mod ruleset;
mod socket;
mod tables;

pub(crate) use attributes::{Writer, attribute, attributes, long, nested, number, text};
pub(crate) use events::{RuleChange, RuleEvents};
pub(crate) use messages::*;
pub use program::load;
pub(crate) use program::version;
pub(crate) use ruleset::{
    Chain, Declaration, Elements, Field, Ruleset, SetId, bytes, protocol_number, removal,
};
pub use socket::NetfilterError;
pub(crate) use socket::{Answer, NLM_F_APPEND, NLM_F_CREATE, Netfilter, Request};
pub(crate) use tables::{Held, KernelRules, Known, keys, plan};

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    services::SERVICES_TABLE,
    sys::{namespace::Namespace, reconcile::KernelError},
};

/// A table of nftables.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Table {
    pub(crate) family: Family,
    pub(crate) name: &'static str,
}

/// Which packets a table sees.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Family {
    /// IPv4 and IPv6.
    Inet,
    /// Frames that bridges forward.
    Bridge,
}

impl Table {
    pub(crate) const fn inet(name: &'static str) -> Self {
        Self { family: Family::Inet, name }
    }

    pub(crate) const fn bridge(name: &'static str) -> Self {
        Self { family: Family::Bridge, name }
    }

    /// `NFPROTO_INET`, `NFPROTO_BRIDGE`.
    pub(crate) fn number(self) -> u8 {
        match self.family {
            Family::Inet => 1,
            Family::Bridge => 7,
        }
    }
}

impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let family = match self.family {
            Family::Inet => "inet",
            Family::Bridge => "bridge",
        };
        write!(f, "{family} {}", self.name)
    }
}

/// The labels of each chain's rules, by table and chain. A rule without one is somebody else's.
pub(crate) type ChainLabels = BTreeMap<(Table, String), Vec<Option<String>>>;

/// The nftables of one namespace, and how many transactions were ours.
#[derive(Debug)]
pub(crate) struct Nft {
    namespace: Namespace,
    pub(crate) socket: Netfilter,
    commits: u32,
}

impl Nft {
    pub(crate) fn open(namespace: &Namespace) -> Result<Self, NetfilterError> {
        let socket = Netfilter::open(namespace)?;
        Ok(Self { namespace: namespace.clone(), socket, commits: 0 })
    }

    /// Has the program `nft` load `script` as one transaction: all of it, or nothing.
    pub(crate) fn load(&mut self, script: &str) -> Result<(), KernelError> {
        let before = self.generation()?;
        load(&self.namespace, script)?;
        // A script that changes nothing is no transaction.
        let changed = self.generation()? != before;
        self.commits = self.commits.wrapping_add(u32::from(changed));
        Ok(())
    }

    /// Carries out `requests` as one transaction: all of them, or none.
    pub(crate) fn commit(&mut self, requests: &[Request]) -> Result<(), NetfilterError> {
        if !requests.is_empty() {
            self.socket.commit(requests)?;
            self.commits = self.commits.wrapping_add(1);
        }
        Ok(())
    }

    /// How many transactions others have made in the namespace since some time. As long as the
    /// number stays, nobody else has changed any rule.
    pub(crate) fn foreign_transactions(&mut self) -> Result<u32, NetfilterError> {
        Ok(self.generation()?.wrapping_sub(self.commits))
    }

    /// The number of the last transaction in the namespace, whoever made it.
    fn generation(&mut self) -> Result<u32, NetfilterError> {
        let answer = self.socket.ask(&request(GET_GENERATION, None, Writer::default()))?;
        // Zero is the number of none.
        Ok(attribute(&answer.body, GENERATION).and_then(number).unwrap_or_default())
    }

    /// Which of `tables` are there.
    pub(crate) fn present(
        &mut self,
        tables: &BTreeSet<Table>,
    ) -> Result<BTreeSet<Table>, NetfilterError> {
        let answers = self.socket.dump(&request(GET_TABLE, None, Writer::default()))?;
        let found: BTreeSet<_> = answers
            .iter()
            .filter_map(|answer| Some((answer.family, text(attribute(&answer.body, TABLE)?))))
            .collect();
        let is_there = |table: &&Table| found.contains(&(table.number(), table.name.to_owned()));
        Ok(tables.iter().filter(is_there).copied().collect())
    }

    /// The chains of `table` and the labels of their rules.
    pub(crate) fn chains(&mut self, table: Table) -> Result<ChainLabels, NetfilterError> {
        let mut chains = ChainLabels::new();
        let answers = self.socket.dump(&request(GET_CHAIN, Some(table), Writer::default()))?;
        for answer in answers {
            let name = |kind| attribute(&answer.body, kind).map(text);
            if name(TABLE).as_deref() != Some(table.name) {
                continue;
            }
            let policy = attribute(&answer.body, CHAIN_POLICY).and_then(number);
            // All of ours accept: another policy counts as a rule of somebody else's.
            let foreign = policy.filter(|policy| *policy != ACCEPT).map(|_| None);
            let name = name(CHAIN_NAME).unwrap_or_default();
            chains.insert((table, name), foreign.into_iter().collect());
        }
        for (chain, label) in self.rules(table.number(), table.name)? {
            chains.entry((table, chain)).or_default().push(label);
        }
        Ok(chains)
    }

    /// The chain of each rule in a table, and the rule's comment.
    fn rules(
        &mut self,
        family: u8,
        table: &str,
    ) -> Result<Vec<(String, Option<String>)>, NetfilterError> {
        let mut body = Writer::default();
        body.text(TABLE, table);
        let answers = self.socket.dump(&Request { family, ..request(GET_RULE, None, body) })?;
        let rules = answers.iter().filter_map(|answer| {
            let chain = attribute(&answer.body, RULE_CHAIN).map(text)?;
            Some((chain, attribute(&answer.body, RULE_USERDATA).and_then(comment)))
        });
        Ok(rules.collect())
    }

    /// The name of a table of a network's namespace in which somebody else has rules, if there is one.
    pub(crate) fn table_with_foreign_rules(&mut self) -> Result<Option<String>, NetfilterError> {
        let answers = self.socket.dump(&request(GET_RULE, None, Writer::default()))?;
        let mut tables = answers.iter().filter_map(|rule| attribute(&rule.body, TABLE).map(text));
        Ok(tables
            .find(|table| !["weft", "weft_dns_pause", SERVICES_TABLE].contains(&table.as_str())))
    }

    /// The sets and maps of `table` that have a name, and their flags.
    pub(crate) fn sets(&mut self, table: Table) -> Result<BTreeMap<String, u32>, NetfilterError> {
        let mut body = Writer::default();
        body.text(TABLE, table.name);
        let answers = self.socket.dump(&request(GET_SET, Some(table), body))?;
        let sets = answers.iter().filter_map(|answer| {
            let flags = attribute(&answer.body, SET_FLAGS).and_then(number).unwrap_or(0);
            let name = attribute(&answer.body, SET_NAME).map(text)?;
            // Those that a rule brings along go with the rule.
            (flags & SET_ANONYMOUS == 0).then_some((name, flags))
        });
        Ok(sets.collect())
    }
}

/// The comment in a rule's user data, in the form of `nft`.
pub(crate) fn comment(mut data: &[u8]) -> Option<String> {
    while let [kind, length, rest @ ..] = data {
        let value = rest.get(..usize::from(*length))?;
        if *kind == 0 {
            return Some(text(value));
        }
        data = &rest[usize::from(*length)..];
    }
    None
}
