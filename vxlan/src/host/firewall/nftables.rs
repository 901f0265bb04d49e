//! Decodes the nftables filter tables of other programs, including those of iptables-nft
//! (`include/uapi/linux/netfilter/nf_tables.h` and `xt_*.h`).

use std::{collections::BTreeMap, ops::Bound};

use super::ruleset::{
    Chain, Key, MARK, Range, Rule, Table, Test, Verdict, XT_ALTERING, XT_INSPECTING, between,
};
use crate::host::nat_addresses::FIRST_MARK_PRIORITY;
use crate::sys::nft::{
    self, Netfilter, NetfilterError, Request, Response, attribute, attributes, nested, number,
    text, uapi::*,
};

/// The table that weft creates for the operator's rules.
const USER_TABLE: &str = "weft-user";

/// Reads every table that filters IP packets, except weft's own.
pub(super) fn read(socket: &mut Netfilter) -> Result<Vec<Table>, NetfilterError> {
    let mut tables = foreign_tables(socket)?;

    for Response { family, body } in dump(socket, NFT_MSG_GETCHAIN, NFPROTO_UNSPEC, &[])? {
        if let Some(table) = tables.get_mut(&(family, string(&body, NFTA_CHAIN_TABLE))) {
            let chain = decode_chain(table, &body);
            table.chains.insert(string(&body, NFTA_CHAIN_NAME), chain);
        }
    }

    let mut tables: Vec<_> = tables.into_values().collect();
    tables.retain(|table| {
        table.chains.values().any(|chain| chain.stage.is_some() || chain.is_inbound.is_some())
    });
    for table in &mut tables {
        read_rules(socket, table)?;
    }
    Ok(tables)
}

/// Lists the active IP tables of other programs by family and name, without their chains.
fn foreign_tables(socket: &mut Netfilter) -> Result<BTreeMap<(u8, String), Table>, NetfilterError> {
    let mut tables = BTreeMap::new();
    for Response { family, body } in dump(socket, NFT_MSG_GETTABLE, NFPROTO_UNSPEC, &[])? {
        let name = string(&body, NFTA_TABLE_NAME);
        let flags = integer(&body, NFTA_TABLE_FLAGS).unwrap_or(0);
        let is_owned = flags & NFT_TABLE_F_OWNER != 0;
        let is_ip = [NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, NFPROTO_NETDEV].contains(&family);
        let is_foreign = !name.starts_with(MARK) || name == USER_TABLE;
        if is_ip && flags & NFT_TABLE_F_DORMANT == 0 && is_foreign {
            let table = Table { family, name: name.clone(), is_owned, ..Table::default() };
            tables.insert((family, name), table);
        }
    }
    Ok(tables)
}

/// Decodes a chain of `table`, without its rules.
fn decode_chain(table: &Table, body: &[u8]) -> Chain {
    let family = table.family;
    let hook = nested(body, &[NFTA_CHAIN_HOOK, NFTA_HOOK_HOOKNUM]).and_then(number);
    let kind = string(body, NFTA_CHAIN_TYPE);
    // Give NAT chains no direction, because they never see VXLAN packets, which are untracked.
    let is_inbound =
        if kind == "nat" { None } else { hook.and_then(|hook| is_inbound(family, hook)) };

    let priority = nested(body, &[NFTA_CHAIN_HOOK, NFTA_HOOK_PRIORITY]).and_then(number);
    let priority = priority.map(u32::cast_signed);

    let precedes_routing = [libc::NF_INET_PRE_ROUTING.cast_unsigned(), NF_INET_LOCAL_OUT];
    let follows_nat_mark = family != NFPROTO_NETDEV
        && hook.is_some_and(|hook| precedes_routing.contains(&hook))
        && priority >= Some(FIRST_MARK_PRIORITY);

    let filter_hook = if kind == "filter" && family != NFPROTO_NETDEV { hook } else { None };
    Chain {
        stage: filter_hook.zip(priority),
        hook: filter_hook.filter(|hook| {
            [NF_INET_LOCAL_IN, NF_INET_FORWARD, NF_INET_LOCAL_OUT].contains(hook)
                && table.name != USER_TABLE
        }),
        is_inbound,
        follows_nat_mark,
        drops: integer(body, NFTA_CHAIN_POLICY) == Some(NF_DROP),
        rules: Vec::new(),
    }
}

fn read_rules(socket: &mut Netfilter, table: &mut Table) -> Result<(), NetfilterError> {
    let Table { family, name, chains, .. } = table;
    let selector = [(NFTA_RULE_TABLE, name.as_str())];
    for Response { body, .. } in dump(socket, NFT_MSG_GETRULE, *family, &selector)? {
        let rules = decode(&body, |set| read_set(socket, *family, name, set))?;
        if let Some(chain) = chains.get_mut(&string(&body, NFTA_RULE_CHAIN)) {
            chain.rules.extend(rules);
        }
    }
    Ok(())
}

/// Returns whether a chain at `hook` sees the packets that the host receives (`true`) or sends
/// (`false`). The forward hook sees neither.
fn is_inbound(family: u8, hook: u32) -> Option<bool> {
    match (family, hook) {
        (NFPROTO_NETDEV, _) => Some(hook == libc::NF_NETDEV_INGRESS.cast_unsigned()),
        (_, NF_INET_FORWARD) => None,
        _ => Some(![NF_INET_LOCAL_OUT, libc::NF_INET_POST_ROUTING.cast_unsigned()].contains(&hook)),
    }
}

fn dump(
    socket: &mut Netfilter,
    kind: u16,
    family: u8,
    selector: &[(u16, &str)],
) -> Result<Vec<Response>, NetfilterError> {
    let select =
        |request: Request, (attribute, value): &(u16, &str)| request.text(*attribute, value);
    socket.dump(&selector.iter().fold(nft::request(kind, family), select))
}

/// The elements of a set or verdict map.
type Set = Vec<(Range, Verdict)>;

/// Reads a set or verdict map. A single value becomes a range that contains only that value.
fn read_set(
    socket: &mut Netfilter,
    family: u8,
    table: &str,
    set: &str,
) -> Result<Set, NetfilterError> {
    let selector = [(NFTA_SET_ELEM_LIST_TABLE, table), (NFTA_SET_ELEM_LIST_SET, set)];
    let responses = dump(socket, NFT_MSG_GETSETELEM, family, &selector)?;
    let elements = responses.iter().flat_map(|response| nft::elements(&response.body));
    let mut elements: Vec<_> = elements
        .map(|element| {
            let flags = integer(element, NFTA_SET_ELEM_FLAGS).unwrap_or(0);
            let data = attribute(element, NFTA_SET_ELEM_DATA).unwrap_or_default();
            (value(element, NFTA_SET_ELEM_KEY), flags & NFT_SET_ELEM_INTERVAL_END == 0, data)
        })
        .collect();

    // The kernel stores an interval as two elements: its start and its exclusive end. Sorting puts
    // each end after its start, and before an adjacent interval's start with the same key.
    elements.sort_unstable();
    let has_intervals = elements.iter().any(|(_, is_start, _)| !is_start);
    let starts = elements.iter().enumerate().filter(|(_, (_, is_start, _))| *is_start);
    let ranges = starts.map(|(index, (start, _, data))| {
        let end = match elements.get(index + 1) {
            _ if !has_intervals => Bound::Included(start.to_vec()),
            Some((end, ..)) => Bound::Excluded(end.to_vec()),
            None => Bound::Unbounded,
        };
        ((Bound::Included(start.to_vec()), end), verdict(data).unwrap_or_default())
    });
    Ok(ranges.collect())
}

/// Decodes a rule. If it has a verdict map, one rule for each entry of the map precedes it.
///
/// The kernel stores a rule as a list of expressions. Some stand alone, such as `accept`. Others
/// work together through a register: `udp dport 53` loads the port into the register, and then
/// compares the register with 53. Each such load and comparison becomes one [`Test`].
fn decode(
    body: &[u8],
    mut read_set: impl FnMut(&str) -> Result<Set, NetfilterError>,
) -> Result<Vec<Rule>, NetfilterError> {
    let comment = attribute(body, NFTA_RULE_USERDATA).and_then(nft::comment);
    let mut rule = Rule {
        handle: attribute(body, NFTA_RULE_HANDLE).and_then(nft::long).unwrap_or_default(),
        is_marked: comment.as_deref() == Some(MARK),
        ..Rule::default()
    };
    let mut register = Register { value: Test::OTHER, has_untested_load: false };
    let mut decoded = Vec::new();

    for (_, expression) in attributes(attribute(body, NFTA_RULE_EXPRESSIONS).unwrap_or_default()) {
        let data = attribute(expression, NFTA_EXPR_DATA).unwrap_or_default();
        let name = string(expression, NFTA_EXPR_NAME);
        record_effects(&mut rule, &name, data);

        match name.as_str() {
            // A counter affects neither the match nor the verdict.
            _ if is_counter(&name, data) => {}

            // These expressions stand alone.
            "log" => rule.logs = true,
            "reject" => rule.verdict = Verdict::Drop,
            "immediate" => decode_immediate(&mut rule, data),
            "match" => decode_match(&mut rule, data),
            "target" => decode_target(&mut rule, data),

            // These expressions mask or test the value in the register.
            "bitwise" => register.value.mask = Some(value(data, NFTA_BITWISE_MASK).to_vec()),
            "cmp" => rule.tests.push(decode_comparison(register.read(), data)),
            "range" => rule.tests.push(decode_range(register.read(), data)),
            "lookup" => {
                let map_rules = decode_lookup(&mut rule, register.read(), data, &mut read_set)?;
                decoded.extend(map_rules);
            }

            _ => decode_load(&mut rule, &mut register, &name, data),
        }
    }

    decoded.push(rule);
    Ok(decoded)
}

/// Sets the flags of `rule` that describe what `expression` reads or changes.
fn record_effects(rule: &mut Rule, expression: &str, data: &[u8]) {
    rule.inspects |= inspects(expression, data);
    rule.checks_source |= checks_source(expression, data);
    rule.alters |= alters(expression, data);
    rule.sets_mark |= sets_mark(expression, data);
}

/// Returns whether an expression is a counter, or a reference to a named counter.
fn is_counter(expression: &str, data: &[u8]) -> bool {
    match expression {
        "counter" => true,
        "objref" => integer(data, NFTA_OBJREF_IMM_TYPE) == Some(NFT_OBJECT_COUNTER),
        _ => false,
    }
}

/// Decodes a constant. A verdict becomes the rule's verdict, and any other value an unknown test.
fn decode_immediate(rule: &mut Rule, data: &[u8]) {
    match attribute(data, NFTA_IMMEDIATE_DATA).and_then(verdict) {
        Some(verdict) => rule.verdict = verdict,
        None => rule.tests.push(Test::OTHER),
    }
}

/// Decodes an iptables target, such as `-j REJECT`. An unknown target becomes an unknown test.
fn decode_target(rule: &mut Rule, data: &[u8]) {
    match string(data, NFTA_TARGET_NAME).as_str() {
        "LOG" | "NFLOG" => rule.logs = true,
        "REJECT" => rule.verdict = Verdict::Drop,
        _ => rule.tests.push(Test::OTHER),
    }
}

/// Decodes `expression` as a load into `register`. An expression that is not modelled may stop the
/// rule from matching, so it also adds an unknown test to `rule`.
fn decode_load(rule: &mut Rule, register: &mut Register, expression: &str, data: &[u8]) {
    let key = loaded_key(expression, data);
    register.load(key, expression, data);
    if key == Key::Other {
        rule.tests.push(Test::OTHER);
    }
}

/// The contents of the nftables register while a rule's expressions are decoded.
struct Register {
    /// The loaded packet property and its mask, as a test that has no constants yet.
    value: Test,
    /// Whether a packet property has been loaded since the last comparison or lookup.
    has_untested_load: bool,
}

impl Register {
    /// Records that `expression` loads the packet property `key`.
    fn load(&mut self, key: Key, expression: &str, data: &[u8]) {
        // Treat consecutive loads as unknown. They form a concatenation, which is not modelled.
        let key = if self.has_untested_load { Key::Other } else { key };
        let is_output = loads_output_interface(expression, data);
        self.value = Test { key, is_output, ..Test::OTHER };
        self.has_untested_load |= LOADS.contains(&expression);
    }

    /// Returns the value for a comparison or lookup. The next load then starts a new value.
    fn read(&mut self) -> &mut Test {
        self.has_untested_load = false;
        &mut self.value
    }
}

/// Decodes a comparison of the `loaded` value with a constant.
fn decode_comparison(loaded: &Test, data: &[u8]) -> Test {
    let constant = value(data, NFTA_CMP_DATA).to_vec();
    let operator = integer(data, NFTA_CMP_OP);
    let range = match operator {
        Some(NFT_CMP_LT) => (Bound::Unbounded, Bound::Excluded(constant)),
        Some(NFT_CMP_LTE) => (Bound::Unbounded, Bound::Included(constant)),
        Some(NFT_CMP_GT) => (Bound::Excluded(constant), Bound::Unbounded),
        Some(NFT_CMP_GTE) => (Bound::Included(constant), Bound::Unbounded),
        _ => between(&constant, &constant),
    };
    Test { ranges: vec![range], negated: operator == Some(NFT_CMP_NEQ), ..loaded.clone() }
}

fn decode_range(loaded: &Test, data: &[u8]) -> Test {
    let range = between(value(data, NFTA_RANGE_FROM_DATA), value(data, NFTA_RANGE_TO_DATA));
    let negated = integer(data, NFTA_RANGE_OP) == Some(NFT_RANGE_NEQ);
    Test { ranges: vec![range], negated, ..loaded.clone() }
}

/// Adds a lookup of the `loaded` value to `rule`. For a verdict map, returns a rule for each entry.
fn decode_lookup(
    rule: &mut Rule,
    loaded: &mut Test,
    data: &[u8],
    read_set: impl FnOnce(&str) -> Result<Set, NetfilterError>,
) -> Result<Vec<Rule>, NetfilterError> {
    // Treat a named address set as unknown. It can be very large, and changes without a
    // notification. The names of anonymous sets, which are constant, start with `__`.
    let name = string(data, NFTA_LOOKUP_SET);
    if matches!(loaded.key, Key::Address(_)) && !name.starts_with("__") {
        *loaded = Test::OTHER;
    }

    let mut entries = Vec::new();
    if integer(data, NFTA_LOOKUP_DREG) == Some(NFT_REG_VERDICT) {
        for (range, verdict) in read_set(&name)? {
            let mut entry = Rule { verdict, ..rule.clone() };
            entry.tests.push(Test { ranges: vec![range], ..loaded.clone() });
            entries.push(entry);
        }
        rule.tests.push(Test::OTHER);
    } else {
        let set = if loaded.key == Key::Other { Set::new() } else { read_set(&name)? };
        let ranges = set.into_iter().map(|(range, _)| range).collect();
        let negated = integer(data, NFTA_LOOKUP_FLAGS).unwrap_or(0) & NFT_LOOKUP_F_INV != 0;
        rule.tests.push(Test { ranges, negated, ..loaded.clone() });
    }
    Ok(entries)
}

fn loads_output_interface(expression: &str, data: &[u8]) -> bool {
    expression == "meta"
        && matches!(integer(data, NFTA_META_KEY), Some(NFT_META_OIF | NFT_META_OIFNAME))
}

fn sets_mark(expression: &str, data: &[u8]) -> bool {
    expression == "meta"
        && integer(data, NFTA_META_KEY) == Some(NFT_META_MARK)
        && attribute(data, NFTA_META_SREG).is_some()
}

/// Returns whether an expression can treat the packets of one flow differently, because it depends
/// on a rate, chance, the length or the payload.
fn inspects(expression: &str, data: &[u8]) -> bool {
    match expression {
        "limit" | "quota" | "numgen" | "hash" | "inner" => true,
        // A named object or a set's elements may hold a limit or quota. Only a counter is harmless.
        "objref" => integer(data, NFTA_OBJREF_IMM_TYPE) != Some(NFT_OBJECT_COUNTER),
        "dynset" => {
            let only = nested(data, &[NFTA_DYNSET_EXPR, NFTA_EXPR_NAME]).map(text);
            only.is_some_and(|name| name != "counter")
                || attribute(data, NFTA_DYNSET_EXPRESSIONS).is_some()
        }
        "meta" => integer(data, NFTA_META_KEY) == Some(NFT_META_LEN),
        "payload" => {
            let [base, offset, length] = [NFTA_PAYLOAD_BASE, NFTA_PAYLOAD_OFFSET, NFTA_PAYLOAD_LEN]
                .map(|kind| integer(data, kind).unwrap_or(0));
            let end = offset + length;
            match base {
                // Bytes 1 to 3 of an IPv4 header are the DSCP and the length.
                NFT_PAYLOAD_NETWORK_HEADER => offset < 4 && end > 1,
                // The ports are the first four bytes.
                NFT_PAYLOAD_TRANSPORT_HEADER => end > 4,
                _ => base > NFT_PAYLOAD_TRANSPORT_HEADER,
            }
        }
        "match" => XT_INSPECTING.contains(&string(data, NFTA_MATCH_NAME).as_str()),
        _ => false,
    }
}

/// Returns whether an expression modifies, copies or diverts the packet.
fn alters(expression: &str, data: &[u8]) -> bool {
    match expression {
        "queue" | "dup" | "fwd" | "tproxy" => true,
        "meta" => attribute(data, NFTA_META_SREG).is_some(),
        "payload" => attribute(data, NFTA_PAYLOAD_SREG).is_some(),
        "target" => XT_ALTERING.contains(&string(data, NFTA_TARGET_NAME).as_str()),
        _ => false,
    }
}

/// Returns whether an expression looks up the route to the packet's source.
fn checks_source(expression: &str, data: &[u8]) -> bool {
    match expression {
        "fib" => {
            integer(data, NFTA_FIB_FLAGS).is_some_and(|flags| flags & NFTA_FIB_F_SADDR != 0)
                && integer(data, NFTA_FIB_RESULT) != Some(NFT_FIB_RESULT_ADDRTYPE)
        }
        "match" => string(data, NFTA_MATCH_NAME) == "rpfilter",
        "flow_offload" => true,
        "target" => string(data, NFTA_TARGET_NAME) == "FLOWOFFLOAD",
        _ => false,
    }
}

/// The expressions that load a packet property into a register.
const LOADS: [&str; 3] = ["meta", "ct", "payload"];

/// Returns the packet property that an expression loads, or [`Key::Other`] if it is not modelled.
fn loaded_key(expression: &str, data: &[u8]) -> Key {
    let payload = [NFTA_PAYLOAD_BASE, NFTA_PAYLOAD_OFFSET, NFTA_PAYLOAD_LEN];
    match expression {
        "meta" => match integer(data, NFTA_META_KEY) {
            Some(NFT_META_NFPROTO) => Key::Family,
            Some(NFT_META_L4PROTO) => Key::Protocol,
            Some(NFT_META_IIF | NFT_META_OIF) => Key::InterfaceIndex,
            Some(NFT_META_IIFNAME | NFT_META_OIFNAME) => Key::InterfaceName,
            _ => Key::Other,
        },
        "ct" => match integer(data, NFTA_CT_KEY) {
            Some(NFT_CT_STATE) => Key::State,
            Some(NFT_CT_STATUS) => Key::Status,
            Some(NFT_CT_DIRECTION) => Key::Direction,
            Some(NFT_CT_PROTO_DST) if attribute(data, NFTA_CT_DIRECTION) == Some(&[0]) => {
                Key::OriginalPort
            }
            _ => Key::Other,
        },
        "payload" => match payload.map(|kind| integer(data, kind).unwrap_or(0)) {
            // The protocol fields of IPv4 and IPv6.
            [NFT_PAYLOAD_NETWORK_HEADER, 9 | 6, 1] => Key::Protocol,
            [NFT_PAYLOAD_NETWORK_HEADER, offset @ (8 | 12 | 16 | 24), _] => Key::Address(offset),
            [NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2] => Key::Port,
            [NFT_PAYLOAD_TRANSPORT_HEADER, 0, 4] => Key::Ports,
            _ => Key::Other,
        },
        _ => Key::Other,
    }
}

/// Decodes an iptables match, such as `-m tcp`, and adds its tests to `rule`.
fn decode_match(rule: &mut Rule, data: &[u8]) {
    let info = MatchInfo(attribute(data, NFTA_MATCH_INFO).unwrap_or_default());
    let revision = integer(data, NFTA_MATCH_REV).unwrap_or(0);

    match string(data, NFTA_MATCH_NAME).as_str() {
        // Look for weft's comment here too, because `iptables-restore` stores comments as matches.
        "comment" => {
            rule.is_marked = info.0.split(|byte| *byte == 0).next() == Some(MARK.as_bytes());
        }
        "udp" => info.decode_udp(&mut rule.tests),
        "tcp" => info.decode_tcp(&mut rule.tests),
        "multiport" if revision == 1 => rule.tests.push(info.decode_multiport()),
        "conntrack" if revision >= 2 => info.decode_conntrack(revision, &mut rule.tests),
        _ => rule.tests.push(Test::OTHER),
    }
}

/// The bytes of the C struct that holds an iptables match's options, as defined in `xt_NAME.h`.
struct MatchInfo<'a>(&'a [u8]);

impl MatchInfo<'_> {
    /// Decodes `struct xt_udp`. A condition on the source port becomes an unknown test.
    fn decode_udp(&self, tests: &mut Vec<Test>) {
        let source_ports = (self.word(0), self.word(2));
        let destination_ports = (self.word(4), self.word(6));
        let invert_flags = self.byte(8);

        if source_ports != (0, u16::MAX) {
            tests.push(Test::OTHER);
        }
        tests.push(Test::ports([destination_ports], invert_flags & XT_UDP_INV_DSTPT != 0));
    }

    /// Decodes `struct xt_tcp`. A condition on the source port, a TCP option or the TCP flags
    /// becomes an unknown test.
    fn decode_tcp(&self, tests: &mut Vec<Test>) {
        let source_ports = (self.word(0), self.word(2));
        let destination_ports = (self.word(4), self.word(6));
        let option = self.byte(8);
        let flag_mask = self.byte(9);
        let invert_flags = self.byte(11);

        if source_ports != (0, u16::MAX) || option != 0 || flag_mask != 0 {
            tests.push(Test::OTHER);
        }
        tests.push(Test::ports([destination_ports], invert_flags & XT_TCP_INV_DSTPT != 0));
    }

    /// Decodes `struct xt_multiport_v1`. A list of source ports becomes an unknown test.
    fn decode_multiport(&self) -> Test {
        let side = self.byte(0);
        let count = usize::from(self.byte(1));
        let port = |index: usize| self.word(2 + 2 * index);
        let starts_range = |index: usize| self.byte(32 + index) != 0;
        let negated = self.byte(47) != 0;

        if side == XT_MULTIPORT_SOURCE {
            return Test::OTHER;
        }
        let ranges = (0..count).map(|first| {
            let last = if starts_range(first) { first + 1 } else { first };
            (port(first), port(last))
        });
        Test::ports(ranges, negated)
    }

    /// Decodes `struct xt_conntrack_mtinfo2` or its successor. Each bit in the struct's match flags
    /// enables one condition, and so adds one test.
    fn decode_conntrack(&self, revision: u32, tests: &mut Vec<Test>) {
        let original_ports = (self.word(140), self.word(156));
        let match_flags = self.word(146) & !XT_CONNTRACK_STATE_ALIAS;
        let invert_flags = self.word(148);
        let states = self.word(150);

        let enabled = (0..u16::BITS).map(|bit| 1_u16 << bit).filter(|flag| match_flags & flag != 0);
        for flag in enabled {
            let negated = invert_flags & flag != 0;
            tests.push(match flag {
                XT_CONNTRACK_STATE => Test::states(states, negated),
                XT_CONNTRACK_DIRECTION => Test::equals(Key::Direction, &[0], negated),
                XT_CONNTRACK_ORIGDST_PORT if revision >= 3 => {
                    Test { key: Key::OriginalPort, ..Test::ports([original_ports], negated) }
                }
                _ => Test::OTHER,
            });
        }
    }

    fn byte(&self, offset: usize) -> u8 {
        self.0.get(offset).copied().unwrap_or(0)
    }

    fn word(&self, offset: usize) -> u16 {
        u16::from_ne_bytes([self.byte(offset), self.byte(offset + 1)])
    }
}

fn verdict(data: &[u8]) -> Option<Verdict> {
    let verdict = attribute(data, NFTA_DATA_VERDICT)?;
    Some(match integer(verdict, NFTA_VERDICT_CODE)? {
        NF_ACCEPT => Verdict::Accept,
        NF_DROP => Verdict::Drop,
        NFT_RETURN => Verdict::Return,
        NFT_JUMP => Verdict::Jump(string(verdict, NFTA_VERDICT_CHAIN)),
        NFT_GOTO => Verdict::Goto(string(verdict, NFTA_VERDICT_CHAIN)),
        _ => Verdict::Continue,
    })
}

fn string(data: &[u8], kind: u16) -> String {
    attribute(data, kind).map_or_default(text)
}

fn integer(data: &[u8], kind: u16) -> Option<u32> {
    attribute(data, kind).and_then(number)
}

fn value(data: &[u8], kind: u16) -> &[u8] {
    nested(data, &[kind, NFTA_DATA_VALUE]).unwrap_or_default()
}

const NFT_TABLE_F_DORMANT: u32 = 1;
const NFT_JUMP: u32 = (-3_i32).cast_unsigned();
const NFT_RETURN: u32 = (-5_i32).cast_unsigned();
const NFTA_SET_ELEM_FLAGS: u16 = 3;
const NFT_SET_ELEM_INTERVAL_END: u32 = 1;
const NFTA_BITWISE_MASK: u16 = 4;
const NFT_CMP_LT: u32 = 2;
const NFT_CMP_LTE: u32 = 3;
const NFT_CMP_GT: u32 = 4;
const NFT_CMP_GTE: u32 = 5;
const NFT_CT_STATE: u32 = 0;
const NFT_CT_STATUS: u32 = 2;
const NFTA_LOOKUP_FLAGS: u16 = 5;
const NFT_LOOKUP_F_INV: u32 = 1;
const NFTA_DYNSET_EXPR: u16 = 7;
const NFTA_DYNSET_EXPRESSIONS: u16 = 10;
const NFT_META_LEN: u32 = 0;
const NFT_META_IIF: u32 = 4;
const NFT_META_OIF: u32 = 5;
const NFT_META_IIFNAME: u32 = 6;
const NFT_META_OIFNAME: u32 = 7;
const NFTA_OBJREF_IMM_TYPE: u16 = 1;
const NFT_OBJECT_COUNTER: u32 = 1;
const NFTA_RANGE_OP: u16 = 2;
const NFTA_RANGE_FROM_DATA: u16 = 3;
const NFTA_RANGE_TO_DATA: u16 = 4;
const NFT_RANGE_NEQ: u32 = 1;
const NFTA_MATCH_NAME: u16 = 1;
const NFTA_MATCH_REV: u16 = 2;
const NFTA_MATCH_INFO: u16 = 3;
const NFTA_TARGET_NAME: u16 = 1;
const XT_TCP_INV_DSTPT: u8 = 2;
const XT_UDP_INV_DSTPT: u8 = 2;
const XT_MULTIPORT_SOURCE: u8 = 0;
const XT_CONNTRACK_STATE: u16 = 1;
const XT_CONNTRACK_ORIGDST_PORT: u16 = 1 << 9;
const XT_CONNTRACK_DIRECTION: u16 = 1 << 12;
const XT_CONNTRACK_STATE_ALIAS: u16 = 1 << 13;
