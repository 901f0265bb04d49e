//! Computes the nftables objects of one frontend, without I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use sha2::{Digest as _, Sha256};
use weft_desired::{Frontend, Pool};
use weft_model::{Family, Source, Spread};

use super::{
    ranges::Role,
    set::{Element, Kind, octets},
    slots::{Target, affinity_timeout, family_backends, target, targets},
};
use crate::sys::nft::{Expressions, Register, Writer};

/// The nftables objects of one frontend, except for its slot table.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct FrontendObjects {
    /// The session affinity objects, if the frontend has affinity.
    pub(crate) affinity: Option<Affinity>,
    /// Set elements, which may be shared with other frontends.
    pub(crate) elements: BTreeSet<Element>,
}

/// The chains and sets that implement session affinity for one frontend.
///
/// Each object's name contains a digest of its content, so equal names mean equal content. A change
/// creates new objects, and the old objects are deleted once they are unreferenced.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Affinity {
    /// The verdict map key that points to the last element of `chains`. A port of a range has no
    /// chains, and points to the selection of all-ports frontends.
    pub(crate) entry: Element,
    pub(crate) chains: Vec<Chain>,
    pub(crate) collections: Vec<FrontendSet>,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Chain {
    pub(crate) name: String,
    /// The encoded expressions of each rule.
    pub(crate) rules: Vec<Writer>,
}

/// A per-frontend set or map, as opposed to those that the base ruleset declares.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct FrontendSet {
    pub(crate) name: String,
    pub(crate) shape: Shape,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Shape {
    /// A constant verdict map from slot number to backend chain.
    Chains { slots: Vec<String> },
    /// A dynamic set of client addresses. The kernel adds clients and expires them after `timeout`.
    Clients { family: Family, timeout: Duration },
}

impl Affinity {
    /// Returns the name of the frontend's entry chain.
    pub(crate) fn entry_chain(&self) -> &str {
        match (self.chains.last(), self.entry.set.family) {
            (Some(chain), _) => &chain.name,
            (None, Family::V4) => "addresses4",
            (None, Family::V6) => "addresses6",
        }
    }
}

impl FrontendObjects {
    /// Computes the objects of `frontend`, ignoring backends of another address family.
    ///
    /// `gateway` is whether the network has a gateway in the frontend's family, which SNAT
    /// requires.
    pub(crate) fn of(
        frontend: Frontend,
        pool: &Pool,
        role: Role,
        seed: u32,
        gateway: bool,
    ) -> Self {
        let mut elements = BTreeSet::new();
        if role != Role::Range {
            elements.extend(counters(frontend));
        }
        let of_port = |kind, port| Element::new(kind, frontend.ip, frontend.protocol, port);
        if let Some(port) = frontend.port.filter(|_| gateway && pool.source == Source::Snat) {
            elements.insert(of_port(Kind::SnatFrontends, port));
        }
        if let Some(port) = frontend.port.filter(|_| role == Role::Port) {
            let entry = of_port(Kind::PortAffinity, port);
            let link = Affinity { entry, chains: Vec::new(), collections: Vec::new() };
            return Self { affinity: Some(link), elements };
        }
        // Includes backends with weight zero, which may still have open connections.
        for (_, backend) in family_backends(frontend, pool) {
            let Target { ip, port } = target(frontend, backend);
            let element =
                |kind| Element::new(kind, ip, frontend.protocol, port.unwrap_or_default());
            elements.insert(element(match port {
                Some(_) => Kind::Replies,
                None => Kind::AddressReplies,
            }));
            elements.insert(element(Kind::Fragments));
            if gateway {
                elements.insert(element(Kind::Hairpins));
            }
            if gateway && backend.local && pool.source == Source::Snat {
                elements.insert(element(Kind::LocalSnatBackends));
            }
        }
        let affinity = affinity_timeout(pool).and_then(|timeout| {
            let slots = targets(frontend, pool, seed);
            let choice = Choice { frontend, pool, slots, seed };
            (!choice.slots.is_empty()).then(|| choice.build_affinity(timeout))
        });
        Self { affinity, elements }
    }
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
    fn build_affinity(&self, timeout: Duration) -> Affinity {
        let (family, client) = (self.family(), Register::ONE);
        let mut chains: BTreeMap<Target, Chain> = BTreeMap::new();
        let (mut collections, mut rules) = (Vec::new(), Vec::new());
        for &target in &self.slots {
            if chains.contains_key(&target) {
                continue;
            }
            let Target { ip, port } = target;
            let of = format!("{} {ip} {port:?} {timeout:?}", self.frontend);
            let clients = format!("clients-{}", digest([of.as_bytes()].into_iter()));
            let mut noting = self.new_rule();
            noting.source_address(family, client).remember(&clients, client);
            self.put(&mut noting, target);
            self.send(&mut noting);
            // Fallback rule for when the client set is full.
            let mut passing = self.new_rule();
            self.put(&mut passing, target);
            self.send(&mut passing);
            let chain = self.chain("at", vec![noting, passing]);

            let mut known = self.new_rule();
            known.source_address(family, client).contained(&clients, client).goto(&chain.name);
            rules.push(known);
            let shape = Shape::Clients { family, timeout };
            collections.push(FrontendSet { name: clients, shape });
            chains.insert(target, chain);
        }
        let mut new = self.new_rule();
        match &*self.slots {
            [only] => drop(new.goto(&chains[only].name)),
            slots => {
                let slots: Vec<_> = slots.iter().map(|slot| chains[slot].name.clone()).collect();
                let name = format!("slots-{}", digest(slots.iter().map(|name| name.as_bytes())));
                self.draw(&mut new).dispatched(&name, Register::ONE);
                collections.push(FrontendSet { name, shape: Shape::Chains { slots } });
            }
        }
        rules.push(new);
        let main = self.chain("to", rules);
        let Frontend { ip, protocol, port } = self.frontend;
        let kind = if port.is_some() { Kind::PortAffinity } else { Kind::AddressAffinity };
        Affinity {
            entry: Element::new(kind, ip, protocol, port.unwrap_or_default()),
            chains: chains.into_values().chain([main]).collect(),
            collections,
        }
    }

    /// Builds a chain whose name contains a digest of its rules.
    fn chain(&self, prefix: &str, rules: Vec<Expressions>) -> Chain {
        let rules: Vec<Writer> = rules.into_iter().map(|rule| rule.0).collect();
        let of = format!("{FORMAT} {}", self.frontend);
        let content = rules.iter().map(|rule| rule.0.as_slice());
        let content = digest(std::iter::once(of.as_bytes()).chain(content));
        Chain { name: format!("{prefix}-{}-{content}", self.pool.service), rules }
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
            Spread::Random => rule.random(Register::ONE, modulus),
            Spread::Hash => {
                let family = self.family();
                rule.source_address(family, Register::TWO);
                let from = (Register::TWO, address_length(family));
                rule.hash(from, Register::ONE, modulus, self.seed)
            }
        }
    }

    /// Loads `target` into the registers that [`send`](Self::send) reads.
    fn put(&self, rule: &mut Expressions, Target { ip, port }: Target) {
        rule.value(Register::ONE, &octets(ip));
        if let Some(port) = port {
            rule.value(Register::ONE.after(address_length(self.family())), &port.to_be_bytes());
        }
    }

    fn send(&self, rule: &mut Expressions) {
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

/// Returns the length of an IP address in bytes.
pub(crate) fn address_length(family: Family) -> u32 {
    match family {
        Family::V4 => 4,
        Family::V6 => 16,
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
