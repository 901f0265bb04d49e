use std::assert_matches;

use proptest::prelude::*;
use weft_model::{HoldRecord, LoanRecord, NetworkId, WantRecord};

use super::*;
use crate::table::peek;

#[test]
fn encoding_matches_golden_values() {
    for (key, ver, text) in corpus() {
        let Content::Record(record) = decode(key, text) else { panic!("{text}") };
        assert_eq!(encode(key, &record, ver).unwrap(), text);
        assert_eq!(peek(text).ver, ver);
    }
    assert_eq!(tombstone(3), r#"{"v":1,"ver":3}"#);
}

/// Returns values as the first release encoded them. Add entries but never change them, because
/// different agent versions share a cluster.
fn corpus() -> Vec<(Key, u64, &'static str)> {
    let network = NetworkId::from([0x11; 16]);
    let bucket = "22".parse().unwrap();
    vec![
        (
            Key::Node,
            1 << 32 | 1,
            r#"{"v":1,"ver":4294967297,"record":{"name":"alpha","vtep":"192.0.2.1","address":"192.0.2.1:4790","version":"0.1.0","state":"up","underlay_mtu":1500}}"#,
        ),
        (
            Key::Node,
            2,
            r#"{"v":1,"ver":2,"record":{"name":"b","vtep":"2001:db8::2","address":"[2001:db8::2]:4790","version":"0.1.0","state":"leaving","underlay_mtu":9000,"routes":["10.0.0.0/8"],"resolvers":["192.0.2.53"]}}"#,
        ),
        (Key::Network(network), 3, r#"{"v":1,"ver":3,"record":"removed"}"#),
        (
            Key::Network(network),
            4,
            r#"{"v":1,"ver":4,"record":{"defined":{"id":"11111111111111111111111111111111","name":"app","vni":5000,"pools":[{"subnet":"10.32.0.0/24","gateway":"10.32.0.1"}],"internal":false,"options":{"multicast":false},"creator":"01010101010101010101010101010101","lenders":["01010101010101010101010101010101"],"created":1700000000}}}"#,
        ),
        (
            Key::Endpoints(network, bucket),
            5,
            r#"{"v":1,"ver":5,"record":[{"id":"22222222222222222222222222222222","network":"11111111111111111111111111111111","name":"web","mac":"02:00:00:00:00:07","addresses":[{"ip":"10.32.0.7","unit":{"block":["v4",0]},"seq":1}],"sandbox":"s1","seq":2,"service":"shop","labels":{"tier":"front"}}]}"#,
        ),
        (Key::Endpoints(network, bucket), 6, r#"{"v":1,"ver":6,"record":[]}"#),
        (
            Key::Loan(network),
            7,
            r#"{"v":1,"ver":7,"record":{"loans":[[{"block":["v4",3]},{"to":"01010101010101010101010101010101","seq":1}]]}}"#,
        ),
        (
            Key::Hold(network),
            8,
            r#"{"v":1,"ver":8,"record":{"held":[[{"address":"10.32.0.9"},{"seq":1}]],"released":[[{"block":["v6",2]},4]]}}"#,
        ),
        (
            Key::Want(network),
            9,
            r#"{"v":1,"ver":9,"record":{"blocks":[[["01010101010101010101010101010101","v4"],2]],"addresses":["10.32.0.9"]}}"#,
        ),
    ]
}

#[test]
fn large_record_is_compressed() {
    let key = Key::Want(NetworkId::from([0x11; 16]));
    let record = wants(500);
    let value = encode(key, &record, 77).unwrap();
    assert!(value.len() < serde_json::to_string(&record).unwrap().len() / 2, "{}", value.len());
    assert_eq!(decode(key, &value), Content::Record(Box::new(record)));
    assert_eq!(peek(&value).ver, 77);

    let golden =
        r#"{"v":1,"ver":1,"z":"KLUv/SAhCQEAeyJibG9ja3MiOltdLCJhZGRyZXNzZXMiOltdfSAgICAg"}"#;
    assert_eq!(
        decode(key, golden),
        Content::Record(Box::new(Record::Want(WantRecord::default().into())))
    );
}

#[test]
fn decode_skips_unknown_fields_but_not_formats() {
    let key = Key::Hold(NetworkId::from([0x11; 16]));
    let empty = Content::Record(Box::new(Record::Hold(HoldRecord::default().into())));
    for (text, content) in [
        (r#"{"v":1,"ver":1,"sig":"AAAA","when":5,"record":{"mood":"new"}}"#, empty),
        (r#"{"v":1,"ver":1,"record":null}"#, Content::Tombstone),
        (r#"{"v":1,"ver":1,"sig":{"by":1}}"#, Content::Tombstone),
        (r#"{"v":2,"ver":1,"record":{}}"#, Content::Undecodable),
        (r#"{"v":1,"ver":1,"record":5}"#, Content::Undecodable),
        (r#"{"v":1,"ver":-1,"record":{}}"#, Content::Undecodable),
        (r#"{"v":1,"record":{}}"#, Content::Undecodable),
        (r#"{"v":1,"ver":1,"z":"%"}"#, Content::Undecodable),
        ("", Content::Undecodable),
    ] {
        assert_eq!(decode(key, text), content, "{text}");
    }
}

#[test]
fn record_with_mismatched_key_is_rejected() {
    let (ours, theirs) = (NetworkId::from([0x11; 16]), NetworkId::from([0x12; 16]));
    let (_, ver, text) = corpus().remove(4);
    let here = Key::Endpoints(ours, "22".parse().unwrap());
    let there = Key::Endpoints(theirs, "22".parse().unwrap());
    let Content::Record(record) = decode(here, text) else { panic!("{text}") };
    assert_eq!(decode(there, text), Content::Undecodable);
    assert_matches!(encode(there, &record, ver), Err(EncodeError::Mismatch { .. }));
    assert_matches!(encode(Key::Node, &record, ver), Err(EncodeError::Mismatch { .. }));
}

#[test]
fn oversized_record_error_names_key_and_limit() {
    let key = Key::Want(NetworkId::from([0x11; 16]));
    let error = encode(key, &wants(60_000), 1).unwrap_err().to_string();
    assert!(error.contains("want/1111") && error.contains("262144"), "{error}");

    let refused = encode(key, &incompressible(), 1);
    assert!(
        matches!(refused, Err(EncodeError::TooLong { limit: MAX_VALUE_BYTES, .. })),
        "{refused:?}"
    );
}

#[test]
fn size_check_ignores_write_number() {
    let (key, record) = (Key::Want(NetworkId::from([0x11; 16])), incompressible());
    let sizes = [0, 9, 10, 1 << 32, u64::MAX].map(|ver| match encode(key, &record, ver) {
        Err(EncodeError::TooLong { bytes, limit: MAX_VALUE_BYTES, .. }) => bytes,
        other => panic!("write number {ver}: {other:?}"),
    });
    assert_eq!(sizes, [sizes[0]; 5]);
}

#[test]
fn compression_bomb_is_undecodable() {
    let bomb = BASE64.encode(frame::compress(&vec![b' '; 8 << 20]));
    let text = format!(r#"{{"v":1,"ver":1,"z":"{bomb}"}}"#);
    assert!(text.len() < 4096);
    assert_eq!(decode(Key::Node, &text), Content::Undecodable);
}

proptest! {
    #[test]
    fn arbitrary_value_round_trips_or_fails(
        kind in 0u8..6,
        text in r#"\{"v":[0-3],"ver":[0-9]{1,21}(,"(record|z|sig)":(".{0,20}"|[0-9]|\[\]|\{\}|\[\[.{0,9}\]\])){0,3}\}|.*"#,
    ) {
        let network = NetworkId::from([0x11; 16]);
        let key = [
            Key::Node,
            Key::Network(network),
            Key::Endpoints(network, "00".parse().unwrap()),
            Key::Loan(network),
            Key::Hold(network),
            Key::Want(network),
        ][usize::from(kind)];
        if let Content::Record(record) = decode(key, &text) {
            let again = encode(key, &record, peek(&text).ver).unwrap();
            prop_assert_eq!(decode(key, &again), Content::Record(record));
        }
    }

    #[test]
    fn ipam_records_round_trip(
        units in prop::collection::btree_map(any::<u32>(), (any::<[u8; 16]>(), any::<u64>()), 0..60),
        ver in any::<u64>(),
    ) {
        let mut loans = LoanRecord::default();
        let mut holds = HoldRecord::default();
        for (index, (to, seq)) in units {
            let unit = weft_model::Unit::Block(weft_model::Family::V6, index);
            let loan = weft_model::Loan { to: to.into(), seq, except: [].into() };
            loans.loans.insert(unit, loan);
            holds.released.insert(unit, seq);
        }
        let network = NetworkId::from([0x11; 16]);
        for (key, record) in
            [(Key::Loan(network), Record::Loan(loans.into())), (Key::Hold(network), Record::Hold(holds.into()))]
        {
            let value = encode(key, &record, ver).unwrap();
            prop_assert_eq!(peek(&value).ver, ver);
            prop_assert_eq!(decode(key, &value), Content::Record(Box::new(record)));
        }
    }
}

fn wants(count: usize) -> Record {
    let mut record = WantRecord::default();
    let first = u32::from(std::net::Ipv4Addr::new(10, 32, 0, 0));
    for ip in (first..).take(count) {
        record.addresses.insert(std::net::Ipv4Addr::from(ip).into());
    }
    Record::Want(record.into())
}

/// Returns a record of random addresses that is within [`MAX_RECORD_BYTES`] as JSON but exceeds
/// [`MAX_VALUE_BYTES`] after compression.
fn incompressible() -> Record {
    let mut record = WantRecord::default();
    for n in 0u128..4000 {
        let digest = NetworkId::from(n.to_be_bytes()).digest(b"ip");
        let octets: [u8; 16] = digest[..16].try_into().unwrap();
        record.addresses.insert(octets.into());
    }
    Record::Want(record.into())
}
