//! nftables netlink requests (`include/uapi/linux/netfilter/nf_tables.h`).

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_EXCL};

use super::{
    Table,
    attributes::{Writer, attribute, attributes},
    socket::Request,
    uapi::*,
};

/// The value of a map element, or `None` for a set element.
#[derive(Clone, Debug)]
pub(crate) enum Value<'a> {
    None,
    Data(Vec<u8>),
    /// A `goto` verdict to the named chain.
    Chain(&'a str),
}

pub(crate) type Item<'a> = (Vec<u8>, Value<'a>);

/// Builds a request that creates a table. It fails if the table exists.
pub(crate) fn new_table(table: Table) -> Request {
    let mut body = Writer::default();
    body.text(NFTA_TABLE_NAME, table.name);
    request(NFT_MSG_NEWTABLE, Some(table), body).with(NLM_F_CREATE | NLM_F_EXCL)
}

pub(crate) fn delete_table(table: Table) -> Request {
    let mut body = Writer::default();
    body.text(NFTA_TABLE_NAME, table.name);
    request(NFT_MSG_DELTABLE, Some(table), body)
}

pub(crate) fn new_chain(table: Table, name: &str) -> Request {
    let mut body = Writer::default();
    body.text(NFTA_CHAIN_TABLE, table.name);
    body.text(NFTA_CHAIN_NAME, name);
    request(NFT_MSG_NEWCHAIN, Some(table), body).with(NLM_F_CREATE)
}

/// Builds a request that creates a chain of type `kind` on the `NF_INET_*` hook `hook`.
pub(crate) fn new_base_chain(
    table: Table,
    name: &str,
    kind: &str,
    hook: u32,
    priority: i32,
) -> Request {
    let mut request = new_chain(table, name);
    request.body.nest(NFTA_CHAIN_HOOK, |attributes| {
        attributes.number(NFTA_HOOK_HOOKNUM, hook);
        attributes.number(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
    });
    request.body.text(NFTA_CHAIN_TYPE, kind);
    request
}

/// Builds a request that creates a `netdev` chain for the frames that arrive on `device`.
pub(crate) fn new_ingress_chain(table: Table, name: &str, device: &str, priority: i32) -> Request {
    let mut request = new_chain(table, name);
    request.body.nest(NFTA_CHAIN_HOOK, |attributes| {
        attributes.number(NFTA_HOOK_HOOKNUM, NF_NETDEV_INGRESS);
        attributes.number(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
        attributes.text(NFTA_HOOK_DEV, device);
    });
    request.body.text(NFTA_CHAIN_TYPE, "filter");
    request
}

/// Builds a request that appends a rule to `chain`.
pub(crate) fn new_rule(table: Table, chain: &str, expressions: &Writer) -> Request {
    let mut body = Writer::default();
    body.text(NFTA_RULE_TABLE, table.name);
    body.text(NFTA_RULE_CHAIN, chain);
    body.nest(NFTA_RULE_EXPRESSIONS, |list| list.0.extend(&expressions.0));
    request(NFT_MSG_NEWRULE, Some(table), body).with(NLM_F_CREATE | NLM_F_APPEND)
}

/// Builds the requests that add elements to one set or delete them, depending on `kind`.
pub(crate) fn change_elements(
    kind: u16,
    table: Table,
    set: &str,
    items: &[Item<'_>],
) -> Vec<Request> {
    let chunk = |chunk: &[Item<'_>]| {
        let mut body = Writer::default();
        body.text(NFTA_SET_ELEM_LIST_TABLE, table.name);
        body.text(NFTA_SET_ELEM_LIST_SET, set);
        body.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
            for (key, value) in chunk {
                list.nest(NFTA_LIST_ELEM, |element| {
                    element.nest(NFTA_SET_ELEM_KEY, |data| data.bytes(NFTA_DATA_VALUE, key));
                    match value {
                        Value::None => {}
                        Value::Data(bytes) => {
                            element.nest(NFTA_SET_ELEM_DATA, |data| {
                                data.bytes(NFTA_DATA_VALUE, bytes)
                            });
                        }
                        Value::Chain(chain) => {
                            element.nest(NFTA_SET_ELEM_DATA, |data| goto(data, chain));
                        }
                    }
                });
            }
        });
        let flags = if kind == NFT_MSG_NEWSETELEM { NLM_F_CREATE } else { 0 };
        request(kind, Some(table), body).with(flags)
    };
    items.chunks(ELEMENTS_EACH).map(chunk).collect()
}

/// Encodes a `goto chain` verdict.
pub(crate) fn goto(data: &mut Writer, chain: &str) {
    data.nest(NFTA_DATA_VERDICT, |verdict| {
        verdict.number(NFTA_VERDICT_CODE, NFT_GOTO);
        verdict.text(NFTA_VERDICT_CHAIN, chain);
    });
}

/// Builds a request that dumps all elements of a set.
pub(crate) fn elements_of(table: Table, set: &str) -> Request {
    let mut body = Writer::default();
    body.text(NFTA_SET_ELEM_LIST_TABLE, table.name);
    body.text(NFTA_SET_ELEM_LIST_SET, set);
    request(NFT_MSG_GETSETELEM, Some(table), body)
}

/// Builds a request that deletes all elements of a set.
pub(crate) fn flush_elements(table: Table, set: &str) -> Request {
    request(NFT_MSG_DELSETELEM, Some(table), elements_of(table, set).body)
}

/// Iterates over the set elements in one dump response.
pub(crate) fn elements(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    let list = attribute(body, NFTA_SET_ELEM_LIST_ELEMENTS).unwrap_or_default();
    attributes(list).map(|(_, element)| element)
}

pub(crate) fn request(kind: u16, table: Option<Table>, body: Writer) -> Request {
    let family = table.map(Table::number).unwrap_or_default();
    Request { kind: NFNL_SUBSYS_NFTABLES << 8 | kind, flags: 0, family, body }
}

impl Request {
    pub(crate) fn with(self, flags: u16) -> Self {
        Self { flags, ..self }
    }
}

/// Elements per request, chosen so that the largest elements still fit in one attribute.
pub(crate) const ELEMENTS_EACH: usize = 256;

/// The data type ids that `nft` uses to print keys and values.
pub(crate) const TYPE_INTEGER: u32 = 4;
pub(crate) const TYPE_IPV4: u32 = 7;
pub(crate) const TYPE_IPV6: u32 = 8;
pub(crate) const TYPE_INET_PROTOCOL: u32 = 12;
pub(crate) const TYPE_INET_SERVICE: u32 = 13;
pub(crate) const TYPE_MARK: u32 = 19;
/// The bits that each field occupies in the type id of a concatenation.
pub(crate) const TYPE_BITS: u32 = 6;
