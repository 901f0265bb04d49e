//! Computes the nftables objects of one frontend, without I/O.
//!
//! A frontend is a service's address, protocol and optional port, and its pool lists the backends.
//! The load balancer's rules are static, and look packets up in shared sets. A frontend therefore
//! mostly consists of elements in those sets. Only session affinity needs chains and sets of the
//! frontend's own. The slots, which map a hash or a random number to a backend, are in `slots`.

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

impl Object {
    /// Wraps an element of a plain set, which has no value.
    fn member(element: Element) -> Self {
        Self::Element(element, Value::None)
    }
}

/// Computes the objects of `frontend`, ignoring backends of another address family.
///
/// The objects have two jobs: to recognise the frontend's packets, and to serve its backends. Most
/// frontends do both (`Role::Whole`). In a range of ports with the same pool, each port is only
/// recognised (`Role::Port`), and one shared entry serves the backends (`Role::Range`).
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
    let mut objects = Vec::new();
    let uses_snat = has_gateway && pool.source == Source::Snat;

    // Recognise and count the frontend's packets. A range's shared entry gets no packets directly.
    if role != Role::Range {
        objects.extend(counters(frontend).map(Object::member));
    }
    // Make external clients of this port appear as the gateway, if the pool asks for that.
    if uses_snat && let Some(port) = frontend.port {
        let element = Element::new(Kind::SnatFrontends, frontend.ip, frontend.protocol, port);
        objects.push(Object::member(element));
    }

    // Serve the backends, or leave that to the range's shared entry.
    if let (Role::Port, Some(port)) = (role, frontend.port) {
        objects.push(jump_to_range(frontend, port));
    } else {
        add_backend_elements(&mut objects, frontend, pool, has_gateway, uses_snat);
        objects.extend(affinity_objects(frontend, pool, seed));
    }
    objects.into_iter().collect_tree()
}

/// Returns the map entry that sends one `port` of a range to the range's backend selection. A range
/// is stored like an all-ports frontend, so the entry leads to the chain for those.
fn jump_to_range(frontend: Frontend, port: u16) -> Object {
    let key = Element::new(Kind::PortAffinity, frontend.ip, frontend.protocol, port);
    let chain = if frontend.ip.is_ipv4() { "addresses4" } else { "addresses6" };
    Object::Element(key, Value::Chain(chain.into()))
}

/// Adds the set elements by which the rules recognise each backend of `pool`. Backends with weight
/// zero are included, because they may still have open connections.
fn add_backend_elements(
    objects: &mut Vec<Object>,
    frontend: Frontend,
    pool: &Pool,
    has_gateway: bool,
    uses_snat: bool,
) {
    for (_, backend) in family_backends(frontend, pool) {
        let Target { ip, port } = target(frontend, backend);
        let mut add_to = |set| {
            let element = Element::new(set, ip, frontend.protocol, port.unwrap_or_default());
            objects.push(Object::member(element));
        };

        // Pass the backend's replies and their fragments through the gateway, which reverses DNAT.
        add_to(if port.is_some() { Kind::Replies } else { Kind::AddressReplies });
        add_to(Kind::Fragments);
        // Apply SNAT if the backend connects to the frontend, and is then selected itself.
        if has_gateway {
            add_to(Kind::Hairpins);
        }
        // This host translates external clients only for its own backends.
        if uses_snat && backend.local {
            add_to(Kind::LocalSnatBackends);
        }
    }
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
    /// Builds the objects that keep each client on one backend until it has been idle for
    /// `timeout`.
    ///
    /// Each backend has a set of its clients, and a chain that adds a client to that set and
    /// applies DNAT. The frontend's main chain looks for the client in each set, and otherwise
    /// selects a backend. A single client-to-backend map would need only one lookup, but nft 1.0
    /// cannot list such rules.
    fn build_affinity(&self, timeout: Duration) -> Vec<Object> {
        let mut objects = Vec::new();
        let mut backend_chains = BTreeMap::new();
        let mut main_rules = Vec::new();

        for &target in &self.slots {
            // A backend usually has several slots, but needs its objects only once.
            if backend_chains.contains_key(&target) {
                continue;
            }
            let clients = self.client_set_name(target, timeout);
            let chain = self.chain("at", self.backend_rules(target, &clients), &mut objects);
            main_rules.push(self.known_client_rule(&clients, &chain));
            objects.push(client_set(clients, self.family(), timeout));
            backend_chains.insert(target, chain);
        }
        main_rules.push(self.new_client_rule(&backend_chains, &mut objects));

        // Send the frontend's new connections to the main chain.
        let main = self.chain("to", main_rules, &mut objects);
        let Frontend { ip, protocol, port } = self.frontend;
        let kind = if port.is_some() { Kind::PortAffinity } else { Kind::AddressAffinity };
        let entry = Element::new(kind, ip, protocol, port.unwrap_or_default());
        objects.push(Object::Element(entry, Value::Chain(main)));
        objects
    }

    /// Returns the name of the set of `target`'s clients. The name stays the same when other
    /// backends change, so the set keeps its clients.
    fn client_set_name(&self, Target { ip, port }: Target, timeout: Duration) -> String {
        let identity = format!("{} {ip} {port:?} {timeout:?}", self.frontend);
        format!("clients-{}", digest([identity.as_bytes()].into_iter()))
    }

    /// Builds the rule that sends a client in the set `clients` to its backend's `chain` again.
    fn known_client_rule(&self, clients: &str, chain: &str) -> Expressions {
        let client = Register::ONE;
        let mut rule = self.new_rule();
        rule.source_address(self.family(), client).contained(clients, client).goto(chain);
        rule
    }

    /// Builds the rule that selects a slot for a new client, at random or by hash, and goes to that
    /// backend's chain. If there are several slots, adds the map of their chains to `objects`.
    fn new_client_rule(
        &self,
        backend_chains: &BTreeMap<Target, String>,
        objects: &mut Vec<Object>,
    ) -> Expressions {
        let mut rule = self.new_rule();
        if let [only] = &*self.slots {
            rule.goto(&backend_chains[only]);
            return rule;
        }

        let chains: Vec<_> = self.slots.iter().map(|slot| backend_chains[slot].clone()).collect();
        let name = format!("slots-{}", digest(chains.iter().map(|chain| chain.as_bytes())));
        self.draw(&mut rule).dispatched(&name, Register::ONE);
        objects.push(slot_map(name, chains));
        rule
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
