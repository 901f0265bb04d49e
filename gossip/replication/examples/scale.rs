//! Simulates a large cluster in virtual time and prints convergence times and idle costs.
//!
//! `cargo run --release -p weft-replication --example scale -- [NODES] [ENDPOINTS_PER_NODE]`

#![expect(clippy::print_stdout, reason = "the example prints its measurements")]
#![expect(clippy::unwrap_used, reason = "benchmark code, not part of the agent")]

#[allow(dead_code, reason = "the module is shared with the tests, which use all of it")]
#[path = "../tests/sim/cluster.rs"]
mod cluster;

use std::time::Duration;

use cluster::{Cluster, FIRST_GENERATION, endpoint, has_endpoint, liveness, node_record};
use weft_replication::{Key, Liveness};

fn main() {
    let argument =
        |place, default| std::env::args().nth(place).map_or(default, |text| text.parse().unwrap());
    let (nodes, endpoints): (u16, u16) = (argument(1, 500), argument(2, 4));
    println!("nodes={nodes}");
    println!("endpoints_per_node={endpoints}");

    let mut cluster = Cluster::new(1);
    for n in 1..=nodes {
        let of_node = (0..endpoints).map(|e| endpoint((n % 20) as u8, e as u8, 1));
        let records = of_node.chain([(Key::Node, node_record(n))]).collect();
        // Generations are start timestamps, so vary them as in a real cluster.
        cluster.start_as(
            n,
            FIRST_GENERATION + u32::from(n).wrapping_mul(40_503) % 10_000_000,
            None,
            records,
        );
    }
    let cold = cluster.everywhere(nodes, |cluster, n| {
        let view = cluster.view(n);
        let whole = |member: &&std::sync::Arc<_>| -> bool {
            let member: &weft_replication::Member = member;
            let known: usize = member.endpoints.values().map(|all| all.len()).sum();
            member.liveness == Liveness::Alive && known == usize::from(endpoints)
        };
        view.members.values().filter(whole).count() == usize::from(nodes)
    });
    println!("cold_start_all_ms={}", cold.last().unwrap().as_millis());

    cluster.run(Duration::from_secs(5));
    let (span, before, began) = (Duration::from_secs(10), cluster.sent(), processor_time());
    cluster.run(span);
    let after = cluster.sent();
    let per_node = |total: u64| total as f64 / span.as_secs_f64() / f64::from(nodes);
    println!("idle_messages_per_s_and_node={:.1}", per_node(after.0 - before.0));
    let sent = per_node(after.1 - before.1) / 1e3;
    let busy = (processor_time() - began).as_secs_f64() / span.as_secs_f64() / f64::from(nodes);
    println!("idle_cpu_percent_of_a_core_per_node={:.3}", 100.0 * busy);

    let mut spread = Vec::new();
    for trial in 0..5 {
        let publisher = 1 + trial * 97 % nodes;
        let (key, record) = endpoint(99, trial as u8, 1);
        cluster.publish(publisher, vec![(key, Some(record))]);
        spread.extend(cluster.everywhere(nodes, |cluster, n| {
            has_endpoint(&cluster.view(n), publisher, 99, trial as u8)
        }));
    }
    spread.sort();
    for (name, share) in [("p50", 50), ("p99", 99), ("max", 100)] {
        let at = (spread.len() * share).div_ceil(100) - 1;
        println!("publish_{name}_ms={}", spread[at].as_millis());
    }

    cluster.crash(nodes);
    let death = cluster.everywhere(nodes - 1, |cluster, n| {
        liveness(&cluster.view(n), nodes) == Some(Liveness::Suspect)
    });
    println!("death_first_ms={}", death[0].as_millis());
    println!("death_all_ms={}", death.last().unwrap().as_millis());
    let suspicions = |n| cluster.running[&n].replicator.counters().suspicions;
    let wrong: u64 = (1..nodes).map(|n| suspicions(n).saturating_sub(1)).sum();
    println!("wrong_suspicions={wrong}");
    let verdict = if sent <= 20.0 { "met" } else { "missed" };
    println!("RESULT gossip_idle_at_{nodes}_nodes {sent:.1} kB/s a node target <= 20 {verdict}");
}

/// Returns the CPU time of the current thread, excluding time spent waiting for a CPU.
fn processor_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(text.split(' ').next().unwrap().parse().unwrap())
}

impl Cluster {
    /// Runs the cluster until `reached` is true on every node. Returns the time that each node
    /// took, in ascending order.
    fn everywhere(&mut self, nodes: u16, reached: impl Fn(&Self, u16) -> bool) -> Vec<Duration> {
        let start = self.now;
        let mut waiting: Vec<_> = (1..=nodes).collect();
        let mut took = Vec::new();
        while !waiting.is_empty() {
            let so_far = self.now - start;
            assert!(
                so_far < Duration::from_mins(1),
                "{} nodes did not converge within 60 s",
                waiting.len()
            );
            let before = waiting.len();
            waiting.retain(|&n| !reached(self, n));
            took.resize(took.len() + before - waiting.len(), so_far);
            self.run(Duration::from_millis(5));
        }
        took
    }
}
