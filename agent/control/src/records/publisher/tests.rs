use std::{net::Ipv6Addr, sync::Arc};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_model::{
    Bucket, CheckResult, EndpointId, Hold, HoldRecord, Loan, LoanRecord, Member, Unit,
};

use weft_model::changed_keys;

use super::*;
use crate::{
    cluster::Listing,
    fixture::{checked, endpoint, network, node_id},
};

/// Builds records with one entry for each number. All endpoints share one bucket.
fn records(numbers: &BTreeSet<u16>) -> Records {
    let app = network(1, "app");
    let id = |n: &u16| EndpointId::from((u128::from(*n) << 8).to_be_bytes());
    let unit = |n: &u16| Unit::Address(Ipv6Addr::from(u128::MAX - u128::from(*n)).into());
    let few = || numbers.iter().filter(|n| *n % 50 == 0);
    let endpoints = few().map(|n| {
        let mut endpoint = endpoint(&app, "web", "10.1.0.8");
        (endpoint.id, endpoint.sandbox) = (id(n), "x".repeat(3000));
        Arc::new(endpoint)
    });
    let failure = CheckResult::Unhealthy("x".repeat(3000));
    let conditions =
        few().map(|n| checked(id(n), [("web".parse().unwrap(), failure.clone())].into()));
    let large = Listing { labels: [("k".into(), "x".repeat(20_000))].into(), ..Listing::default() };
    let listings = few().flat_map(|n| large.split(id(n)).unwrap());
    let loan = Loan { to: node_id(2), seq: 2, except: BTreeSet::new() };
    let loans = LoanRecord { loans: numbers.iter().map(|n| (unit(n), loan.clone())).collect() };
    let hold = Hold { seq: 2, transferred: BTreeSet::new() };
    let holds = HoldRecord {
        held: few().map(|n| (unit(n), hold.clone())).collect(),
        released: numbers.iter().map(|n| (unit(n), 1)).collect(),
    };
    Records::from([
        (Key::Endpoints(app.id, Bucket::FIRST), Record::Endpoints(endpoints.collect())),
        (Key::Conditions(app.id, Bucket::FIRST), Record::Conditions(conditions.collect())),
        (Key::Listings(app.id, Bucket::FIRST), Record::Listings(listings.collect())),
        (Key::Loan(app.id), Record::Loan(loans.into())),
        (Key::Hold(app.id), Record::Hold(holds.into())),
        (Key::Drained(app.id), Record::Drained(numbers.iter().map(id).collect())),
    ])
}

fn member(records: &Records) -> Member {
    Member::with_records(node_id(1), true, records.iter().map(|(key, record)| (*key, record)))
}

fn endpoint_keys(records: &Records) -> BTreeMap<EndpointId, Key> {
    let keys = records.iter().flat_map(|(key, record)| match record {
        Record::Endpoints(all) => all.iter().map(|one| (one.id, *key)).collect(),
        _ => Vec::new(),
    });
    keys.collect()
}

#[test]
fn readers_merge_split_records_and_entries_do_not_move() {
    let mut random = StdRng::seed_from_u64(1);
    let (mut publisher, mut before, mut gossip) =
        (Publisher::default(), Records::new(), Records::new());
    for share in [0.1, 0.9, 0.5, 1.0, 0.2, 0.0] {
        let after = records(&(0..2500).filter(|_| random.random_bool(share)).collect());
        let places = endpoint_keys(&gossip);
        for (key, record) in publisher.update(changed_keys(&before, &after), &after) {
            assert!(json_bytes(&record) <= MAX_RECORD_BYTES, "{key}");
            assert!(record.as_ref().is_none_or(|record| record.fits(key)), "{key}");
            match record {
                Some(record) => drop(gossip.insert(key, record)),
                None => drop(gossip.remove(&key)),
            }
        }
        assert!(member(&gossip) == member(&after), "share {share}");
        assert!(
            endpoint_keys(&gossip)
                .iter()
                .all(|(id, key)| places.get(id).is_none_or(|at| at == key))
        );
        assert!(publisher.update([], &after).is_empty());
        before = after;
    }
    assert_eq!(gossip, before);
}
