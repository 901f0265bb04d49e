//! Loads the base ruleset with any supported version of `nft`.
//!
//! `nft` before 1.0.3 rejects a plain integer in a concatenation, and 0.9.8 cannot declare a map
//! whose key has more fields than its value. The slot maps and their rules are therefore sent over
//! netlink, and the rest is loaded as text.
//!
//! The agent recognises an installed rule by the label in its comment. The rules sent over netlink
//! get the same labels as their text form, so the comparison does not depend on how a rule was
//! loaded.

use std::fmt::Write as _;

use weft_model::{Family, Spread};

use super::{
    INET,
    frontend::address_type,
    set::{Kind, Set},
    slots::Class,
};
use crate::sys::nft::{uapi::*, *};

/// Returns the `nft -f` script that loads `base` except for the slot maps and their rules.
pub(super) fn script(base: &Ruleset) -> String {
    let mut script = format!("add table {INET}\n");
    let mut text = base.clone();
    for map in SlotMap::all() {
        let _ = writeln!(script, "add chain {INET} {}", map.chain);
        text.omit(&map.set.to_string(), &map.chain);
    }
    // Older `nft` cannot concatenate the acknowledgement number, so remove the port from the key of
    // the `refused` set. That number is random, so it identifies a connection attempt by itself.
    script + &text.script().replace("tcp dport . tcp ackseq", "tcp ackseq")
}

/// Returns the requests that complete the [`script`]. Existing slots are kept.
pub(super) fn requests(base: &Ruleset, seed: u32) -> Vec<Request> {
    let labels = base.labels();
    let mut requests = Vec::new();
    for map in SlotMap::all() {
        requests.extend([map.declaration(), flush_chain(INET, &map.chain)]);
        let labels = labels[&(INET, map.chain.clone())].iter().flatten();
        for (class, label) in Class::all().zip(labels) {
            requests.push(new_rule(INET, &map.chain, &map.rule(class, seed).0).labelled(label));
        }
    }
    requests
}

/// A slot map, and the chain that looks up backends in it.
struct SlotMap {
    set: Set,
    chain: String,
    has_port: bool,
}

impl SlotMap {
    fn all() -> impl Iterator<Item = Self> {
        Set::all().filter_map(|set| {
            let (name, part, has_port) = match set.kind {
                Kind::PortSlots(part) => ("ports", part, true),
                Kind::AddressSlots(part) => ("addresses", part, false),
                _ => return None,
            };
            let version = if set.family == Family::V4 { 4 } else { 6 };
            Some(Self { set, chain: format!("draw-{name}{version}-{part}"), has_port })
        })
    }

    /// Declares the map from `address . protocol [. port] . slot` to `address [. port]`.
    fn declaration(&self) -> Request {
        let address = (address_type(self.set.family), address_length(self.set.family));
        let port = self.has_port.then_some((TYPE_INET_SERVICE, FIELD_BYTES));
        // `nft` lists a slot number as a mark, which is also 32 bits in host byte order.
        let [protocol, slot] = [TYPE_INET_PROTOCOL, TYPE_MARK].map(|id| Some((id, FIELD_BYTES)));
        let key = concatenation(&[Some(address), protocol, port, slot]);
        new_set(INET, &self.set.to_string(), NFT_SET_MAP, key)
            .with_values(concatenation(&[Some(address), port]))
    }

    /// Encodes the base ruleset's `dnat to FRONTEND . SLOT map @MAP` rule for `class`.
    ///
    /// The rule builds the lookup key in consecutive registers. A hash also needs its input, which
    /// goes after the key:
    ///
    /// ```text
    /// destination address | protocol | [destination port] | slot || source address | source port
    /// ```
    fn rule(&self, Class { spread, size, first }: Class, seed: u32) -> Expressions {
        let family = self.set.family;
        let key = Register::ONE;
        let address_bytes = address_length(family);
        let mut rule = Expressions::default();

        // Load the frontend's part of the key.
        rule.family(family).destination_address(family, key).protocol(key.after(address_bytes));
        let mut frontend_bytes = address_bytes + FIELD_BYTES;
        if self.has_port {
            rule.destination_port(key.after(frontend_bytes));
            frontend_bytes += FIELD_BYTES;
        }

        // Append a slot number from the class's range: a hash of the client, or a random number.
        let slot = key.after(frontend_bytes);
        let slots = first..first + size;
        match spread {
            Spread::Hash => {
                let key_bytes = frontend_bytes + FIELD_BYTES;
                let client = key.after(key_bytes);
                rule.source_address(family, client)
                    .source_port(key.after(key_bytes + address_bytes))
                    .hash((client, address_bytes + FIELD_BYTES), slot, slots, seed)
            }
            Spread::Random => rule.random(slot, slots),
        };

        // The lookup overwrites the key with the backend's address and port, which DNAT then reads.
        let port = self.has_port.then(|| key.after(address_bytes));
        rule.mapped(&self.set.to_string(), key, key).destination(family, key, port);
        rule
    }
}

/// Returns the type id and length of a concatenation, given those of its fields.
fn concatenation(fields: &[Option<(u32, u32)>]) -> (u32, u32) {
    let fields = fields.iter().flatten();
    fields.fold((0, 0), |(ids, total), (id, length)| (ids << TYPE_BITS | id, total + length))
}

/// The padded length of a protocol, port or slot number in a concatenation.
const FIELD_BYTES: u32 = 4;

#[cfg(test)]
mod tests {
    use std::process::Command;

    use weft_model::{MacAddr, NetworkId};

    use super::*;
    use crate::{
        services::{base, kernel::Kernel},
        sys::{namespace::Namespace, netlink::NetlinkError},
    };

    #[test]
    #[ignore = "needs root: run `make test`"]
    fn netlink_rules_equal_their_text() {
        let gateways = base::test_gateways(&["10.1.0.254/24", "fd00:1::fe/64"]);
        let base = base::rules(MacAddr::for_gateway(NetworkId::from([1; 16])), &gateways, 7);
        let [text, portable] = [(); 2].map(|()| Namespace::temporary().unwrap());
        load(&text, &base.script()).unwrap();
        Kernel { nft: &mut Nft::open(&portable).unwrap(), seed: 7 }.install(&base).unwrap();
        let [text, portable] = [text, portable].map(|namespace| {
            let list = || Ok::<_, NetlinkError>(Command::new("nft").arg("list ruleset").output()?);
            let listed = String::from_utf8(namespace.run(list).unwrap().stdout).unwrap();
            let rules = listed.lines().filter(|line| line.contains("dnat ip"));
            rules.map(String::from).collect::<Vec<_>>()
        });
        assert!(text.len() >= SlotMap::all().count() * Class::all().count());
        assert_eq!(portable.len(), text.len());
        for rule in &text {
            assert!(portable.contains(rule), "{rule} is not among {portable:#?}");
        }
    }
}
