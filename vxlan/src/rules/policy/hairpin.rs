//! Records the connections that a VIP has translated back to their own source.
//!
//! The bridge sees them come from the gateway, so no policy applies. The same call reaches another
//! container as soon as the service has a second replica, and then needs a policy.

use super::{FAMILIES, PolicyRules, verdict::RECORD};
use crate::{
    Port,
    rules::INET,
    sys::nft::{Chain, Declaration, Field, SetId},
};

/// Adds the sets and the chain, and returns the rule for the forward hook.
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

/// Each local address, paired with itself.
const PAIRS: [SetId; 2] = [(INET, "hairpins4"), (INET, "hairpins6")];
