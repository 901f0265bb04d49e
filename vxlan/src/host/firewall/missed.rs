//! Finds forward rules of other firewalls that would match a container on a Docker bridge, but miss
//! a weft container.
//!
//! The host usually sees a container under a private NAT address, with the container's real port. A
//! network without NAT addresses appears under its uplink's address instead, and its published
//! ports are translated to hashed port numbers. Rules for private ranges or container ports then
//! miss it. A rule for one [`Bridge`] misses its containers once they have moved to any weft
//! network.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
};

use ipnet::IpNet;
use weft_desired::{Desired, Frontend};

use super::{
    blocks::egress_sources,
    firewalld, legacy, nftables,
    ruleset::{Key, Rule, Table, Test, Verdict},
};
use crate::{
    KernelError, Namespace,
    sys::nft::{Netfilter, octets, uapi::NF_INET_FORWARD},
    tables::uplink::HOST_PREFIX,
};

/// The properties of containers that the host's firewall cannot see.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Hidden {
    /// Whether a network appears under the address of its uplink.
    pub(crate) addresses: bool,
    /// Whether a network appears under an IPv4 address that is not private.
    is_not_private: bool,
    /// The container ports that appear as hashed ports.
    ports: BTreeSet<u16>,
}

impl Hidden {
    pub(crate) fn of(desired: &Desired) -> Self {
        let pools = &desired.host.uplink_pools;
        // A network has one gateway for each address family, and needs a block of NAT addresses for
        // each.
        let lacks_nat_addresses = desired
            .networks
            .values()
            .filter(|network| network.uplink.is_some() && !network.internal)
            .any(|network| pools.blocks_of(network).len() < network.gateways.len());
        let is_not_private =
            egress_sources(desired).any(|(_, ip)| matches!(ip, IpAddr::V4(ip) if !ip.is_private()));

        Self { addresses: lacks_nat_addresses, is_not_private, ports: hashed_ports(desired) }
    }

    /// Names a chain of `table` with a rule that may deny forwarded traffic by a hidden property.
    pub(super) fn missed_rule(&self, table: &Table) -> Option<String> {
        find_denial(table, |_, rule| rule.tests.iter().any(|test| self.affects(test)))
    }

    /// Returns whether `test` depends on a hidden property: it distinguishes private addresses from
    /// the one that a network appears under, or it lists a container port that is hashed.
    fn affects(&self, test: &Test) -> bool {
        match test.key {
            // The source and the destination in an IPv4 header.
            Key::Address(12 | 16) => {
                self.is_not_private && test.holds(&PRIVATE) != test.holds(&LINK_LOCAL)
            }
            Key::Port => {
                self.ports.iter().any(|port| test.holds(&port.to_be_bytes()) != test.negated)
            }
            _ => false,
        }
    }
}

/// A Docker bridge, as the host's firewall sees it.
#[derive(Debug)]
pub struct Bridge {
    /// The name of its interface.
    pub interface: String,
    /// The subnets of its containers.
    pub subnets: Vec<IpNet>,
}

impl Bridge {
    /// Names a chain in `host` with a rule that may deny forwarded traffic by this bridge's subnet
    /// or interface. Docker's own rules do not count.
    ///
    /// # Errors
    ///
    /// Fails if the rules cannot be read.
    pub fn find_rule(&self, host: &Namespace) -> Result<Option<String>, KernelError> {
        let mut tables = nftables::read(&mut Netfilter::open(host)?)?;
        tables.extend(legacy::read(host)?);
        Ok(tables.iter().find_map(|table| self.missed_rule(table)))
    }

    fn missed_rule(&self, table: &Table) -> Option<String> {
        if table.name == DOCKER_TABLE {
            return None;
        }
        find_denial(table, |chain, rule| {
            rule.tests.iter().any(|test| self.is_singled_out(table, test))
                && !is_dockers(chain)
                && may_drop(table, rule)
        })
    }

    /// Returns whether `test` holds for one of the bridge's containers, but not for one of weft's.
    fn is_singled_out(&self, table: &Table, test: &Test) -> bool {
        match test.key {
            // The source and the destination in an IPv4 header, and then in an IPv6 header.
            Key::Address(12 | 16) => !test.holds(&PRIVATE) && self.has_match(test, PRIVATE.len()),
            Key::Address(_) => {
                !test.holds(&UNRELATED_V6) && self.has_match(test, UNRELATED_V6.len())
            }
            // firewalld names every interface of a zone, and Docker puts its bridges in one.
            Key::InterfaceName if table.name != firewalld::TABLE => {
                test.holds(self.interface.as_bytes()) && !test.holds(HOST_PREFIX.as_bytes())
            }
            _ => false,
        }
    }

    /// Returns whether `test` holds for an address of `length` bytes in one of the subnets.
    fn has_match(&self, test: &Test, length: usize) -> bool {
        self.subnets.iter().any(|subnet| {
            let first = octets(subnet.network());
            let last = octets(subnet.broadcast());

            // A range that overlaps the subnet contains one of its ends, or starts inside it.
            let mut samples = vec![first.clone(), last.clone()];
            for constant in test.constants() {
                let mut address = constant.to_vec();
                address.resize(length, 0);
                samples.push(address);
            }
            samples.retain(|address| (&first..=&last).contains(&address));
            first.len() == length && samples.iter().any(|address| test.holds(address))
        })
    }
}

/// Names a chain of `table` with a forward rule that drops or jumps, and that `is_missed` selects
/// by its chain's name and its content.
fn find_denial(table: &Table, is_missed: impl Fn(&str, &Rule) -> bool) -> Option<String> {
    let hooked = table.chains.iter().filter(|(_, chain)| chain.hook == Some(NF_INET_FORWARD));
    let rules = reachable_rules(table, hooked.map(|(name, _)| name.as_str()).collect());

    // Only a drop, or a jump that may lead to a drop, can deny traffic.
    let mut denials = rules.into_iter().filter(|(_, rule)| {
        matches!(rule.verdict, Verdict::Drop | Verdict::Jump(_) | Verdict::Goto(_))
    });
    let (chain, _) = denials.find(|(chain, rule)| is_missed(chain, rule))?;
    Some(format!("chain {chain} of table {table}"))
}

/// Returns whether `rule` drops, or jumps towards a drop that is not Docker's.
fn may_drop(table: &Table, rule: &Rule) -> bool {
    match &rule.verdict {
        Verdict::Drop => true,
        Verdict::Jump(next) | Verdict::Goto(next) => reachable_rules(table, vec![next])
            .iter()
            .any(|(chain, reached)| reached.verdict == Verdict::Drop && !is_dockers(chain)),
        Verdict::Continue | Verdict::Accept | Verdict::Return => false,
    }
}

/// Lists the rules of the `pending` chains and of all to which they jump, with their chains' names.
fn reachable_rules<'a>(table: &'a Table, mut pending: Vec<&'a str>) -> Vec<(&'a str, &'a Rule)> {
    let mut seen = BTreeSet::new();
    let mut rules = Vec::new();
    while let Some(name) = pending.pop() {
        if let Some(chain) = table.chains.get(name)
            && seen.insert(name)
        {
            for rule in &chain.rules {
                if let Verdict::Jump(next) | Verdict::Goto(next) = &rule.verdict {
                    pending.push(next);
                }
                rules.push((name, rule));
            }
        }
    }
    rules
}

/// Returns whether Docker writes the rules of an iptables chain.
fn is_dockers(chain: &str) -> bool {
    DOCKER_CHAINS.contains(&chain)
}

/// Returns the container ports that the host sees as hashed ports. That happens when a published
/// port is translated to an uplink's address, and not to a NAT address.
fn hashed_ports(desired: &Desired) -> BTreeSet<u16> {
    let link_pools = &desired.host.uplink_pools.links;
    let mut ports = BTreeSet::new();
    for (host_port, target) in &desired.services.host.ports {
        if link_pools.iter().any(|pool| pool.contains(&target.ip())) {
            let protocol = host_port.protocol;
            let frontend = Frontend { ip: target.ip(), protocol, port: Some(target.port()) };
            ports.extend(container_port(desired, &frontend));
        }
    }
    ports
}

/// Returns the port of the first backend of `frontend`.
fn container_port(desired: &Desired, frontend: &Frontend) -> Option<u16> {
    let mut networks = desired.services.networks.values();
    let service = networks.find_map(|balance| balance.frontends.get(frontend))?;
    service.backends.values().next()?.port
}

/// A typical NAT address.
const PRIVATE: [u8; 4] = [10, 119, 0, 2];
/// A link-local address outside the default `uplink_pool`, so that rules for that pool do not
/// count.
const LINK_LOCAL: [u8; 4] = [169, 254, 1, 1];
/// An IPv6 address that no bridge has.
const UNRELATED_V6: [u8; 16] = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 2).octets();

/// The table of Docker's nftables backend.
const DOCKER_TABLE: &str = "docker-bridges";
const DOCKER_CHAINS: [&str; 8] = [
    "DOCKER",
    "DOCKER-BRIDGE",
    "DOCKER-CT",
    "DOCKER-FORWARD",
    "DOCKER-INGRESS",
    "DOCKER-INTERNAL",
    "DOCKER-ISOLATION-STAGE-1",
    "DOCKER-ISOLATION-STAGE-2",
];

#[cfg(test)]
mod tests {
    use super::{super::legacy::tests::table, *};

    #[test]
    fn only_rules_that_depend_on_hidden_properties_are_reported() {
        let misses = |hidden: &Hidden, rule: &str| {
            let chains = ":INPUT ACCEPT; :FORWARD DROP; :USER -; :ban -; -A FORWARD -j USER";
            hidden.missed_rule(&table(&format!("{chains}; -A {rule}"))).is_some()
        };
        let hidden = Hidden { addresses: true, is_not_private: true, ports: [80].into() };
        for rule in [
            "USER -d 10.0.0.0/8 -j DROP",
            "USER -d 169.254.0.0/16 -j DROP",
            "USER -p tcp -m multiport --dports 80,443 -j ban",
        ] {
            assert!(misses(&hidden, rule), "{rule}");
            assert!(!misses(&Hidden::default(), rule), "{rule}");
        }
        for rule in [
            "USER -s 169.254.192.0/18 -d 192.168.1.0/24 -j DROP",
            "USER -d 169.254.169.254/32 -j DROP",
            "USER -p tcp -m tcp --dport 25 -j DROP",
            "USER -d 172.17.0.2/32 -p tcp -m tcp --dport 80 -j ACCEPT",
            "INPUT -p tcp -m tcp --dport 80 -j DROP",
        ] {
            assert!(!misses(&hidden, rule), "{rule}");
        }
    }

    #[test]
    fn only_the_operators_rules_for_a_bridge_are_reported() {
        let subnets = vec!["172.18.0.0/16".parse().unwrap(), "fd00:1::/64".parse().unwrap()];
        let bridge = Bridge { interface: "br-1234".into(), subnets };
        let misses = |rule: &str| {
            let chains = ":FORWARD DROP; :DOCKER -; :DOCKER-USER -; :ban -; :allow -; \
                -A FORWARD -j DOCKER-USER; -A FORWARD -o br-1234 -j DOCKER; \
                -A DOCKER ! -i br-1234 -o br-1234 -j DROP; -A ban -j DROP; -A allow -j ACCEPT";
            bridge.missed_rule(&table(&format!("{chains}; -A DOCKER-USER {rule}"))).is_some()
        };

        for rule in [
            "-i eth0 -d 172.16.0.0/12 -m conntrack --ctstate NEW -j DROP",
            "-d 172.18.0.5/32 -j REJECT",
            "-s 172.18.0.0/16 -j ban",
            "-d fd00:1::/48 -j DROP",
            "-o br-1234 -j DROP",
            "-o br-+ -j DROP",
        ] {
            assert!(misses(rule), "{rule}");
        }
        for rule in [
            "-d 172.17.0.0/16 -j DROP",
            "-d 172.18.0.0/16 -j allow",
            "-i eth0 ! -s 192.0.2.0/24 -j DROP",
            "! -i eth0 -j DROP",
            "-o docker0 -j DROP",
            "-p tcp -m conntrack --ctorigdstport 5432 -j DROP",
        ] {
            assert!(!misses(rule), "{rule}");
        }
    }
}
