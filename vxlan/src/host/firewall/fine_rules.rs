//! Finds rules that must see every VXLAN packet, because they treat the packets of one peer
//! differently or change them.
//!
//! The fast path passes only one of a peer's packets in 100 ms through the host's firewall, and
//! applies the result to the rest. That works for a rule on addresses, ports and interfaces, but
//! not for a rate limit, a match on the payload, or a rule that modifies packets.

use std::{collections::BTreeMap, net::Ipv4Addr};

use weft_model::VtepAddr;

use super::{
    ports::Matcher,
    ruleset::{Key, MAX_DEPTH, Rule, STATE_UNTRACKED, Table, Test, Verdict, XT_UNTRACKED},
};
use crate::{HostRules, sys::nft::uapi::*};

/// The VXLAN packets that this host exchanges with its peers in one direction.
#[derive(Clone, Copy)]
struct Packets<'a> {
    sources: &'a [Ipv4Addr],
    destinations: &'a [Ipv4Addr],
    interfaces: &'a [&'a str],
    port: u16,
}

/// Returns the description of a base chain in `table` from which VXLAN packets may reach a rule
/// that must see each of them. `towards` has the interface that leads to each peer.
pub(super) fn find(
    table: &Table,
    host: &HostRules,
    towards: &BTreeMap<VtepAddr, String>,
) -> Option<String> {
    if table.family == NFPROTO_IPV6 {
        return None;
    }

    let local = ipv4_addresses(&host.local);
    let peers = ipv4_addresses(&host.vteps);
    let mut interfaces: Vec<_> = towards.values().map(String::as_str).collect();
    interfaces.dedup();

    for (name, chain) in &table.chains {
        let Some(is_inbound) = chain.is_inbound else { continue };
        let (sources, destinations) = if is_inbound { (&peers, &local) } else { (&local, &peers) };
        let packets =
            Packets { sources, destinations, interfaces: &interfaces, port: host.vxlan_port };
        if packets.walk(table, &chain.rules, false, MAX_DEPTH) == Outcome::Found {
            return Some(format!("chain {name} of table {table}"));
        }
    }
    None
}

fn ipv4_addresses<'a>(vteps: impl IntoIterator<Item = &'a VtepAddr>) -> Vec<Ipv4Addr> {
    vteps
        .into_iter()
        .filter_map(|vtep| match vtep.ip() {
            std::net::IpAddr::V4(ip) => Some(ip),
            std::net::IpAddr::V6(_) => None,
        })
        .collect()
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Outcome {
    /// The packets may reach a rule that must see each of them.
    Found,
    /// All packets have been accepted or dropped.
    Decided,
    /// The packets leave the chain without a verdict.
    Returned,
}

impl Packets<'_> {
    /// Searches `rules` for a rule that the packets may reach and that must see each of them.
    /// Follows at most `depth` levels of jumps.
    ///
    /// `was_inspected` is whether a jump on the way here matched on a rate, a length or the
    /// payload. Any verdict after such a match can differ from packet to packet.
    fn walk(self, table: &Table, rules: &[Rule], was_inspected: bool, depth: u8) -> Outcome {
        let is_base_chain = depth >= MAX_DEPTH;
        for rule in rules {
            // If the match depends on something unknown, assume that only some packets match.
            let matches_all = match self.matches(rule) {
                Some(false) => continue,
                Some(true) => true,
                None => false,
            };
            let varies_by_packet = was_inspected || rule.inspects;

            let outcome = match &rule.verdict {
                _ if rule.alters => Outcome::Found,
                // Skip a rule without a verdict, such as rate-limited logging, because it does not
                // affect the packets.
                Verdict::Continue => continue,
                // A plain `return` resumes the calling chain. In a base chain it applies the policy
                // instead, so the next two arms treat it as a verdict.
                Verdict::Return if !is_base_chain && !rule.inspects => Outcome::Returned,
                Verdict::Accept | Verdict::Drop | Verdict::Return if varies_by_packet => {
                    Outcome::Found
                }
                Verdict::Accept | Verdict::Drop | Verdict::Return => Outcome::Decided,
                Verdict::Jump(name) => match self.enter(table, name, varies_by_packet, depth) {
                    Outcome::Returned => continue,
                    outcome => outcome,
                },
                Verdict::Goto(name) => self.enter(table, name, varies_by_packet, depth),
            };

            // Stop if the search has succeeded, or if no packet gets past this rule.
            if outcome == Outcome::Found || matches_all {
                return outcome;
            }
        }
        Outcome::Returned
    }

    /// Follows the packets into the chain `name`. A chain that is missing or nested too deeply
    /// counts as empty.
    fn enter(self, table: &Table, name: &str, was_inspected: bool, depth: u8) -> Outcome {
        match table.chains.get(name) {
            Some(chain) if depth > 0 => self.walk(table, &chain.rules, was_inspected, depth - 1),
            _ => Outcome::Returned,
        }
    }
}

impl Matcher for Packets<'_> {
    fn passes(self, test: &Test) -> Option<bool> {
        let of_addresses = |ips: &[Ipv4Addr]| agreed(ips.iter().map(|ip| test.holds(&ip.octets())));
        Some(match test.key {
            Key::Family => test.holds(&[NFPROTO_IPV4]),
            Key::Protocol => test.holds(&[libc::IPPROTO_UDP as u8]),
            Key::Port => test.holds(&self.port.to_be_bytes()),
            Key::State => test.holds(&STATE_UNTRACKED.to_ne_bytes()),
            Key::IptablesState => test.holds(&XT_UNTRACKED.to_ne_bytes()),
            // Tests on the connection never match, because VXLAN packets bypass conntrack.
            Key::Status | Key::Direction | Key::OriginalPort => false,
            // These are the offsets of the two addresses in the IPv4 header.
            Key::Address(12) => of_addresses(self.sources)?,
            Key::Address(16) => of_addresses(self.destinations)?,
            Key::InterfaceName => {
                agreed(self.interfaces.iter().map(|name| test.holds(name.as_bytes())))?
            }
            // Each constant is a source port followed by a destination port. The test fails if no
            // constant ends with the VXLAN port.
            Key::Ports
                if !test.negated
                    && test.constants().all(|ports| !ports.ends_with(&self.port.to_be_bytes())) =>
            {
                false
            }
            Key::Ports | Key::Address(_) | Key::InterfaceIndex | Key::Other => return None,
        })
    }
}

/// Returns the result if it is the same for all packets.
fn agreed(mut results: impl Iterator<Item = bool>) -> Option<bool> {
    let first = results.next()?;
    results.all(|result| result == first).then_some(first)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::{
        Namespace,
        host::firewall::Firewalls,
        sys::{netlink::NetlinkError, nft::Nft},
    };

    fn is_found(script: &str) -> bool {
        let namespace = Namespace::temporary().unwrap();
        let run = || Ok::<_, NetlinkError>(Command::new("sh").args(["-ec", script]).status()?);
        assert!(namespace.run(run).unwrap().success(), "{script}");
        let mut firewalls = Firewalls::new(namespace.clone());
        firewalls.refresh(&mut Nft::open(&namespace).unwrap(), true).unwrap();
        let [local, peer]: [VtepAddr; 2] = ["192.0.2.1", "192.0.2.2"].map(|ip| ip.parse().unwrap());
        let host =
            HostRules { local: [local].into(), vteps: [peer].into(), ..HostRules::default() };
        firewalls.fine_rule(&host, &[(peer, "eth0".into())].into()).is_some()
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn nftables_rules_finer_than_a_peer_are_found() {
        for (hook, rules, is_fine) in [
            ("filter hook input", "udp dport 4789 limit rate over 10/second drop", true),
            ("filter hook prerouting", "udp dport 4789 @th,96,24 4097 drop", true),
            ("filter hook input", "meta length > 1000 drop", true),
            ("filter hook input", "ip dscp ef drop", true),
            (
                "filter hook input",
                "update @m { ip saddr limit rate over 9/second counter } drop",
                true,
            ),
            ("route hook output", "udp dport 4789 meta mark set 7", true),
            ("filter hook postrouting", "ip daddr 192.0.2.0/24 ip dscp set af11", true),
            (
                "filter hook input",
                "udp dport 4789 counter accept; limit rate 5/second reject",
                false,
            ),
            (
                "filter hook input",
                "ip saddr 192.0.2.0/24 accept; limit rate 5/second reject",
                false,
            ),
            ("filter hook input", "limit rate 5/second log; ip saddr 192.0.2.2 drop", false),
            ("filter hook input", "tcp dport 22 limit rate 5/second accept", false),
            ("filter hook input", "iifname docker0 meta mark set 7", false),
            ("filter hook forward", "meta mark set 7", false),
        ] {
            let script = format!(
                "nft 'table inet own {{ set m {{ type ipv4_addr; flags dynamic; }}; chain c {{ type {hook} priority 0; {rules}; }}; }}'"
            );
            assert_eq!(is_found(&script), is_fine, "{rules}");
        }
        assert!(is_found(
            "nft 'table netdev own { chain c { type filter hook ingress device lo priority 0; \
             limit rate over 1 mbytes/second drop; }; }'"
        ));
    }

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn iptables_rules_finer_than_a_peer_are_found() {
        for program in ["iptables-nft", "iptables-legacy"] {
            for (rules, is_fine) in [
                ("-A INPUT -m recent --update --seconds 1 --hitcount 20 -j DROP", true),
                ("-A INPUT -p udp -m limit --limit 5/second -j ACCEPT", true),
                ("-A INPUT -p udp --dport 4789 -m length --length 100: -j DROP", true),
                ("-t mangle -A OUTPUT -p udp --dport 4789 -j MARK --set-mark 7", true),
                ("-N d; -A d -j DROP; -A INPUT -m limit --limit 5/second -j d", true),
                ("-N l; -A l -j LOG; -A INPUT -m limit --limit 5/second -j l", false),
                ("-t mangle -A OUTPUT -p tcp -j MARK --set-mark 7", false),
            ] {
                let commands: Vec<_> =
                    rules.split(';').map(|it| format!("{program} -w {it}")).collect();
                assert_eq!(is_found(&commands.join("\n")), is_fine, "{program} {rules}");
            }
        }
    }
}
