//! Access to the nftables of one namespace.
//!
//! Rules are loaded once as text by the `nft` binary. Data that changes (ports, peers, backends)
//! lives in sets and maps, which are updated over netlink. Such updates spawn no process, and their
//! cost is proportional to their size.

mod dump;
mod expression;
mod program;
mod range;
mod tables;
mod change;
mod messages;
mod ruleset;
mod socket;
mod attributes;
pub(crate) mod uapi;

pub(crate) use attributes::{Writer, attribute, attributes, long, nested, number, text};
#[cfg(test)]
pub(crate) use change::rule_label;
pub(crate) use change::{ActualRules, Change, Edit, EncodedSet, Name, Objects};
pub(crate) use dump::Dumped;
pub(crate) use expression::{Expressions, Register};
pub(crate) use messages::*;
pub use program::load;
pub(crate) use program::{output, version};
pub(crate) use range::{Side, in_range};
pub(crate) use ruleset::{
    Chain, Declaration, Elements, Field, Ruleset, SetId, address_length, address_of, bytes,
    family_names, nfproto, octets, protocol_number, protocol_of, removal, split_address,
};
pub(crate) use socket::{Netfilter, Request, Response, body, transaction};
pub(crate) use tables::{KernelRules, RulesCache, RulesOp, plan, plan_elements};

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use weft_model::CollectTree as _;

use self::uapi::*;
pub use crate::sys::netlink::NetfilterError;
use crate::sys::{namespace::Namespace, netlink::Message, reconcile::KernelError};

/// An nftables table, identified by family and name.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Table {
    pub(crate) family: Family,
    pub(crate) name: &'static str,
}

/// An nftables address family.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Family {
    /// IPv4 and IPv6 packets.
    Inet,
    /// Ethernet frames on a bridge.
    Bridge,
    /// IPv4 packets.
    Ip,
    /// Frames on single interfaces.
    Netdev,
}

impl Table {
    pub(crate) const fn inet(name: &'static str) -> Self {
        Self { family: Family::Inet, name }
    }

    pub(crate) const fn ip(name: &'static str) -> Self {
        Self { family: Family::Ip, name }
    }

    pub(crate) const fn bridge(name: &'static str) -> Self {
        Self { family: Family::Bridge, name }
    }

    pub(crate) const fn netdev(name: &'static str) -> Self {
        Self { family: Family::Netdev, name }
    }

    /// Returns the `NFPROTO_*` value of the table's family.
    pub(crate) fn number(self) -> u8 {
        match self.family {
            Family::Inet => NFPROTO_INET,
            Family::Bridge => NFPROTO_BRIDGE,
            Family::Ip => NFPROTO_IPV4,
            Family::Netdev => NFPROTO_NETDEV,
        }
    }
}

impl std::fmt::Display for Table {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let family = match self.family {
            Family::Inet => "inet",
            Family::Bridge => "bridge",
            Family::Ip => "ip",
            Family::Netdev => "netdev",
        };
        write!(f, "{family} {}", self.name)
    }
}

/// The rule labels of each chain, by table and chain name. A label is the `nft` comment with which
/// weft marks each of its rules, so a rule without a label was not added by weft.
pub(crate) type ChainLabels = BTreeMap<(Table, String), Vec<Option<String>>>;

/// A connection to one namespace's nftables, with a count of the transactions made through it.
#[derive(Debug)]
pub(crate) struct Nft {
    namespace: Namespace,
    pub(crate) socket: Netfilter,
    /// The number of transactions made through this connection and its [siblings](Self::sibling).
    /// It is locked during a transaction, so that it always agrees with the ruleset generation.
    commits: Arc<Mutex<u32>>,
}

impl Nft {
    pub(crate) fn open(namespace: &Namespace) -> Result<Self, NetfilterError> {
        let socket = Netfilter::open(namespace)?;
        Ok(Self { namespace: namespace.clone(), socket, commits: Arc::default() })
    }

    /// Opens a second connection that shares this connection's count of transactions, so that
    /// neither mistakes the other's transactions for those of another program.
    pub(crate) fn sibling(&self) -> Result<Self, NetfilterError> {
        Ok(Self { commits: Arc::clone(&self.commits), ..Self::open(&self.namespace)? })
    }

    /// Loads `script` with the `nft` binary as one atomic transaction.
    pub(crate) fn load(&mut self, script: &str) -> Result<(), KernelError> {
        let mut commits = self.commits.lock().unwrap_or_else(PoisonError::into_inner);
        let before = generation(&mut self.socket)?;
        load(&self.namespace, script)?;
        // Count the transaction only if it advanced the generation, which a script without changes
        // does not.
        let changed = generation(&mut self.socket)? != before;
        *commits = commits.wrapping_add(u32::from(changed));
        Ok(())
    }

    /// Applies `requests` as one atomic transaction.
    pub(crate) fn commit(&mut self, requests: &[Request]) -> Result<(), NetfilterError> {
        if !requests.is_empty() {
            let mut commits = self.commits.lock().unwrap_or_else(PoisonError::into_inner);
            self.socket.commit(requests)?;
            *commits = commits.wrapping_add(1);
        }
        Ok(())
    }

    /// Deletes elements from a set whose elements the kernel may remove at any time.
    pub(crate) fn delete_expiring(
        &mut self,
        (table, name): SetId,
        keys: Vec<Vec<u8>>,
    ) -> Result<(), NetfilterError> {
        const MAX_BATCH_ELEMENTS: usize = 4096;
        keys.chunks(MAX_BATCH_ELEMENTS).try_for_each(|batch| {
            // Add each element first, because deleting one that has just expired is an error.
            let items: Vec<_> = batch.iter().map(|key| (key.clone(), Value::None)).collect();
            let deletions = delete_elements(table, name, batch.iter().cloned());
            self.commit(&[add_elements(table, name, &items), deletions].concat())
        })
    }

    /// Returns a wrapping count of other programs' transactions in the namespace. While the count
    /// is unchanged, no other program has modified any rule.
    pub(crate) fn foreign_transactions(&mut self) -> Result<u32, NetfilterError> {
        let commits = self.commits.lock().unwrap_or_else(PoisonError::into_inner);
        Ok(generation(&mut self.socket)?.wrapping_sub(*commits))
    }

    /// Returns the subset of `tables` that exists in the kernel.
    pub(crate) fn present(
        &mut self,
        tables: &BTreeSet<Table>,
    ) -> Result<BTreeSet<Table>, NetfilterError> {
        let responses = self.socket.dump(&request(NFT_MSG_GETTABLE, NFPROTO_UNSPEC))?;
        let found: BTreeSet<_> = responses
            .iter()
            .filter_map(|response| {
                Some((response.family, text(attribute(&response.body, NFTA_TABLE_NAME)?)))
            })
            .collect_tree();
        let is_there = |table: &&Table| found.contains(&(table.number(), table.name.to_owned()));
        Ok(tables.iter().filter(is_there).copied().collect_tree())
    }

    /// Reads the chains of `table` and the labels of their rules.
    fn chains(&mut self, table: Table) -> Result<ChainLabels, NetfilterError> {
        let mut chains = ChainLabels::new();
        let responses = self.socket.dump(&request(NFT_MSG_GETCHAIN, table.number()))?;
        for response in responses {
            let name = |kind| attribute(&response.body, kind).map(text);
            if name(NFTA_CHAIN_TABLE).as_deref() != Some(table.name) {
                continue;
            }
            let policy = attribute(&response.body, NFTA_CHAIN_POLICY).and_then(number);
            // weft's chains all have the policy `accept`. Represent any other policy as an extra
            // rule without a label, so that the chain compares as modified and is loaded again.
            let has_foreign_policy = policy.is_some_and(|policy| policy != NF_ACCEPT);
            let labels = if has_foreign_policy { vec![None] } else { Vec::new() };
            chains.insert((table, name(NFTA_CHAIN_NAME).unwrap_or_default()), labels);
        }

        for Response { body, .. } in self.socket.dump(&about(NFT_MSG_GETRULE, table))? {
            let Some(chain) = attribute(&body, NFTA_RULE_CHAIN).map(text) else { continue };
            let label = attribute(&body, NFTA_RULE_USERDATA).and_then(comment);
            chains.entry((table, chain)).or_default().push(label);
        }
        Ok(chains)
    }

    /// Returns the name of a table that has rules and is not named in `own`, if there is one.
    pub(crate) fn table_with_foreign_rules(
        &mut self,
        own: &[&str],
    ) -> Result<Option<String>, NetfilterError> {
        let responses = self.socket.dump(&request(NFT_MSG_GETRULE, NFPROTO_UNSPEC))?;
        let mut tables =
            responses.iter().filter_map(|rule| attribute(&rule.body, NFTA_RULE_TABLE).map(text));
        Ok(tables.find(|table| !own.contains(&table.as_str())))
    }

    /// Reads the named sets and maps of `table`.
    fn sets(&mut self, table: Table) -> Result<Vec<Name>, NetfilterError> {
        let responses = self.socket.dump(&about(NFT_MSG_GETSET, table))?;
        let sets = responses.iter().filter_map(|response| {
            let flags = attribute(&response.body, NFTA_SET_FLAGS).and_then(number).unwrap_or(0);
            let name = attribute(&response.body, NFTA_SET_NAME).map(text)?;
            // Skip anonymous sets, which belong to a rule and are deleted with it.
            (flags & NFT_SET_ANONYMOUS == 0).then_some((table, name))
        });
        Ok(sets.collect())
    }
}

/// Returns the namespace's ruleset generation, which every transaction advances.
fn generation(socket: &mut Netfilter) -> Result<u32, NetfilterError> {
    let response = socket.get(&request(NFT_MSG_GETGEN, NFPROTO_UNSPEC))?;
    // Return zero if the attribute is missing. The kernel never uses zero for a real generation.
    Ok(attribute(&response.body, NFTA_GEN_ID).and_then(number).unwrap_or_default())
}

/// Returns the name of the table that an nftables notification concerns, or `None` for the message
/// that ends a transaction.
pub(crate) fn changed_table(notification: &Message<'_>) -> Option<String> {
    if notification.message_type() == NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_NEWGEN {
        return None;
    }
    // Every object type has its table's name at the attribute number of `NFTA_TABLE_NAME`.
    Some(attribute(body(notification), NFTA_TABLE_NAME).map_or_default(text))
}

/// Extracts the `nft` comment from a rule's user data.
pub(crate) fn comment(mut data: &[u8]) -> Option<String> {
    while let [kind, length, rest @ ..] = data {
        let value = rest.get(..usize::from(*length))?;
        if *kind == NFTNL_UDATA_RULE_COMMENT {
            return Some(text(value));
        }
        data = &rest[usize::from(*length)..];
    }
    None
}
