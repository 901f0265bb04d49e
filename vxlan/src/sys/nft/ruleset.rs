//! The text of our tables, and what is in their sets.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write as _},
    net::{IpAddr, Ipv6Addr},
};

use sha2::{Digest as _, Sha256};
use weft_model::{MacAddr, Protocol, Vni};

use super::Table;

/// The rules of one or more tables. Their sets and maps are declared with them, and filled from
/// [`Elements`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Ruleset {
    sets: Vec<Declaration>,
    chains: Vec<Chain>,
    /// Tells rulesets apart; every rule is labelled with it.
    digest: String,
    /// What is loaded along with it, and never compared.
    companion: &'static str,
}

/// A chain and its rules.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Chain {
    pub(crate) table: Table,
    pub(crate) name: Cow<'static, str>,
    /// What makes the kernel call it, as `nft` reads it.
    pub(crate) hook: Option<Cow<'static, str>>,
    pub(crate) rules: Vec<String>,
}

/// A set or a map.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Declaration {
    pub(crate) table: Table,
    pub(crate) name: Cow<'static, str>,
    pub(crate) is_map: bool,
    /// Lines of its definition.
    pub(crate) definition: String,
}

/// A set or map by table and name.
pub(crate) type SetId = (Table, &'static str);

/// What sets and maps hold: keys, and the values that maps have for them.
pub(crate) type Elements = BTreeMap<SetId, BTreeMap<Vec<Field>, Vec<Field>>>;

/// A part of an element's key or value; prints as `nft` reads it.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Field {
    /// An interface by its index.
    Link(u32),
    Mac(MacAddr),
    Ip(IpAddr),
    Protocol(Protocol),
    Port(u16),
    Mark(u32),
    Vni(Vni),
    /// The target of a neighbour advertisement, for which `nft` 1.0 has no type.
    Target(Ipv6Addr),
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
            companion: "",
        }
    }

    /// Has `script` loaded whenever the rules are.
    pub(crate) fn along_with(self, script: &'static str) -> Self {
        Self { companion: script, ..self }
    }

    /// What `nft -f` loads: what is missing is made, sets keep what is in them, and the chains'
    /// rules are replaced.
    pub(crate) fn script(&self) -> String {
        self.tables().into_iter().fold(self.companion.to_owned(), |mut script, table| {
            let _ = writeln!(script, "table {table} {{");
            for set in self.sets.iter().filter(|set| set.table == table) {
                let _ = writeln!(script, "\t{} {{\n{}\t}}", set.kind(), set.definition);
            }
            for chain in self.chains_of(table) {
                let hook = chain.hook.as_ref().map(|hook| format!("\t\t{hook}\n"));
                let _ =
                    writeln!(script, "\tchain {} {{\n{}\t}}", chain.name, hook.unwrap_or_default());
            }
            script += "}\n";
            for chain in self.chains_of(table) {
                let _ = writeln!(script, "flush chain {table} {}", chain.name);
            }
            let _ = writeln!(script, "table {table} {{");
            for chain in self.chains_of(table) {
                let _ = writeln!(script, "\tchain {} {{", chain.name);
                for (rule, label) in chain.rules.iter().zip(self.labels_of(chain)) {
                    let _ = writeln!(script, "\t\t{rule} comment \"{label}\"");
                }
                script += "\t}\n";
            }
            script + "}\n"
        })
    }

    /// What `nft -f` loads to have this and nothing else in the tables, with `elements`.
    pub(crate) fn replacement(&self, elements: &Elements) -> String {
        let mut script = removal(&self.tables()) + &self.script();
        for ((table, name), elements) in elements.iter().filter(|(_, all)| !all.is_empty()) {
            let listed: Vec<_> = elements.iter().map(|(key, value)| print(key, value)).collect();
            let _ = writeln!(script, "add element {table} {name} {{ {} }}", listed.join(", "));
        }
        script
    }

    pub(crate) fn tables(&self) -> BTreeSet<Table> {
        self.chains.iter().map(|chain| chain.table).collect()
    }

    /// The names of its sets and maps.
    pub(crate) fn set_names(&self) -> BTreeSet<(Table, &str)> {
        self.sets.iter().map(|set| (set.table, set.name.as_ref())).collect()
    }

    /// The label of each rule, by table and chain.
    pub(crate) fn labels(&self) -> BTreeMap<(Table, String), Vec<Option<String>>> {
        let labels = |chain: &Chain| {
            let labels = self.labels_of(chain).map(Some).collect();
            ((chain.table, chain.name.clone().into_owned()), labels)
        };
        self.chains.iter().map(labels).collect()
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

/// What removes `tables` and all that is in them.
pub(crate) fn removal(tables: &BTreeSet<Table>) -> String {
    tables.iter().fold(String::new(), |mut script, table| {
        // Declared first, because only a table that is there can be deleted.
        let _ = writeln!(script, "table {table}\ndelete table {table}");
        script
    })
}

impl Chain {
    pub(crate) fn new(table: Table, name: &'static str, rules: Vec<String>) -> Self {
        Self { table, name: name.into(), hook: None, rules }
    }

    /// One that the kernel calls. It lets pass what none of its rules is about.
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
    /// A set with keys of a type, as `nft` reads it.
    pub(crate) fn set((table, name): SetId, key: &str) -> Self {
        Self { table, name: name.into(), is_map: false, definition: format!("\t\t{key}\n") }
    }

    /// A map with keys and values of types.
    pub(crate) fn map(id: SetId, key_and_value: &str) -> Self {
        Self { is_map: true, ..Self::set(id, key_and_value) }
    }

    fn kind(&self) -> String {
        format!("{} {}", if self.is_map { "map" } else { "set" }, self.name)
    }
}

impl Field {
    /// As the kernel keeps it: numbers of its own in its own byte order, those of packets in
    /// theirs.
    fn bytes(self) -> Vec<u8> {
        match self {
            Self::Link(number) | Self::Mark(number) => number.to_ne_bytes().into(),
            Self::Mac(mac) => mac.octets().into(),
            Self::Ip(IpAddr::V4(ip)) => ip.octets().into(),
            Self::Ip(IpAddr::V6(ip)) | Self::Target(ip) => ip.octets().into(),
            Self::Protocol(protocol) => vec![protocol_number(protocol)],
            Self::Port(port) => port.to_be_bytes().into(),
            Self::Vni(vni) => u32::from(vni).to_be_bytes()[1..].into(),
        }
    }
}

/// The bytes of a key or value: parts of a longer one each begin at a multiple of four.
pub(crate) fn bytes(fields: &[Field]) -> Vec<u8> {
    if let [only] = fields {
        return only.bytes();
    }
    let mut all = Vec::new();
    for field in fields {
        all.extend(field.bytes());
        all.resize(all.len().next_multiple_of(4), 0);
    }
    all
}

/// The protocol's number in IP headers.
pub(crate) fn protocol_number(protocol: Protocol) -> u8 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
    }
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link(index) => index.fmt(f),
            Self::Mac(mac) => mac.fmt(f),
            Self::Ip(ip) => ip.fmt(f),
            Self::Protocol(protocol) => protocol.fmt(f),
            Self::Port(port) => port.fmt(f),
            Self::Mark(mark) => write!(f, "{mark:#x}"),
            Self::Vni(vni) => vni.fmt(f),
            Self::Target(ip) => write!(f, "{:#034x}", u128::from(*ip)),
        }
    }
}

fn print(key: &[Field], value: &[Field]) -> String {
    let join =
        |fields: &[Field]| fields.iter().map(ToString::to_string).collect::<Vec<_>>().join(" . ");
    match value.is_empty() {
        true => join(key),
        false => format!("{} : {}", join(key), join(value)),
    }
}
