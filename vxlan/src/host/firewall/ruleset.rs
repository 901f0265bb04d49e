//! A model of another firewall's filter rules, common to nftables and iptables-legacy.
//!
//! The model has only the matches that weft needs to understand. Any other match is
//! [`Test::OTHER`], which may or may not hold for a packet.

use std::{
    collections::BTreeMap,
    fmt,
    ops::{Bound, RangeBounds as _},
};

use crate::{
    sys::nft::uapi::{NFPROTO_IPV4, NFPROTO_IPV6, NFPROTO_NETDEV},
    tables::uplink::HOST_PREFIX,
};

/// The comment on the rules that weft adds to other firewalls.
pub(super) const MARK: &str = "weft";
/// The kernel's limit on nested jumps.
pub(super) const MAX_DEPTH: u8 = 16;
/// The conntrack state bits of nftables.
pub(super) const STATE_NEW: u32 = 8;
pub(super) const STATE_UNTRACKED: u32 = 64;
/// The conntrack state bits of iptables, by name.
pub(super) const XT_STATES: [(&str, u16); 5] = [
    ("ESTABLISHED", 2),
    ("NEW", XT_NEW),
    ("SNAT", XT_SNAT),
    ("DNAT", XT_DNAT),
    ("UNTRACKED", XT_UNTRACKED),
];
pub(super) const XT_NEW: u16 = 8;
pub(super) const XT_SNAT: u16 = 64;
pub(super) const XT_DNAT: u16 = 128;
pub(super) const XT_UNTRACKED: u16 = 256;

/// The iptables matches that make a rule [inspect](Rule::inspects) packets.
pub(super) const XT_INSPECTING: [&str; 11] = [
    "limit",
    "hashlimit",
    "recent",
    "statistic",
    "quota",
    "length",
    "u32",
    "string",
    "bpf",
    "dscp",
    "tos",
];
/// The iptables targets that [alter](Rule::alters) packets.
pub(super) const XT_ALTERING: [&str; 10] =
    ["MARK", "HMARK", "DSCP", "TOS", "TTL", "ECN", "CLASSIFY", "NFQUEUE", "TEE", "TPROXY"];

#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct Table {
    /// The address family (`NFPROTO_*`).
    pub(super) family: u8,
    pub(super) name: String,
    pub(super) is_legacy: bool,
    /// Whether only the process that created the table may change it.
    pub(super) is_owned: bool,
    pub(super) chains: BTreeMap<String, Chain>,
}

#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct Chain {
    /// The `NF_INET_*` hook of another program's input, forward or output chain of type `filter`.
    pub(super) hook: Option<u32>,
    /// The hook and priority of any base chain of type `filter`.
    pub(super) stage: Option<(u32, i32)>,
    /// Whether this base chain sees the packets that the host receives (`true`) or sends (`false`).
    /// `None` if it sees neither.
    pub(super) is_inbound: Option<bool>,
    /// Whether a base chain runs after weft has marked a packet for a NAT address, and before it is
    /// routed.
    pub(super) follows_nat_mark: bool,
    /// Whether the chain's policy is `drop`.
    pub(super) drops: bool,
    pub(super) rules: Vec<Rule>,
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Rule {
    /// The nftables handle. Each entry of a verdict map is a rule with the same handle.
    pub(super) handle: u64,
    /// The options of an iptables-legacy rule, as `iptables-save` prints them.
    pub(super) text: String,
    pub(super) tests: Vec<Test>,
    pub(super) verdict: Verdict,
    pub(super) logs: bool,
    /// Whether the rule matches on a rate, a length or the payload.
    pub(super) inspects: bool,
    /// Whether the rule marks, changes, copies or queues packets.
    pub(super) alters: bool,
    /// Whether the rule looks up the route to the packet's source. Reverse path filters and
    /// flowtable offloading both do that.
    pub(super) checks_source: bool,
    /// Whether an nftables rule writes the packet mark.
    pub(super) sets_mark: bool,
    /// Whether an iptables-legacy rule matches on the output interface.
    pub(super) matches_output: bool,
    /// Whether the rule's comment is [`MARK`].
    pub(super) is_marked: bool,
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) enum Verdict {
    #[default]
    Continue,
    Accept,
    /// A drop or a reject.
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// A packet property that a rule matches on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Key {
    Family,
    Protocol,
    /// The destination port.
    Port,
    /// The source and destination ports.
    Ports,
    /// The destination port before address translation.
    OriginalPort,
    /// The address that starts at this offset in the IP header.
    Address(u32),
    /// The conntrack direction.
    Direction,
    /// The conntrack state.
    State,
    /// The conntrack state, as [`XT_STATES`].
    IptablesState,
    /// The conntrack status flags, such as `dnat`.
    Status,
    /// The name of the input or output interface.
    InterfaceName,
    InterfaceIndex,
    Other,
}

/// A range of values in the kernel's encoding.
pub(super) type Range = (Bound<Vec<u8>>, Bound<Vec<u8>>);

/// One match of a rule. It holds if the masked value is in one of the ranges.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Test {
    pub(super) key: Key,
    pub(super) mask: Option<Vec<u8>>,
    pub(super) ranges: Vec<Range>,
    pub(super) negated: bool,
    /// Whether a match on an interface is for the output interface.
    pub(super) is_output: bool,
}

impl Test {
    pub(super) const OTHER: Self =
        Self { key: Key::Other, mask: None, ranges: Vec::new(), negated: false, is_output: false };

    pub(super) fn equals(key: Key, value: &[u8], negated: bool) -> Self {
        Self { key, ranges: vec![between(value, value)], negated, ..Self::OTHER }
    }

    pub(super) fn ports(ranges: impl IntoIterator<Item = (u16, u16)>, negated: bool) -> Self {
        let ranges = ranges.into_iter();
        let ranges = ranges.map(|(low, high)| between(&low.to_be_bytes(), &high.to_be_bytes()));
        Self { key: Key::Port, ranges: ranges.collect(), negated, ..Self::OTHER }
    }

    /// Builds the match for an iptables state list, given as a union of [`XT_STATES`].
    pub(super) fn states(states: u16, negated: bool) -> Self {
        let mask = Some(states.to_ne_bytes().into());
        Self { mask, ..Self::equals(Key::IptablesState, &[0; 2], !negated) }
    }

    /// Returns whether the match holds for `value`. A shorter constant matches as a prefix.
    pub(super) fn holds(&self, value: &[u8]) -> bool {
        let mut value = value.to_vec();
        value.iter_mut().zip(self.mask.iter().flatten()).for_each(|(byte, mask)| *byte &= mask);
        if let Some(constant) = self.constants().next() {
            value.resize(constant.len(), 0);
        }
        self.ranges.iter().any(|range| range.contains(&value)) != self.negated
    }

    /// Iterates over the values that the match compares with.
    pub(super) fn constants(&self) -> impl Iterator<Item = &[u8]> {
        self.ranges.iter().flat_map(|(low, high)| [low, high]).filter_map(|bound| match bound {
            Bound::Included(value) | Bound::Excluded(value) => Some(value.as_slice()),
            Bound::Unbounded => None,
        })
    }
}

pub(super) fn between(low: &[u8], high: &[u8]) -> Range {
    (Bound::Included(low.to_vec()), Bound::Included(high.to_vec()))
}

impl Rule {
    /// Returns whether weft added the rule. Checks the match and verdict as well as the comment,
    /// because an operator's rule may have the same comment.
    pub(super) fn is_exception(&self) -> bool {
        let is_all_uplinks = |test: &Test| {
            let uplinks = Test::equals(Key::InterfaceName, HOST_PREFIX.as_bytes(), false);
            *test == Test { is_output: test.is_output, ..uplinks }
        };
        self.is_marked
            && self.verdict == Verdict::Accept
            && matches!(self.tests.as_slice(), [test] if is_all_uplinks(test))
    }
}

impl Table {
    /// Returns the rules that can run between weft's marking of a packet and its routing.
    pub(super) fn rules_after_nat_mark(&self) -> impl Iterator<Item = &Rule> {
        let bases = self.chains.iter().filter(|(_, chain)| chain.follows_nat_mark);
        let mut pending: Vec<_> = bases.map(|(name, _)| name).collect();
        let mut reached = BTreeMap::new();
        while let Some(name) = pending.pop() {
            if let Some(chain) = self.chains.get(name)
                && reached.insert(name, chain).is_none()
            {
                for rule in &chain.rules {
                    if let Verdict::Jump(next) | Verdict::Goto(next) = &rule.verdict {
                        pending.push(next);
                    }
                }
            }
        }
        reached.into_values().flat_map(|chain| &chain.rules)
    }

    /// Returns whether a rule that weft did not add matches on weft's uplinks.
    pub(super) fn mentions_uplinks(&self) -> bool {
        let rules = self.chains.values().flat_map(|chain| &chain.rules);
        let tests = rules.filter(|rule| !rule.is_exception()).flat_map(|rule| &rule.tests);
        let names = tests.filter(|test| test.key == Key::InterfaceName);
        names.flat_map(Test::constants).any(|name| name == HOST_PREFIX.as_bytes())
    }

    /// Finds where the default verdict of `chain` starts among `rules`, and whether it drops.
    ///
    /// The default verdict is the first rule that accepts or drops every packet, or the chain's
    /// policy if there is no such rule. Logging rules directly before it count as part of it,
    /// because they report the packets that it denies.
    pub(super) fn default_verdict(&self, chain: &Chain, rules: &[&Rule]) -> DefaultVerdict {
        let roles: Vec<_> = rules.iter().map(|rule| self.role(rule, MAX_DEPTH)).collect();
        let is_final = |role: &Role| matches!(role, Role::Accept | Role::Drop);
        // If the policy is `drop` and the first of several rules also drops everything, the
        // operator has locked the chain down on purpose. Treat that rule as explicit, so that weft
        // inserts nothing before it.
        let is_locked_down = chain.drops && matches!(roles[..], [Role::Drop, _, ..]);
        let first_final = roles.iter().position(is_final).unwrap_or(roles.len());
        let end = if is_locked_down { roles.len() } else { first_final };

        // Move back over the logging rules that lead up to the verdict.
        let mut position = end;
        for (index, role) in roles[..end].iter().enumerate().rev() {
            match role {
                Role::Log => position = index,
                Role::Empty => {}
                Role::Accept | Role::Drop | Role::Explicit => break,
            }
        }

        DefaultVerdict {
            position,
            drops: roles.get(end).map_or(chain.drops, |role| *role == Role::Drop),
        }
    }

    /// Classifies `rule`. An unconditional jump takes the role of the first rule in its target that
    /// does more than log. Follows at most `depth` levels of jumps.
    fn role(&self, rule: &Rule, depth: u8) -> Role {
        match &rule.verdict {
            Verdict::Continue if rule.logs => Role::Log,
            _ if !rule.tests.is_empty() => Role::Explicit,
            Verdict::Continue => Role::Empty,
            Verdict::Accept => Role::Accept,
            Verdict::Drop => Role::Drop,
            // Follow every jump except the one to `DOCKER-USER`. That chain holds the operator's
            // own rules, so it always counts as explicit.
            Verdict::Jump(name) | Verdict::Goto(name) if name != DOCKER_USER && depth > 0 => {
                let rules = self.chains.get(name).into_iter().flat_map(|chain| &chain.rules);
                let mut role = Role::Empty;
                for rule in rules {
                    match self.role(rule, depth - 1) {
                        Role::Empty => {}
                        Role::Log => role = Role::Log,
                        other => return other,
                    }
                }
                role
            }
            Verdict::Return | Verdict::Jump(_) | Verdict::Goto(_) => Role::Explicit,
        }
    }
}

pub(super) const DOCKER_USER: &str = "DOCKER-USER";

/// The treatment of packets that no explicit rule of a chain decides.
#[derive(Clone, Copy, Debug)]
pub(super) struct DefaultVerdict {
    /// The number of rules before it.
    pub(super) position: usize,
    pub(super) drops: bool,
}

/// The effect of a rule, including the chain that it jumps to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Role {
    Empty,
    Log,
    /// Accepts every packet.
    Accept,
    /// Drops every packet.
    Drop,
    /// Decides for some packets only.
    Explicit,
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let family = match self.family {
            NFPROTO_IPV4 => "ip",
            NFPROTO_IPV6 => "ip6",
            NFPROTO_NETDEV => "netdev",
            _ => "inet",
        };
        write!(f, "{family} {}", self.name)
    }
}
