//! Records the connections that a VIP has translated back to their own source.
//!
//! Such a *hairpin* connection reaches the container from the gateway's address, so the inbound
//! rules neither check nor record it. The recorded flows must still show it: once the service has a
//! second replica, the same connection goes to another container, and a policy must allow it.

use super::{FAMILIES, PolicyRules, verdict::RECORD};
use crate::{
    Port,
    rules::INET,
    sys::nft::{Chain, Declaration, Field, SetId},
};

/// Adds a chain that records a connection as allowed (mark 0) if its source and destination are the
/// same local address. Returns the rule for the forward hook, which sends the first packet of each
/// DNAT connection to that chain.
pub(super) fn add(ruleset: &mut PolicyRules, ports: &[&Port]) -> String {
    let mut rules = Vec::new();
    for ((ip, address), set) in FAMILIES.into_iter().zip(PAIRS) {
        ruleset.declare(Declaration::set, set, &format!("{address} . {address}"));
        let (_, name) = set;
        rules.push(format!("{ip} saddr . {ip} daddr @{name} meta mark set 0 goto {RECORD}"));
    }
    for ip in ports.iter().flat_map(|port| &port.ips) {
        ruleset.insert(PAIRS[usize::from(ip.is_ipv6())], vec![Field::Ip(*ip); 2], None);
    }
    ruleset.chains.push(Chain::new(INET, "hairpin", rules));
    "ct status & (dnat | confirmed) == dnat goto hairpin".to_owned()
}

/// The sets that pair each local address with itself. nftables cannot compare two fields of a
/// packet, so a lookup in these sets tests whether the source equals the destination.
const PAIRS: [SetId; 2] = [(INET, "hairpins4"), (INET, "hairpins6")];
