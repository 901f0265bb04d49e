//! Reads, adds and deletes routing rules (`ip rule`) over rtnetlink.

use std::fmt;

use ipnet::IpNet;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    route::RouteProtocol,
    rule::{RuleAction, RuleAttribute, RuleMessage},
};
use nix::errno::Errno;

use crate::sys::{
    link::family,
    netlink::{AnyNetlink, NetlinkError, ignore_existing, ignore_missing},
};

/// The attributes of a routing rule that the data plane uses.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Rule {
    pub(crate) priority: u32,
    pub(crate) from: Option<IpNet>,
    pub(crate) to: Option<IpNet>,
    /// Whether the rule matches only the host's own packets (`iif lo`).
    pub(crate) is_local: bool,
    /// The bits that must be set in the packet mark.
    pub(crate) mark: u32,
    pub(crate) table: u32,
}

impl AnyNetlink {
    /// Returns the routing rules of `family`. The list is empty if the kernel lacks policy routing
    /// for that family, for example with `ipv6.disable=1`.
    pub(crate) fn rule_messages(
        &mut self,
        family: AddressFamily,
    ) -> Result<Vec<RuleMessage>, NetlinkError> {
        let mut request = RuleMessage::default();
        request.header.family = family;
        let messages = match self.dump(&RouteNetlinkMessage::GetRule(request)) {
            Err(error) if error.errno() == Some(Errno::EAFNOSUPPORT) => Vec::new(),
            other => other?,
        };
        let rules = messages.into_iter().filter_map(|message| match message {
            RouteNetlinkMessage::NewRule(rule) if rule.header.family == family => Some(rule),
            _ => None,
        });
        Ok(rules.collect())
    }

    /// Like [`rule_messages`](Self::rule_messages), but returns each rule as a [`Rule`].
    pub(crate) fn rules(&mut self, family: AddressFamily) -> Result<Vec<Rule>, NetlinkError> {
        Ok(self.rule_messages(family)?.iter().map(Rule::decode).collect())
    }

    /// Adds a rule. Succeeds if it already exists.
    pub(crate) fn add_rule(&mut self, rule: Rule) -> Result<(), NetlinkError> {
        let mut message = rule.encode();
        // Set the protocol to `kernel`, because systemd-networkd deletes other programs' rules that
        // have any other protocol.
        message.attributes.push(RuleAttribute::Protocol(RouteProtocol::Kernel));
        let message = RouteNetlinkMessage::NewRule(message);
        ignore_existing(self.request(message, NLM_F_CREATE | NLM_F_EXCL))
    }

    /// Deletes the oldest rule that has the attributes of `rule`. Succeeds if there is none.
    pub(crate) fn delete_rule(&mut self, rule: Rule) -> Result<(), NetlinkError> {
        ignore_missing(self.request(RouteNetlinkMessage::DelRule(rule.encode()), 0))
    }
}

impl Rule {
    fn decode(message: &RuleMessage) -> Self {
        let mut rule = Self { table: message.header.table.into(), ..Self::default() };
        for attribute in &message.attributes {
            match *attribute {
                RuleAttribute::Priority(priority) => rule.priority = priority,
                RuleAttribute::Destination(ip) => {
                    rule.to = IpNet::new(ip, message.header.dst_len).ok();
                }
                RuleAttribute::Source(ip) => {
                    rule.from = IpNet::new(ip, message.header.src_len).ok()
                }
                RuleAttribute::IifName(ref name) => rule.is_local = name == "lo",
                RuleAttribute::FwMark(mark) => rule.mark = mark,
                RuleAttribute::Table(table) => rule.table = table,
                _ => {}
            }
        }
        rule
    }

    fn encode(self) -> RuleMessage {
        let Self { priority, from, to, is_local, mark, table } = self;
        let mut message = RuleMessage::default();
        message.header.family = to.map_or(AddressFamily::Inet, |to| family(to.addr()));
        message.header.dst_len = to.map_or(0, |to| to.prefix_len());
        message.header.action = RuleAction::ToTable;

        message.attributes = vec![RuleAttribute::Priority(priority), RuleAttribute::Table(table)];
        message.attributes.extend(to.map(|to| RuleAttribute::Destination(to.network())));
        message.header.src_len = from.map_or(0, |from| from.prefix_len());
        message.attributes.extend(from.map(|from| RuleAttribute::Source(from.network())));
        if is_local {
            message.attributes.push(RuleAttribute::IifName("lo".into()));
        }
        if mark != 0 {
            message.attributes.extend([RuleAttribute::FwMark(mark), RuleAttribute::FwMask(mark)]);
        }
        message
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { priority, from, to, is_local, mark, table } = self;
        write!(f, "priority {priority}")?;
        if *is_local {
            f.write_str(" iif lo")?;
        }
        if let Some(from) = from {
            write!(f, " from {from}")?;
        }
        if let Some(to) = to {
            write!(f, " to {to}")?;
        }
        if *mark != 0 {
            write!(f, " fwmark {mark:#x}/{mark:#x}")?;
        }
        write!(f, " lookup {table}")
    }
}
