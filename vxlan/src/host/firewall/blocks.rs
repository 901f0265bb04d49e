//! Finds the rules of other firewalls that drop all egress of a network, or all connections to a
//! published port.
//!
//! The search simulates a connection's first packet and its reply in each base chain. The remote
//! address is left unknown, and traffic counts as blocked only if no path through the rules accepts
//! it. A rule that bans or allows only certain remote addresses is therefore not reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use weft_desired::{Desired, FirewallBlocks, FirewallRule, HostPort, Uplink};
use weft_model::{CollectTree as _, Family, NetworkId, Protocol};

use super::{
    firewalld, legacy,
    ports::{DroppedBy, Matcher, dropping_rule},
    ruleset::{Chain, Key, Rule, STATE_NEW, Table, Test, XT_DNAT, XT_SNAT},
};
use crate::{
    sys::nft::{nfproto, protocol_number, uapi::*},
    tables::uplink::host_name,
};

/// The connections that pass the host's firewall.
#[derive(Debug, Default, Eq, PartialEq)]
pub(crate) struct Traffic {
    /// Each published port with its DNAT target and that target's network. `None` for a port that
    /// the agent proxies.
    ports: BTreeMap<HostPort, Option<(SocketAddr, Option<NetworkId>)>>,
    /// The source address of each network's egress.
    egress: BTreeMap<NetworkId, IpAddr>,
    /// The interfaces that lead to other hosts.
    outside: BTreeSet<String>,
}

impl Traffic {
    /// Collects the published ports and egress of `desired`. IPv6 is included only where there is
    /// no IPv4, because many hosts have no IPv6 connectivity and drop it on purpose.
    pub(crate) fn of(desired: &Desired, outside: &BTreeSet<String>) -> Self {
        let mut egress = BTreeMap::new();
        for (network, ip) in egress_sources(desired) {
            egress.entry(network).or_insert(ip);
        }

        let mut networks = BTreeMap::new();
        for (id, balance) in &desired.services.networks {
            networks.extend(balance.frontends.keys().map(|frontend| (frontend.ip, *id)));
        }

        let publish = &desired.services.host;
        let mut ports = BTreeMap::new();
        for (port, target) in &publish.ports {
            ports.insert(*port, Some((*target, networks.get(&target.ip()).copied())));
        }
        ports.extend(publish.proxies.keys().map(|port| (*port, None)));

        let v4 = ports.keys().filter(|at| at.family == Family::V4);
        let v4: BTreeSet<_> = v4.map(|at| (at.protocol, at.port)).collect_tree();
        ports.retain(|at, _| {
            let duplicates_ipv4 = at.family != Family::V4 && v4.contains(&(at.protocol, at.port));
            !at.address().is_loopback() && !duplicates_ipv4
        });
        Self { ports, egress, outside: outside.clone() }
    }

    /// Returns the published ports and the egress that `tables` block, each with the responsible
    /// rule. `is_settled` is whether the last firewall pass had no errors and changed nothing.
    pub(super) fn blocks<'a>(
        &self,
        tables: impl Iterator<Item = &'a Table>,
        is_settled: bool,
    ) -> FirewallBlocks {
        let filters: Vec<_> = tables.flat_map(|table| Filter::all(table, is_settled)).collect();
        let mut blocks = FirewallBlocks::default();

        for (&port, target) in &self.ports {
            let (kind, network) = match *target {
                Some((to, network)) => (Kind::Published(port, to), network),
                None => (Kind::Proxied(port), None),
            };
            if let Some(rule) =
                self.blocking_rule(&filters, &[port.protocol], port.family, kind, network)
            {
                blocks.ports.insert(port, rule);
            }
        }

        for (&network, &ip) in &self.egress {
            let protocols = [Protocol::Tcp, Protocol::Udp];
            if let Some(rule) = self.blocking_rule(
                &filters,
                &protocols,
                Family::of(ip),
                Kind::Egress(ip),
                Some(network),
            ) {
                blocks.egress.insert(network, rule);
            }
        }
        blocks
    }

    /// Returns the first responsible rule if `filters` drop all `protocols` on every outside
    /// interface.
    fn blocking_rule(
        &self,
        filters: &[Filter<'_>],
        protocols: &[Protocol],
        family: Family,
        kind: Kind,
        network: Option<NetworkId>,
    ) -> Option<FirewallRule> {
        let uplink = network.map(host_name);
        let mut first = None;
        for outside in &self.outside {
            for &protocol in protocols {
                let flow = Flow { family, protocol, kind, outside, uplink: uplink.as_deref() };
                // If one flow passes every filter, the traffic is not blocked.
                let rule = filters.iter().find_map(|filter| filter.drops(flow))?;
                first.get_or_insert(rule);
            }
        }
        first
    }
}

/// Returns a sample source address for each network's egress, as the host sees it, IPv4 before
/// IPv6. The sample is the NAT address of the network's gateway, which a rule for a single
/// container does not match. A network without NAT addresses uses the address of its end of the
/// uplink.
pub(crate) fn egress_sources(desired: &Desired) -> impl Iterator<Item = (NetworkId, IpAddr)> {
    let pools = &desired.host.uplink_pools;
    let networks = desired.networks.values().filter(|network| !network.internal);
    networks.flat_map(move |network| {
        let blocks = pools.blocks_of(network);
        let ends = network.uplink.iter().flat_map(|Uplink { v4, v6 }| {
            [v4.map(|pair| IpAddr::V4(pair.network)), v6.map(|pair| IpAddr::V6(pair.network))]
        });
        ends.flatten().map(move |end| {
            let block = blocks.iter().find(|block| block.via == end);
            let gateway =
                network.gateways.iter().find(|gateway| gateway.ip.is_ipv4() == end.is_ipv4());
            let nat_address = block
                .zip(gateway)
                .and_then(|(block, gateway)| block.starting_at(gateway.ip).next());
            (network.id, nat_address.unwrap_or(end))
        })
    })
}

/// A base chain of another firewall, prepared for evaluation as if weft had already added its
/// exceptions, which accept the uplinks' traffic.
struct Filter<'a> {
    table: &'a Table,
    name: &'a str,
    hook: u32,
    priority: i32,
    rules: Vec<&'a Rule>,
    /// Whether the policy is `drop`.
    drops: bool,
}

impl<'a> Filter<'a> {
    fn all(table: &'a Table, is_settled: bool) -> impl Iterator<Item = Self> {
        table
            .chains
            .iter()
            .filter_map(move |(name, chain)| Self::of(table, name, chain, is_settled))
    }

    /// Prepares `chain` for evaluation. Returns `None` if it is not a base chain, cannot drop
    /// anything, or is in a managed table that has not settled.
    fn of(table: &'a Table, name: &'a str, chain: &'a Chain, is_settled: bool) -> Option<Self> {
        let (hook, priority) = chain.stage?;
        let mut rules: Vec<_> = chain.rules.iter().collect();
        let mut drops = chain.drops;

        if table.is_owned || table.name.starts_with(firewalld::TABLE) {
            // Skip a table that the pass is about to change, or already reports as a problem.
            if !is_settled {
                return None;
            }
        } else if chain.hook == Some(NF_INET_FORWARD) {
            // Ignore the default verdict, because weft's exceptions accept its traffic just before
            // that point.
            rules.retain(|rule| !rule.is_exception());
            rules.truncate(table.default_verdict(chain, &rules).position);
            drops = false;
        }
        (drops || !rules.is_empty()).then_some(Self { table, name, hook, priority, rules, drops })
    }

    /// Returns the rule that drops the flow's first packet, or the reply to it.
    fn drops(&self, flow: Flow<'_>) -> Option<FirewallRule> {
        let Self { table, hook, priority, .. } = *self;
        // Check only the request of a proxied flow, but the request and reply of a forwarded one.
        let is_reply_cases: &[bool] = match (flow.kind, hook) {
            _ if ![nfproto(flow.family), NFPROTO_INET].contains(&table.family) => &[],
            (Kind::Proxied(_), PREROUTING | NF_INET_LOCAL_IN) => &[false],
            (Kind::Proxied(_), _) => &[],
            (_, PREROUTING | NF_INET_FORWARD | POSTROUTING) => &[false, true],
            _ => &[],
        };

        let cause = is_reply_cases.iter().find_map(|&is_reply| {
            dropping_rule(table, &self.rules, self.drops, Packet { flow, is_reply, hook, priority })
        })?;
        Some(match cause {
            DroppedBy::Rule(rule) => self.describe(Some(rule)),
            DroppedBy::Policy => self.describe(None),
        })
    }

    /// Returns the name of the chain that contains `rule`, which may be the target of a jump.
    fn chain_of(&self, rule: &Rule) -> &'a str {
        for (name, chain) in &self.table.chains {
            if chain.rules.iter().any(|listed| std::ptr::eq(listed, rule)) {
                return name;
            }
        }
        self.name
    }

    /// Describes `rule` for the operator, with a command that deletes it if that is advisable.
    /// `None` stands for the chain's policy.
    fn describe(&self, rule: Option<&Rule>) -> FirewallRule {
        let table = self.table;
        let program = legacy::program(table.family);
        let chain = rule.map_or(self.name, |rule| self.chain_of(rule));

        let (text, delete) = match rule {
            None => ("the policy".into(), None),
            Some(Rule { text, .. }) if table.is_legacy => {
                (format!("the rule \"{text}\""), Some(format!("{program} -D {chain} {text}")))
            }
            Some(Rule { handle, .. }) => (
                format!("the rule with handle {handle}"),
                Some(format!("nft delete rule {table} {chain} handle {handle}")),
            ),
        };

        // Do not suggest deleting the default verdict of an input chain, which would open every
        // port.
        let is_default = rule
            .is_some_and(|rule| rule.tests.iter().all(|test| test.key != Key::Port))
            && self.hook == NF_INET_LOCAL_IN;
        // Do not suggest editing a table that another program manages.
        let is_managed = table.is_owned || table.name.starts_with(firewalld::TABLE);

        FirewallRule {
            table: if table.is_legacy {
                format!("{program} table {}", table.name)
            } else {
                format!("nftables table {table}")
            },
            chain: chain.into(),
            rule: text,
            delete: if is_default || is_managed { None } else { delete },
        }
    }
}

/// A connection between an unknown remote address and this host or one of its networks.
#[derive(Clone, Copy, Debug)]
struct Flow<'a> {
    family: Family,
    protocol: Protocol,
    kind: Kind,
    outside: &'a str,
    uplink: Option<&'a str>,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    /// To a host port that DNAT translates to the given address.
    Published(HostPort, SocketAddr),
    /// To a host port on which the agent listens.
    Proxied(HostPort),
    /// From the given address, which is masqueraded.
    Egress(IpAddr),
}

/// The first packet of one direction of a flow, as a base chain sees it.
#[derive(Clone, Copy, Debug)]
struct Packet<'a> {
    flow: Flow<'a>,
    is_reply: bool,
    hook: u32,
    priority: i32,
}

impl Packet<'_> {
    /// Returns whether the packet comes from outside the host.
    fn is_inbound(self) -> bool {
        match self.flow.kind {
            Kind::Egress(_) => self.is_reply,
            Kind::Published(..) | Kind::Proxied(_) => !self.is_reply,
        }
    }

    /// Returns the address and port of the flow's local end, where they are known.
    fn local(self) -> (Option<IpAddr>, Option<u16>) {
        let stage = (self.hook, self.priority);
        // The packet has the host's address on one side of the NAT hook, and the network's on the
        // other. A chain with NAT's own priority may see either, so neither is assumed.
        let (has_host_address, has_network_address) = if self.is_inbound() {
            (stage < (PREROUTING, DSTNAT), stage > (PREROUTING, DSTNAT))
        } else {
            (false, stage < (POSTROUTING, SRCNAT))
        };

        match self.flow.kind {
            Kind::Published(_, to) if has_network_address => (Some(to.ip()), Some(to.port())),
            Kind::Published(at, _) if has_host_address => (at.ip, Some(at.port)),
            Kind::Proxied(at) => (at.ip, Some(at.port)),
            Kind::Egress(ip) if has_network_address => (Some(ip), None),
            Kind::Published(..) | Kind::Egress(_) => (None, None),
        }
    }

    /// Returns the address at `offset` in the IP header, if that field holds the flow's local end.
    /// That is the source of an outbound packet, or the destination of an inbound one.
    fn address(self, offset: u32) -> Option<Vec<u8>> {
        match (self.local().0?, offset, self.is_inbound()) {
            (IpAddr::V4(ip), 12, false) | (IpAddr::V4(ip), 16, true) => Some(ip.octets().into()),
            (IpAddr::V6(ip), 8, false) | (IpAddr::V6(ip), 24, true) => Some(ip.octets().into()),
            _ => None,
        }
    }

    /// Returns the conntrack state and NAT flags, in the encoding of iptables. Returns `None` in a
    /// chain that runs before conntrack.
    fn state(self) -> Option<u16> {
        let stage = (self.hook, self.priority);
        let nat = match self.flow.kind {
            Kind::Published(..) if self.is_reply || stage > (PREROUTING, DSTNAT) => XT_DNAT,
            Kind::Egress(_) if self.is_reply || stage > (POSTROUTING, SRCNAT) => XT_SNAT,
            Kind::Published(..) | Kind::Egress(_) | Kind::Proxied(_) => 0,
        };
        let state = if self.is_reply { STATE_ESTABLISHED } else { STATE_NEW };
        (stage > (PREROUTING, CONNTRACK)).then_some(state as u16 | nat)
    }

    /// Returns the destination port before DNAT. It is unknown for egress, and before conntrack.
    fn original_port(self) -> Option<u16> {
        match self.flow.kind {
            Kind::Published(at, _) | Kind::Proxied(at) if self.state().is_some() => Some(at.port),
            _ => None,
        }
    }

    /// Returns the name of the interface on which the packet arrived, if it is known at this hook.
    fn input_interface(&self) -> Option<&str> {
        if self.hook == POSTROUTING {
            return None;
        }
        if self.is_inbound() { Some(self.flow.outside) } else { self.flow.uplink }
    }

    /// Returns the name of the interface on which the packet leaves, if it is known at this hook.
    fn output_interface(&self) -> Option<&str> {
        if !matches!(self.hook, NF_INET_FORWARD | POSTROUTING) {
            return None;
        }
        if self.is_inbound() { self.flow.uplink } else { Some(self.flow.outside) }
    }
}

impl Matcher for Packet<'_> {
    /// Returns whether the packet satisfies `test`, or `None` if the tested value is unknown.
    fn passes(self, test: &Test) -> Option<bool> {
        // Tests on the conntrack status and on interface indexes can be answered only in these two
        // common forms: `ct status dnat`, and `iif lo` or `oif lo`.
        let tests_only_dnat = test.mask.as_deref() == Some(&IPS_DST_NAT.to_ne_bytes()[..]);
        let tests_only_loopback = || test.constants().all(|index| index == LOOPBACK.to_ne_bytes());

        Some(match test.key {
            // Packet headers.
            Key::Family => test.holds(&[nfproto(self.flow.family)]),
            Key::Protocol => test.holds(&[protocol_number(self.flow.protocol)]),
            Key::Address(offset) => test.holds(&self.address(offset)?),
            Key::Port if self.is_inbound() => {
                let (_, port) = self.local();
                test.holds(&port?.to_be_bytes())
            }

            // Conntrack.
            Key::OriginalPort => test.holds(&self.original_port()?.to_be_bytes()),
            Key::Direction if self.state().is_some() => test.holds(&[self.is_reply.into()]),
            Key::IptablesState => test.holds(&self.state()?.to_ne_bytes()),
            Key::State => {
                let without_nat_flags = self.state()? & !(XT_DNAT | XT_SNAT);
                test.holds(&u32::from(without_nat_flags).to_ne_bytes())
            }
            Key::Status if tests_only_dnat => {
                let status = if self.state()? & XT_DNAT == 0 { 0 } else { IPS_DST_NAT };
                test.holds(&status.to_ne_bytes())
            }

            // Interfaces. Their indexes are unknown, but neither interface is `lo`.
            Key::InterfaceName if test.is_output => test.holds(self.output_interface()?.as_bytes()),
            Key::InterfaceName => test.holds(self.input_interface()?.as_bytes()),
            Key::InterfaceIndex if tests_only_loopback() => test.negated,

            Key::Port
            | Key::Ports
            | Key::Direction
            | Key::Status
            | Key::InterfaceIndex
            | Key::Other => return None,
        })
    }
}

const PREROUTING: u32 = libc::NF_INET_PRE_ROUTING as u32;
const POSTROUTING: u32 = libc::NF_INET_POST_ROUTING as u32;
/// The hook priorities of connection tracking and address translation.
const CONNTRACK: i32 = libc::NF_IP_PRI_CONNTRACK;
const DSTNAT: i32 = libc::NF_IP_PRI_NAT_DST;
const SRCNAT: i32 = libc::NF_IP_PRI_NAT_SRC;
/// The state bit of an established connection, in both nftables and iptables.
const STATE_ESTABLISHED: u32 = 2;
const IPS_DST_NAT: u32 = 1 << 5;
const LOOPBACK: u32 = 1;

#[cfg(test)]
mod tests {
    use std::thread;

    use nix::sched::{CloneFlags, unshare};

    use super::{
        super::{nftables, run},
        *,
    };
    use crate::{Namespace, sys::nft::Netfilter};

    /// Runs `commands` in a new namespace, and returns the blocked traffic: the published port
    /// 8080, the proxied port 443 and egress. Also checks that the suggested commands lift the
    /// blocks.
    fn blocked(commands: &str) -> String {
        let network = NetworkId::new([7; 16]);
        let at = |port| HostPort { ip: None, family: Family::V4, protocol: Protocol::Tcp, port };
        let target: SocketAddr = "169.254.192.1:4711".parse().unwrap();
        let traffic = Traffic {
            ports: [(at(8080), Some((target, Some(network)))), (at(443), None)].into(),
            egress: [(network, target.ip())].into(),
            outside: ["eth0".into(), "eth1".into()].into(),
        };
        let assess = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let host = Namespace::current().unwrap();
            let after = |commands: &str| {
                run("sh", &["-ec", commands], "").unwrap();
                let mut tables = nftables::read(&mut Netfilter::open(&host).unwrap()).unwrap();
                tables.extend(legacy::read(&host).unwrap());
                traffic.blocks(tables.iter(), true)
            };
            let FirewallBlocks { ports, egress } = after(commands);
            let rule = ports.values().chain(egress.values()).next();
            if let Some(delete) = rule.and_then(|rule| rule.delete.as_ref()) {
                assert_eq!(after(delete), FirewallBlocks::default(), "{delete}");
            }
            let ports = ports.keys().map(|at| at.port.to_string());
            ports.chain(egress.keys().map(|_| "egress".into())).collect::<Vec<_>>().join(" ")
        };
        thread::scope(|scope| scope.spawn(assess).join().unwrap())
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn nftables_blocks_are_found() {
        for (hook, rules, expected) in [
            ("forward priority 0", "policy drop", ""),
            ("forward priority 0", "ct state invalid drop; reject", ""),
            ("forward priority 0", "iifname \"wfu*\" drop", "8080 egress"),
            ("forward priority 0", "oifname \"wfu*\" drop", "8080 egress"),
            ("forward priority 0", "ct state established accept; iifname \"wfu*\" drop", "egress"),
            ("forward priority 0", "ct status dnat drop", "8080"),
            ("forward priority 0", "meta l4proto tcp ct original proto-dst 8080 reject", "8080"),
            ("forward priority 0", "tcp dport 8080 drop", ""),
            ("forward priority 0", "ip saddr 169.254.0.0/16 drop", "8080 egress"),
            ("forward priority 0", "ip daddr { 10.0.0.0/8, 169.254.0.0/16 } drop", "8080 egress"),
            ("forward priority 0", "ip saddr 192.0.2.0/24 drop; ip daddr 192.0.2.1 drop", ""),
            (
                "forward priority 0",
                "ip saddr 192.0.2.0/24 accept; ct status dnat ct state new drop",
                "",
            ),
            ("forward priority 0", "iifname eth0 drop", ""),
            ("forward priority 0", "iifname \"eth*\" ct state new drop", "8080"),
            ("forward priority 0", "oifname \"wfu*\" limit rate over 9/second drop", ""),
            ("forward priority 0", "meta nfproto ipv6 drop", ""),
            ("prerouting priority raw", "tcp dport 8080 drop", "8080"),
            ("prerouting priority -160", "tcp dport { 443, 8080 } drop", "443 8080"),
            ("prerouting priority -160", "tcp dport 8080 ip saddr != 192.0.2.0/24 drop", ""),
            ("prerouting priority 0", "tcp dport 8080 drop", ""),
            ("postrouting priority 0", "oifname \"wfu*\" ct state new drop", "8080"),
            ("input priority 0", "policy drop; iif lo accept; ct state established accept", "443"),
            ("input priority 0", "policy drop; tcp dport 443 accept", ""),
        ] {
            let commands = format!(
                "nft 'table inet fw {{ chain c {{ type filter hook {hook}; {rules}; }}; }}'"
            );
            assert_eq!(blocked(&commands), expected, "{hook}: {rules}");
        }
        let user = "nft 'table inet weft-user { chain c { type filter hook forward priority 0; drop; }; }'";
        assert_eq!(blocked(user), "8080 egress");
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn iptables_blocks_are_found() {
        for (rules, expected) in [
            ("-j RETURN", ""),
            ("-j DROP", "8080 egress"),
            ("-i wfu+ -m conntrack --ctstate NEW -m comment --comment 'a b' -j REJECT", "egress"),
            ("-m conntrack --ctstate DNAT -j DROP", "8080"),
            ("-m conntrack --ctstate DNAT,ESTABLISHED -j RETURN; -o wfu+ -j DROP", ""),
            ("-p tcp -m conntrack --ctorigdstport 8080 --ctdir ORIGINAL -j DROP", "8080"),
            ("-m conntrack --ctstate NEW --ctorigsrc 192.0.2.1 -j DROP", ""),
            ("-p tcp --dport 4711 -j DROP", "8080"),
            ("-p tcp --dport 25 -j DROP; -p udp -j DROP", ""),
            ("-s 169.254.128.0/17 -j DROP", "8080 egress"),
            ("-s 192.0.2.1 -j DROP; -i eth+ ! -s 192.0.2.0/24 -j DROP", ""),
        ] {
            for program in ["iptables-nft", "iptables-legacy"] {
                let rules = rules.split("; ").map(|rule| format!("-A DOCKER-USER {rule}"));
                let docker = ["-N DOCKER-USER", "-A FORWARD -j DOCKER-USER", "-P FORWARD DROP"];
                let all = docker.into_iter().map(String::from).chain(rules);
                let commands: Vec<_> = all.map(|command| format!("{program} {command}")).collect();
                assert_eq!(blocked(&commands.join("; ")), expected, "{commands:?}");
            }
        }
    }
}
