//! Computes the nftables objects of one frontend, without I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use sha2::{Digest as _, Sha256};
use weft_desired::{Frontend, Pool};
use weft_model::{CollectTree as _, Family, Source, Spread};

use super::{
    INET,
    ranges::Role,
    set::{Element, Kind},
    slots::{Target, affinity_timeout, family_backends, tail, target, targets},
};
use crate::sys::nft::{
    self, EncodedSet, Expressions, Register, Value, Writer, address_length, octets, uapi::*,
};

/// An nftables object that a frontend needs, other than a slot. Frontends may share it.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Object {
    /// A set element, or a verdict map's entry that points to a frontend's chain.
    Element(Element, Value),
    /// A chain that implements session affinity, with the encoded expressions of each rule.
    Chain(String, Vec<Writer>),
    /// A per-frontend set or map, as opposed to those that the base ruleset declares.
    Set(String, Box<EncodedSet>),
}

/// Computes the objects of `frontend`, ignoring backends of another address family.
///
/// `has_gateway` is whether the network has a gateway in the frontend's family, which SNAT
/// requires.
pub(crate) fn objects(
    frontend: Frontend,
    pool: &Pool,
    role: Role,
    seed: u32,
    has_gateway: bool,
) -> BTreeSet<Object> {
    let mut elements = Vec::new();
    if role != Role::Range {
        elements.extend(counters(frontend));
    }
    let of_port = |kind, port| Element::new(kind, frontend.ip, frontend.protocol, port);
    let uses_snat = has_gateway && pool.source == Source::Snat;
    if uses_snat && let Some(port) = frontend.port {
        elements.push(of_port(Kind::SnatFrontends, port));
    }
    let into_objects = |elements: Vec<Element>| {
        elements.into_iter().map(|element| Object::Element(element, Value::None))
    };

    // The ports of a range share one slot table, so send this port to the chain that selects
    // backends for all-ports frontends.
    if role == Role::Port
        && let Some(port) = frontend.port
    {
        let chain = if frontend.ip.is_ipv4() { "addresses4" } else { "addresses6" };
        let entry = Object::Element(of_port(Kind::PortAffinity, port), Value::Chain(chain.into()));
        return into_objects(elements).chain([entry]).collect_tree();
    }

    // Includes backends with weight zero, which may still have open connections.
    for (_, backend) in family_backends(frontend, pool) {
        let Target { ip, port } = target(frontend, backend);
        let element = |kind| Element::new(kind, ip, frontend.protocol, port.unwrap_or_default());
        elements.push(element(match port {
            Some(_) => Kind::Replies,
            None => Kind::AddressReplies,
        }));
        elements.push(element(Kind::Fragments));
        if has_gateway {
            elements.push(element(Kind::Hairpins));
        }
        if uses_snat && backend.local {
            elements.push(element(Kind::LocalSnatBackends));
        }
    }

    into_objects(elements).chain(affinity_objects(frontend, pool, seed)).collect_tree()
}

/// Builds the chains and sets for session affinity, if the pool has it and has a usable backend.
fn affinity_objects(frontend: Frontend, pool: &Pool, seed: u32) -> Vec<Object> {
    let Some(timeout) = affinity_timeout(pool) else { return Vec::new() };
    let slots = targets(frontend, pool, seed);
    if slots.is_empty() {
        return Vec::new();
    }
    Choice { frontend, pool, slots, seed }.build_affinity(timeout)
}

/// Returns a frontend's connection, request and reply counters. The connection counter is also the
/// element that dispatches new connections to the frontend.
pub(crate) fn counters(frontend: Frontend) -> [Element; 3] {
    let Frontend { ip, protocol, port } = frontend;
    let kinds = match port {
        Some(_) => [Kind::PortConnections, Kind::PortRequests, Kind::PortAnswers],
        None => [Kind::AddressConnections, Kind::AddressRequests, Kind::AddressAnswers],
    };
    kinds.map(|kind| Element::new(kind, ip, protocol, port.unwrap_or_default()))
}

/// Builder of the backend selection rules for a frontend with session affinity.
struct Choice<'a> {
    frontend: Frontend,
    pool: &'a Pool,
    /// The backend of each slot. Never empty.
    slots: Vec<Target>,
    seed: u32,
}

impl Choice<'_> {
    /// Builds one client set per backend, and a chain that adds clients to the set.
    ///
    /// A single client-to-backend map would need only one lookup, but nft 1.0 cannot list such
    /// rules.
    fn build_affinity(&self, timeout: Duration) -> Vec<Object> {
        let family = self.family();
        let client = Register::ONE;
        let mut chains: BTreeMap<Target, String> = BTreeMap::new();
        let mut objects = Vec::new();
        let mut rules = Vec::new();

        for &target in &self.slots {
            if chains.contains_key(&target) {
                continue;
            }
            let Target { ip, port } = target;
            let identity = format!("{} {ip} {port:?} {timeout:?}", self.frontend);
            let clients = format!("clients-{}", digest([identity.as_bytes()].into_iter()));
            let chain = self.chain("at", self.backend_rules(target, &clients), &mut objects);

            // Send a client that is already in this backend's set to the same backend again.
            let mut known = self.new_rule();
            known.source_address(family, client).contained(&clients, client).goto(&chain);
            rules.push(known);
            objects.push(client_set(clients, family, timeout));
            chains.insert(target, chain);
        }

        // For a new client, select a backend from the slot table, at random or by hash.
        let mut new = self.new_rule();
        match &*self.slots {
            [only] => drop(new.goto(&chains[only])),
            slots => {
                let slots: Vec<_> = slots.iter().map(|slot| chains[slot].clone()).collect();
                let name = format!("slots-{}", digest(slots.iter().map(|name| name.as_bytes())));
                self.draw(&mut new).dispatched(&name, Register::ONE);
                objects.push(slot_map(name, slots));
            }
        }
        rules.push(new);

        let main = self.chain("to", rules, &mut objects);
        let Frontend { ip, protocol, port } = self.frontend;
        let kind = if port.is_some() { Kind::PortAffinity } else { Kind::AddressAffinity };
        let entry = Element::new(kind, ip, protocol, port.unwrap_or_default());
        objects.push(Object::Element(entry, Value::Chain(main)));
        objects
    }

    /// Builds the rules that add the client to the set `clients`, and translate it to `target`.
    fn backend_rules(&self, target: Target, clients: &str) -> Vec<Expressions> {
        let client = Register::ONE;
        let mut remembering = self.new_rule();
        remembering.source_address(self.family(), client).remember(clients, client, None);
        self.load_target(&mut remembering, target);
        self.dnat(&mut remembering);

        // While the set is full, the first rule does not match. Translate the client without
        // remembering it.
        let mut fallback = self.new_rule();
        self.load_target(&mut fallback, target);
        self.dnat(&mut fallback);
        vec![remembering, fallback]
    }

    /// Adds a chain to `objects` and returns its name, which contains a digest of its rules.
    fn chain(&self, prefix: &str, rules: Vec<Expressions>, objects: &mut Vec<Object>) -> String {
        let rules: Vec<Writer> = rules.into_iter().map(|rule| rule.0).collect();
        let identity = format!("{FORMAT} {}", self.frontend);
        let content = rules.iter().map(|rule| rule.0.as_slice());
        let content = digest(std::iter::once(identity.as_bytes()).chain(content));
        let name = format!("{prefix}-{}-{content}", self.pool.service);
        objects.push(Object::Chain(name.clone(), rules));
        name
    }

    fn new_rule(&self) -> Expressions {
        let mut rule = Expressions::default();
        rule.only(self.family(), self.frontend.protocol);
        rule
    }

    /// Appends expressions that store a slot number in register 1.
    fn draw<'a>(&self, rule: &'a mut Expressions) -> &'a mut Expressions {
        let modulus = self.slots.len() as u32;
        match self.pool.spread {
            Spread::Random => rule.random(Register::ONE, 0..modulus),
            Spread::Hash => {
                let family = self.family();
                rule.source_address(family, Register::TWO);
                let from = (Register::TWO, address_length(family));
                rule.hash(from, Register::ONE, 0..modulus, self.seed)
            }
        }
    }

    /// Loads `target` into the registers that [`dnat`](Self::dnat) reads.
    fn load_target(&self, rule: &mut Expressions, Target { ip, port }: Target) {
        rule.value(Register::ONE, &octets(ip));
        if let Some(port) = port {
            rule.value(Register::ONE.after(address_length(self.family())), &port.to_be_bytes());
        }
    }

    fn dnat(&self, rule: &mut Expressions) {
        let port = self.has_port().then(|| Register::ONE.after(address_length(self.family())));
        rule.destination(self.family(), Register::ONE, port);
    }

    fn family(&self) -> Family {
        Family::of(self.frontend.ip)
    }

    fn has_port(&self) -> bool {
        self.frontend.port.is_some()
    }
}

/// Builds a dynamic set of client addresses. The kernel adds clients and expires them after
/// `timeout`.
fn client_set(name: String, family: Family, timeout: Duration) -> Object {
    let key = (address_type(family), address_length(family));
    let set = nft::new_set(INET, &name, NFT_SET_TIMEOUT | NFT_SET_EVAL, key);
    let declaration = set.with_timeout(timeout).with_size(MAX_CLIENTS);
    Object::Set(name, Box::new(EncodedSet { declaration, constants: Vec::new() }))
}

/// Builds a constant verdict map from slot number to backend chain.
fn slot_map(name: String, chains: Vec<String>) -> Object {
    let map = nft::new_set(INET, &name, NFT_SET_MAP | NFT_SET_CONSTANT, (nft::TYPE_INTEGER, 4));
    let declaration =
        map.number(NFTA_SET_DATA_TYPE, NFT_DATA_VERDICT).with_size(chains.len() as u32);
    let slots = (0..).zip(chains).map(|(slot, chain)| (tail(slot).to_vec(), Value::Chain(chain)));
    Object::Set(name, Box::new(EncodedSet { declaration, constants: slots.collect() }))
}

pub(crate) fn address_type(family: Family) -> u32 {
    match family {
        Family::V4 => nft::TYPE_IPV4,
        Family::V6 => nft::TYPE_IPV6,
    }
}

fn digest<'a>(parts: impl Iterator<Item = &'a [u8]>) -> String {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let [a, b, c, d, e, f, g, h, ..]: [u8; 32] = hash.finalize().into();
    format!("{:016x}", u64::from_be_bytes([a, b, c, d, e, f, g, h]))
}

/// Version of the chain layout. It is hashed into chain names to tell releases apart.
const FORMAT: u32 = 2;

const MAX_CLIENTS: u32 = 65_536;
