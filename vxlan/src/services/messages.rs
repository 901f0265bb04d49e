//! Builds the nftables netlink requests for per-frontend chains, sets and maps.

use std::time::Duration;

use netlink_packet_core::NLM_F_CREATE;
use weft_model::Family;

use super::{
    INET,
    frontend::{Chain, FrontendSet, Shape, address_length},
    kernel::rule_label,
    slots::tail,
};
use crate::sys::nft::{uapi::*, *};

pub(crate) fn make_chain(chain: &Chain) -> Request {
    new_chain(INET, &chain.name)
}

pub(crate) fn fill_chain(chain: &Chain) -> impl Iterator<Item = Request> {
    let rules = chain.rules.iter().enumerate();
    rules.map(|(index, rule)| labelled_rule(&chain.name, rule, &rule_label(&chain.name, index)))
}

/// Builds a request that appends a rule to `chain`, with `label` as its `nft` comment.
pub(crate) fn labelled_rule(chain: &str, expressions: &Writer, label: &str) -> Request {
    let mut rule = new_rule(INET, chain, expressions);
    let mut comment = vec![NFTNL_UDATA_RULE_COMMENT, label.len() as u8 + 1];
    comment.extend(label.as_bytes());
    comment.push(0);
    rule.body.bytes(NFTA_RULE_USERDATA, &comment);
    rule
}

pub(crate) fn empty_chain(table: Table, name: &str) -> Request {
    let mut body = Writer::default();
    body.text(NFTA_RULE_TABLE, INET.name);
    body.text(NFTA_RULE_CHAIN, name);
    request(NFT_MSG_DELRULE, Some(table), body)
}

pub(crate) fn make_collection(FrontendSet { name, shape }: &FrontendSet) -> Request {
    let mut body = Writer::default();
    body.text(NFTA_SET_TABLE, INET.name);
    body.text(NFTA_SET_NAME, name);
    // The kernel requires a set id, although nothing refers to it.
    body.number(NFTA_SET_ID, 1);
    let size = match shape {
        Shape::Chains { slots } => {
            body.number(NFTA_SET_FLAGS, NFT_SET_MAP | NFT_SET_CONSTANT);
            body.number(NFTA_SET_KEY_TYPE, TYPE_INTEGER);
            body.number(NFTA_SET_KEY_LEN, 4);
            body.number(NFTA_SET_DATA_TYPE, NFT_DATA_VERDICT);
            slots.len() as u32
        }
        Shape::Clients { family, timeout } => {
            body.number(NFTA_SET_FLAGS, NFT_SET_TIMEOUT | NFT_SET_EVAL);
            body.number(NFTA_SET_KEY_TYPE, address_type(*family));
            body.number(NFTA_SET_KEY_LEN, address_length(*family));
            body.bytes(NFTA_SET_TIMEOUT, &milliseconds(*timeout).to_be_bytes());
            MAX_CLIENTS
        }
    };
    body.nest(NFTA_SET_DESC, |description| description.number(NFTA_SET_DESC_SIZE, size));
    request(NFT_MSG_NEWSET, Some(INET), body).with(NLM_F_CREATE)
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
    change_elements(NFT_MSG_NEWSETELEM, INET, name, &slots)
}

pub(crate) fn drop_collection(table: Table, name: &str) -> Request {
    let mut body = Writer::default();
    body.text(NFTA_SET_TABLE, table.name);
    body.text(NFTA_SET_NAME, name);
    request(NFT_MSG_DELSET, Some(table), body)
}

pub(crate) fn drop_chain(table: Table, name: &str) -> Request {
    let mut body = Writer::default();
    body.text(NFTA_CHAIN_TABLE, INET.name);
    body.text(NFTA_CHAIN_NAME, name);
    request(NFT_MSG_DELCHAIN, Some(table), body)
}

pub(crate) fn address_type(family: Family) -> u32 {
    match family {
        Family::V4 => TYPE_IPV4,
        Family::V6 => TYPE_IPV6,
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) const MAX_CLIENTS: u32 = 65_536;
