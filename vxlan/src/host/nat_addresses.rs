//! Routes weft's own connections to the NAT addresses, whatever else the host routes to their
//! range.
//!
//! A NAT address is the address under which the host sees a container or service. Each network's
//! uplink has a block of NAT addresses, and the routes to these blocks are in weft's own routing
//! table. One `ip rule` for each family selects that table, ahead of the rules of any VPN.
//!
//! Machines on the LAN or a VPN may use the IPv4 range too. Where possible, the range is *shared*
//! with them: the IPv4 rule then applies only to packets that [`marks`] has marked. The IPv6 range
//! is unique, so its rule needs no mark.

mod marks;

use std::{collections::BTreeSet, fmt};

use ipnet::IpNet;
use netlink_packet_route::{
    AddressFamily,
    route::{RouteFlags, RouteMessage},
    rule::{RuleAttribute, RuleFlags, RuleMessage},
};

pub(crate) use self::marks::{FIRST_MARK_PRIORITY, SITE_CLIENT, TO_NAT_ADDRESS};
use crate::{
    HostRules, Table,
    sys::{
        link::family,
        netlink::{InHost, Netlink, NetlinkError},
        nft::{self, Elements, KernelRules, Nft, RulesCache},
        reconcile::{KernelError, KernelTable, Pass, reconcile},
        route::towards,
        rule::Rule,
    },
    tables::uplink::UPLINK_TABLE,
};

/// The marks and routing rules of the host's NAT addresses.
#[derive(Debug, Default)]
pub(crate) struct NatRouting {
    known: RulesCache,
    ranges: Vec<IpNet>,
    /// Whether the marks are loaded, and no other program's rules conflict with them.
    may_share: bool,
    /// The address in the IPv4 range to which the last probe found no route, if any.
    gap: Option<IpNet>,
    /// Whether the host's other traffic to the IPv4 range takes its usual route.
    pub(crate) is_shared: bool,
    /// The routing rules for the host's own connections to containers, whose routes share the
    /// uplinks' table. These rules are installed at the same priority as the NAT range's rule.
    pub(crate) container_rules: BTreeSet<Rule>,
}

impl NatRouting {
    /// Installs the packet marking rules and routing rules for the NAT ranges of `host`. Set
    /// `is_mark_defeated` if another firewall ignores or overwrites the mark. The routing rules
    /// then also match unmarked packets.
    pub(crate) fn reconcile(
        &mut self,
        nft: &mut Nft,
        netlink: &mut Netlink<InHost>,
        host: &HostRules,
        is_mark_defeated: bool,
    ) -> Pass {
        self.ranges.clone_from(&host.uplink_pools.nat_ranges);
        // Hide the mark from routing if it would break another program's routing rule. A read error
        // is ignored here, because the second read below reports it.
        let rules = netlink.rule_messages(AddressFamily::Inet);
        let hides_mark = rules.is_ok_and(|rules| rules.iter().any(compares_mark));

        // Load the marking rules first, because the routing rules may rely on the mark.
        let ruleset = self.range_v4().map(|range| marks::rules(range, host, hides_mark));
        let elements = Elements::new();
        let desired = ruleset.as_ref().map(|ruleset| (ruleset, &elements));
        let tables = [marks::TABLE].into();
        let mut kernel = KernelRules { nft, known: &mut self.known, tables, desired };
        let mut pass = reconcile(&mut kernel, |held| nft::plan(desired, held, &[]));

        self.may_share = pass.errors.is_empty() && !is_mark_defeated && !hides_mark;
        (self.is_shared, self.gap) = self.probe(netlink);
        let plan = |actual: &_| plan(&self.ranges, self.is_shared, &self.container_rules, actual);
        pass.join(reconcile(&mut KernelRouting(netlink), plan));
        pass
    }

    /// Returns whether the host has gained or lost its own route to the range since the last pass.
    pub(crate) fn poll(&self, netlink: &mut Netlink<InHost>) -> bool {
        self.probe(netlink).0 != self.is_shared
    }

    /// Returns whether the IPv4 range can be shared with the host's other traffic. If a missing
    /// route prevents that, also returns the probed address. A failed lookup keeps the last result.
    ///
    /// The kernel routes the host's own replies before they are marked, and drops them if it finds
    /// no route. The range can therefore be shared only if unmarked packets have a route to every
    /// part of it, such as the default route.
    fn probe(&self, netlink: &mut Netlink<InHost>) -> (bool, Option<IpNet>) {
        if !self.may_share {
            return (false, None);
        }
        let Some(range) = self.range_v4() else { return (false, None) };

        // Split the range into at most 256 blocks, but not below a /24. Probe the last address of
        // each.
        let block_len = (range.prefix_len() + 8).min(24).max(range.prefix_len());
        let blocks = range.subnets(block_len).into_iter().flatten();
        let probes: Vec<IpNet> = blocks.map(|block| block.broadcast().into()).collect();

        let mut has_route = false;
        // Start with the last blocks, which are the least likely to be in use.
        for probe in probes.into_iter().rev() {
            match table_towards(netlink, probe) {
                Err(_) => return (self.is_shared, self.gap),
                Ok(None) => return (false, Some(probe)),
                // weft's own route now hides the known gap, so assume that the gap is still there.
                Ok(Some(UPLINK_TABLE)) if self.gap == Some(probe) => return (false, self.gap),
                Ok(Some(table)) => has_route |= table != UPLINK_TABLE,
            }
        }
        (has_route, None)
    }

    fn range_v4(&self) -> Option<IpNet> {
        self.ranges.iter().copied().find(|range| range.addr().is_ipv4())
    }
}

/// Returns the table that has the route for unmarked packets to `to`.
fn table_towards(netlink: &mut Netlink<InHost>, to: IpNet) -> Result<Option<u32>, NetlinkError> {
    let mut request = towards(RouteMessage::default(), to, None);
    request.header.flags = RouteFlags::LookupTable;
    Ok(netlink.look_up(request)?.map(|route| route.table))
}

/// Returns whether `rule` is another program's, and stops matching once a packet has
/// [`TO_NAT_ADDRESS`]. With `src_valid_mark`, the reverse path filter would then drop the packet.
fn compares_mark(rule: &RuleMessage) -> bool {
    let covers = |attribute: &_| matches!(attribute, RuleAttribute::FwMask(mask) if mask & TO_NAT_ADDRESS != 0);
    rule.attributes.iter().any(covers)
        && !rule.header.flags.contains(RuleFlags::Invert)
        && !rule.attributes.contains(&RuleAttribute::Table(UPLINK_TABLE))
}

/// The routing rules of each family.
type Rules = [(AddressFamily, Vec<Rule>); 2];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum RuleOp {
    Add(Rule),
    Remove(Rule),
}

/// Plans the `ip rule` changes that place weft's rules directly before those of other programs.
/// weft has one rule for each NAT range in `ranges`, followed by `container_rules`.
///
/// No fixed priority would keep weft first, because the kernel inserts a rule without a priority,
/// such as wg-quick's, before the first existing rule. A very low number would also overtake the
/// rules that the operator adds later.
fn plan(
    ranges: &[IpNet],
    is_shared: bool,
    container_rules: &BTreeSet<Rule>,
    actual: &Rules,
) -> Vec<RuleOp> {
    let mut ops = Vec::new();
    for (rule_family, rules) in actual {
        let (installed, foreign): (BTreeSet<Rule>, BTreeSet<Rule>) =
            rules.iter().partition(|rule| rule.table == UPLINK_TABLE);

        // If the IPv4 range is shared, only packets that weft has marked may match.
        let mark =
            if is_shared && *rule_family == AddressFamily::Inet { TO_NAT_ADDRESS } else { 0 };
        let wanted: Vec<Rule> = match priority_before(&foreign) {
            Some(priority) => ranges
                .iter()
                .map(|range| Rule {
                    to: Some(*range),
                    mark,
                    table: UPLINK_TABLE,
                    ..Rule::default()
                })
                .chain(container_rules.iter().copied())
                .filter(|rule| rule.to.is_some_and(|to| family(to.addr()) == *rule_family))
                .map(|rule| Rule { priority, ..rule })
                .collect(),
            None => Vec::new(),
        };

        let missing = wanted.iter().copied().filter(|rule| !installed.contains(rule));
        ops.extend(missing.map(RuleOp::Add));
        let stale = installed.into_iter().filter(|rule| !wanted.contains(rule));
        ops.extend(stale.map(RuleOp::Remove));
    }
    ops
}

/// Returns the priority directly before the first of the `foreign` rules, apart from the kernel's
/// `local` rule at priority 0. Returns `None` if there is no such rule, which happens only if the
/// address family is disabled.
fn priority_before(foreign: &BTreeSet<Rule>) -> Option<u32> {
    // The set is sorted by priority.
    let first = foreign.iter().find(|rule| rule.priority > 0)?;
    Some(first.priority - 1)
}

/// The [`KernelTable`] for the host's routing rules.
struct KernelRouting<'a>(&'a mut Netlink<InHost>);

impl KernelTable for KernelRouting<'_> {
    const TABLE: Table = Table::Rules;
    type State = Rules;
    type Op = RuleOp;

    fn read(&mut self) -> Result<Rules, KernelError> {
        let v4 = AddressFamily::Inet;
        let v6 = AddressFamily::Inet6;
        Ok([(v4, self.0.rules(v4)?), (v6, self.0.rules(v6)?)])
    }

    fn apply(&mut self, ops: &[RuleOp]) -> Vec<Result<(), KernelError>> {
        let apply = |op: &RuleOp| match *op {
            RuleOp::Add(rule) => Ok(self.0.add_rule(rule)?),
            RuleOp::Remove(rule) => Ok(self.0.delete_rule(rule)?),
        };
        ops.iter().map(apply).collect()
    }
}

impl fmt::Display for RuleOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add(rule) => write!(f, "rule add {rule}"),
            Self::Remove(rule) => write!(f, "rule del {rule}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_stays_directly_before_all_others() {
        let range: IpNet = "10.119.0.0/16".parse().unwrap();
        let other = |priority| Rule { priority, table: 254, ..Rule::default() };
        let own =
            |priority, mark| Rule { to: Some(range), mark, table: UPLINK_TABLE, ..other(priority) };
        let ops = |ranges: &[IpNet], rules: &[Rule]| {
            let rules = [&[other(0), other(32766)], rules].concat();
            let found = [(AddressFamily::Inet, rules), (AddressFamily::Inet6, Vec::new())];
            plan(ranges, true, &BTreeSet::new(), &found)
        };
        let (usual, early) = (own(32765, TO_NAT_ADDRESS), own(5269, TO_NAT_ADDRESS));
        let ipv6 = "fd00::/64".parse().unwrap();
        assert_eq!(ops(&[range, ipv6], &[]), [RuleOp::Add(usual)]);
        assert_eq!(ops(&[range], &[usual]), []);
        assert_eq!(
            ops(&[range], &[usual, other(5270)]),
            [RuleOp::Add(early), RuleOp::Remove(usual)]
        );
        assert_eq!(ops(&[range], &[early]), [RuleOp::Add(usual), RuleOp::Remove(early)]);
        let unmarked = own(32765, 0);
        assert_eq!(ops(&[range], &[unmarked]), [RuleOp::Add(usual), RuleOp::Remove(unmarked)]);
        assert_eq!(ops(&[], &[usual]), [RuleOp::Remove(usual)]);
    }
}
