use std::{collections::BTreeMap, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IteratorRandom};
use weft_model::NetworkRecord;
use weft_replication::{Key, Record};

use crate::cluster::{Cluster, address, endpoint, endpoint_key, network, node_record};

#[test]
fn fifty_nodes_converge_under_faults() {
    for seed in [1, 2, 3] {
        converges(Scenario { seed, size: 50, steps: 120, push_slice: None });
    }
}

#[test]
fn small_clusters_converge_under_faults() {
    for seed in 100..130 {
        converges(Scenario { seed, size: 2 + (seed % 9) as u16, steps: 60, push_slice: None });
    }
}

#[test]
fn clusters_converge_with_limited_or_no_push() {
    for seed in 200..206 {
        converges(Scenario { seed, size: 12, steps: 60, push_slice: Some(2) });
    }
    for seed in 300..304 {
        converges(Scenario { seed, size: 8, steps: 60, push_slice: Some(0) });
    }
}

struct Scenario {
    seed: u64,
    size: u16,
    steps: usize,
    push_slice: Option<usize>,
}

/// Runs a random sequence of joins, leaves, crashes, restarts, partitions and writes at 20% packet
/// loss, then checks that all running nodes converge.
fn converges(scenario: Scenario) {
    let Scenario { seed, size, steps, push_slice } = scenario;
    println!("seed {seed}: {size} nodes, {steps} steps");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = match push_slice {
        None => Cluster::new(seed),
        Some(0) => Cluster::configured(seed, |config| config.push_slice = 0),
        Some(_) => Cluster::configured(seed, |config| config.push_slice = 2),
    };
    cluster.network.set_loss(0.2);
    let mut down = BTreeMap::new();
    for n in 1..=size {
        cluster.start(n, [(Key::Node, node_record(n))].into());
    }
    for _ in 0..steps {
        step(&mut cluster, &mut down, size, &mut rng);
        cluster.run(Duration::from_millis(rng.random_range(0..800)));
    }
    cluster.network.heal();
    if cluster.running.is_empty() {
        cluster.start(1, [(Key::Node, node_record(1))].into());
    }
    let took = cluster.converge(Duration::from_secs(30));
    println!("RESULT converged_{size}_nodes_seed_{seed}_ms={}", took.as_millis());
    cluster.confirm_incarnations(Duration::from_secs(30));
}

fn step(
    cluster: &mut Cluster,
    down: &mut BTreeMap<u16, BTreeMap<Key, Record>>,
    size: u16,
    rng: &mut StdRng,
) {
    let Some(&n) = cluster.running.keys().choose(rng) else {
        return revive(cluster, down, rng);
    };
    let (net, number) = (rng.random_range(1..4), rng.random_range(0..20));
    match rng.random_range(0..100) {
        0..45 => {
            let (key, record) = endpoint(net, number, rng.random());
            cluster.publish(n, vec![(key, Some(record))]);
        }
        45..55 => {
            let empty = Record::Endpoints(vec![]);
            cluster.publish(n, vec![(endpoint_key(net, number), Some(empty))]);
        }
        55..60 => {
            let record = Record::Network(NetworkRecord::Removed);
            cluster.publish(n, vec![(Key::Network(network(net)), Some(record))]);
        }
        60..65 => cluster.publish(n, vec![(Key::Network(network(net)), None)]),
        65..70 => drop(down.insert(n, cluster.crash(n))),
        70..73 => {
            let records = cluster.running[&n].records.clone();
            cluster.leave(n);
            down.insert(n, records);
        }
        73..78 => {
            let records = cluster.crash(n);
            cluster.start(n, records);
        }
        78..90 => revive(cluster, down, rng),
        90..95 => {
            let count = rng.random_range(1..=size / 2);
            cluster.network.isolate((1..=size).sample(rng, count.into()).into_iter().map(address));
        }
        _ => cluster.network.heal(),
    }
}

/// Restarts a stopped node with a random subset of its previous records.
fn revive(
    cluster: &mut Cluster,
    down: &mut BTreeMap<u16, BTreeMap<Key, Record>>,
    rng: &mut StdRng,
) {
    let Some(&n) = down.keys().choose(rng) else { return };
    let Some(mut records) = down.remove(&n) else { return };
    records.retain(|key, _| *key == Key::Node || rng.random_bool(0.7));
    cluster.start(n, records);
}
