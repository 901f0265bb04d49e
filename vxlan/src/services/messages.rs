//! Builds the nftables netlink requests for per-frontend chains, sets and maps.

use std::time::Duration;

use weft_model::Family;

use super::{
    INET,
    frontend::{Chain, FrontendSet, Shape, address_length},
    kernel::rule_label,
    slots::tail,
};
use crate::sys::nft::*;

pub(crate) fn make_chain(chain: &Chain) -> Request {
    let mut body = Writer::default();
    body.text(TABLE, INET.name);
    body.text(CHAIN_NAME, &chain.name);
    request(NEW_CHAIN, Some(INET), body).with(NLM_F_CREATE)
}

pub(crate) fn fill_chain(chain: &Chain) -> impl Iterator<Item = Request> {
    chain.rules.iter().enumerate().map(|(index, expressions)| {
        let mut body = Writer::default();
        body.text(TABLE, INET.name);
        body.text(RULE_CHAIN, &chain.name);
        body.nest(RULE_EXPRESSIONS, |body| body.0.extend(&expressions.0));
        let label = rule_label(&chain.name, index);
        // Encode the label as an nft comment in the rule's user data.
        let mut comment = vec![0, label.len() as u8 + 1];
        comment.extend(label.as_bytes());
        comment.push(0);
        body.bytes(RULE_USERDATA, &comment);
        request(NEW_RULE, Some(INET), body).with(NLM_F_CREATE | NLM_F_APPEND)
    })
}

pub(crate) fn empty_chain(table: Table, name: &str) -> Request {
    let mut body = Writer::default();
    body.text(TABLE, INET.name);
    body.text(RULE_CHAIN, name);
    request(DELETE_RULE, Some(table), body)
}

pub(crate) fn make_collection(FrontendSet { name, shape }: &FrontendSet) -> Request {
    let mut body = Writer::default();
    body.text(TABLE, INET.name);
    body.text(SET_NAME, name);
    // The kernel requires a set id, although nothing refers to it.
    body.number(SET_ID, 1);
    let size = match shape {
        Shape::Chains { slots } => {
            body.number(SET_FLAGS, SET_MAP | SET_CONSTANT);
            body.number(SET_KEY_TYPE, TYPE_INTEGER);
            body.number(SET_KEY_LENGTH, 4);
            body.number(SET_DATA_TYPE, TYPE_VERDICT);
            slots.len() as u32
        }
        Shape::Clients { family, timeout } => {
            body.number(SET_FLAGS, SET_TIMEOUT | SET_DYNAMIC);
            body.number(SET_KEY_TYPE, address_type(*family));
            body.number(SET_KEY_LENGTH, address_length(*family));
            body.bytes(SET_TIMEOUT_MS, &milliseconds(*timeout).to_be_bytes());
            MAX_CLIENTS
        }
    };
    body.nest(SET_DESCRIPTION, |description| description.number(1, size));
    request(NEW_SET, Some(INET), body).with(NLM_F_CREATE)
}

/// Returns the requests that fill a constant map. Dynamic sets need none.
pub(crate) fn fill_collection(FrontendSet { name, shape }: &FrontendSet) -> Vec<Request> {
    let slots: Vec<Item<'_>> = match shape {
        Shape::Chains { slots } => {
            let leads = slots.iter().map(|chain| Value::Chain(chain));
            (0u32..)
                .zip(leads)
                .map(|(slot, entry_chain)| (tail(slot).to_vec(), entry_chain))
                .collect()
        }
        Shape::Clients { .. } => Vec::new(),
    };
    change_elements(NEW_ELEMENT, INET, name, &slots)
}

pub(crate) fn drop_collection(table: Table, name: &str) -> Request {
    let mut body = Writer::default();
    body.text(TABLE, table.name);
    body.text(SET_NAME, name);
    request(DELETE_SET, Some(table), body)
}

pub(crate) fn drop_chain(table: Table, name: &str) -> Request {
    let mut body = Writer::default();
    body.text(TABLE, INET.name);
    body.text(CHAIN_NAME, name);
    request(DELETE_CHAIN, Some(table), body)
}

fn address_type(family: Family) -> u32 {
    match family {
        Family::V4 => TYPE_IPV4,
        Family::V6 => TYPE_IPV6,
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) const MAX_CLIENTS: u32 = 65_536;
