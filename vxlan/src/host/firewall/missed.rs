//! Finds forward rules that would match a container on a bridge, but miss one without an alias.

use std::{collections::BTreeSet, net::IpAddr};

use weft_desired::{Desired, Frontend, UplinkPools};
use weft_model::CollectTree as _;

use super::{
    blocks::egress_sources,
    ruleset::{Key, Rule, Table, Test, Verdict},
};
use crate::sys::nft::uapi::NF_INET_FORWARD;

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
        let pools = UplinkPools(&desired.host.uplink_pools);
        let mut routed = desired
            .networks
            .values()
            .filter(|network| network.uplink.is_some() && !network.internal);

        let links = pools.links();
        let targets = desired.services.host.ports.iter();
        let hashed = targets.filter(|(_, to)| links.iter().any(|pool| pool.contains(&to.ip())));
        let ports = hashed.filter_map(|(at, to)| {
            let frontend = Frontend { ip: to.ip(), protocol: at.protocol, port: Some(to.port()) };
            let mut networks = desired.services.networks.values();
            networks
                .find_map(|balance| balance.frontends.get(&frontend))?
                .backends
                .values()
                .next()?
                .port
        });

        Self {
            addresses: routed
                .any(|network| pools.blocks_of(network).len() < network.gateways.len()),
            is_not_private: egress_sources(desired)
                .any(|(_, ip)| matches!(ip, IpAddr::V4(ip) if !ip.is_private())),
            ports: ports.collect_tree(),
        }
    }

    /// Names a chain of `table` with a rule that may deny forwarded traffic by a hidden property.
    pub(super) fn missed_rule(&self, table: &Table) -> Option<String> {
        let hooked = table.chains.iter().filter(|(_, chain)| chain.hook == Some(NF_INET_FORWARD));
        let mut pending: Vec<&str> = hooked.map(|(name, _)| name.as_str()).collect();
        let mut seen = BTreeSet::new();

        while let Some(name) = pending.pop() {
            let Some(chain) = table.chains.get(name).filter(|_| seen.insert(name)) else {
                continue;
            };
            for Rule { tests, verdict, .. } in &chain.rules {
                match verdict {
                    Verdict::Continue | Verdict::Accept | Verdict::Return => continue,
                    Verdict::Jump(next) | Verdict::Goto(next) => pending.push(next),
                    Verdict::Drop => {}
                }
                if tests.iter().any(|test| self.affects(test)) {
                    return Some(format!("chain {name} of table {table}"));
                }
            }
        }
        None
    }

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

/// A typical alias.
const PRIVATE: [u8; 4] = [10, 119, 0, 2];
/// A link-local address outside the default `uplink_pool`, so that rules for that pool do not count.
const LINK_LOCAL: [u8; 4] = [169, 254, 1, 1];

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
}
