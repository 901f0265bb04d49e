//! nftables netlink requests and constants (`include/uapi/linux/netfilter/nf_tables.h`).

use super::{
    Table,
    attributes::{Writer, attribute, attributes},
    socket::{NFTABLES, NLM_F_CREATE, Request},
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

/// Builds the requests that add elements to one set or delete them, depending on `kind`.
pub(crate) fn change_elements(
    kind: u16,
    table: Table,
    set: &str,
    items: &[Item<'_>],
) -> Vec<Request> {
    let chunk = |chunk: &[Item<'_>]| {
        let mut body = Writer::default();
        body.text(TABLE, table.name);
        body.text(ELEMENTS_SET, set);
        body.nest(ELEMENTS_LIST, |list| {
            for (key, value) in chunk {
                list.nest(LIST_ELEMENT, |element| {
                    element.nest(ELEMENT_KEY, |data| data.bytes(DATA_VALUE, key));
                    match value {
                        Value::None => {}
                        Value::Data(bytes) => {
                            element.nest(ELEMENT_DATA, |data| data.bytes(DATA_VALUE, bytes));
                        }
                        Value::Chain(chain) => {
                            element.nest(ELEMENT_DATA, |data| goto(data, chain));
                        }
                    }
                });
            }
        });
        let flags = if kind == NEW_ELEMENT { NLM_F_CREATE } else { 0 };
        request(kind, Some(table), body).with(flags)
    };
    items.chunks(ELEMENTS_EACH).map(chunk).collect()
}

/// Encodes a `goto chain` verdict.
pub(crate) fn goto(data: &mut Writer, chain: &str) {
    data.nest(DATA_VERDICT, |verdict| {
        verdict.number(1, VERDICT_GOTO);
        verdict.text(2, chain);
    });
}

/// Builds a request that dumps all elements of a set.
pub(crate) fn elements_of(table: Table, set: &str) -> Request {
    let mut body = Writer::default();
    body.text(TABLE, table.name);
    body.text(ELEMENTS_SET, set);
    request(GET_ELEMENT, Some(table), body)
}

/// Iterates over the set elements in one dump response.
pub(crate) fn elements(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    let list = attribute(body, ELEMENTS_LIST).unwrap_or_default();
    attributes(list).map(|(_, element)| element)
}

pub(crate) fn request(kind: u16, table: Option<Table>, body: Writer) -> Request {
    let family = table.map(Table::number).unwrap_or_default();
    Request { kind: NFTABLES << 8 | kind, flags: 0, family, body }
}

impl Request {
    pub(crate) fn with(self, flags: u16) -> Self {
        Self { flags, ..self }
    }
}

/// Elements per request, chosen so that the largest elements still fit in one attribute.
pub(crate) const ELEMENTS_EACH: usize = 256;

pub(crate) const GET_TABLE: u16 = 1;
pub(crate) const NEW_CHAIN: u16 = 3;
pub(crate) const GET_CHAIN: u16 = 4;
pub(crate) const DELETE_CHAIN: u16 = 5;
pub(crate) const NEW_RULE: u16 = 6;
pub(crate) const GET_RULE: u16 = 7;
pub(crate) const DELETE_RULE: u16 = 8;
pub(crate) const NEW_SET: u16 = 9;
pub(crate) const GET_SET: u16 = 10;
pub(crate) const DELETE_SET: u16 = 11;
pub(crate) const NEW_ELEMENT: u16 = 12;
pub(crate) const GET_ELEMENT: u16 = 13;
pub(crate) const DELETE_ELEMENT: u16 = 14;
pub(crate) const GET_GENERATION: u16 = 16;
/// The ruleset generation, which increases with every transaction.
pub(crate) const GENERATION: u16 = 1;
/// The table name attribute, which has the same number in every message type.
pub(crate) const TABLE: u16 = 1;
pub(crate) const CHAIN_NAME: u16 = 3;
pub(crate) const CHAIN_POLICY: u16 = 5;
/// `NF_ACCEPT`.
pub(crate) const ACCEPT: u32 = 1;
pub(crate) const RULE_CHAIN: u16 = 2;
pub(crate) const RULE_EXPRESSIONS: u16 = 4;
pub(crate) const RULE_USERDATA: u16 = 7;
pub(crate) const SET_NAME: u16 = 2;
pub(crate) const SET_FLAGS: u16 = 3;
pub(crate) const SET_KEY_TYPE: u16 = 4;
pub(crate) const SET_KEY_LENGTH: u16 = 5;
pub(crate) const SET_DATA_TYPE: u16 = 6;
pub(crate) const SET_DESCRIPTION: u16 = 9;
pub(crate) const SET_ID: u16 = 10;
pub(crate) const SET_TIMEOUT_MS: u16 = 11;
pub(crate) const SET_ANONYMOUS: u32 = 1;
pub(crate) const SET_CONSTANT: u32 = 2;
pub(crate) const SET_MAP: u32 = 8;
pub(crate) const SET_TIMEOUT: u32 = 0x10;
pub(crate) const SET_DYNAMIC: u32 = 0x20;
pub(crate) const ELEMENTS_SET: u16 = 2;
pub(crate) const ELEMENTS_LIST: u16 = 3;
pub(crate) const ELEMENT_KEY: u16 = 1;
pub(crate) const ELEMENT_DATA: u16 = 2;
pub(crate) const ELEMENT_EXPRESSION: u16 = 7;
pub(crate) const ELEMENT_EXPRESSIONS: u16 = 11;
pub(crate) const LIST_ELEMENT: u16 = 1;
pub(crate) const DATA_VALUE: u16 = 1;
const DATA_VERDICT: u16 = 2;
/// `NFT_GOTO`, which is -4.
const VERDICT_GOTO: u32 = 0xffff_fffc;
/// `NFT_DATA_VERDICT`.
pub(crate) const TYPE_VERDICT: u32 = 0xffff_ff00;
/// The data type ids that `nft` uses to print keys and values.
pub(crate) const TYPE_INTEGER: u32 = 4;
pub(crate) const TYPE_IPV4: u32 = 7;
pub(crate) const TYPE_IPV6: u32 = 8;
