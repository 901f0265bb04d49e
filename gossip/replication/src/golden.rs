//! Tests that pin the hashes which nodes compare during replication. If an expected value has to
//! change, the wire format has changed.

use weft_model::NodeId;

use crate::{
    Statement, Statements, Unsigned,
    sync::{Incarnation, Summary, digest_hash::DigestHash},
};

#[test]
fn digest_hash_is_stable() {
    let address = ([192, 0, 2, 1], 6790).into();
    let incarnation = Incarnation { node: NodeId::from([40; 16]), number: 1 << 32, address };
    let summary = Summary { incarnation, heartbeat: 0x0109, dropped_to: 2, version: 5 };
    let group = &DigestHash::of(&[summary], 7).groups[8];
    assert_eq!((group.sum, group.beats.as_slice()), ([139, 121, 186, 130], [9].as_slice()));
}

#[test]
fn statement_digest_is_stable() {
    let mut statements = Statements::default();
    let statement = Statement { text: r#"{"future":{}}"#.into(), sig: String::new(), by: None };
    assert_eq!(statements.add(statement, &Unsigned), Some(true));
    let message = String::from_utf8(statements.summary().unwrap().encode()).unwrap();
    assert_eq!(message, r#"{"digest":{"count":1,"sum":6786082395349704159}}"#);
}
