//! Rulesets as `nft` scripts, and the encoding of their set elements.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write as _},
    net::{IpAddr, Ipv6Addr},
};

use sha2::{Digest as _, Sha256};
use weft_model::{CollectTree as _, Family, MacAddr, Protocol, Vni};

use super::{
    Table,
    uapi::{NFPROTO_IPV4, NFPROTO_IPV6},
};

/// The chains and set declarations of one or more tables. Set contents are kept separately in
/// [`Elements`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Ruleset {
    sets: Vec<Declaration>,
    chains: Vec<Chain>,
    /// A hash of the ruleset, included in every rule's label to detect outdated rules.
    digest: String,
    /// An extra script that is loaded with the ruleset but never compared with the kernel.
    extra_script: &'static str,
}

/// An nftables chain with its rules in `nft` syntax.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Chain {
    pub(crate) table: Table,
    pub(crate) name: Cow<'static, str>,
    /// The hook declaration of a base chain, in `nft` syntax.
    pub(crate) hook: Option<Cow<'static, str>>,
    pub(crate) rules: Vec<String>,
}

/// The declaration of a set or map.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Declaration {
    pub(crate) table: Table,
    pub(crate) name: Cow<'static, str>,
    pub(crate) is_map: bool,
    /// The body of the declaration, in `nft` syntax.
    pub(crate) definition: String,
    /// Whether a reload discards the elements that the rules have added.
    pub(crate) is_cleared: bool,
}

/// A set or map, identified by table and name.
pub(crate) type SetId = (Table, &'static str);

/// The contents of sets and maps. Set elements have an empty value.
pub(crate) type Elements = BTreeMap<SetId, BTreeMap<Vec<Field>, Vec<Field>>>;

/// One component of a concatenated key or value. Displays in `nft` syntax.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Field {
    /// An interface index.
    Link(u32),
    /// An interface name, padded with zeros.
    Name([u8; libc::IFNAMSIZ]),
    Mac(MacAddr),
    Ip(IpAddr),
    Protocol(Protocol),
    Port(u16),
    Mark(u32),
    /// A packet priority, which `nft` calls a class id.
    Priority(u32),
    Vni(Vni),
    /// The target address of a neighbour advertisement, for which `nft` 1.0 has no type.
    Target(Ipv6Addr),
    /// The value of a verdict map: a `goto` to the [chain](Chain::marking) that sets this mark.
    GotoMark(u32),
}

impl Ruleset {
    pub(crate) fn new(sets: Vec<Declaration>, chains: Vec<Chain>) -> Self {
        let mut hash = Sha256::new();
        for Declaration { table, name, definition, .. } in &sets {
            hash.update(format!("{table} {name} {definition}"));
        }
        for Chain { table, name, hook, rules } in &chains {
            hash.update(format!("{table} {name} {hook:?}"));
            for rule in rules {
                hash.update(rule);
                hash.update([0]);
            }
        }

        let [a, b, c, d, ..]: [u8; 32] = hash.finalize().into();
        Self {
            sets,
            chains,
            digest: format!("{:08x}", u32::from_be_bytes([a, b, c, d])),
            extra_script: "",
        }
    }

    /// Returns the ruleset with further sets and chains.
    pub(crate) fn extended(mut self, sets: Vec<Declaration>, chains: Vec<Chain>) -> Self {
        self.sets.extend(sets);
        self.chains.extend(chains);
        Self::new(self.sets, self.chains).with_extra_script(self.extra_script)
    }

    /// Adds a `script` that is loaded whenever the ruleset is.
    pub(crate) fn with_extra_script(self, script: &'static str) -> Self {
        Self { extra_script: script, ..self }
    }

    /// Removes a set and a chain that the caller loads by other means. The labels of the remaining
    /// rules do not change.
    pub(crate) fn omit(&mut self, set: &str, chain: &str) {
        self.sets.retain(|other| other.name != set);
        self.chains.retain(|other| other.name != chain);
    }

    /// Returns an `nft -f` script that creates missing objects and replaces the rules of each
    /// chain. Existing set elements are kept.
    pub(crate) fn script(&self) -> String {
        let mut script = self.extra_script.to_owned();
        for table in self.tables() {
            // Declare the table, its sets and its chains. `add` keeps objects that already exist.
            let _ = writeln!(script, "add table {table}");
            script.extend(
                self.sets.iter().filter(|set| set.table == table).map(Declaration::command),
            );
            for chain in self.chains_of(table) {
                let hook = chain.hook.as_ref().map(|hook| format!(" {{ {hook} }}"));
                let _ = writeln!(
                    script,
                    "add chain {table} {}{}",
                    chain.name,
                    hook.unwrap_or_default()
                );
            }

            // Delete the old rules.
            for chain in self.chains_of(table) {
                let _ = writeln!(script, "flush chain {table} {}", chain.name);
            }

            // Add the new rules, each with its label as a comment. The labels later show whether
            // the kernel still has this ruleset.
            let _ = writeln!(script, "table {table} {{");
            for chain in self.chains_of(table) {
                let _ = writeln!(script, "\tchain {} {{", chain.name);
                for (rule, label) in chain.rules.iter().zip(self.labels_of(chain)) {
                    let _ = writeln!(script, "\t\t{rule} comment \"{label}\"");
                }
                script += "\t}\n";
            }
            script += "}\n";
        }
        script
    }

    /// Returns an `nft -f` script that recreates the tables with only this ruleset and `elements`.
    pub(crate) fn replacement(&self, elements: &Elements) -> String {
        removal(&self.tables()) + &self.script_with(elements)
    }

    /// Returns the [`script`](Self::script), followed by the commands that add `elements`.
    pub(crate) fn script_with(&self, elements: &Elements) -> String {
        let mut script = self.script();
        for ((table, name), elements) in elements.iter().filter(|(_, all)| !all.is_empty()) {
            let listed: Vec<_> = elements.iter().map(|(key, value)| print(key, value)).collect();
            let _ = writeln!(script, "add element {table} {name} {{ {} }}", listed.join(", "));
        }
        script
    }

    pub(crate) fn tables(&self) -> BTreeSet<Table> {
        self.chains.iter().map(|chain| chain.table).collect_tree()
    }

    /// Returns the names of the declared sets and maps.
    pub(crate) fn set_names(&self) -> BTreeSet<(Table, String)> {
        self.sets.iter().map(|set| (set.table, set.name.to_string())).collect_tree()
    }

    /// Returns the names of the dynamic sets and maps, which the rules fill from traffic, except
    /// those that a reload clears.
    pub(crate) fn dynamic_sets(&self) -> BTreeSet<(Table, &str)> {
        let dynamic = self.sets.iter().filter(|set| set.definition.contains("flags dynamic"));
        dynamic
            .filter(|set| !set.is_cleared)
            .map(|set| (set.table, set.name.as_ref()))
            .collect_tree()
    }

    /// Returns the label of each rule, by table and chain.
    pub(crate) fn labels(&self) -> BTreeMap<(Table, String), Vec<Option<String>>> {
        let labels = |chain: &Chain| {
            let labels = self.labels_of(chain).map(Some).collect();
            ((chain.table, chain.name.clone().into_owned()), labels)
        };
        self.chains.iter().map(labels).collect_tree()
    }

    pub(crate) fn digest(&self) -> &str {
        &self.digest
    }

    fn labels_of<'a>(&'a self, chain: &'a Chain) -> impl Iterator<Item = String> + 'a {
        (0..chain.rules.len()).map(|index| format!("weft {} {index}", self.digest))
    }

    fn chains_of(&self, table: Table) -> impl Iterator<Item = &Chain> {
        self.chains.iter().filter(move |chain| chain.table == table)
    }
}

/// Returns an `nft -f` script that deletes `tables`.
pub(crate) fn removal(tables: &BTreeSet<Table>) -> String {
    tables.iter().fold(String::new(), |mut script, table| {
        // Declare the table first, because deleting a missing table is an error.
        let _ = writeln!(script, "table {table}\ndelete table {table}");
        script
    })
}

impl Chain {
    pub(crate) fn new(
        table: Table,
        name: impl Into<Cow<'static, str>>,
        rules: Vec<String>,
    ) -> Self {
        Self { table, name: name.into(), hook: None, rules }
    }

    /// Creates a chain that sets `mark` and continues in `next`.
    pub(crate) fn marking(table: Table, mark: u32, next: &str) -> Self {
        Self::new(table, marking_chain(mark), vec![format!("meta mark set {mark:#x} goto {next}")])
    }

    /// Creates a base chain with policy `accept`.
    pub(crate) fn hooked(
        table: Table,
        name: &'static str,
        [kind, hook, priority]: [&str; 3],
        rules: Vec<String>,
    ) -> Self {
        let hook = format!("type {kind} hook {hook} priority {priority}; policy accept;");
        Self { hook: Some(hook.into()), ..Self::new(table, name, rules) }
    }
}

impl Declaration {
    /// Declares a set. `key` is its type in `nft` syntax.
    pub(crate) fn set((table, name): SetId, key: &str) -> Self {
        let definition = format!("\t\t{key}\n");
        Self { table, name: name.into(), is_map: false, definition, is_cleared: false }
    }

    /// Makes a reload recreate this dynamic set instead of keeping it.
    pub(crate) fn cleared_on_reload(self) -> Self {
        Self { is_cleared: true, ..self }
    }

    /// Declares a map. `key_and_value` is its type in `nft` syntax.
    pub(crate) fn map(id: SetId, key_and_value: &str) -> Self {
        Self { is_map: true, ..Self::set(id, key_and_value) }
    }

    /// Returns the `nft` command that creates the set or map unless it exists. `nft` 0.9.8 crashes
    /// if sets are declared in the block of an existing table instead.
    pub(crate) fn command(&self) -> String {
        let Self { table, name, is_map, definition, .. } = self;
        format!("add {} {table} {name} {{\n{definition}}}\n", if *is_map { "map" } else { "set" })
    }
}

impl Field {
    /// Returns the field for an interface name, unless `nft` cannot quote the name.
    pub(crate) fn name(name: &str) -> Option<Self> {
        let mut bytes = [0; libc::IFNAMSIZ];
        bytes.get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        (!name.contains(['"', '*', '\\'])).then_some(Self::Name(bytes))
    }

    /// Encodes the field as the kernel stores it: metadata in host byte order, and packet fields in
    /// network byte order.
    fn encode(self, out: &mut Vec<u8>) {
        match self {
            Self::Link(number) | Self::Mark(number) | Self::Priority(number) => {
                out.extend(number.to_ne_bytes());
            }
            Self::Name(bytes) => out.extend(bytes),
            Self::Mac(mac) => out.extend(mac.octets()),
            Self::Ip(IpAddr::V4(ip)) => out.extend(ip.octets()),
            Self::Ip(IpAddr::V6(ip)) | Self::Target(ip) => out.extend(ip.octets()),
            Self::Protocol(protocol) => out.push(protocol_number(protocol)),
            Self::Port(port) => out.extend(port.to_be_bytes()),
            Self::Vni(vni) => out.extend(u32::from(vni).to_be_bytes()),
            Self::GotoMark(_) => {}
        }
    }
}

/// Encodes a key or value. Each field of a concatenation is padded to four bytes.
pub(crate) fn bytes(fields: &[Field]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(fields.len() * size_of::<Ipv6Addr>());
    for field in fields {
        field.encode(&mut encoded);
        if fields.len() > 1 {
            encoded.resize(encoded.len().next_multiple_of(4), 0);
        }
    }
    encoded
}

pub(super) fn marking_chain(mark: u32) -> String {
    format!("mark-{mark:08x}")
}

/// Decodes an IPv4 or IPv6 address.
pub(crate) fn address_of(bytes: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(bytes) {
        Ok(v4) => Some(v4.into()),
        Err(_) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    }
}

/// Decodes the address of `family` that starts `bytes`, and returns the remaining bytes too.
pub(crate) fn split_address(family: Family, bytes: &[u8]) -> Option<(IpAddr, &[u8])> {
    let (ip, rest) = bytes.split_at_checked(address_length(family) as usize)?;
    Some((address_of(ip)?, rest))
}

pub(crate) fn octets(ip: IpAddr) -> Vec<u8> {
    bytes(&[Field::Ip(ip)])
}

/// Returns the length of an IP address in bytes.
pub(crate) fn address_length(family: Family) -> u32 {
    if family == Family::V4 { 4 } else { 16 }
}

/// Returns the `NFPROTO_*` value of an address family.
pub(crate) fn nfproto(family: Family) -> u8 {
    if family == Family::V4 { NFPROTO_IPV4 } else { NFPROTO_IPV6 }
}

/// Returns the names that `nft` has for a family's header and for the family itself.
pub(crate) fn family_names(family: Family) -> (&'static str, &'static str) {
    if family == Family::V4 { ("ip", "ipv4") } else { ("ip6", "ipv6") }
}

/// Returns the IP protocol number.
pub(crate) fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => libc::IPPROTO_TCP as u8,
        Protocol::Udp => libc::IPPROTO_UDP as u8,
    }
}

/// Returns the protocol for an IP protocol number, if it is TCP or UDP.
pub(crate) fn protocol_of(number: u8) -> Option<Protocol> {
    [Protocol::Tcp, Protocol::Udp].into_iter().find(|protocol| protocol_number(*protocol) == number)
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(index) => index.fmt(f),
            Self::Name(bytes) => {
                write!(f, "\"{}\"", String::from_utf8_lossy(bytes).trim_end_matches('\0'))
            }
            Self::Mac(mac) => mac.fmt(f),
            Self::Ip(ip) => ip.fmt(f),
            Self::Protocol(protocol) => protocol.fmt(f),
            Self::Port(port) => port.fmt(f),
            Self::Mark(mark) => write!(f, "{mark:#x}"),
            Self::Priority(id) => write!(f, "\"{:x}:{:x}\"", id >> 16, id & 0xffff),
            Self::Vni(vni) => vni.fmt(f),
            Self::Target(ip) => write!(f, "{:#034x}", u128::from(*ip)),
            Self::GotoMark(mark) => write!(f, "goto {}", marking_chain(*mark)),
        }
    }
}

fn print(key: &[Field], value: &[Field]) -> String {
    let join =
        |fields: &[Field]| fields.iter().map(ToString::to_string).collect::<Vec<_>>().join(" . ");
    if value.is_empty() { join(key) } else { format!("{} : {}", join(key), join(value)) }
}
