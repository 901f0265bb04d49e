use std::time::Duration;

use super::super::Action;
use super::world::{World, node};

const SECOND: Duration = Duration::from_secs(1);

fn pair() -> World {
    let mut world = World::new();
    world.add(1, 2, 1500, false);
    world.add(2, 2, 1500, false);
    world.exchange_records(true);
    world.run(10 * SECOND);
    world
}

/// Lets frames flow from node 1 to node 2.
fn transfer(world: &mut World, seconds: u32) {
    for _ in 0..seconds {
        world.with_table(1, |table, now| table.used(now, node(2)));
        world.run(SECOND);
    }
}

fn rounds(world: &World) -> usize {
    world.sent.iter().filter(|(_, action)| matches!(action, Action::ProbeBatch { .. })).count()
}

#[test]
fn lost_batches_are_reported_within_30_seconds() {
    // Start the fault at each point of the interval between two rounds.
    for sound_seconds in 0..12 {
        let mut world = pair();
        transfer(&mut world, sound_seconds);

        world.loses_batches = true;
        transfer(&mut world, 30);

        assert_eq!(world.batch_failures, [node(1)], "after {sound_seconds} s");
    }
}

#[test]
fn only_a_peer_with_traffic_is_probed() {
    let mut world = pair();
    world.run(120 * SECOND);
    assert_eq!(rounds(&world), 0);

    transfer(&mut world, 120);
    assert!((10..=13).contains(&rounds(&world)), "{} rounds", rounds(&world));
    assert_eq!(world.batch_failures, []);
}

#[test]
fn random_loss_is_not_blamed_on_batches() {
    let mut world = pair();
    world.loss = 10;
    transfer(&mut world, 3600);

    assert!(rounds(&world) > 100, "{} rounds", rounds(&world));
    assert_eq!(world.batch_failures, []);
}

#[test]
fn narrower_path_is_not_blamed_on_batches() {
    let mut world = pair();
    transfer(&mut world, 15);

    world.mtu = 1400;
    transfer(&mut world, 120);
    world.policer = Some(2000);
    transfer(&mut world, 120);

    assert_eq!(world.batch_failures, []);
}
