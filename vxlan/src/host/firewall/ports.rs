//! Evaluates other firewalls' input and output chains for the cluster's UDP ports, and builds the
//! commands that open them.

use std::{collections::BTreeSet, net::IpAddr};

use weft_model::{CollectTree as _, VtepAddr};

use super::{
    firewalld, legacy, nftables,
    ruleset::{
        Chain, Key, MAX_DEPTH, Rule, STATE_NEW, STATE_UNTRACKED, Table, Test, Verdict, XT_NEW,
        XT_UNTRACKED,
    },
    run,
};
use crate::{
    HostRules, KernelError, Namespace,
    sys::{
        netlink::Netlink,
        nft::{Netfilter, uapi::*},
    },
};

/// The chains to which `ufw allow` adds its rules.
const UFW_RULES: [&str; 4] =
    ["ufw-user-input", "ufw-user-output", "ufw6-user-input", "ufw6-user-output"];

/// A firewall chain that denies some UDP traffic from or to other hosts.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PortFilter {
    /// The firewall's name, such as `ufw` or `nftables chain inet filter input`.
    pub firewall: String,
    /// Whether the chain filters outgoing packets.
    pub outbound: bool,
    /// The ports for which the chain has no accept rule.
    pub closed: BTreeSet<u16>,
    /// The ports in `closed` that a more general rule, such as one for a subnet, may accept.
    pub uncertain: BTreeSet<u16>,
    /// Shell commands that open the `closed` ports, each with the command that reverts it.
    pub commands: Vec<(String, String)>,
    /// Whether the effect of the commands survives a reboot.
    pub persistent: bool,
}

/// An explicit rule that drops a port before the rule of [`PortFilter::commands`] could accept it.
/// Only the operator may override it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct PortDenial {
    /// The command that inserts an accept rule before the denying rule. `None` for ufw and
    /// firewalld. The command leaves out the [uncertain](PortFilter::uncertain) ports, because the
    /// operator may have opened those to the other hosts only.
    pub command: Option<String>,
}

impl PortFilter {
    /// Evaluates the firewalls in `host` for UDP `ports` on the underlay interface `ifname`, which
    /// has the address `vtep`. Returns each chain with its explicit denial.
    ///
    /// With a `peer`, evaluates only the packets from that address, and the commands admit no other.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn find(
        host: &Namespace,
        vtep: VtepAddr,
        ifname: &str,
        ports: &BTreeSet<u16>,
        vxlan_port: u16,
        peer: Option<IpAddr>,
    ) -> Result<Vec<(Self, Option<PortDenial>)>, KernelError> {
        let mut tables = nftables::read(&mut Netfilter::open(host)?)?;
        tables.extend(legacy::read(host)?);
        let interface = Some((ifname, Netlink::in_host(host)?.index(ifname)?));

        let vxlan_port = Some(vxlan_port);
        let packet = Packet { interface, source: peer, vxlan_port, ..Packet::new(family(vtep)) };
        let filters = tables.iter().flat_map(|table| {
            let chains = host_chains(table, packet.family)
                .filter(move |(_, chain)| peer.is_none() || chain.hook == Some(NF_INET_LOCAL_IN));
            chains.filter_map(move |(name, chain)| Self::of(table, name, chain, packet, ports))
        });
        Ok(filters.collect())
    }

    /// Evaluates one chain for `ports`, and builds the commands that open the closed ones. Returns
    /// `None` if the chain accepts those ports, and also the ports that no rule names.
    fn of(
        table: &Table,
        name: &str,
        chain: &Chain,
        packet: Packet<'_>,
        ports: &BTreeSet<u16>,
    ) -> Option<(Self, Option<PortDenial>)> {
        let certainly_closed = ports_with(Access::Closed, table, chain, packet, ports);
        let uncertain = ports_with(Access::Uncertain, table, chain, packet, ports);
        let closed: BTreeSet<u16> = certainly_closed.union(&uncertain).copied().collect_tree();
        // Use port 0 to test how the chain treats ports that no rule names.
        if closed.is_empty() && access(table, chain, Packet { port: 0, ..packet }) == Access::Open {
            return None;
        }

        let outbound = chain.hook == Some(NF_INET_LOCAL_OUT);
        let blocked: Vec<_> = closed.iter().map(|&port| Packet { port, ..packet }).collect();
        let Remedy { firewall, commands, persistent, denial } = if table.name == firewalld::TABLE {
            Remedy {
                firewall: "firewalld".into(),
                commands: firewalld_commands(table, packet, &closed),
                persistent: true,
                denial: explicit_denial(table, chain, &blocked),
            }
        } else if evaluate(table, chain, packet).reaches_ufw {
            Remedy {
                firewall: "ufw".into(),
                commands: ufw_commands(outbound, &closed, packet.source),
                persistent: true,
                denial: explicit_denial(table, chain, &blocked),
            }
        } else {
            insert_accept_rule(table, name, chain, &blocked, &certainly_closed, packet.source)
        };

        let commands = if closed.is_empty() { Vec::new() } else { commands };
        Some((Self { firewall, outbound, closed, uncertain, commands, persistent }, denial))
    }
}

/// The commands that open ports in one firewall, and any explicit rule that would defeat them.
struct Remedy {
    firewall: String,
    commands: Vec<(String, String)>,
    persistent: bool,
    denial: Option<PortDenial>,
}

/// Builds the remedy for plain nftables or iptables: a rule that accepts the `blocked` packets,
/// directly before the chain's default verdict.
fn insert_accept_rule(
    table: &Table,
    name: &str,
    chain: &Chain,
    blocked: &[Packet<'_>],
    certainly_closed: &BTreeSet<u16>,
    source: Option<IpAddr>,
) -> Remedy {
    let default_position =
        table.default_verdict(chain, &chain.rules.iter().collect::<Vec<_>>()).position;

    // If an earlier rule stops a packet, offer a second command that inserts before that rule.
    let denying_position = chain.rules[..default_position]
        .iter()
        .position(|rule| blocked.iter().any(|&packet| is_final(table, rule, packet)));
    let denial = denying_position.map(|position| {
        let (_, (insert, _)) = rule_command(table, name, position, certainly_closed, source);
        PortDenial { command: (!certainly_closed.is_empty()).then_some(insert) }
    });

    let ports: BTreeSet<u16> = blocked.iter().map(|packet| packet.port).collect_tree();
    let (firewall, command) = rule_command(table, name, default_position, &ports, source);
    Remedy { firewall, commands: vec![command], persistent: false, denial }
}

/// Returns a denial if an explicit ufw or firewalld rule drops any of `packets`.
fn explicit_denial(table: &Table, chain: &Chain, packets: &[Packet<'_>]) -> Option<PortDenial> {
    let is_denied = packets.iter().any(|&packet| is_denied_explicitly(table, chain, packet));
    is_denied.then_some(PortDenial { command: None })
}

/// Returns those of `ports` to which `chain` gives the `wanted` access.
fn ports_with(
    wanted: Access,
    table: &Table,
    chain: &Chain,
    packet: Packet<'_>,
    ports: &BTreeSet<u16>,
) -> BTreeSet<u16> {
    ports
        .iter()
        .copied()
        .filter(|&port| access(table, chain, Packet { port, ..packet }) == wanted)
        .collect_tree()
}

/// Returns the access of `packet`. For VXLAN, that is the better of a tracked and an untracked
/// packet's, because the agent turns conntrack on for that port if the rules need it.
fn access(table: &Table, chain: &Chain, packet: Packet<'_>) -> Access {
    let tracked = evaluate(table, chain, Packet { state: STATE_NEW, ..packet });
    if packet.vxlan_port != Some(packet.port) {
        return tracked.access;
    }

    let untracked = evaluate(table, chain, Packet { state: STATE_UNTRACKED, ..packet });
    tracked.access.max(untracked.access)
}

/// Returns whether a rule drops `packet` by its port or protocol, which the default verdicts of ufw
/// and firewalld never do.
fn is_denied_explicitly(table: &Table, chain: &Chain, packet: Packet<'_>) -> bool {
    let Some(rule) = evaluate(table, chain, packet).dropped_by else { return false };
    rule.tests.iter().any(|test| matches!(test.key, Key::Port | Key::Protocol))
}

/// Builds the ufw command that opens `ports`, with the command that reverts it.
fn ufw_commands(
    outbound: bool,
    ports: &BTreeSet<u16>,
    source: Option<IpAddr>,
) -> Vec<(String, String)> {
    let direction = if outbound { " out" } else { "" };
    let ports = ranges(ports, ':').join(",");
    let rule = match source {
        Some(source) => format!("allow from {source} to any port {ports} proto udp"),
        None => format!("allow{direction} {ports}/udp"),
    };
    vec![(format!("ufw {rule}"), format!("ufw delete {rule}"))]
}

/// Builds the commands that open `ports` in the packet's zone, each with the command that reverts
/// it. They change both the runtime and the permanent settings, so that no reload is needed.
fn firewalld_commands(
    table: &Table,
    packet: Packet<'_>,
    ports: &BTreeSet<u16>,
) -> Vec<(String, String)> {
    let dispatch = ["filter_INPUT_ZONES", "filter_INPUT_POLICIES"];
    let rules =
        dispatch.iter().filter_map(|name| table.chains.get(*name)).flat_map(|chain| &chain.rules);
    let mut rules = rules.filter(|rule| packet.matches(rule) == Some(true));
    let zone = rules.find_map(|rule| match &rule.verdict {
        Verdict::Jump(to) | Verdict::Goto(to) => {
            to.strip_prefix("filter_IN_").filter(|zone| !zone.starts_with("policy_"))
        }
        _ => None,
    });
    let zone = zone.map_or_default(|zone| format!(" --zone={zone}"));

    let command = |scope: &str, verb: &str| {
        let options = ranges(ports, '-').into_iter().map(|range| match packet.source {
            Some(source) => {
                let family = if source.is_ipv4() { "ipv4" } else { "ipv6" };
                format!(
                    "--{verb}-rich-rule='rule family={family} source address={source} port \
                     port={range} protocol=udp accept'"
                )
            }
            None => format!("--{verb}-port={range}/udp"),
        });
        format!("firewall-cmd{scope}{zone} {}", options.collect::<Vec<_>>().join(" "))
    };
    ["", " --permanent"].map(|scope| (command(scope, "add"), command(scope, "remove"))).into()
}

/// Returns whether `packet` never reaches the rules after `rule`.
fn is_final(table: &Table, rule: &Rule, packet: Packet<'_>) -> bool {
    let leaves_chain = matches!(rule.verdict, Verdict::Return | Verdict::Goto(_));
    if leaves_chain && packet.matches(rule) == Some(true) {
        return true;
    }
    let may_continue = Evaluation::default().walk(table, [rule], packet, Path::START);
    !may_continue
}

/// Returns the firewall's name, with the commands that insert and delete an accept rule for `ports`
/// at `position` in the chain `name`. Uses iptables for its own chains if it is installed, and
/// otherwise `nft`.
fn rule_command(
    table: &Table,
    name: &str,
    position: usize,
    ports: &BTreeSet<u16>,
    source: Option<IpAddr>,
) -> (String, (String, String)) {
    let iptables = match table.family {
        family if table.is_legacy => Some(legacy::program(family)),
        _ if table.name != "filter" || !["INPUT", "OUTPUT"].contains(&name) => None,
        NFPROTO_IPV4 => Some("iptables-nft"),
        NFPROTO_IPV6 => Some("ip6tables-nft"),
        _ => None,
    };
    if let Some(program) = iptables.filter(|program| run(program, &["--version"], "").is_ok()) {
        let from = source.map_or_default(|source| format!("-s {source} "));
        let rule = format!(
            "{from}-p udp -m multiport --dports {} -j ACCEPT",
            ranges(ports, ':').join(",")
        );
        let insert = format!("{program} -I {name} {} {rule}", position + 1);
        return (
            format!("{program} chain {name}"),
            (insert, format!("{program} -D {name} {rule}")),
        );
    }

    let place = match table.chains[name].rules.get(position) {
        Some(rule) => format!("insert rule {table} {name} position {}", rule.handle),
        None => format!("add rule {table} {name}"),
    };
    let ports = ranges(ports, '-').join(", ");
    let from = match source {
        Some(IpAddr::V4(source)) => format!(" ip saddr {source}"),
        Some(IpAddr::V6(source)) => format!(" ip6 saddr {source}"),
        None => String::new(),
    };
    let insert =
        format!("nft '{place}{from} udp dport {{ {ports} }} accept comment \"weft ports\"'");
    // `nft` deletes rules only by handle, so the command finds the handle by the rule's comment.
    let delete = format!(
        "nft -a list chain {table} {name} | \
         sed -n 's/.* comment \"weft ports\" #/delete rule {table} {name}/p' | nft -f -"
    );
    (format!("nftables chain {table} {name}"), (insert, delete))
}

/// Formats `ports`, with consecutive ones as a range.
fn ranges(ports: &BTreeSet<u16>, separator: char) -> Vec<String> {
    let ports: Vec<u16> = ports.iter().copied().collect();
    let runs = ports.chunk_by(|port, next| next - port == 1);
    runs.map(|run| match run {
        [first, .., last] => format!("{first}{separator}{last}"),
        _ => run[0].to_string(),
    })
    .collect()
}

/// Returns whether `table` admits VXLAN packets only through rules for new connections, which do
/// not match packets that bypass conntrack.
pub(super) fn needs_tracking(table: &Table, host: &HostRules) -> bool {
    let port = host.vxlan_port;
    let needs = |chain: &Chain, family: u8| {
        let [new, untracked] = [STATE_NEW, STATE_UNTRACKED]
            .map(|state| evaluate(table, chain, Packet { port, state, ..Packet::new(family) }));
        // With equal access, tracking still helps if more accept rules may match.
        let tracking_helps =
            (new.access, new.accept_rules) > (untracked.access, untracked.accept_rules);
        untracked.access != Access::Open && tracking_helps
    };

    host.local
        .iter()
        .copied()
        .map(family)
        .any(|family| host_chains(table, family).any(|(_, chain)| needs(chain, family)))
}

/// Iterates over the input and output chains that see packets of `family`.
fn host_chains(table: &Table, family: u8) -> impl Iterator<Item = (&String, &Chain)> {
    let applies = [family, NFPROTO_INET].contains(&table.family);
    table.chains.iter().filter(move |(_, chain)| {
        applies && matches!(chain.hook, Some(NF_INET_LOCAL_IN | NF_INET_LOCAL_OUT))
    })
}

fn family(vtep: VtepAddr) -> u8 {
    if vtep.ip().is_ipv4() { NFPROTO_IPV4 } else { NFPROTO_IPV6 }
}

/// The first UDP packet of a flow between two hosts.
#[derive(Clone, Copy, Debug)]
struct Packet<'a> {
    family: u8,
    /// The name and index of the underlay interface, if known.
    interface: Option<(&'a str, u32)>,
    /// The sender's address, if known.
    source: Option<IpAddr>,
    port: u16,
    state: u32,
    /// The only port whose packets may bypass conntrack, if known.
    vxlan_port: Option<u16>,
}

impl Packet<'_> {
    /// Returns a tracked packet from an unknown sender, to a port that no rule names.
    fn new(family: u8) -> Self {
        Self { family, interface: None, source: None, port: 0, state: STATE_NEW, vxlan_port: None }
    }
}

/// A packet for which rules can be evaluated.
pub(super) trait Matcher: Copy {
    /// Returns whether `test` holds, or `None` if that depends on something unknown.
    fn passes(self, test: &Test) -> Option<bool>;

    /// Returns whether `rule` matches, or `None` if that depends on something unknown.
    fn matches(self, rule: &Rule) -> Option<bool> {
        let mut result = Some(true);
        for test in &rule.tests {
            match self.passes(test) {
                Some(true) => {}
                Some(false) => return Some(false),
                None => result = None,
            }
        }
        result
    }
}

impl Matcher for Packet<'_> {
    fn passes(self, test: &Test) -> Option<bool> {
        Some(match test.key {
            Key::Family => test.holds(&[self.family]),
            Key::Protocol => test.holds(&[libc::IPPROTO_UDP as u8]),
            Key::Port => test.holds(&self.port.to_be_bytes()),
            Key::Ports => test.holds(&[self.port.to_be_bytes(); 2].concat()),
            Key::State => test.holds(&self.state.to_ne_bytes()),
            Key::IptablesState => {
                let state = if self.state == STATE_NEW { XT_NEW } else { XT_UNTRACKED };
                test.holds(&state.to_ne_bytes())
            }
            Key::Status => test.holds(&[]),
            Key::InterfaceName => test.holds(self.interface?.0.as_bytes()),
            Key::InterfaceIndex => test.holds(&self.interface?.1.to_ne_bytes()),
            // These are the offsets of the source address in the IPv4 and IPv6 headers.
            Key::Address(offset) => match (self.source?, offset) {
                (IpAddr::V4(source), 12) => test.holds(&source.octets()),
                (IpAddr::V6(source), 8) => test.holds(&source.octets()),
                _ => return None,
            },
            Key::OriginalPort | Key::Direction | Key::Other => return None,
        })
    }
}

#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
enum Access {
    #[default]
    Closed,
    /// Accepted under an unknown condition, by a rule that does not name the port.
    Uncertain,
    /// Accepted always, or by a rule that names the port.
    Open,
}

/// The best case for a packet over all paths through a chain.
#[derive(Debug, Default)]
struct Evaluation<'a> {
    access: Access,
    /// The number of accept rules that the packet may match.
    accept_rules: usize,
    /// The rule that drops the packet if no uncertain rule matches it.
    dropped_by: Option<&'a Rule>,
    /// Whether the packet reaches the rules of `ufw allow`. It does not if ufw is disabled, or if
    /// its chains follow a cloud image's final REJECT rule.
    reaches_ufw: bool,
}

fn evaluate<'a>(table: &'a Table, chain: &'a Chain, packet: Packet<'_>) -> Evaluation<'a> {
    Evaluation::of(table, &chain.rules, chain.drops, packet)
}

/// Evaluates a base chain with `rules`, whose policy `drops` or accepts. Returns the cause if every
/// path drops the packet, and `None` if any may accept it.
pub(super) fn dropping_rule<'a>(
    table: &'a Table,
    rules: &[&'a Rule],
    drops: bool,
    packet: impl Matcher,
) -> Option<DroppedBy<'a>> {
    let result = Evaluation::of(table, rules.iter().copied(), drops, packet);
    if result.access != Access::Closed {
        return None;
    }
    Some(result.dropped_by.map_or(DroppedBy::Policy, DroppedBy::Rule))
}

/// The part of a chain that drops a packet.
pub(super) enum DroppedBy<'a> {
    Rule(&'a Rule),
    Policy,
}

/// A summary of the rules that a packet has matched on its way from the base chain.
#[derive(Clone, Copy, Debug)]
struct Path {
    /// Whether the packet is known to match all of those rules.
    is_certain: bool,
    /// Whether one of those rules selects packets by their destination port.
    names_port: bool,
    /// The number of further jumps to follow.
    depth: u8,
}

impl Path {
    const START: Self = Self { is_certain: true, names_port: false, depth: MAX_DEPTH };

    /// Extends the path by `rule`. `is_certain` is whether the packet is known to match it.
    fn through(self, rule: &Rule, is_certain: bool) -> Self {
        let names_port = rule.tests.iter().any(|test| test.key == Key::Port && !test.negated);
        Self {
            is_certain: self.is_certain && is_certain,
            names_port: self.names_port || names_port,
            depth: self.depth.saturating_sub(1),
        }
    }
}

/// The possible next step of a packet that has matched a rule.
enum Onward {
    /// It may continue with the next rule of the same chain.
    NextRule,
    /// It may return from the rule's chain.
    Return,
    /// It goes no further, because it is accepted or dropped.
    Stop,
}

impl<'a> Evaluation<'a> {
    fn of(
        table: &'a Table,
        rules: impl IntoIterator<Item = &'a Rule>,
        drops: bool,
        packet: impl Matcher,
    ) -> Self {
        let mut result = Self::default();
        if result.walk(table, rules, packet, Path::START) && !drops {
            result.access = Access::Open;
        }
        result
    }

    /// Evaluates a chain's `rules`, and records in `self` the verdicts that the packet may reach.
    /// `path` describes the jumps that led here. Returns whether the packet may return from the
    /// chain without being accepted or dropped.
    fn walk(
        &mut self,
        table: &'a Table,
        rules: impl IntoIterator<Item = &'a Rule>,
        packet: impl Matcher,
        path: Path,
    ) -> bool {
        // Whether an earlier rule, whose match was uncertain, may have made the packet return.
        let mut may_return_early = false;
        for rule in rules {
            let is_certain = match packet.matches(rule) {
                Some(false) => continue,
                Some(true) => true,
                None => false,
            };

            // Follow the case in which the packet matches the rule. If the match is uncertain, the
            // loop continues with the case in which it does not.
            match self.follow_verdict(table, rule, packet, path.through(rule, is_certain)) {
                Onward::NextRule => {}
                Onward::Return if is_certain => return true,
                Onward::Return => may_return_early = true,
                Onward::Stop if is_certain => return may_return_early,
                Onward::Stop => {}
            }
        }

        // A packet that reaches the end of the chain returns from it.
        true
    }

    /// Records the verdict of `rule` for a packet that matches it, and follows any jump or goto.
    /// `path` already includes `rule`.
    fn follow_verdict(
        &mut self,
        table: &'a Table,
        rule: &'a Rule,
        packet: impl Matcher,
        path: Path,
    ) -> Onward {
        match &rule.verdict {
            Verdict::Continue => Onward::NextRule,
            Verdict::Return => Onward::Return,
            Verdict::Jump(name) => {
                self.reaches_ufw |= UFW_RULES.contains(&name.as_str());
                let may_come_back = self.walk_target(table, name, packet, path);
                if may_come_back { Onward::NextRule } else { Onward::Stop }
            }
            // A packet that comes back from a goto skips the rest of this chain.
            Verdict::Goto(name) => {
                let may_come_back = self.walk_target(table, name, packet, path);
                if may_come_back { Onward::Return } else { Onward::Stop }
            }
            Verdict::Drop => {
                // Blame a drop rule only if every match on the way to it is certain.
                if path.is_certain {
                    self.dropped_by = Some(rule);
                }
                Onward::Stop
            }
            Verdict::Accept => {
                self.record_accept(path);
                Onward::Stop
            }
        }
    }

    /// Records that the packet may reach an accept rule by `path`.
    fn record_accept(&mut self, path: Path) {
        // Assume that a rule which names the port admits the peers, even if it also has unknown
        // conditions.
        let is_open = path.is_certain || path.names_port;
        let access = if is_open { Access::Open } else { Access::Uncertain };
        self.access = self.access.max(access);
        self.accept_rules += 1;
    }

    /// Evaluates the chain that a jump or goto names, and returns whether the packet may return
    /// from it. A chain that is missing or nested too deeply counts as empty.
    fn walk_target(
        &mut self,
        table: &'a Table,
        name: &str,
        packet: impl Matcher,
        path: Path,
    ) -> bool {
        match table.chains.get(name) {
            Some(chain) if path.depth > 0 => self.walk(table, &chain.rules, packet, path),
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// Runs `commands` in a new namespace. Returns the access to the VXLAN port on `eth0`, and
    /// whether it needs conntrack.
    fn assess(commands: &str) -> (Access, bool) {
        let assess = || {
            unshare(CloneFlags::CLONE_NEWNET).unwrap();
            let host = Namespace::current().unwrap();
            run("sh", &["-ec", commands], "").unwrap();
            let mut tables = nftables::read(&mut Netfilter::open(&host).unwrap()).unwrap();
            tables.extend(legacy::read(&host).unwrap());
            let [table] = tables.as_slice() else { panic!("{tables:?}") };
            let (_, chain) = host_chains(table, NFPROTO_IPV4).next().unwrap();
            let interface = Some(("eth0", 2));
            let packet = Packet { interface, port: 4789, ..Packet::new(NFPROTO_IPV4) };
            let local = ["192.0.2.1".parse().unwrap()].into();
            let tracked = needs_tracking(table, &HostRules { local, ..HostRules::default() });
            (evaluate(table, chain, packet).access, tracked)
        };
        thread::scope(|scope| scope.spawn(assess).join().unwrap())
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn nftables_rules_are_evaluated() {
        for (rules, access, tracked) in [
            (
                "iif lo accept; ct status dnat accept; iifname \"docker*\" accept",
                Access::Closed,
                false,
            ),
            ("ct state vmap { established : accept, invalid : drop }", Access::Closed, false),
            ("ct state new tcp dport 4789 accept; udp dport 4790 accept", Access::Closed, false),
            ("udp dport { 1-4788, 4790-5000 } accept", Access::Closed, false),
            ("udp dport 4789 drop; accept", Access::Closed, false),
            ("meta nfproto ipv6 accept; udp sport 67 udp dport 68 accept", Access::Closed, false),
            ("ip saddr 192.0.2.0/24 accept", Access::Uncertain, false),
            ("ip saddr . udp dport { 192.0.2.2 . 4789 } accept", Access::Uncertain, false),
            ("ip saddr 192.0.2.0/24 ct state new accept", Access::Uncertain, true),
            ("ip saddr 192.0.2.0/24 udp dport 4000-5000 accept", Access::Open, false),
            ("ct state { new, untracked } udp dport { 53, 4789 } accept", Access::Open, false),
            ("ct state new udp dport { 4789, 6790-6794 } accept", Access::Open, true),
            ("ct state vmap { new : jump allowed }", Access::Open, true),
            ("iifname vmap { \"eth0\" : goto allowed }", Access::Open, false),
            ("ct state != new drop; jump allowed", Access::Open, true),
        ] {
            let commands = format!(
                "nft 'table inet fw {{ chain allowed {{ udp dport 4789 accept; }}; \
                 chain in {{ type filter hook input priority 0; policy drop; {rules}; }}; }}'"
            );
            assert_eq!(assess(&commands), (access, tracked), "{rules}");
        }
    }

    #[test]
    fn rule_for_untracked_packets_opens_only_vxlan() {
        let table = legacy::tests::table(
            ":INPUT DROP; -A INPUT -m conntrack --ctstate UNTRACKED -j ACCEPT",
        );
        let packet = Packet { vxlan_port: Some(4789), ..Packet::new(NFPROTO_IPV4) };
        let ports = [4789, 6790, 6791].into();

        let (filter, _) =
            PortFilter::of(&table, "INPUT", &table.chains["INPUT"], packet, &ports).unwrap();
        assert_eq!(filter.closed, [6790, 6791].into());
    }

    #[test]
    fn denial_of_ufw_or_after_an_allow_list_has_no_override() {
        for rules in [
            "-A INPUT -s 192.0.2.2/32 -j ACCEPT; -A INPUT -p udp -j DROP",
            "-A INPUT -j ufw-user-input; -A ufw-user-input -p udp --dport 4789 -j DROP",
        ] {
            let table = legacy::tests::table(&format!(":INPUT ACCEPT; :ufw-user-input -; {rules}"));
            let packet = Packet::new(NFPROTO_IPV4);
            let filter =
                PortFilter::of(&table, "INPUT", &table.chains["INPUT"], packet, &[4789].into());
            assert_eq!(filter.unwrap().1, Some(PortDenial { command: None }), "{rules}");
        }
    }

    #[test]
    fn ufw_opens_ports_only_if_packets_reach_its_rules() {
        let enabled = "-A ufw-before-input -j ufw-user-input";
        let (ufw, reject) = ("-A INPUT -j ufw-before-input", "-A INPUT -j REJECT");
        for (rules, is_ufw) in [
            (format!("{enabled}; {ufw}; {reject}"), true),
            (format!("{enabled}; {reject}; {ufw}"), false),
            (format!("{ufw}; {reject}"), false),
        ] {
            let chains = ":INPUT ACCEPT; :ufw-before-input -; :ufw-user-input -";
            let table = legacy::tests::table(&format!("{chains}; {rules}"));
            let packet = Packet::new(NFPROTO_IPV4);
            let filter =
                PortFilter::of(&table, "INPUT", &table.chains["INPUT"], packet, &[4789].into());
            let command = filter.unwrap().0.commands.remove(0).0;
            assert_eq!(command == "ufw allow 4789/udp", is_ufw, "{rules}: {command}");
        }
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn iptables_rules_are_evaluated() {
        for (rule, access, tracked) in [
            ("-i lo", Access::Closed, false),
            ("-m conntrack --ctstate ESTABLISHED,RELATED", Access::Closed, false),
            ("-p tcp --dport 4789 -m state --state NEW", Access::Closed, false),
            ("-p udp ! --dport 4789", Access::Closed, false),
            ("-p udp -m multiport --dports 1:4788,4790", Access::Closed, false),
            ("-s 192.0.2.0/24", Access::Uncertain, false),
            ("-i eth+", Access::Open, false),
            ("-p udp -m multiport --dports 53,4000:5000", Access::Open, false),
            ("-p udp --dport 4789 -m conntrack --ctstate NEW,UNTRACKED", Access::Open, false),
            ("-p udp --dport 4789 -m state --state NEW", Access::Open, true),
        ] {
            for program in ["iptables-nft", "iptables-legacy"] {
                let commands =
                    format!("{program} -P INPUT DROP; {program} -A INPUT {rule} -j ACCEPT");
                assert_eq!(assess(&commands), (access, tracked), "{program} {rule}");
            }
        }
    }
}
