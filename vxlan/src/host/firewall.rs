//! Exceptions for weft's uplinks in other firewalls on the host.
//!
//! An `accept` in one nftables chain does not override a `drop` in another. Each foreign forward
//! chain that drops by default therefore gets accept rules for the uplinks, marked with a comment.
//! If Docker's `DOCKER-USER` chain exists, the rules go there.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::{
    Table,
    sys::{
        nft::{self, Nft, Request, Response, attribute, attributes, nested, number, text, uapi::*},
        reconcile::{KernelError, KernelTable},
    },
    tables::uplink::HOST_PREFIX,
};

/// An nftables chain that weft does not own.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct ForeignChain {
    /// The address family (`NFPROTO_*`).
    family: u8,
    table: String,
    name: String,
}

/// The foreign chains that would drop uplink traffic or already contain weft's exceptions.
pub(crate) type Firewall = BTreeMap<ForeignChain, Exceptions>;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Exceptions {
    needed: bool,
    handles: BTreeSet<u64>,
}

/// One change to a foreign chain. Displays as `nft` commands.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum FirewallOp {
    Except(ForeignChain),
    Remove(ForeignChain, u64),
}

/// Returns the operations that add missing exceptions and delete unneeded ones. `wanted` is whether
/// the host has any uplinks.
pub(crate) fn plan(wanted: bool, actual: &Firewall) -> Vec<FirewallOp> {
    let mut ops = Vec::new();
    for (chain, Exceptions { needed, handles }) in actual {
        match wanted && *needed {
            true if handles.len() < SIDES.len() => ops.push(FirewallOp::Except(chain.clone())),
            true => {}
            false => {
                ops.extend(handles.iter().map(|handle| FirewallOp::Remove(chain.clone(), *handle)))
            }
        }
    }
    ops
}

/// The [`KernelTable`] for foreign firewall chains in the host's namespace.
pub(crate) struct KernelFirewall<'a>(pub(crate) &'a mut Nft);

impl KernelTable for KernelFirewall<'_> {
    const TABLE: Table = Table::Firewall;
    type State = Firewall;
    type Op = FirewallOp;

    fn read(&mut self) -> Result<Firewall, KernelError> {
        let everything = nft::request(NFT_MSG_GETCHAIN, None, nft::Writer::default());
        let chains: Vec<_> =
            self.0.socket.dump(&everything)?.iter().filter_map(FoundChain::read).collect();
        let mut firewall = Firewall::new();
        let tables: BTreeSet<_> = chains.iter().map(|chain| chain.table()).collect();
        for (family, table) in tables {
            let of_table = || chains.iter().filter(|chain| chain.table() == (family, table));
            let docker = of_table().find(|chain| chain.chain.name == DOCKER);
            let forward: Vec<_> = match docker {
                Some(docker) => vec![docker],
                None => of_table().filter(|chain| chain.forwards).collect(),
            };
            if forward.is_empty() {
                continue;
            }
            let rules = self.rules(family, table)?;
            for found in forward {
                let own = || rules.iter().filter(|rule| rule.chain == found.chain.name);
                let exceptions = Exceptions {
                    needed: docker.is_some()
                        || found.drops
                        || own().next_back().is_some_and(|rule| rule.drops_all),
                    handles: own().filter(|rule| rule.marked).map(|rule| rule.handle).collect(),
                };
                if exceptions != Exceptions::default() {
                    firewall.insert(found.chain.clone(), exceptions);
                }
            }
        }
        Ok(firewall)
    }

    fn apply(&mut self, ops: &[FirewallOp]) -> Vec<Result<(), KernelError>> {
        ops.iter().map(|op| self.0.load(&format!("{op}\n"))).collect()
    }
}

impl KernelFirewall<'_> {
    fn rules(&mut self, family: u8, table: &str) -> Result<Vec<FoundRule>, KernelError> {
        let mut body = nft::Writer::default();
        body.text(NFTA_RULE_TABLE, table);
        let all = Request { family, ..nft::request(NFT_MSG_GETRULE, None, body) };
        Ok(self.0.socket.dump(&all)?.iter().filter_map(FoundRule::read).collect())
    }
}

struct FoundChain {
    chain: ForeignChain,
    /// Whether the chain is on the IP forward hook.
    forwards: bool,
    /// Whether the chain's policy is `drop`.
    drops: bool,
}

impl FoundChain {
    fn read(answer: &Response) -> Option<Self> {
        let name = |kind| attribute(&answer.body, kind).map(text);
        let chain = ForeignChain {
            family: answer.family,
            table: name(NFTA_CHAIN_TABLE)?,
            name: name(NFTA_CHAIN_NAME)?,
        };
        let own = chain.table.starts_with(MARK);
        let hook = nested(&answer.body, &[NFTA_CHAIN_HOOK, NFTA_HOOK_HOOKNUM]).and_then(number);
        let is_ip = [NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6].contains(&chain.family);
        let policy = attribute(&answer.body, NFTA_CHAIN_POLICY).and_then(number);
        let forwards = is_ip && hook == Some(NF_INET_FORWARD);
        (!own).then_some(Self { chain, forwards, drops: policy == Some(NF_DROP) })
    }

    fn table(&self) -> (u8, &str) {
        (self.chain.family, &self.chain.table)
    }
}

struct FoundRule {
    chain: String,
    handle: u64,
    /// Whether the rule has weft's comment.
    marked: bool,
    /// Whether the rule drops or rejects unconditionally.
    drops_all: bool,
}

impl FoundRule {
    fn read(answer: &Response) -> Option<Self> {
        let body = &answer.body;
        let expressions = attribute(body, NFTA_RULE_EXPRESSIONS).unwrap_or_default();
        let mut drops_all = false;
        for (_, expression) in attributes(expressions) {
            match attribute(expression, NFTA_EXPR_NAME).map(text).as_deref() {
                Some("counter" | "log") => {}
                Some("reject") => drops_all = true,
                Some("immediate") => {
                    let verdict = nested(expression, &VERDICT).and_then(number);
                    drops_all = verdict == Some(NF_DROP);
                }
                // Any other expression makes the rule conditional.
                _ => {
                    drops_all = false;
                    break;
                }
            }
        }
        Some(Self {
            chain: attribute(body, NFTA_RULE_CHAIN).map(text)?,
            handle: attribute(body, NFTA_RULE_HANDLE).and_then(nft::long)?,
            marked: attribute(body, NFTA_RULE_USERDATA).and_then(nft::comment).as_deref()
                == Some(MARK),
            drops_all,
        })
    }
}

impl fmt::Display for FirewallOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // iptables can list only rules that have a counter. weft's own table has already
            // dropped forbidden traffic.
            Self::Except(chain) => {
                let rules = SIDES.map(|side| {
                    format!("insert rule {chain} {side} \"{HOST_PREFIX}*\" counter accept comment \"{MARK}\"")
                });
                f.write_str(&rules.join("; "))
            }
            Self::Remove(chain, handle) => write!(f, "delete rule {chain} handle {handle}"),
        }
    }
}

impl fmt::Display for ForeignChain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = match self.family {
            NFPROTO_IPV4 => "ip",
            NFPROTO_IPV6 => "ip6",
            _ => "inet",
        };
        write!(f, "{family} {} {}", self.table, self.name)
    }
}

const DOCKER: &str = "DOCKER-USER";
const MARK: &str = "weft";
const SIDES: [&str; 2] = ["iifname", "oifname"];
/// The attribute path from an `immediate` expression to its verdict code.
const VERDICT: [u16; 4] =
    [NFTA_EXPR_DATA, NFTA_IMMEDIATE_DATA, NFTA_DATA_VERDICT, NFTA_VERDICT_CODE];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exceptions_follow_uplinks() {
        let chain = |name: &str| ForeignChain {
            family: NFPROTO_IPV4,
            table: "filter".into(),
            name: name.into(),
        };
        let exceptions = |needed, handles: &[u64]| Exceptions {
            needed,
            handles: handles.iter().copied().collect(),
        };
        let firewall = [
            (chain("FORWARD"), exceptions(true, &[])),
            (chain("done"), exceptions(true, &[7, 8])),
            (chain("open"), exceptions(false, &[9])),
        ]
        .into();
        let print = |wanted| {
            let ops = plan(wanted, &firewall);
            ops.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        };
        insta::assert_snapshot!(print(true), @r#"
        insert rule ip filter FORWARD iifname "wfu*" counter accept comment "weft"; insert rule ip filter FORWARD oifname "wfu*" counter accept comment "weft"
        delete rule ip filter open handle 9
        "#);
        insta::assert_snapshot!(print(false), @"
        delete rule ip filter done handle 7
        delete rule ip filter done handle 8
        delete rule ip filter open handle 9
        ");
    }
}
